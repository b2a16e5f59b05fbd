//! The guide quotes this example, and promises its size.

const GUIDE: &str = include_str!("../../../docs/tutorials/application.md");
const EXAMPLE: &str = concat!(include_str!("../src/lib.rs"), include_str!("../src/main.rs"));
const FLEET: &str = include_str!("../src/bin/job-fleet.rs");

#[test]
fn the_guide_quotes_the_example() {
    let quotes: Vec<&str> = GUIDE.split("```").filter_map(|block| block.strip_prefix("rust")).collect();
    let outdated: Vec<_> =
        quotes.iter().filter(|quote| !EXAMPLE.contains(**quote) && !FLEET.contains(**quote)).collect();
    assert!(!quotes.is_empty() && outdated.is_empty(), "{outdated:#?}");
}

#[test]
fn the_example_is_short() {
    assert!(EXAMPLE.lines().count() <= 300);
}

#[test]
fn the_fleet_has_few_other_lines() {
    let program = FLEET.lines().take_while(|line| *line != "#[cfg(test)]");
    let mut single = Vec::from_iter(include_str!("../src/main.rs").lines());
    let others = program
        .filter(|line| single.iter().position(|same| same == line).map(|at| single.remove(at)).is_none());
    assert!(others.count() <= 30);
}
