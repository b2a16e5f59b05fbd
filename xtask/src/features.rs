//! Checks that the features of the published crates are additive.
//!
//! Cargo unifies features: what one crate of a build turns on in a dependency is on for all others. A build of the whole workspace hides
//! both a crate that breaks through the features of another, and one that works only through them.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use crate::{cargo, print, repo};

/// Check the published crates feature by feature, and in pairs
///
/// Runs `cargo check` on each without features, with each one alone, and without features beside each other crate with all of its own.
#[derive(clap::Args)]
pub(crate) struct Options {
    /// Only the combinations that have failed before
    #[arg(long, conflicts_with = "names")]
    quick: bool,
    /// Only these crates
    names: Vec<String>,
}

/// Features that are left out, as `crate/feature`, or as `feature` for all crates.
const EXCLUDED: &[&str] = &[
    // These remove the `Send` bounds of a whole program, as in openraft. Crates that spawn on Tokio cannot follow.
    "single-threaded",
    "singlethreaded",
    // These need a nightly toolchain, and a C++ library.
    "bt",
    "rocksdb",
    // Former features of openraft, each a compile error with advice.
    "quorate/adapt-network-v1",
    "quorate/generic-snapshot-data",
    "quorate/loosen-follower-log-revert",
    "quorate/single-term-leader",
    "quorate/storage-v2",
    "quorate-v010/adapt-network-v1",
    "quorate-v010/generic-snapshot-data",
    "quorate-v010/loosen-follower-log-revert",
    "quorate-v010/single-term-leader",
    "quorate-v010/storage-v2",
];

/// The checks of `--quick`. `quorate-v09` depends on `quorate` and `quorate-legacy`, so these are checked with it.
const QUICK: [&str; 3] = [
    "-p quorate-v09 -p quorate-memstore",
    "-p quorate-v09 -p quorate-multi -p quorate-core --features=quorate-core/serde",
    "-p quorate-v09 -p quorate-core --features=quorate-core/serde,quorate-v09/single-term-leader",
];

/// A published crate.
struct Package {
    name: String,
    /// Each as `crate/feature`.
    features: Vec<String>,
}

pub(crate) fn run(Options { quick, names }: Options) -> Result<bool, String> {
    let top = repo::top()?;
    let mut packages = published(Path::new(&top))?;
    let is_unknown = |name: &&String| packages.iter().all(|package| package.name != **name);
    if let Some(unknown) = names.iter().find(is_unknown) {
        return Err(format!("no published crate `{unknown}`"));
    }
    packages.retain(|package| names.is_empty() || names.contains(&package.name));
    let builds = if quick { QUICK.map(str::to_owned).into() } else { builds(&packages) };
    let mut failed = 0;
    for build in &builds {
        let mut check = cargo("check", Path::new(&top))?;
        let output =
            check.args(build.split(' ')).output().map_err(|error| format!("cannot run cargo: {error}"))?;
        // Warnings count too: they show code that one feature leaves unused.
        let messages = String::from_utf8_lossy(&output.stderr);
        if !output.status.success() || !messages.is_empty() {
            let first: Vec<_> = messages.lines().take(12).collect();
            print(&format!("FAILED: cargo check {build}\n{}\n\n", first.join("\n")))?;
            failed += 1;
        }
    }
    let all = resolved(&top, &["--workspace"])?;
    for package in resolved(&top, &["--edges=no-dev"])?.difference(&all) {
        print(&format!("FAILED: the tests build {package} again; give `shared-build` their features\n"))?;
        failed += 1;
    }
    print(&format!("{} builds, {failed} failed\n", builds.len())).map(|()| failed == 0)
}

/// The packages of a build, each with its features.
fn resolved(top: &str, build: &[&str]) -> Result<BTreeSet<String>, String> {
    let tree = ["tree", "--prefix=none", "--format={p} [{f}]"];
    match Command::new("cargo").current_dir(top).args(tree).args(build).output() {
        Ok(tree) if tree.status.success() => {
            Ok(String::from_utf8_lossy(&tree.stdout).lines().map(|line| line.replace(" (*)", "")).collect())
        }
        failed => Err(format!("cargo tree has failed: {failed:?}")),
    }
}

/// The arguments of each check.
fn builds(packages: &[Package]) -> Vec<String> {
    let mut builds = Vec::new();
    for package in packages {
        let alone = format!("--no-default-features -p {}", package.name);
        builds.push(alone.clone());
        builds.extend(package.features.iter().map(|feature| format!("{alone} --features={feature}")));
        let others = packages.iter().filter(|other| other.name != package.name);
        builds.extend(
            others.map(|other| format!("{alone} -p {} --features={}", other.name, other.features.join(","))),
        );
    }
    builds
}

fn published(top: &Path) -> Result<Vec<Package>, String> {
    let mut packages = Vec::new();
    for path in
        repo::git(&["ls-files", "--full-name", ":/crates/*/Cargo.toml", ":/openraft/quorate-*/Cargo.toml"])?
            .lines()
    {
        let text = fs::read_to_string(top.join(path)).map_err(|error| format!("{path}: {error}"))?;
        packages.push(package(&text).ok_or_else(|| format!("{path} is no manifest of a package"))?);
    }
    Ok(packages)
}

fn package(manifest: &str) -> Option<Package> {
    let manifest: toml::Table = manifest.parse().ok()?;
    let name = manifest.get("package")?.get("name")?.as_str()?.to_owned();
    let declared =
        manifest.get("features").and_then(toml::Value::as_table).into_iter().flat_map(toml::Table::keys);
    let features = declared
        .filter(|feature| !EXCLUDED.contains(&feature.as_str()))
        .map(|feature| format!("{name}/{feature}"))
        .filter(|feature| !EXCLUDED.contains(&feature.as_str()))
        .collect();
    Some(Package { name, features })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_crate_meets_each_feature_of_its_own_and_all_of_another() {
        let manifests = [
            "package.name = 'quorate'\n[features]\nserde = []\nclap = []\nbt = []\nstorage-v2 = []",
            "package.name = 'old'\n[features]\nstorage-v2 = []",
        ];
        let builds = builds(&manifests.map(|manifest| package(manifest).unwrap()));
        assert_eq!(
            Vec::from_iter(builds.iter().filter_map(|build| build.strip_prefix("--no-default-features "))),
            [
                "-p quorate",
                "-p quorate --features=quorate/clap",
                "-p quorate --features=quorate/serde",
                "-p quorate -p old --features=old/storage-v2",
                "-p old",
                "-p old --features=old/storage-v2",
                "-p old -p quorate --features=quorate/clap,quorate/serde",
            ]
        );
    }
}
