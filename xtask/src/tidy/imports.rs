//! Rules for what a module may use: the purity of the core, and the layers within a crate.

use quote::ToTokens;

use super::{Findings, Rule, determinism};
use crate::repo::Repo;
use crate::source::{NamedPath, identifiers, line};

pub(super) const RULES: &[Rule] = &[
    Rule { name: "core-pure", why: "the same inputs must always give the same outputs", check: core_pure },
    Rule { name: "layers", why: "a module must not depend on the layers above it", check: layers },
    Rule {
        name: "wire-format",
        why: "only `calls`, `peers` and `call_handler` know the encoding of calls",
        check: |repo, findings| WIRE.check(repo, findings),
    },
    Rule {
        name: "stale-entry",
        why: "an outdated entry in `xtask/src/tidy` hides mistakes",
        check: stale_entry,
    },
];

/// The top-level modules of a crate, in layers from the bottom up, as in `ARCHITECTURE.md`. A layer also lists the types that the crate's
/// root re-exports from it.
const LAYERS: &[(&str, &str)] = &[
    ("crates/quorate/src/", "types < engine < raft Raft"),
    (
        "crates/quorate-node/src/",
        "util tls api network lifecycle atomic_files < state < storage < offline < cluster < leadership < compaction < reads < time \
         < proposals < backups < members < joining < repair < verify < main_group < observe < node Node < fleet < testing",
    ),
];

/// The layers inside folders of the node, from the bottom up. Each module of such a folder must be listed. What the folder's own file
/// defines or re-exports counts as the top layer, so that a re-export cannot hide an import from above.
const INNER_LAYERS: &[(&str, &str)] = &[
    ("crates/quorate-node/src/state/", "application < records < checks < replicated"),
    (
        "crates/quorate-node/src/fleet/",
        "model < store < runtime < client < operations < handle decoders golden_tests",
    ),
    (
        "crates/quorate-node/src/fleet/operations/",
        "queries < backup_writer < replay < relay < timers < migrations < repair < verify < observe < skip < balance < groups \
         < recovery < backup < query_server",
    ),
];

const CORE: Ban = Ban {
    places: &["crates/quorate-core/"],
    paths: &[
        (&["std"], "use `core` and `alloc`; the caller provides time, random numbers and logs"),
        (&["*::HashMap", "*::HashSet"], "its order differs between runs"),
    ],
    exceptions: &[],
};

const WIRE: Ban = Ban {
    places: &["crates/quorate-node/src/"],
    paths: &[(&["crate::cluster::wire"], "call a function of `Peers`")],
    exceptions: &[
        ("crates/quorate-node/src/cluster/calls", ALL),
        ("crates/quorate-node/src/cluster/peers", ALL),
        ("crates/quorate-node/src/main_group/call_handler", ALL),
        ("crates/quorate-node/src/decoders.rs", ALL),
    ],
};

/// Paths that some files must not name outside their tests. See [`NamedPath::matches`] for the patterns.
pub(super) struct Ban {
    /// Prefixes of the file paths to check.
    pub(super) places: &'static [&'static str],
    /// Banned patterns, with advice.
    pub(super) paths: &'static [(&'static [&'static str], &'static str)],
    /// Prefixes of file paths, with the patterns that these files may use.
    pub(super) exceptions: &'static [(&'static str, &'static [&'static str])],
}

/// In an exception, allows every banned path.
pub(super) const ALL: &[&str] = &[""];

impl Ban {
    pub(super) fn covers(&self, file: &str) -> bool {
        self.places.iter().any(|place| file.starts_with(place))
    }

    pub(super) fn check(&self, repo: &Repo, findings: &mut Findings) {
        for (file, path, advice) in self.uses(repo) {
            if !self.exceptions().any(|exception| permits(exception, file, path)) {
                findings.add(file, path.line, format!("`{}`: {advice}", path.segments.join("::")));
            }
        }
    }

    /// Each use of a banned path, with its file and the advice, before exceptions apply.
    fn uses<'a>(&self, repo: &'a Repo) -> Vec<(&'a str, &'a NamedPath, &'static str)> {
        let mut uses = Vec::new();
        for (file, source) in repo.sources.iter().filter(|(file, _)| self.covers(file)) {
            for path in &source.paths {
                let is_among = |patterns: &[&str]| patterns.iter().any(|pattern| path.matches(pattern));
                if let Some((_, advice)) = self.paths.iter().find(|(patterns, _)| is_among(patterns)) {
                    uses.push((file.as_str(), path, *advice));
                }
            }
        }
        uses
    }

    fn exceptions(&self) -> impl Iterator<Item = (&str, &str)> {
        self.exceptions.iter().flat_map(|(place, patterns)| patterns.iter().map(|pattern| (*place, *pattern)))
    }
}

fn permits((place, pattern): (&str, &str), file: &str, path: &NamedPath) -> bool {
    file.starts_with(place) && (pattern.is_empty() || path.matches(pattern))
}

fn core_pure(repo: &Repo, findings: &mut Findings) {
    CORE.check(repo, findings);
    for (path, source) in repo.sources.iter().filter(|(path, _)| CORE.covers(path)) {
        let is_no_std = source.syntax.attrs.iter().any(|attribute| attribute.path().is_ident("no_std"));
        if path.ends_with("/src/lib.rs") && !is_no_std {
            findings.add(path, 1, "`#![no_std]` is missing");
        }
        for word in identifiers(source.syntax.to_token_stream()) {
            if word == "async" && !source.is_test(line(&word)) {
                findings.add(path, line(&word), "`async`: the caller decides when and where to wait");
            }
        }
    }
}

