//! `cargo xtask upgrade`: upgrades a cluster from an older build, node by node, and takes that of the server back.
//!
//! Builds the server and the example `sharded-kv` of an older revision, and runs the upgrade tests of both with the older and the
//! current programs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use crate::repo::{git, top};

/// Upgrade a server cluster and a fleet from an older build, node by node, and back
#[derive(clap::Args)]
pub(crate) struct Options {
    /// The number of the newest release, or a later commit [default: the newest release]
    #[arg(long, value_name = "RELEASE")]
    from: Option<String>,
    /// Skip the tests if the clone lacks the revision; with QUORATE_NO_SKIPS set, only a shallow clone may
    #[arg(long)]
    allow_missing: bool,
}

/// Part of the name of each upgrade test.
const FILTER: &str = "a_cluster_is_upgraded";

/// A program whose clusters are upgraded.
struct Program {
    name: &'static str,
    /// The test program with its upgrade test.
    test: &'static str,
    /// The variable in which that test gets the path of the older build.
    variable: &'static str,
}

const PROGRAMS: [Program; 2] = [
    Program { name: "quorate", test: "processes", variable: "QUORATE_OLDER_SERVER" },
    Program { name: "sharded-kv", test: "sharded_processes", variable: "QUORATE_OLDER_FLEET" },
];

/// Runs the tests with the older programs.
pub(crate) fn run(Options { from, allow_missing }: Options) -> Result<bool, String> {
    let changelog = fs::read_to_string(Path::new(&top()?).join("CHANGELOG.md"))
        .map_err(|error| format!("cannot read CHANGELOG.md: {error}"))?;
    let (from, revision) = resolve(from.as_deref(), &changelog)?;
    let Ok(commit) = git(&["rev-parse", "--quiet", "--verify", &format!("{revision}^{{commit}}")]) else {
        let missing = format!("this clone does not have revision {revision}; fetch the whole history");
        let is_shallow = git(&["rev-parse", "--is-shallow-repository"])?.trim_end() == "true";
        return match (allow_missing, is_shallow || std::env::var_os("QUORATE_NO_SKIPS").is_none()) {
            (true, true) => crate::print(&format!("SKIPPED upgrade: {missing}\n")).map(|()| true),
            (true, false) => Err(format!("{missing}; QUORATE_NO_SKIPS lets only a shallow clone skip")),
            (false, _) => Err(format!("{missing}, or pass --allow-missing")),
        };
    };
    let commit = commit.trim_end();
    let mut test = crate::cargo("test", Path::new(&top()?))?;
    test.args(["--workspace", FILTER]);
    for (program, older) in PROGRAMS.iter().zip(build(commit, &PROGRAMS)?) {
        crate::print(&format!("upgrade: from {from}, {}\n", older.display()))?;
        test.args(["--test", program.test]).env(program.variable, older);
    }
    let output =
        test.stderr(Stdio::inherit()).output().map_err(|error| format!("cannot run cargo: {error}"))?;
    let report = String::from_utf8_lossy(&output.stdout);
    crate::print(&report)?;
    // Cargo also succeeds if the filter matches no test.
    if output.status.success() && programs_tested(&report) < PROGRAMS.len() {
        return Err(format!("a test program ran no test; each needs one whose name contains `{FILTER}`"));
    }
    Ok(output.status.success())
}

/// The number of test programs in the output of `cargo test` that passed at least one test.
fn programs_tested(report: &str) -> usize {
    report.split("test result: ok. ").skip(1).filter(|counts| !counts.starts_with("0 passed")).count()
}

