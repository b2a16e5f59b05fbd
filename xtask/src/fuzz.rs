//! `cargo xtask fuzz`: runs the fuzz targets with cargo-fuzz, each for a fixed time.
//!
//! The fuzzer keeps its own inputs in `proof/quorate-fuzz/fuzzer`, which is not tracked. Copy inputs worth keeping to
//! `proof/quorate-fuzz/corpus`, where the normal tests run them.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::repo;

/// Run the fuzz targets; needs cargo-fuzz
#[derive(clap::Args)]
pub(crate) struct Options {
    /// Time for each target
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Only these targets
    names: Vec<String>,
}

/// The tracked inputs, with a folder for each target.
const CORPUS: &str = "proof/quorate-fuzz/corpus";
/// The folder of the fuzzer.
const FUZZER: &str = "proof/quorate-fuzz/fuzzer";

/// Maximum size of an input, in bytes: more than any seed has, but small enough to run quickly.
const INPUT_BYTES_MAX: u32 = 16 * 1024;
/// Maximum size of a single allocation, in MiB: twice the greatest limit declared for input, that of a snapshot's
/// header.
const PIECE_MIB_MAX: u32 = 32;
/// Maximum memory of the process, in MiB.
const MEMORY_MIB_MAX: u32 = 2048;
/// Maximum time for one input, in seconds.
const INPUT_SECONDS_MAX: u32 = 10;
/// Begins the line of the fuzzer's output with the number of inputs tried.
const EXECUTED: &str = "stat::number_of_executed_units:";

/// Runs the targets in order. Returns false if any of them failed.
pub(crate) fn run(Options { seconds, names }: Options) -> Result<bool, String> {
    let top = PathBuf::from(repo::top()?);
    let targets = choose(names, targets(&top)?)?;
    let version = fuzz(&top, &["--version"]).stdout(Stdio::null()).stderr(Stdio::null()).status();
    if !version.is_ok_and(|status| status.success()) {
        return Err("cargo-fuzz is missing: run `cargo install cargo-fuzz`".to_owned());
    }
    let (mut failed, mut summary) = (Vec::new(), String::new());
    for target in targets {
        crate::print(&format!("fuzz: {target}, {seconds} s\n"))?;
        let (clean, executed) = run_target(&top, &target, seconds)?;
        let verdict = if clean { "" } else { ", FAILED" };
        summary.push_str(&format!("{executed:>12}  {target}{verdict}\n"));
        if !clean {
            failed.push(target);
        }
    }
    crate::print(&format!("\nfuzz: inputs tried\n{summary}"))?;
    if !failed.is_empty() {
        let found = failed.join(", ");
        eprintln!("fuzz: failed: {found}; the failing inputs are in {FUZZER}/artifacts");
    }
    Ok(failed.is_empty())
}

/// Runs a target. Returns whether it succeeded, and how many inputs were tried.
fn run_target(top: &Path, target: &str, seconds: u64) -> Result<(bool, u64), String> {
    let (found, failed) = (format!("{FUZZER}/corpus/{target}"), format!("{FUZZER}/artifacts/{target}/"));
    let kept = format!("{CORPUS}/{target}");
    for folder in [&found, &failed] {
        std::fs::create_dir_all(top.join(folder))
            .map_err(|error| format!("cannot create {folder}: {error}"))?;
    }
    let mut command = fuzz(top, &["run", "--fuzz-dir", FUZZER, "fuzzer", &found, &kept, "--"]);
    // This check moves local variables to the heap. The codec measures its stack by their addresses, and would refuse ordinary values.
    command.env("ASAN_OPTIONS", "detect_stack_use_after_return=0");
    command.env("TARGET", target).args([
        format!("-artifact_prefix={failed}"),
        format!("-max_total_time={seconds}"),
        format!("-max_len={INPUT_BYTES_MAX}"),
        format!("-malloc_limit_mb={PIECE_MIB_MAX}"),
        format!("-rss_limit_mb={MEMORY_MIB_MAX}"),
        format!("-timeout={INPUT_SECONDS_MAX}"),
        "-print_final_stats=1".to_owned(),
        // Looking up the names of new functions takes seconds of each target's time.
        "-print_funcs=0".to_owned(),
    ]);
    let cannot = |error| format!("cannot run cargo: {error}");
    let mut fuzzer = command.stderr(Stdio::piped()).spawn().map_err(cannot)?;
    let mut executed = 0;
    for line in fuzzer.stderr.take().into_iter().flat_map(|stderr| BufReader::new(stderr).split(b'\n')) {
        let line = line.map_err(cannot)?;
        let line = String::from_utf8_lossy(&line);
        eprintln!("{line}");
        executed = self::executed(&line).unwrap_or(executed);
    }
    let status = fuzzer.wait().map_err(cannot)?;
    Ok((status.success(), executed))
}

fn executed(line: &str) -> Option<u64> {
    line.strip_prefix(EXECUTED)?.trim().parse().ok()
}

/// The named targets; all if none is named.
fn choose(names: Vec<String>, all: Vec<String>) -> Result<Vec<String>, String> {
    match names.iter().find(|name| !all.contains(name)) {
        Some(unknown) => Err(format!("no target `{unknown}`; there are {}", all.join(", "))),
        None => Ok(if names.is_empty() { all } else { names }),
    }
}

fn targets(top: &Path) -> Result<Vec<String>, String> {
    let folders =
        std::fs::read_dir(top.join(CORPUS)).map_err(|error| format!("cannot list {CORPUS}: {error}"))?;
    let mut targets: Vec<String> =
        folders.filter_map(|folder| folder.ok()?.file_name().into_string().ok()).collect();
    targets.sort_unstable();
    Ok(targets)
}

fn fuzz(top: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new("cargo");
    // The flag for the sanitizer is not stable.
    command.env("RUSTC_BOOTSTRAP", "1").current_dir(top).arg("fuzz").args(arguments);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_fuzzer_tried_is_read_from_its_last_lines() {
        assert_eq!(executed("stat::number_of_executed_units: 98198"), Some(98198));
        assert_eq!(executed("stat::average_exec_per_sec:     1609"), None);
    }

    #[test]
    fn all_targets_run_unless_some_are_named() {
        let chosen = |names| choose(names, vec!["a".to_owned(), "b".to_owned()]);
        assert_eq!(chosen(vec![]).unwrap(), ["a", "b"]);
        assert_eq!(chosen(vec!["b".to_owned()]).unwrap(), ["b"]);
        assert!(chosen(vec!["c".to_owned()]).unwrap_err().contains("there are a, b"));
    }
}
