//! Rules for links in documents.

use super::{Findings, Rule};
use crate::repo::{OUTSIDE, Repo};

/// Sites on which the project has no page. Others may own its names there.
const SITES: &[&str] = &["docs.rs/", "crates.io/crates/", "lib.rs/crates/", "github.com/"];

pub(super) const RULES: &[Rule] = &[
    Rule {
        name: "foreign-link",
        why: "the project has no public address; link to the file",
        check: foreign_link,
    },
    Rule {
        name: "dead-link",
        why: "a relative link must name a file or folder of the repository",
        check: dead_link,
    },
];

fn foreign_link(repo: &Repo, findings: &mut Findings) {
    let addresses: Vec<String> = SITES.iter().map(|site| format!("{site}quorate")).collect();
    for (path, text) in &repo.texts {
        for (line, text) in text.lines().enumerate() {
            for address in addresses.iter().filter(|address| text.contains(*address)) {
                findings.add(path, line, format!("a link to {address}"));
            }
        }
    }
}

fn dead_link(repo: &Repo, findings: &mut Findings) {
    let exists = |target: &str| {
        let folder = format!("{target}/");
        OUTSIDE.iter().any(|outside| folder.starts_with(outside))
            || repo.texts.keys().any(|path| path == target || path.starts_with(&folder))
    };
    // Other documents are chapters of rustdoc, which checks their links.
    let is_read_in_place = |path: &str| path.ends_with(".md") && !path.contains("/docs/");
    for (path, text) in repo.texts.iter().filter(|(path, _)| is_read_in_place(path)) {
        for (line, text) in text.lines().enumerate() {
            let targets = text.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next());
            for target in targets.filter(|target| !target.is_empty() && !target.contains(':')) {
                if !exists(&resolved(path, target)) {
                    findings.add(path, line, format!("`{target}` does not exist"));
                }
            }
        }
    }
}

/// The path from the top of the repository that a link in a file names.
fn resolved(file: &str, target: &str) -> String {
    let mut path: Vec<&str> = file.split('/').collect();
    for part in [".."].into_iter().chain(target.split('/')) {
        match part {
            ".." => drop(path.pop()),
            "" | "." => {}
            name => path.push(name),
        }
    }
    path.join("/")
}

#[cfg(test)]
mod tests {
    use super::super::tests::findings;

    #[test]
    fn links_to_pages_that_are_not_ours_are_found() {
        // Joined here, so that the rule does not match its own test.
        let page = |name: &str| ["https://docs.rs", name].join("/");
        assert_eq!(findings("foreign-link", &[("README.md", &page("quorate-node"))]).len(), 1);
        assert!(findings("foreign-link", &[("README.md", &page("postcard"))]).is_empty());
    }

    #[test]
    fn a_relative_link_needs_its_target() {
        let text = "[b](../b/) [c](../b/c.md#top) [web](https://example.com) [here](#top)\n[gone](c.md)";
        let found = findings("dead-link", &[("a/README.md", text), ("b/c.md", "")]);
        assert_eq!(found, ["a/README.md:2: `c.md` does not exist"]);
    }
}