/// The name and the revision of the older build. A release has a heading such as `## 0.1.0 (commit abc)`, and the newest comes first.
fn resolve<'a>(from: Option<&'a str>, changelog: &'a str) -> Result<(&'a str, &'a str), String> {
    let mut releases = changelog
        .lines()
        .filter_map(|line| line.strip_prefix("## ")?.strip_suffix(')')?.split_once(" (commit "));
    let newest = releases.next().ok_or("CHANGELOG.md names no release")?;
    match from {
        None => Ok(newest),
        Some(number) if number == newest.0 => Ok(newest),
        Some(number) if number.contains('.') && number.starts_with(char::is_numeric) => Err(format!(
            "cannot upgrade from {number}: this build shares a cluster only with release {}; omit --from",
            newest.0
        )),
        Some(revision) => Ok((revision, revision)),
    }
}

/// Builds the programs of a commit, unless that was done before. Returns their paths.
fn build(commit: &str, programs: &[Program]) -> Result<Vec<PathBuf>, String> {
    let folder = crate::target()?.join("upgrade");
    let copies: Vec<_> =
        programs.iter().map(|program| folder.join(format!("{}-{commit}", program.name))).collect();
    if copies.iter().all(|copy| copy.is_file()) {
        return Ok(copies);
    }
    let source = folder.join("source");
    if source.exists() {
        fs::remove_dir_all(&source)
            .map_err(|error| format!("cannot remove {}: {error}", source.display()))?;
    }
    let path = source.display().to_string();
    git(&["clone", "--quiet", "--shared", "--no-checkout", &top()?, &path])?;
    git(&["-C", &path, "checkout", "--quiet", "--detach", commit])?;
    set_version(&source.join("Cargo.toml"), commit)?;
    let profile = "profile.dev.debug=false";
    let names = programs.iter().flat_map(|program| ["--bin", program.name]);
    let built =
        crate::cargo("build", &source)?.args(["--workspace", "--config", profile]).args(names).status();
    if !built.is_ok_and(|status| status.success()) {
        return Err(format!("cannot build the programs of {commit}"));
    }
    for (program, copy) in programs.iter().zip(&copies) {
        fs::copy(crate::target()?.join("debug").join(program.name), copy)
            .map_err(|error| format!("cannot copy {} to {}: {error}", program.name, copy.display()))?;
    }
    Ok(copies)
}

/// Adds the commit to the version of all crates. So cargo keeps them apart from the current ones in the same folder for
/// build output, and the test can tell which build a node runs.
fn set_version(manifest: &Path, commit: &str) -> Result<(), String> {
    let cannot = |error| format!("cannot change {}: {error}", manifest.display());
    let text = fs::read_to_string(manifest).map_err(cannot)?;
    fs::write(manifest, with_version(&text, commit)).map_err(cannot)
}

fn with_version(manifest: &str, commit: &str) -> String {
    let add = |line: &str| match line.strip_prefix("version = \"").and_then(|rest| rest.strip_suffix('"')) {
        Some(version) => format!("version = \"{version}+{commit}\"\n"),
        None => format!("{line}\n"),
    };
    manifest.lines().map(add).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_runs_no_test_does_not_count() {
        let report = |passed| format!("test result: ok. {passed} passed; 0 failed; 7 filtered out\n");
        assert_eq!(programs_tested(&[0, 1, 10].map(report).concat()), 2);
    }

    #[test]
    fn the_changelog_maps_releases_to_commits() {
        let changelog = "## 0.1.2 (unreleased)\n## 0.1.1 (commit b)\n## 0.1.0 (commit a)\n";
        assert_eq!(resolve(None, changelog), Ok(("0.1.1", "b")));
        assert_eq!(resolve(Some("0.1.1"), changelog), Ok(("0.1.1", "b")));
        assert!(resolve(Some("0.1.0"), changelog).is_err());
        assert_eq!(resolve(Some("1c"), changelog), Ok(("1c", "1c")));
        assert!(resolve(Some("0.1.2"), changelog).is_err());
    }

    #[test]
    fn only_the_version_of_the_workspace_changes() {
        let manifest =
            "[workspace.package]\nversion = \"0.1.0\"\n\n[workspace.dependencies]\na = { version = \"1\" }\n";
        let changed = with_version(manifest, "abc");
        assert_eq!(changed, manifest.replace("0.1.0", "0.1.0+abc"));
    }
}
