//! Rules for manifests: what crates inherit from the workspace, what a registry shows, and what the core depends on.

use std::path::Path;

use toml::Value;

use super::{Findings, Rule};
use crate::repo::{Crate, Repo};

const INHERITED: &[&str] =
    &["package.version", "package.edition", "package.rust-version", "package.license", "lints"];
/// What a published crate may pin to an exact version, each with the dependencies that are released together with it.
const PINNED: &[&[&str]] = &[&["lsm-tree", "byteview", "sfa"]];
/// Keys and files that a published crate needs.
const PUBLISHED_KEYS: &[&str] = &["package.description", "package.keywords", "package.categories"];
const PUBLISHED_FILES: &[&str] = &["README.md", "LICENSE-MIT", "LICENSE-APACHE"];
/// Allowed dependencies of the core, which must be optional.
const CORE_DEPENDENCIES: &[&str] = &["serde", "ref-cast"];

pub(super) const RULES: &[Rule] = &[
    Rule {
        name: "inherited",
        why: "versions and lints are chosen once, in the root manifest",
        check: inherited,
    },
    Rule {
        name: "described-package",
        why: "registries and docs.rs show it; other crates have `publish = false`",
        check: described_package,
    },
    Rule {
        name: "exact-version",
        why: "a new project keeps the pinned version, but takes newer ones of what that needs, which may not fit",
        check: exact_version,
    },
    Rule {
        name: "core-dependencies",
        why: "other crates could change the behaviour of the core",
        check: core_dependencies,
    },
];

fn inherited(repo: &Repo, findings: &mut Findings) {
    let root = repo.texts.get("Cargo.toml").and_then(|text| text.parse::<toml::Table>().ok());
    let version = root.as_ref().and_then(|root| root.get("workspace")?.get("package")?.get("version"));
    for each in &repo.crates {
        let keys =
            INHERITED.iter().copied().filter(|key| !each.get(key).is_some_and(|it| is_set(it, "workspace")));
        // Cargo leaves a dev-dependency without a version out of the package. So a crate can be published before
        // those that its tests use, and its tests can use the crate itself with other features.
        let is_local = |value: &Value| value.get("path").is_some() && value.get("version").is_none();
        let for_tests = dependencies(each, &["dev-dependencies"]).filter(|(_, value)| !is_local(value));
        let all = dependencies(each, &["dependencies", "build-dependencies"]).chain(for_tests);
        // Cargo cannot inherit a dependency under another name.
        let (renamed, others): (Vec<_>, Vec<_>) = all
            .filter(|(_, value)| !is_set(value, "workspace"))
            .partition(|(_, value)| value.get("package").is_some() && value.get("path").is_some());
        for (name, _) in
            renamed.iter().filter(|(_, value)| !is_local(value) && value.get("version") != version)
        {
            findings.add(&each.file("Cargo.toml"), 1, format!("`{name}` lacks the version of the workspace"));
        }
        for name in keys.chain(others.into_iter().map(|(name, _)| name)) {
            findings.add(&each.file("Cargo.toml"), 1, format!("`{name}` lacks `workspace = true`"));
        }
    }
}

fn described_package(repo: &Repo, findings: &mut Findings) {
    for each in repo.crates.iter().filter(|each| each.get("package.publish") != Some(&false.into())) {
        let keys = PUBLISHED_KEYS.iter().filter(|key| each.get(key).is_none());
        let files = PUBLISHED_FILES.iter().filter(|file| !repo.texts.contains_key(&each.file(file)));
        for name in keys.chain(files) {
            findings.add(&each.file("Cargo.toml"), 1, format!("`{name}` is missing"));
        }
    }
}

fn exact_version(repo: &Repo, findings: &mut Findings) {
    let is_exact = |value: &Value| {
        value.get("version").unwrap_or(value).as_str().is_some_and(|version| version.starts_with('='))
    };
    for each in repo.crates.iter().filter(|each| each.get("package.publish") != Some(&false.into())) {
        let workspace = workspace_of(repo, each);
        let inherited = |name: &str| workspace.as_ref()?.get("dependencies")?.get(name);
        let pinned: Vec<&str> = dependencies(each, &["dependencies", "build-dependencies"])
            .filter(|(name, value)| is_exact(value) || inherited(name).is_some_and(is_exact))
            .map(|(name, _)| name)
            .collect();
        for name in &pinned {
            let Some(together) = PINNED.iter().find(|together| together.contains(name)) else {
                let message = format!("`{name}` is pinned; accept newer versions, or add it to `PINNED`");
                findings.add(&each.file("Cargo.toml"), 1, message);
                continue;
            };
            for other in together.iter().filter(|other| !pinned.contains(other)) {
                findings.add(&each.file("Cargo.toml"), 1, format!("`{name}` is pinned without `{other}`"));
            }
        }
    }
}

