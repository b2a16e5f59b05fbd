//! Rules for manifests: one version, one lint table, one list of dependencies, and what a registry shows.

use super::{Findings, Rule};
use crate::repo::Repo;

/// Keys that every crate inherits from `[workspace.package]`.
const INHERITED: &[&str] = &["version", "edition", "rust-version", "license"];
/// Keys that describe a published crate.
const DESCRIBING: &[&str] = &["description", "keywords", "categories"];
/// Files that a package contains.
const PACKAGED: &[&str] = &["README.md", "LICENSE-MIT", "LICENSE-APACHE"];
/// Tables with dependencies. Those of a target begin with `target.` and have the same endings.
const DEPENDENCY_TABLES: &[&str] = &["dependencies", "dev-dependencies", "build-dependencies"];
/// The dependencies of a crate that is a workspace of its own.
const OWN_WORKSPACE_TABLE: &str = "workspace.dependencies";

pub(super) const RULES: &[Rule] = &[
    Rule {
        name: "inherited-package",
        why: "one version, edition and licence for all crates",
        check: inherited_package,
    },
    Rule {
        name: "described-package",
        why: "registries and docs.rs show it; other crates have `publish = false`",
        check: described_package,
    },
    Rule { name: "inherited-lints", why: "one lint table, in the root manifest", check: inherited_lints },
    Rule {
        name: "inherited-dependency",
        why: "versions and features are chosen once, in the root manifest",
        check: inherited_dependency,
    },
    Rule { name: "forbid-unsafe", why: "the workspace must not contain unsafe code", check: forbid_unsafe },
];

fn inherited_package(repo: &Repo, findings: &mut Findings) {
    for each in &repo.crates {
        for key in INHERITED {
            let dotted = each.manifest.says("package", &format!("{key}.workspace"), "true");
            let inline = each.manifest.says("package", key, "{ workspace = true }");
            if !dotted && !inline {
                findings.add(&each.file("Cargo.toml"), 0, format!("`{key}.workspace = true` is missing"));
            }
        }
    }
}

fn described_package(repo: &Repo, findings: &mut Findings) {
    for each in repo.crates.iter().filter(|each| !each.manifest.says("package", "publish", "false")) {
        let has = |key: &str| {
            each.manifest.entries.iter().any(|entry| entry.table == "package" && entry.key == key)
        };
        for key in DESCRIBING.iter().filter(|key| !has(key)) {
            findings.add(&each.file("Cargo.toml"), 0, format!("`{key}` is missing"));
        }
        for file in PACKAGED.iter().filter(|file| !repo.texts.contains_key(&each.file(file))) {
            findings.add(&each.file("Cargo.toml"), 0, format!("`{file}` is missing beside it"));
        }
    }
}

fn inherited_lints(repo: &Repo, findings: &mut Findings) {
    for each in repo.crates.iter().filter(|each| !each.manifest.says("lints", "workspace", "true")) {
        findings.add(&each.file("Cargo.toml"), 0, "`[lints] workspace = true` is missing".to_owned());
    }
}

fn inherited_dependency(repo: &Repo, findings: &mut Findings) {
    for each in &repo.crates {
        for entry in each.manifest.entries.iter().filter(|entry| entry.table != OWN_WORKSPACE_TABLE) {
            let table = entry.table.rsplit('.').next().unwrap_or_default();
            let inherits = entry.key.ends_with(".workspace") || entry.value.contains("workspace = true");
            // Cargo leaves such a dependency out of the package. So a crate can be published before those that its tests
            // use, and its tests can use the crate itself with other features.
            let only_for_tests = table == "dev-dependencies"
                && entry.value.contains("path = ")
                && !entry.value.contains("version = ");
            if DEPENDENCY_TABLES.contains(&table) && !inherits && !only_for_tests {
                let message = format!("`{}` is not `{{ workspace = true }}`", entry.key);
                findings.add(&each.file("Cargo.toml"), entry.line, message);
            } else if let Some((_, name)) = entry.table.rsplit_once("dependencies.")
                && entry.key == "version"
            {
                findings.add(
                    &each.file("Cargo.toml"),
                    entry.line,
                    format!("`{name}` is not `{{ workspace = true }}`"),
                );
            }
        }
    }
}

