//! `cargo xtask tidy`: checks the rules of the project that rustc and clippy cannot check.
//!
//! To add a rule, put it in the `RULES` of the module for its subject, and test it with one violation and one clean case.

mod crates;
mod determinism;
mod files;
mod imports;
mod limits;
mod pages;
mod text;

use std::collections::BTreeSet;

use crate::repo::Repo;

const TABLES: &[&[Rule]] = &[
    files::RULES,
    text::RULES,
    pages::RULES,
    crates::RULES,
    imports::RULES,
    determinism::RULES,
    limits::RULES,
];

struct Rule {
    name: &'static str,
    /// The reason, printed after each violation.
    why: &'static str,
    check: fn(&Repo, &mut Findings),
}

/// The violations of one rule: path, line and message.
#[derive(Default)]
struct Findings(BTreeSet<(String, usize, String)>);

impl Findings {
    fn add(&mut self, path: &str, line: usize, message: impl Into<String>) {
        self.0.insert((path.to_owned(), line, message.into()));
    }
}

impl Rule {
    /// The violations of this rule, as `path:line: message`.
    fn violations(&self, repo: &Repo) -> Vec<String> {
        let mut findings = Findings::default();
        (self.check)(repo, &mut findings);
        findings.0.iter().map(|(path, line, message)| format!("{path}:{line}: {message}")).collect()
    }
}

/// Checks the repository, or lists the rules.
pub(crate) fn run(lists_rules: bool) -> Result<bool, String> {
    if lists_rules {
        crate::print(&rules().map(|rule| format!("{:<22}{}\n", rule.name, rule.why)).collect::<String>())?;
        return Ok(true);
    }
    let repo = Repo::read()?;
    let mut count = 0;
    for rule in rules() {
        for violation in rule.violations(&repo) {
            crate::print(&format!("{violation} ({}: {})\n", rule.name, rule.why))?;
            count += 1;
        }
    }
    match count {
        0 => crate::print(&format!("tidy: {} files checked, no violations\n", repo.texts.len()))?,
        _ => eprintln!("tidy: {count} violations"),
    }
    Ok(count == 0)
}

fn rules() -> impl Iterator<Item = &'static Rule> {
    TABLES.iter().copied().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The violations of one rule in these files.
    pub(super) fn findings(rule: &str, files: &[(&str, &str)]) -> Vec<String> {
        let repo = Repo::from_files(files.iter().map(|&(path, text)| (path.into(), text.into()))).unwrap();
        rules().find(|other| other.name == rule).expect("the rule is in a table").violations(&repo)
    }

    /// Asserts that a rule reports the file once with the first text, and accepts it with the second.
    #[track_caller]
    pub(super) fn assert_rule(rule: &str, path: &str, violation: &str, clean: &str) {
        assert_eq!(findings(rule, &[(path, violation)]).len(), 1, "{rule}: {violation}");
        assert_eq!(findings(rule, &[(path, clean)]), [""; 0], "{rule}: {clean}");
    }
}
