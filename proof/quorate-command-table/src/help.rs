//! Finds the arguments with paths in the help of a program, so that a new one is checked without a change here.

use crate::Program;

/// An argument whose value is a file or a directory.
#[derive(Debug)]
pub(crate) struct PathArgument {
    pub(crate) command: Vec<String>,
    /// `None` for a positional argument.
    pub(crate) option: Option<String>,
}

/// The options of all commands. They are checked once, with `status`.
const GLOBAL: [&str; 2] = ["--ca", "--token-file"];

/// The arguments of a command, and of all its subcommands.
pub(crate) fn path_arguments(program: Program, command: &[String]) -> Vec<PathArgument> {
    let output = program.process().args(command).arg("-h").output().unwrap();
    assert!(output.status.success(), "{command:?} has no help");
    let help = String::from_utf8(output.stdout).unwrap();
    let has_subcommands = help.contains("<COMMAND>\n") && !help.contains("Arguments:");

    let mut found = Vec::new();
    for line in help.lines().filter(|line| line.starts_with("  ")) {
        // Two spaces stand before the description.
        let entry = line.trim_start().split("  ").next().unwrap_or_default();
        let is_name = entry.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-');
        if has_subcommands && is_name && !line.starts_with("   ") && !["", "help"].contains(&entry) {
            found.extend(path_arguments(program, &[command, &[entry.to_owned()]].concat()));
        }

        if ["<FILE>", "[FILE]", "<DIR>", "[DIR]"].iter().any(|value| entry.contains(value)) {
            let option = entry.split(' ').find(|word| word.starts_with("--"));
            if option.is_none_or(|option| !GLOBAL.contains(&option)) || command == ["status"] {
                found.push(PathArgument { command: command.to_vec(), option: option.map(str::to_owned) });
            }
        }
    }
    found
}