fn forbid_unsafe(repo: &Repo, findings: &mut Findings) {
    let Some(text) = repo.texts.get("Cargo.toml") else {
        findings.add("Cargo.toml", 0, "the root manifest is missing".to_owned());
        return;
    };
    if !crate::repo::Manifest::parse(text).says("workspace.lints.rust", "unsafe_code", "\"forbid\"") {
        findings.add(
            "Cargo.toml",
            0,
            "`unsafe_code = \"forbid\"` is missing in `[workspace.lints.rust]`".to_owned(),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::findings;

    const WHOLE: &str = "[package]\nname = \"a\"\nversion.workspace = true\nedition.workspace = true\n\
                         rust-version.workspace = true\nlicense = { workspace = true }\n\n[lints]\nworkspace = true\n";
    const PATH: &str = "crates/a/Cargo.toml";

    #[test]
    fn a_crate_inherits_its_package() {
        assert!(findings("inherited-package", &[(PATH, WHOLE)]).is_empty());
        let own = WHOLE.replace("version.workspace = true\nedition", "version = \"1.0.0\"\nedition");
        assert_eq!(
            findings("inherited-package", &[(PATH, &own)]),
            ["crates/a/Cargo.toml:1: `version.workspace = true` is missing"]
        );
    }

    #[test]
    fn a_published_crate_is_described() {
        let whole = "[package]\ndescription = \"A\"\nkeywords = []\ncategories = []\n";
        let beside =
            [("crates/a/README.md", ""), ("crates/a/LICENSE-MIT", ""), ("crates/a/LICENSE-APACHE", "")];
        let with = |manifest| [&[(PATH, manifest)], beside.as_slice()].concat();
        assert!(findings("described-package", &with(whole)).is_empty());
        assert_eq!(
            findings("described-package", &with(&whole.replace("keywords = []\n", ""))),
            ["crates/a/Cargo.toml:1: `keywords` is missing"]
        );
        assert_eq!(findings("described-package", &[(PATH, whole)]).len(), 3, "no readme and no licences");
        assert!(findings("described-package", &[(PATH, "[package]\npublish = false\n")]).is_empty());
    }

    #[test]
    fn a_crate_inherits_the_lints() {
        assert!(findings("inherited-lints", &[(PATH, WHOLE)]).is_empty());
        let own = WHOLE.replace("[lints]\nworkspace = true\n", "[lints.rust]\nunused = \"allow\"\n");
        assert_eq!(
            findings("inherited-lints", &[(PATH, &own)]),
            ["crates/a/Cargo.toml:1: `[lints] workspace = true` is missing"]
        );
    }

    #[test]
    fn a_crate_inherits_each_dependency() {
        let fine = "[dependencies]\nx = { workspace = true, optional = true }\ny.workspace = true\n\
                    [target.'cfg(unix)'.dependencies]\nz = { workspace = true }\n\
                    [dev-dependencies]\na = { path = \".\", features = [\"testing\"] }\n\
                    [workspace.dependencies]\nx = \"1\"\n[features]\nf = [\"x\"]\n";
        assert!(findings("inherited-dependency", &[(PATH, fine)]).is_empty());
        for own in [
            "[dependencies]\nx = \"1\"\n",
            "[dev-dependencies]\nx = { version = \"1\" }\n",
            "[dev-dependencies]\nx = { path = \"../x\", version = \"1\" }\n",
            "[target.'cfg(unix)'.dependencies]\nx = { path = \"../x\" }\n",
            "[dependencies.x]\nversion = \"1\"\n",
        ] {
            assert_eq!(
                findings("inherited-dependency", &[(PATH, own)]),
                ["crates/a/Cargo.toml:2: `x` is not `{ workspace = true }`"]
            );
        }
    }

    #[test]
    fn the_workspace_forbids_unsafe_code() {
        let root = "[workspace.lints.rust]\nunsafe_code = \"forbid\"\n";
        assert!(findings("forbid-unsafe", &[("Cargo.toml", root)]).is_empty());
        let weaker = root.replace("forbid", "deny");
        assert_eq!(findings("forbid-unsafe", &[("Cargo.toml", &weaker)]).len(), 1);
        assert_eq!(findings("forbid-unsafe", &[]).len(), 1);
    }
}
