//! The command behind `cargo xtask contract`: checks that our crates have every public item of openraft 0.10.2.
//! `v09.rs` does the same for openraft 0.9.
//!
//! `lists/` contains one public item per line. A line that begins with `+` applies only with all features, one with `-`
//! only with the default features. Our items are read from rustdoc. Intended differences are in `deliberate.txt`, with
//! their reasons. The command fails for any other difference, and for lines of `deliberate.txt` that are not needed. It
//! also fails for variants, fields and required trait items that are in no list, because they break code written for
//! the lists.

mod cargo;
mod compare;
mod deliberate;
mod json;
mod list;
mod normal;
mod parse;
mod surface;
mod ty;
mod v09;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use crate::cargo::Workspace;
use crate::compare::Comparison;
use crate::deliberate::Deliberate;
use crate::json::Family;
use crate::normal::Aliases;
use crate::surface::Surface;

/// A list, and our crate that must have its items.
struct Pair {
    /// The name in the report.
    title: &'static str,
    list: &'static str,
    /// The name of the crate in the list.
    root: &'static str,
    package: &'static str,
    build: Build,
}

/// One run of rustdoc.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Build {
    /// The library with its default features.
    Default,
    /// The library with all features that have a stable API and need no nightly toolchain.
    All,
    /// The interface of openraft 0.9, and the crates that it re-exports from. Its types have the names of the library's.
    V09,
}

impl Build {
    const fn packages(self) -> &'static [&'static str] {
        match self {
            Build::Default | Build::All => &["quorate", "quorate-core", "quorate-rt", "quorate-rt-tokio"],
            Build::V09 => &["quorate", "quorate-core", "quorate-legacy", "quorate-macros", "quorate-v09"],
        }
    }

    /// The features of these crates besides the default ones.
    const fn features(self) -> &'static [&'static str] {
        match self {
            Build::Default => &[],
            Build::V09 => &["quorate-v09/compat"],
            Build::All => &[
                "quorate/compat-07",
                "quorate/metrics-logids",
                "quorate/runtime-stats",
                "quorate/serde",
                "quorate/tracing-log",
                "quorate/type-alias",
            ],
        }
    }
}

const PAIRS: [Pair; 4] = [
    library("openraft 0.10.2, default features", Build::Default),
    library("openraft 0.10.2, all features", Build::All),
    runtime("openraft-rt-0.10.2", "openraft_rt", "quorate-rt"),
    runtime("openraft-rt-tokio-0.10.2", "openraft_rt_tokio", "quorate-rt-tokio"),
];

const fn library(title: &'static str, build: Build) -> Pair {
    Pair { title, list: "openraft-0.10.2", root: "openraft", package: "quorate", build }
}

const fn runtime(list: &'static str, root: &'static str, package: &'static str) -> Pair {
    Pair { title: list, list, root, package, build: Build::Default }
}

fn main() -> ExitCode {
    if let Some(outcome) = cargo::as_rustdoc() {
        return outcome;
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match run(&arguments) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(message) => {
            eprintln!("contract: {message}");
            ExitCode::from(2)
        }
    }
}

fn run(arguments: &[String]) -> Result<bool, String> {
    match arguments {
        [] => compare(""),
        [filter] if !filter.starts_with('-') => compare(filter),
        [flag, json] if flag == "--list-0.9" => v09::write_list(Path::new(json)).map(|()| true),
        _ => {
            Err("usage: cargo xtask contract [part of a list's title | --list-0.9 openraft.json]".to_owned())
        }
    }
}

/// Compares the lists whose title contains `filter`, and prints the result.
fn compare(filter: &str) -> Result<bool, String> {
    let mut deliberate = Deliberate::read(&folder().join("deliberate.txt"))?;
    let provided = provided()?;
    let workspace = Workspace::read()?;
    let mut families = BTreeMap::new();
    let mut total = Comparison::default();

    let mut lists = Vec::new();
    for pair in &PAIRS {
        let lines = pair.lines(pair.build == Build::All)?;
        let list = list::read(&lines).map_err(|error| format!("{}.txt: {error}", pair.list))?;
        lists.push((pair, list, lines.lines().count()));
    }
    let theirs = aliases(lists.iter().map(|(_, list, _)| list));
    for (pair, list, lines) in lists.iter().filter(|(pair, ..)| pair.title.contains(filter)) {
        let package = workspace.package(pair.package)?;
        let (family, known) = match families.entry(pair.build) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(none) => {
                let family = Family::of(&workspace, pair.build)?;
                let known = aliases(family.surfaces()?.iter());
                none.insert((family, known))
            }
        };
        let ours = normal::forms(&family.surface(&package.library, pair.root)?, known);
        let mut comparison = Comparison::of(&normal::forms(list, &theirs), &ours, &provided, &mut deliberate);
        comparison.lines = *lines;
        let report = comparison.report(&total);
        print(&format!("\n== {}: {}\n{report}", pair.title, package.name))?;
        total.add(comparison);
    }
    if v09::TITLE.contains(filter) {
        total.add(v09::compare(&workspace, &mut deliberate)?);
    }
    let unneeded = if filter.is_empty() { deliberate.unneeded() } else { Vec::new() };
    print(&format!("\n== all lists together\n{}\n{}", total.counts(), deliberate.table()))?;
    for line in &unneeded {
        print(&format!("no longer needed in deliberate.txt: {line}\n"))?;
    }
    Ok(total.is_clean() && unneeded.is_empty())
}

impl Pair {
    /// The lines of the list that apply to these features.
    fn lines(&self, all_features: bool) -> Result<String, String> {
        let text = read(&folder().join("lists").join(format!("{}.txt", self.list)))?;
        Ok(list::select(&text, all_features))
    }
}

/// The items in `lists/defaults.txt`, as `Trait::item`.
fn provided() -> Result<BTreeSet<String>, String> {
    let text = read(&folder().join("lists/defaults.txt"))?;
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let of_line = |line: &str| -> Vec<String> {
        let (name, items) = line.split_once(' ').unwrap_or((line, ""));
        items.split_whitespace().map(|item| format!("{name}::{item}")).collect()
    };
    Ok(lines.flat_map(of_line).collect())
}

/// The folder of this crate.
fn folder() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Collects the type aliases of all surfaces.
fn aliases<'a>(surfaces: impl Iterator<Item = &'a Surface>) -> Aliases {
    let mut aliases = Aliases::default();
    for surface in surfaces {
        aliases.learn(surface);
    }
    aliases
}

fn read(path: &Path) -> Result<String, String> {
    std::fs::read_to_string(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}

/// Prints to stdout. Unlike `println!`, does not panic when the reader (such as `head`) has closed the pipe.
fn print(text: &str) -> Result<(), String> {
    std::io::stdout().write_all(text.as_bytes()).map_err(|error| format!("cannot write to stdout: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_must_have_a_default_is_in_a_list() {
        let files = std::fs::read_dir(folder().join("lists")).unwrap();
        let lists: Vec<String> = files.map(|file| read(&file.unwrap().path()).unwrap()).collect();
        let provided = provided().unwrap();
        assert!(provided.len() > 40);
        for name in provided {
            let found = lists.iter().any(|list| {
                ["  ", "(", "<", ": "].iter().any(|next| list.contains(&format!("::{name}{next}")))
            });
            assert!(found, "`{name}` of defaults.txt is in no list");
        }
    }
}
