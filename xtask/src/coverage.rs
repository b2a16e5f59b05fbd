//! `cargo xtask coverage`: measures line coverage and compares it with the minimums.
//!
//! The tests of each group of packages run separately, with the features that users enable. A line counts as covered if
//! any group reaches it. Tests, examples and benchmarks do not count.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use crate::repo::{Repo, top};

/// Measure line coverage with cargo-tarpaulin, and compare it with the minimums
#[derive(clap::Args)]
pub(crate) struct Options {
    /// Read the reports of the last run, instead of running the tests
    #[arg(long)]
    last: bool,
    /// List the uncovered lines of the files whose path contains this
    part: Option<String>,
}

/// The calls of cargo-tarpaulin: a name, and the packages and tests to run.
const GROUPS: &[(&str, &str)] = &[
    ("core", "-p quorate-core -p quorate-sim"),
    ("log", "-p quorate-log"),
    ("library", "-p quorate"),
    (
        "features",
        "-p quorate --features runtime-stats,compat,metrics-logids,type-alias,tracing-log --lib --test behaviour surface",
    ),
    (
        "family",
        "-p quorate-rt -p quorate-rt-tokio -p quorate-macros -p quorate-memstore -p quorate-legacy -p quorate-multi -p quorate-v09 -p xtask",
    ),
    ("node", "-p quorate-grpc -p quorate-host -p quorate-node"),
    ("server", "-p quorate-server -p quorate-service"),
];

/// Arguments of every call. Programs started by tests count too. Tests that hang are aborted after five minutes.
const ALWAYS: &[&str] =
    &["--engine", "llvm", "--skip-clean", "--follow-exec", "--timeout", "300", "--out", "Lcov"];

/// Paths that count, and exceptions among them: programs that are tests themselves.
const COUNTED: &[&str] = &["crates/", "openraft/", "proof/", "xtask/src/"];
const LEFT_OUT: &[&str] = &[
    "openraft/contract/",
    "openraft/examples/",
    "proof/quorate-cluster/",
    "proof/quorate-fuzz/",
    "proof/quorate-kit/",
];

/// A name, a path, and the minimum coverage of all counted files below it, in tenths of a percent.
const FLOORS: &[(&str, &str, usize)] = &[
    ("the core", "crates/quorate-core/", 950),
    ("the log", "crates/quorate-log/", 950),
    ("the whole", "", 910),
];

/// For each file, the lines that tests could reach, and whether one did. Lines count from 1.
type Lines = BTreeMap<String, BTreeMap<usize, bool>>;

pub(crate) fn run(Options { last, part }: Options) -> Result<bool, String> {
    let folder = crate::target()?.join("coverage");
    if !last {
        GROUPS.iter().try_for_each(|group| measure(group, &folder))?;
    }
    let top = top()?;
    let mut lines = Lines::new();
    for (name, _) in GROUPS {
        let path = folder.join(name).join("lcov.info");
        let report = std::fs::read_to_string(&path)
            .map_err(|error| format!("cannot read {}: {error}; run without --last", path.display()))?;
        read(&report, &format!("{top}/"), &mut lines);
    }
    count_product(&mut lines, &Repo::read()?);
    let (text, is_enough) = table(&lines);
    crate::print(&part.map_or(text, |part| uncovered(&lines, &part)))?;
    Ok(is_enough)
}

/// Runs the tests of one group.
fn measure((name, arguments): &(&str, &str), folder: &Path) -> Result<(), String> {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let is_there = Command::new(&cargo).args(["tarpaulin", "--version"]).output();
    if !is_there.is_ok_and(|output| output.status.success()) {
        return Err("cargo-tarpaulin is not installed; run `cargo install cargo-tarpaulin`".to_owned());
    }
    let output = folder.join(name);
    std::fs::create_dir_all(&output)
        .map_err(|error| format!("cannot create {}: {error}", output.display()))?;
    let mut command = Command::new(&cargo);
    command.arg("tarpaulin").args(ALWAYS).args(arguments.split(' '));
    command.arg("--target-dir").arg(folder.join("build")).arg("--output-dir").arg(&output);
    let status = command.status().map_err(|error| format!("cannot run cargo-tarpaulin: {error}"))?;
    match status.success() {
        true => Ok(()),
        false => Err(format!("the tests of the group `{name}` failed or could not be built")),
    }
}

/// Reads a report in lcov's format: `SF:` names a file, `DA:` contains a line and how often it ran.
fn read(report: &str, top: &str, lines: &mut Lines) {
    let mut file = "";
    for line in report.lines() {
        if let Some(path) = line.strip_prefix("SF:") {
            file = path.strip_prefix(top).unwrap_or(path);
        } else if let Some((number, hits)) = line.strip_prefix("DA:").and_then(|line| line.split_once(','))
            && let Ok(number) = number.parse()
        {
            let is_hit = hits.split(',').next().is_some_and(|hits| hits != "0");
            *lines.entry(file.to_owned()).or_default().entry(number).or_default() |= is_hit;
        }
    }
}

/// Removes everything except product code of the workspace.
fn count_product(lines: &mut Lines, repo: &Repo) {
    lines.retain(|path, _| {
        let begins = |places: &[&str]| places.iter().any(|place| path.starts_with(place));
        let is_source = path.contains("/src/") && repo.sources.contains_key(path);
        is_source && begins(COUNTED) && !begins(LEFT_OUT)
    });
    for (path, lines) in lines.iter_mut() {
        let Some(source) = repo.sources.get(path) else { continue };
        lines.retain(|number, _| !source.is_test(*number));
    }
    lines.retain(|_, lines| !lines.is_empty());
}

