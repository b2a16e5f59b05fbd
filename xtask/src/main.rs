//! Developer commands: `cargo xtask <command>`.
//!
//! Each command returns `Ok(true)` on success, `Ok(false)` if it found and printed
//! problems, and `Err` if it could not run.

mod bench;
mod features;
mod fuzz;
mod mutants;
mod repo;
mod source;
mod tidy;
mod upgrade;

use std::ffi::OsStr;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{self, ExitCode};

use clap::{Args, Parser};

/// Always selected together, so that their dependencies have the same features, and the node is optimized only once.
const CHECKERS: &[&str] = &["--package=quorate-cluster", "--package=quorate-server", "--package=quorate-sim"];

/// Commands for developers.
#[derive(Parser)]
#[command(
    bin_name = "cargo xtask",
    after_help = "Exit code: 0 success, 1 problems found, 2 the command could not run."
)]
enum Command {
    /// Check the project's rules in all tracked files
    Tidy {
        /// List the rules instead
        #[arg(long)]
        rules: bool,
    },
    /// Compare our public items with those of openraft
    Contract(Forwarded),
    Features(features::Options),
    /// Simulate the core, the whole library or the storage
    Sim(Forwarded),
    /// Play faults and operations on whole clusters
    Cluster(Forwarded),
    /// Fill every limit of real processes at once, under a cap of memory
    Limits(Forwarded),
    Fuzz(fuzz::Options),
    Upgrade(upgrade::Options),
    Bench(bench::Options),
    /// Generate the code of the protobuf files again, and fail if it was outdated
    Protobuf,
}

#[derive(Args)]
#[command(disable_help_flag = true)]
struct Forwarded {
    /// The arguments of another program; `--help` lists them
    #[arg(allow_hyphen_values = true)]
    arguments: Vec<String>,
}

fn main() -> ExitCode {
    let outcome = match Command::parse() {
        Command::Tidy { rules } => tidy::run(rules),
        Command::Contract(Forwarded { arguments }) => contract(&arguments),
        Command::Features(options) => features::run(options),
        Command::Sim(Forwarded { arguments }) => sim(&arguments),
        Command::Cluster(Forwarded { arguments }) => cluster(&arguments),
        Command::Limits(Forwarded { arguments }) => limits(&arguments),
        Command::Fuzz(options) => fuzz::run(options),
        Command::Upgrade(options) => upgrade::run(options),
        Command::Bench(options) => bench::run(options),
        Command::Protobuf => source(false).and_then(|top| run_program(&top.join("xtask/protobuf"), &[], &[])),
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
    build_and_run("contract", "debug", &["--workspace"], arguments)
}

fn sim(arguments: &[String]) -> Result<bool, String> {
    let has = |words: &[&str]| has_any(arguments, words);
    let mutants = has(&["--mutants", "--mutant"]);
    if has(&["--debug"]) {
        return build_and_run("quorate-sim", "debug", &["--workspace"], arguments);
    }
    // The core alone builds in seconds, the whole library in minutes.
    let whole = has(&["library", "storage"]) || mutants && !has(&["core", "--exhaustive", "--replay"]);
    if whole {
        return build_and_run(
            "quorate-sim",
            "search",
            &[&["--profile=search"], CHECKERS].concat(),
            arguments,
        );
    }
    run_program(
        &source(mutants)?,
        &["--release", "--package=quorate-sim", "--no-default-features"],
        arguments,
    )
}

fn cluster(arguments: &[String]) -> Result<bool, String> {
    let has = |words: &[&str]| has_any(arguments, words);
    let (profile, mut options) = if has(&["--debug"]) {
        // With the features of the whole workspace, as for the tests, which have built most of this.
        ("debug", vec!["--workspace"])
    } else if has(&["--release"]) {
        ("release", [&["--release"], CHECKERS].concat())
    } else {
        ("search", [&["--profile=search"], CHECKERS].concat())
    };
    // Both together, so that the server is next to the program that starts it.
    options.extend(has(&["--processes"]).then_some("--bin=quorate"));
    build_and_run("quorate-cluster", profile, &options, arguments)
}

fn limits(arguments: &[String]) -> Result<bool, String> {
    // All together, so that the programs are next to the one that starts them.
    let packages =
        ["quorate-limits", "quorate-server", "sharded-kv", "job-queue"].map(|name| ["--package", name]);
    let options = [packages.as_flattened(), &["--release", "--bins"]].concat();
    build_and_run("quorate-limits", "release", &options, arguments)
}

/// Unlike `cargo run`, this can build with the features of other packages.
fn build_and_run(name: &str, profile: &str, options: &[&str], arguments: &[String]) -> Result<bool, String> {
    let source = source(has_any(arguments, &["--mutant", "--mutants"]))?;
    if !cargo("build", &source)?.args(options).args(["--bin", name]).status().is_ok_and(|it| it.success()) {
        return Err(format!("cannot build {name}"));
    }
    run(child(target()?.join(profile).join(name)).args(arguments))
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
    let mut command = child(cargo);
    command.args([what, "--quiet", "--manifest-path"]).arg(source.join("Cargo.toml"));
    // The same folder for both sources, so that dependencies are built once.
    command.arg("--target-dir").arg(target()?);
    Ok(command)
}

/// A command without the variables that `cargo run` has set for xtask itself.
///
/// The build script of ring watches them. So ring, and the node with it, would be built again at each change between `cargo test` and
/// `cargo xtask`.
fn child(program: impl AsRef<OsStr>) -> process::Command {
    let mut command = process::Command::new(program);
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    command
}

/// Prints to stdout. Unlike `println!`, does not panic when the reader (such as `head`) has closed the pipe.
fn print(text: &str) -> Result<(), String> {
    std::io::stdout().write_all(text.as_bytes()).map_err(|error| format!("cannot write to stdout: {error}"))
}

#[test]
fn wrong_arguments_are_refused_before_anything_runs() {
    let parse = |line: &str| Command::try_parse_from(["xtask"].into_iter().chain(line.split(' ')));
    for line in ["upgrade --fast", "upgrade --from a b", "fuzz --seconds", "fuzz --seconds 0", "tidy x"] {
        assert!(parse(line).is_err(), "{line}");
    }
    assert!(matches!(parse("sim --help -x"), Ok(Command::Sim(sim)) if sim.arguments == ["--help", "-x"]));
}