fn layers(repo: &Repo, findings: &mut Findings) {
    for (folder, layers) in LAYERS {
        check_layers(repo, folder, |name| layer_of(name, layers), findings);
    }

    for (folder, layers) in INNER_LAYERS {
        let top = layers.matches('<').count();
        check_layers(repo, folder, |name| layer_of(name, layers).or(Some(top)), findings);

        for file in repo.sources.keys() {
            if module_in(folder, file).is_some_and(|module| layer_of(module, layers).is_none()) {
                findings.add(file, 1, "belongs to no layer; add it to `INNER_LAYERS`");
            }
        }
    }
}

fn check_layers(
    repo: &Repo,
    folder: &str,
    layer_of: impl Fn(&str) -> Option<usize>,
    findings: &mut Findings,
) {
    let (_, below_root) = folder.split_once("/src/").unwrap_or_default();
    let prefix = format!("crate/{below_root}");

    for (file, source) in &repo.sources {
        let Some(module) = module_in(folder, file) else { continue };
        let Some(own) = layer_of(module) else { continue };
        for path in &source.paths {
            if module_in(&prefix, &path.segments.join("/")).and_then(&layer_of) > Some(own) {
                findings.add(file, path.line, format!("`{module}` uses `{}`", path.segments.join("::")));
            }
        }
    }
}

/// The first name of a path below a folder.
fn module_in<'a>(folder: &str, path: &'a str) -> Option<&'a str> {
    path.strip_prefix(folder)?.trim_end_matches(".rs").split('/').next()
}

fn layer_of(name: &str, layers: &str) -> Option<usize> {
    layers.split('<').position(|layer| layer.split_whitespace().any(|other| other == name))
}

/// Finds exceptions that nothing needs, and places without files: otherwise moving a file would end its checks unnoticed.
fn stale_entry(repo: &Repo, findings: &mut Findings) {
    let bans = || determinism::BANS.iter().chain([&CORE, &WIRE]);
    for place in
        bans().flat_map(|ban| ban.places).chain(LAYERS.iter().chain(INNER_LAYERS).map(|(folder, _)| folder))
    {
        if !repo.sources.keys().any(|file| file.starts_with(place)) {
            findings.add(place, 1, "a rule names this path, which does not exist");
        }
    }
    for ban in bans() {
        let uses = ban.uses(repo);
        for exception @ (place, pattern) in ban.exceptions() {
            if !uses.iter().any(|(file, path, _)| permits(exception, file, path)) {
                findings.add(place, 1, format!("unused exception {pattern}").trim_end());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{assert_rule, findings};

    #[test]
    fn the_core_is_pure_outside_its_tests() {
        assert_rule("core-pure", "crates/quorate-core/src/lib.rs", "// #![no_std]", "#![no_std]");
        for violation in
            ["extern crate std;", "use std::vec;", "type M = HashMap<u8, u8>;", "async fn f() {}"]
        {
            let in_test = format!("#[cfg(test)] {violation}");
            assert_rule("core-pure", "crates/quorate-core/src/a.rs", violation, &in_test);
        }
        // The attribute covers only the parameter or argument.
        for text in ["fn f(\n#[cfg(test)] a: A,\nb: B) {}", "fn f() { g(\n#[cfg(test)] A,\nB); }"] {
            let [violation, clean] = ["B", "A"].map(|name| text.replace(name, "std::C"));
            assert_rule("core-pure", "crates/quorate-core/src/a.rs", &violation, &clean);
        }
    }

    #[test]
    fn a_module_uses_only_lower_layers() {
        assert_rule(
            "layers",
            "crates/quorate/src/engine.rs",
            "use crate::{Raft, a};",
            "use crate::types::A;",
        );
        let path = "crates/quorate-node/src/reads/a.rs";
        assert_rule("layers", path, "use crate::members::A;", "use crate::cluster::roster::A;");
        assert_rule("layers", path, "use crate::fleet::A;", "use crate::storage::A;");
        assert_rule("layers", path, "use super::super::proposals;", "mod b { use super::super::proposals; }");
        assert_rule("layers", path, "type A = super::super::Node;", "type A = super::Node;");
        assert_rule("wire-format", path, "use crate::cluster::wire::A;", "use crate::cluster::peers::A;");
    }

    #[test]
    fn a_layer_inside_a_folder_uses_only_lower_ones() {
        let path = "crates/quorate-node/src/fleet/store/a.rs";
        assert_rule("layers", path, "use crate::fleet::runtime::A;", "use crate::fleet::model::A;");
        assert_rule("layers", path, "impl crate::fleet::Fleet {}", "impl super::b::B {}");
        assert_eq!(findings("layers", &[("crates/quorate-node/src/state/a.rs", "")]).len(), 1);
    }

    #[test]
    fn unused_exceptions_and_missing_places_are_found() {
        let path = "crates/quorate-log/src/export.rs";
        let is_stale = |text, place: &str| {
            findings("stale-entry", &[(path, text)])
                .iter()
                .any(|found| found.starts_with(&format!("{place}:")))
        };
        assert!(is_stale("", path) && !is_stale("use std::fs;", path));
        assert!(is_stale("", "crates/quorate/src/") && !is_stale("", "crates/quorate-log/src/"));
    }
}