/// The numbers of covered lines and of all lines below a path.
fn count(lines: &Lines, below: &str) -> (usize, usize) {
    let files = lines.iter().filter(|(path, _)| path.starts_with(below));
    files.fold((0, 0), |(covered, all), (_, lines)| {
        (covered + lines.values().filter(|is_hit| **is_hit).count(), all + lines.len())
    })
}

fn row(name: &str, (covered, all): (usize, usize)) -> String {
    let share = (covered * 1000).checked_div(all).unwrap_or(1000);
    format!("{name:<24}{covered:>8}{all:>8}{:>7}.{} %", share / 10, share % 10)
}

/// The table of crates and minimums, and whether all minimums are reached.
fn table(lines: &Lines) -> (String, bool) {
    let mut text = format!("{:<24}{:>8}{:>8}{:>11}\n", "", "covered", "lines", "share");
    let mut crates: Vec<&str> = lines.keys().filter_map(|path| path.split("src/").next()).collect();
    crates.dedup();
    for each in crates {
        text.push_str(&format!("{}\n", row(each.trim_end_matches('/'), count(lines, each))));
    }
    let mut is_enough = true;
    for (name, below, tenths) in FLOORS {
        let (covered, all) = count(lines, below);
        let holds = all > 0 && covered * 1000 >= tenths * all;
        is_enough &= holds;
        let word = if holds { "reaches" } else { "IS BELOW" };
        text.push_str(&format!("{}, {word} {} %\n", row(name, (covered, all)), tenths / 10));
    }
    (text, is_enough)
}

/// The uncovered lines as ranges, with one line of text per file.
fn uncovered(lines: &Lines, part: &str) -> String {
    let mut text = String::new();
    for (path, lines) in lines.iter().filter(|(path, _)| path.contains(part)) {
        let mut ranges: Vec<(usize, usize)> = Vec::new();
        for number in lines.iter().filter(|(_, is_hit)| !**is_hit).map(|(number, _)| *number) {
            match ranges.last_mut() {
                Some((_, last)) if *last + 1 == number => *last = number,
                _ => ranges.push((number, number)),
            }
        }
        let ranges: Vec<String> = ranges
            .iter()
            .map(|(first, last)| if first == last { first.to_string() } else { format!("{first}-{last}") })
            .collect();
        text.push_str(&format!(
            "{path}: {}\n",
            if ranges.is_empty() { "all".to_owned() } else { ranges.join(", ") }
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(report: &str) -> Lines {
        let mut lines = Lines::new();
        read(report, "/top/", &mut lines);
        lines
    }

    /// A report with `all` lines of one file, the first `covered` of them covered.
    fn file(path: &str, covered: usize, all: usize) -> String {
        let lines: String =
            (1..=all).map(|line| format!("DA:{line},{}\n", u8::from(line <= covered))).collect();
        format!("TN:\nSF:/top/{path}\n{lines}end_of_record\n")
    }

    #[test]
    fn a_line_is_covered_if_any_group_reaches_it() {
        let both =
            lines("SF:/top/a.rs\nDA:1,0\nDA:2,7\nDA:3,0\nend_of_record\nSF:/top/a.rs\nDA:1,2\nDA:2,0\n");
        let covered: Vec<(usize, bool)> =
            both["a.rs"].iter().map(|(line, is_hit)| (*line, *is_hit)).collect();
        assert_eq!(covered, [(1, true), (2, true), (3, false)]);
        assert_eq!(uncovered(&both, "a."), "a.rs: 3\n");
        assert_eq!(uncovered(&lines(&file("b.rs", 1, 4)), "b"), "b.rs: 2-4\n");
    }

    #[test]
    fn tests_and_other_programs_do_not_count() {
        let text = "fn f() {\n    g();\n}\n#[test]\nfn t() {\n    f();\n}\n";
        let files = [
            ("crates/a/src/lib.rs", text),
            ("crates/a/tests/t.rs", text),
            ("examples/e/src/main.rs", text),
            ("openraft/contract/src/lib.rs", text),
        ];
        let report: String = files.iter().map(|(path, _)| file(path, 3, 7)).collect();
        let mut lines = lines(&report);
        count_product(
            &mut lines,
            &Repo::from_files(files.map(|(path, text)| (path.into(), text.into()))).unwrap(),
        );
        assert_eq!(lines.keys().collect::<Vec<_>>(), ["crates/a/src/lib.rs"]);
        assert_eq!(lines["crates/a/src/lib.rs"].keys().copied().collect::<Vec<_>>(), [1, 2, 3]);
    }

    #[test]
    fn each_floor_must_be_reached() {
        let all = |core, log, rest| {
            let files = [
                file("crates/quorate-core/src/lib.rs", core, 100),
                file("crates/quorate-log/src/lib.rs", log, 100),
                file("crates/quorate/src/lib.rs", rest, 100),
            ];
            table(&lines(&files.concat()))
        };
        let (text, is_enough) = all(95, 95, 83);
        assert!(is_enough && text.contains("the whole") && text.contains("91.0 %, reaches 91 %"), "{text}");
        for (core, log, rest) in [(94, 100, 100), (100, 94, 100), (95, 95, 82)] {
            let (text, is_enough) = all(core, log, rest);
            assert!(!is_enough && text.contains("IS BELOW"), "{text}");
        }
        assert!(!table(&Lines::new()).1, "no measurement means no coverage");
    }
}
