//! The chapter `getting_started` of the guide shows the files of `examples/guide`.

const TEXT: &str = include_str!("../docs/getting_started.md");

#[test]
fn the_guide_shows_each_file() {
    for (name, code) in [
        ("types", include_str!("../../../examples/guide/src/types.rs")),
        ("log_store", include_str!("../../../examples/guide/src/log_store.rs")),
        ("state_machine", include_str!("../../../examples/guide/src/state_machine.rs")),
        ("network", include_str!("../../../examples/guide/src/network.rs")),
        ("main", include_str!("../../../examples/guide/src/main.rs")),
    ] {
        let shown = format!("`src/{name}.rs`:\n\n```rust\n{code}```\n");
        assert!(TEXT.contains(&shown), "copy src/{name}.rs to the guide");
    }
}

#[test]
fn the_guide_shows_lines_of_lib() {
    let (_, rest) = TEXT.split_once("```rust,standalone_crate\n").unwrap_or_default();
    let (shown, _) = rest.split_once("```").unwrap_or_default();
    assert!(!shown.is_empty());
    for line in shown.lines().filter(|line| !line.starts_with("# ")) {
        assert!(
            include_str!("../../../examples/guide/src/lib.rs").lines().any(|own| own == line),
            "src/lib.rs has no line `{line}`"
        );
    }
}

#[test]
fn the_guide_adds_each_dependency() {
    let (_, dependencies) =
        include_str!("../../../examples/guide/Cargo.toml").split_once("[dependencies]\n").unwrap_or_default();
    let dependencies = dependencies.lines().take_while(|line| !line.starts_with('['));
    let mut names = dependencies.filter_map(|line| line.split_once(" = ")).map(|(name, _)| name).peekable();
    assert!(names.peek().is_some());
    for name in names {
        assert!(TEXT.contains(&format!("cargo add {name}")), "add {name} in the guide");
    }
}
