//! The guide quotes this example, and promises its size.

const GUIDE: &str = include_str!("../../../crates/quorate-node/docs/application.md");
const EXAMPLE: &str = include_str!("../src/main.rs");

#[test]
fn the_guide_quotes_the_example() {
    let quotes: Vec<&str> = GUIDE.split("```").filter_map(|block| block.strip_prefix("rust")).collect();
    let outdated: Vec<_> = quotes.iter().filter(|quote| !EXAMPLE.contains(**quote)).collect();
    assert!(!quotes.is_empty() && outdated.is_empty(), "{outdated:#?}");
}

#[test]
fn the_example_is_short() {
    assert!(EXAMPLE.lines().count() <= 300);
}
