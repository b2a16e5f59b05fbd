//! Runs each command that has a file or a directory under each condition that applies to it, as real processes on Linux.
//!
//! The tests of the server and of the example `shop` call this with their programs. `table.rs` has the table, and `conditions.rs` says what
//! a command must do under each condition. If the tests run as root, the commands run as an ordinary user, and root is the other user.
//! Otherwise, the conditions with two users are left out.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod case;
mod conditions;
mod help;
mod setting;
mod table;

use std::panic::{AssertUnwindSafe, catch_unwind};

use self::case::Case;
use self::setting::Setting;
use self::table::{ELSEWHERE, TABLE};

/// A program with the commands for operators.
#[derive(Debug, Clone, Copy)]
pub struct Program {
    /// The executable.
    pub path: &'static str,
    /// Which further commands it has.
    pub kind: Kind,
    /// Variables for each of its processes.
    pub variables: &'static [(&'static str, &'static str)],
    /// The method and the path of a request that writes, and that can be repeated. In a fleet, it writes to group 1.
    pub write: &'static str,
    /// The body of that request.
    pub body: &'static str,
}

/// The kinds of programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The key-value server.
    Server,
    /// An application on tables, with one group.
    Tables,
    /// An application on tables, with many groups.
    Fleet,
}

impl Program {
    /// Runs the table. Panics at the end, with all cells that have failed.
    pub fn check_table(self) {
        let setting = Setting::prepare(self);
        let mut failed = Vec::new();
        for row in TABLE.iter().filter(|row| row.kinds.contains(&self.kind)) {
            for condition in row.conditions.iter().copied().flatten() {
                let cell = format!("`{}`: {}", row.line, condition.name);
                println!("{cell}");
                if catch_unwind(AssertUnwindSafe(|| (condition.check)(&Case::new(&setting, row)))).is_err() {
                    failed.push(cell);
                }
            }
        }
        assert!(failed.is_empty(), "these cells have failed:\n{}", failed.join("\n"));
    }

    /// Gives wrong paths to each argument for which the help shows a file or a directory. Panics also if the table lacks such a command.
    pub fn check_paths(self) {
        let dir = tempfile::tempdir().unwrap();
        let arguments = help::path_arguments(self, &[]);
        assert!(arguments.len() > 20, "the help was not understood: {arguments:?}");

        for argument in &arguments {
            let command = argument.command.join(" ");
            let is_listed = |line: &str| line.starts_with(&command);
            let has_row = TABLE.iter().any(|row| row.kinds.contains(&self.kind) && is_listed(row.line));
            assert!(has_row || ELSEWHERE.contains(&command.as_str()), "the table lacks `{command}`");

            for (path, cause) in
                [("", "is empty"), ("s3://bucket/x", "is a URL"), ("${STATE}/x", "not expanded")]
            {
                let mut process = self.process();
                process.args(&argument.command).args(&argument.option).arg(path).current_dir(&dir);
                let output = process.output().unwrap();
                let said = String::from_utf8_lossy(&output.stderr);
                assert!(
                    output.status.code() == Some(2) && said.contains(cause),
                    "{argument:?} {path:?}: {said}"
                );
            }
        }
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0, "nothing was created");
    }

    fn process(self) -> std::process::Command {
        let mut process = std::process::Command::new(self.path);
        process.env_clear().envs(self.variables.iter().copied());
        process
    }
}
