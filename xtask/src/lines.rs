//! `cargo xtask lines`: counts lines of code, tests and comments.

use crate::repo::Repo;

/// The line counts of some files.
#[derive(Default)]
pub(crate) struct Count {
    files: usize,
    /// Lines with code, except tests.
    pub(crate) code: usize,
    tests: usize,
    /// Lines with only a comment, including documentation.
    comments: usize,
}

impl Count {
    /// Counts the lines of the Rust files whose paths satisfy `is_counted`.
    pub(crate) fn of(repo: &Repo, is_counted: impl Fn(&str) -> bool) -> Count {
        let mut count = Count::default();
        for (path, text) in repo.texts.iter().filter(|(path, _)| is_counted(path)) {
            let Some(source) = repo.sources.get(path) else { continue };
            count.files += 1;
            for (line, text) in (1..).zip(text.lines().map(str::trim)) {
                match text {
                    "" => {}
                    _ if text.starts_with("//") => count.comments += 1,
                    _ if source.is_test(line) => count.tests += 1,
                    _ => count.code += 1,
                }
            }
        }
        count
    }

    fn row(&self, name: &str) -> String {
        format!("{name:<16}{:>8}{:>8}{:>8}{:>10}\n", self.files, self.code, self.tests, self.comments)
    }
}

/// Prints the table.
pub(crate) fn run() -> Result<bool, String> {
    crate::print(&table(&Repo::read()?))?;
    Ok(true)
}

fn table(repo: &Repo) -> String {
    let mut text = format!("{:<16}{:>8}{:>8}{:>8}{:>10}\n", "crate", "files", "code", "tests", "comments");
    for each in &repo.crates {
        text.push_str(&Count::of(repo, |path| each.holds(path)).row(each.name()));
    }
    text + &Count::of(repo, |_| true).row("all")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_tests_and_comments_are_counted_apart() {
        let files = [
            ("crates/a/Cargo.toml", ""),
            (
                "crates/a/src/lib.rs",
                "//! Doc.\n\nfn f() {} // why\n\n#[cfg(test)]\nmod tests {\n    // Why.\n}\n",
            ),
            ("crates/a/tests/t.rs", "//! Doc.\nfn f() {}\n"),
            ("crates/ab/Cargo.toml", ""),
            ("crates/ab/src/lib.rs", "fn f() {\n}\n"),
        ];
        let repo = Repo::from_files(files.map(|(path, text)| (path.to_owned(), text.to_owned()))).unwrap();
        let rows: Vec<String> =
            table(&repo).lines().map(|row| row.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        assert_eq!(rows, ["crate files code tests comments", "a 2 1 4 3", "ab 1 2 0 0", "all 3 3 4 3"]);
    }
}