/// The table `workspace` of the nearest manifest that has one.
fn workspace_of(repo: &Repo, each: &Crate) -> Option<Value> {
    Path::new(&each.path).ancestors().find_map(|folder| {
        let text = repo.texts.get(folder.join("Cargo.toml").to_str()?)?;
        text.parse::<toml::Table>().ok()?.remove("workspace")
    })
}

fn core_dependencies(repo: &Repo, findings: &mut Findings) {
    for core in repo.crates.iter().filter(|each| each.name() == "quorate-core") {
        for (name, value) in dependencies(core, &["dependencies", "build-dependencies"]) {
            if !(CORE_DEPENDENCIES.contains(&name) && is_set(value, "optional")) {
                findings.add(&core.file("Cargo.toml"), 1, format!("the core depends on `{name}`"));
            }
        }
    }
}

/// The entries of these tables, for all targets.
fn dependencies<'a>(each: &'a Crate, tables: &'a [&str]) -> impl Iterator<Item = (&'a str, &'a Value)> {
    let targets = each.get("target").and_then(Value::as_table).into_iter().flat_map(toml::Table::values);
    let parents = targets.chain([&each.manifest]);
    let tables = parents.flat_map(|parent| tables.iter().filter_map(|table| parent.get(table)?.as_table()));
    tables.flatten().map(|(name, value)| (name.as_str(), value))
}

fn is_set(table: &Value, key: &str) -> bool {
    table.get(key) == Some(&true.into())
}

#[cfg(test)]
mod tests {
    use super::super::tests::{assert_rule, findings};

    #[test]
    fn a_crate_inherits_its_package_lints_and_dependencies() {
        let mut clean: String =
            super::INHERITED.iter().map(|key| format!("{key}.workspace = true\n")).collect();
        clean += "[dev-dependencies]\na = { path = \".\" }\nb.workspace = true\n";
        for violation in [
            clean.replace("lints.workspace = true", ""),
            clean.replace("path =", "version ="),
            clean.replace("path =", "package = 'c', version = '0.0.1', path ="),
            format!("{clean}[target.'cfg(unix)'.dependencies]\nc = {{ path = \"../c\" }}"),
        ] {
            assert_rule("inherited", "a/Cargo.toml", &violation, &clean);
        }
    }

    #[test]
    fn a_published_crate_is_described() {
        let found =
            |text| findings("described-package", &[("a/Cargo.toml", text), ("a/README.md", "")]).len();
        assert_eq!(found("package.description = \"A\""), 4, "keywords, categories and two licences");
        assert_eq!(found("package.publish = false"), 0);
    }

    #[test]
    fn a_published_crate_pins_a_version_only_with_what_that_needs() {
        let root = "[workspace.dependencies]\nlsm-tree = '=3.0.0'\nbyteview.version = '=0.1.0'\nb = '=1.0.0'";
        let found =
            |text: &str| findings("exact-version", &[("Cargo.toml", root), ("a/Cargo.toml", text)]).len();
        let engine = "[dependencies]\nlsm-tree.workspace = true\nbyteview.workspace = true\n";
        assert_eq!(found(&format!("{engine}sfa = '=1.0.0'")), 0);
        assert_eq!(found(&format!("{engine}sfa = '1.0.0'")), 2);
        assert_eq!(found("dependencies.b.workspace = true"), 1);
        assert_eq!(found("dependencies.b.workspace = true\npackage.publish = false"), 0);
    }

    #[test]
    fn the_core_has_only_its_optional_dependencies() {
        let clean = "dependencies.serde.optional = true\ndev-dependencies.a.workspace = true";
        for violation in ["dependencies.serde.workspace = true", "build-dependencies.a.optional = true"] {
            assert_rule("core-dependencies", "crates/quorate-core/Cargo.toml", violation, clean);
        }
    }
}
