//! Rules for every text file: machine paths, and examples that are not compiled.

use std::path::{Component, Path, PathBuf};

use super::{Findings, Rule};
use crate::repo::Repo;

const MACHINE_FOLDERS: &[&str] = &["/home/", "/root/", "/work/", "/Users/", "/mnt/"];

pub(super) const RULES: &[Rule] = &[
    Rule {
        name: "ignored-example",
        why: "an example that is not compiled goes out of date; hide its setup, or mark it `no_run`",
        check: ignored_example,
    },
    Rule { name: "machine-path", why: "the path exists on one machine only", check: machine_path },
];

/// Path, number and text of each line in the repository, except in this file, which spells out what is forbidden.
fn lines(repo: &Repo) -> impl Iterator<Item = (&str, usize, &str)> {
    let files = repo.texts.iter().filter(|(path, _)| Path::new(path) != Path::new(file!()));
    files.flat_map(|(path, text)| (1..).zip(text.lines()).map(|(line, text)| (path.as_str(), line, text)))
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|char: char| !char.is_alphanumeric() && char != '_')
}

fn ignored_example(repo: &Repo, findings: &mut Findings) {
    for (path, line, text) in lines(repo) {
        let marks = text.trim_start_matches([' ', '/', '!']).strip_prefix("```");
        if marks.is_some_and(|marks| words(marks).any(|word| word == "ignore")) {
            findings.add(path, line, "an example marked `ignore`");
        }
    }
}

fn machine_path(repo: &Repo, findings: &mut Findings) {
    // After one of these characters, the folder is part of a relative path or of a URL.
    let continues = |char: char| char.is_alphanumeric() || "._-/}*~".contains(char);
    for (path, line, text) in lines(repo) {
        for folder in MACHINE_FOLDERS.iter().filter(|folder| text.contains(*folder)) {
            if text.match_indices(folder).any(|(start, _)| !text.split_at(start).0.ends_with(continues)) {
                findings.add(path, line, format!("a path below {folder}"));
            }
        }
    }
}

/// The target of a link in `file`, from the top of the repository.
pub(super) fn resolve(file: &str, target: &str) -> PathBuf {
    let mut path = Path::new(file).with_file_name("");
    for component in Path::new(target).components() {
        match component {
            Component::ParentDir => _ = path.pop(),
            Component::Normal(name) => path.push(name),
            _ => {}
        }
    }
    path
}

#[cfg(test)]
mod tests {
    use super::super::tests::assert_rule;

    #[test]
    fn each_rule_tells_a_violation_from_a_clean_line() {
        assert_rule("ignored-example", "a.rs", "//! ```rust,ignore", "//! ```no_run\n//! ignore");
        assert_rule(
            "machine-path",
            "a.md",
            "cd /home/a",
            "../home/a https://example.com/home/a {dir}/root/a",
        );
    }
}
