//! Developer commands: `cargo xtask <command>`.
//!
//! A command is an entry of [`COMMANDS`]. It returns `Ok(true)` on success, `Ok(false)` if it found and printed
//! problems, and `Err` if it could not run.

mod bench;
mod coverage;
mod features;
mod fuzz;
mod lines;
mod mutants;
mod repo;
mod source;
mod tidy;
mod upgrade;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{self, ExitCode};

/// A command of `cargo xtask`.
struct Command {
    name: &'static str,
    about: &'static str,
    run: fn(&[String]) -> Result<bool, String>,
}

const COMMANDS: &[Command] = &[
    Command {
        name: "tidy",
        about: "check the project's rules in all tracked files; `tidy --rules` lists them",
        run: tidy::run,
    },
    Command { name: "contract", about: "compare our public items with the contract's lists", run: contract },
    Command {
        name: "features",
        about: "check the published crates feature by feature, and in pairs",
        run: features::run,
    },
    Command {
        name: "sim",
        about: "simulate the core, the whole library or the storage; see `sim --help`",
        run: sim,
    },
    Command {
        name: "coverage",
        about: "measure line coverage with cargo-tarpaulin, and compare it with the minimums",
        run: coverage::run,
    },
    Command {
        name: "cluster",
        about: "play faults and operations on whole clusters; see `cluster --help`",
        run: cluster,
    },
    Command {
        name: "fuzz",
        about: "run the fuzz targets with cargo-fuzz; see `fuzz --help`",
        run: fuzz::run,
    },
    Command {
        name: "upgrade",
        about: "upgrade a server cluster and a fleet from an older build; see `upgrade --help`",
        run: upgrade::run,
    },
    Command {
        name: "bench",
        about: "compare the speed with that of other libraries; see `bench --help`",
        run: bench::run,
    },
    Command { name: "protobuf", about: "generate the code of the protobuf files again", run: protobuf },
    Command { name: "lines", about: "count lines of code, tests and comments per crate", run: lines::run },
];

/// The profile of optimized checkers. It builds faster than `release`.
const SEARCH: &str = "search";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (name, rest) = match arguments.split_first() {
        Some((name, rest)) => (name.as_str(), rest),
        None => ("help", [].as_slice()),
    };
    let outcome = match COMMANDS.iter().find(|command| command.name == name) {
        Some(command) => (command.run)(rest),
        None if matches!(name, "help" | "--help" | "-h") => print(&help()).map(|()| true),
        None => Err(format!("no command `{name}`\n\n{}", help())),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(message) => {
            eprintln!("xtask: {message}");
            ExitCode::from(2)
        }
    }
}

fn contract(arguments: &[String]) -> Result<bool, String> {
    run_program(&source(false)?, &["--package", "contract"], arguments)
}

/// Returns false if the code was outdated.
fn protobuf(arguments: &[String]) -> Result<bool, String> {
    expect_none(arguments)?;
    run_program(&source(false)?.join("xtask/protobuf"), &[], &[])
}

fn sim(arguments: &[String]) -> Result<bool, String> {
    let has = |words: &[&str]| has_any(arguments, words);
    let mutants = has(&["--mutants", "--mutant"]);
    // The core alone builds in seconds, the whole library in minutes.
    let whole = has(&["library", "storage"]) || mutants && !has(&["core"]);
    let mut which = vec!["--profile", SEARCH, "--package", "quorate-sim"];
    which.extend((!whole).then_some("--no-default-features"));
    run_program(&source(mutants)?, &which, arguments)
}

/// Without `--release`, the checker and the server are debug builds, which check more invariants.
fn cluster(arguments: &[String]) -> Result<bool, String> {
    let has = |words: &[&str]| has_any(arguments, words);
    let (profile, mut options) = match has(&["--release"]) {
        true => (SEARCH, vec!["--profile", SEARCH, "--package=quorate-cluster", "--package=quorate-server"]),
        // With the features of the whole workspace, as for the tests, which have built most of this.
        false => ("debug", vec!["--workspace"]),
    };
    options.push("--bin=quorate-cluster");
    // Both together, so that the server is next to the program that starts it.
    options.extend(has(&["--processes"]).then_some("--bin=quorate"));
    let source = source(has(&["--mutant", "--mutants"]))?;
    if !cargo("build", &source)?.args(options).status().is_ok_and(|status| status.success()) {
        return Err("cannot build quorate-cluster".to_owned());
    }
    run(process::Command::new(target()?.join(profile).join("quorate-cluster")).args(arguments))
}

/// Whether one of these words is an argument, or a part of one such as `--layer=library`.
fn has_any(arguments: &[String], words: &[&str]) -> bool {
    arguments.iter().flat_map(|argument| argument.split('=')).any(|word| words.contains(&word))
}

/// Runs a separate program, so that the other commands do not need its dependencies.
fn run_program(source: &Path, which: &[&str], arguments: &[String]) -> Result<bool, String> {
    run(cargo("run", source)?.args(which).arg("--").args(arguments))
}

fn run(command: &mut process::Command) -> Result<bool, String> {
    let status = command.status().map_err(|error| format!("cannot run {command:?}: {error}"))?;
    match status.code() {
        Some(0) => Ok(true),
        Some(1) => Ok(false),
        _ => Err("the program could not run".to_owned()),
    }
}

/// The folder to build in: the repository, or a copy with the seeded bugs.
fn source(mutants: bool) -> Result<PathBuf, String> {
    if mutants { mutants::copy(&target()?) } else { Ok(repo::top()?.into()) }
}

/// The folder for build output.
fn target() -> Result<PathBuf, String> {
    let target = std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
    Ok(Path::new(&repo::top()?).join(target))
}

/// A cargo command for the sources in this folder.
fn cargo(what: &str, source: &Path) -> Result<process::Command, String> {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let mut command = process::Command::new(cargo);
    command.args([what, "--quiet", "--manifest-path"]).arg(source.join("Cargo.toml"));
    // The same folder for both sources, so that dependencies are built once.
    command.arg("--target-dir").arg(target()?);
    Ok(command)
}

fn help() -> String {
    let mut text = String::from("Usage: cargo xtask <command>\n\nCommands:\n");
    for command in COMMANDS {
        text.push_str(&format!("  {:<9} {}\n", command.name, command.about));
    }
    text.push_str(
        "  help      this text\n\nExit code: 0 success, 1 problems found, 2 the command could not run.\n",
    );
    text
}

/// Prints to stdout. Unlike `println!`, does not panic when the reader (such as `head`) has closed the pipe.
fn print(text: &str) -> Result<(), String> {
    std::io::stdout().write_all(text.as_bytes()).map_err(|error| format!("cannot write to stdout: {error}"))
}

/// Rejects arguments, for commands that take none.
fn expect_none(arguments: &[String]) -> Result<(), String> {
    match arguments.first() {
        None => Ok(()),
        Some(extra) => Err(format!("unexpected argument `{extra}`\n\n{}", help())),
    }
}
