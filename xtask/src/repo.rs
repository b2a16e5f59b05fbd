//! The tracked files of the repository, read once for all rules.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use crate::source::{Source, line};

/// Starts of paths that the rules leave alone: programs outside the workspace, and generated code.
pub(crate) const OUTSIDE: &[&str] =
    &["bench/", "crates/quorate-grpc/proto/quorate.peer.v1.rs", "proof/quorate-fuzz/fuzzer/"];

/// Endings of text files.
const TEXT_ENDINGS: &[&str] = &[
    "rs",
    "md",
    "toml",
    "proto",
    "sh",
    "yml",
    "yaml",
    "json",
    "html",
    "txt",
    "script",
    ".ci/run",
    ".ci/steps",
    ".ci/release",
];

/// All files tracked by git, except those in [`OUTSIDE`].
pub(crate) struct Repo {
    /// The text of each file by path, with `/` as the separator. Empty for files that are not text.
    pub(crate) texts: BTreeMap<String, String>,
    /// The parsed Rust files.
    pub(crate) sources: BTreeMap<String, Source>,
    /// The crates of the workspace.
    pub(crate) crates: Vec<Crate>,
}

/// A crate of the workspace.
pub(crate) struct Crate {
    /// The folder of the crate.
    pub(crate) path: String,
    pub(crate) manifest: toml::Value,
}

impl Crate {
    /// The name of the folder, which is that of the crate.
    pub(crate) fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or(&self.path)
    }

    /// The path of a file in the crate.
    pub(crate) fn file(&self, path: &str) -> String {
        format!("{}/{path}", self.path)
    }

    /// The value of the manifest at a dotted key, such as `package.publish`.
    pub(crate) fn get(&self, key: &str) -> Option<&toml::Value> {
        key.split('.').try_fold(&self.manifest, |table, part| table.get(part))
    }
}

impl Repo {
    /// Reads the repository of the working directory.
    pub(crate) fn read() -> Result<Repo, String> {
        let top = top()?;
        let top = Path::new(&top);
        let listing = git(&["-C", &top.to_string_lossy(), "ls-files", "-z"])?;
        let mut files = Vec::new();
        for path in listing.split('\0').filter(|path| !path.is_empty()) {
            let file = top.join(path);
            // Tracked, but deleted in the work tree.
            if !file.is_file() {
                continue;
            }
            let mut text = String::new();
            if TEXT_ENDINGS.iter().any(|ending| path.ends_with(ending)) {
                text =
                    std::fs::read_to_string(&file).map_err(|error| format!("cannot read {path}: {error}"))?;
            }
            files.push((path.to_owned(), text));
        }
        Repo::from_files(files)
    }

    /// Creates a repository from paths and texts. Fails if a manifest or a Rust file has a syntax error.
    pub(crate) fn from_files(files: impl IntoIterator<Item = (String, String)>) -> Result<Repo, String> {
        let texts: BTreeMap<String, String> = files
            .into_iter()
            .filter(|(path, _)| !OUTSIDE.iter().any(|folder| path.starts_with(folder)))
            .collect();
        let mut crates = Vec::new();
        for (path, text) in &texts {
            let Some(folder) = path.strip_suffix("/Cargo.toml") else { continue };
            let manifest: toml::Table =
                text.parse().map_err(|error| format!("cannot parse {path}: {error}"))?;
            // The manifest of a separate workspace may contain no crate.
            if manifest.contains_key("package") || !manifest.contains_key("workspace") {
                crates.push(Crate { path: folder.to_owned(), manifest: manifest.into() });
            }
        }
        Ok(Repo { sources: sources(&texts)?, texts, crates })
    }
}

/// Parses the Rust files. If a module is declared only for tests, its files count as tests too.
fn sources(texts: &BTreeMap<String, String>) -> Result<BTreeMap<String, Source>, String> {
    let mut sources = BTreeMap::new();
    let mut test_modules = Vec::new();
    for (path, text) in texts.iter().filter(|(path, _)| path.ends_with(".rs")) {
        let source = Source::parse(path, text)
            .map_err(|error| format!("cannot parse {path}:{}: {error}", error.span().start().line))?;
        let folder = match path.rsplit_once('/') {
            Some((folder, "lib.rs" | "main.rs" | "mod.rs")) => folder,
            _ => path.trim_end_matches(".rs"),
        };
        for item in &source.syntax.items {
            if let syn::Item::Mod(module) = item
                && source.is_test(line(&module.ident))
            {
                test_modules.extend([".rs", "/"].map(|end| format!("{folder}/{}{end}", module.ident)));
            }
        }
        sources.insert(path.clone(), source);
    }
    for (path, source) in &mut sources {
        if is_test_place(path) || test_modules.iter().any(|start| path.starts_with(start)) {
            source.mark_as_test();
        }
    }
    Ok(sources)
}

/// Whether the path is that of an integration test or a benchmark.
fn is_test_place(path: &str) -> bool {
    let parts: Vec<&str> = path.split('/').collect();
    !parts.contains(&"src") && parts.iter().any(|part| matches!(*part, "tests" | "benches"))
}

/// The root folder of the repository that contains the working directory.
pub(crate) fn top() -> Result<String, String> {
    Ok(git(&["rev-parse", "--show-toplevel"])?.trim_end().to_owned())
}

pub(crate) fn git(arguments: &[&str]) -> Result<String, String> {
    let output = Command::new("git")
        .args(arguments)
        .output()
        .map_err(|error| format!("cannot run git, which lists the files to check: {error}"))?;
    if !output.status.success() {
        return Err(format!(
            "git {arguments:?} failed: {}",
            String::from_utf8_lossy(&output.stderr).trim_end()
        ));
    }
    String::from_utf8(output.stdout).map_err(|_| "git listed a path that is not UTF-8".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_workspace_without_a_package_is_no_crate() {
        let files = [
            ("Cargo.toml", "[workspace]\nmembers = []\n"),
            ("a/Cargo.toml", "[workspace]\nmembers = [\"b\"]\n"),
            ("a/b/Cargo.toml", "[package]\nname = \"b\"\n"),
            ("c/Cargo.toml", "[workspace]\nresolver = \"3\"\n[package]\nname = \"c\"\n"),
        ];
        let repo = Repo::from_files(files.map(|(path, text)| (path.to_owned(), text.to_owned()))).unwrap();
        assert_eq!(repo.crates.iter().map(|each| each.path.as_str()).collect::<Vec<_>>(), ["a/b", "c"]);
    }

    #[test]
    fn a_test_module_makes_its_files_tests() {
        let files = [
            ("crates/a/src/lib.rs", "#[cfg(test)]\nmod script;\nmod b;\n"),
            ("crates/a/src/script.rs", "fn f() {}\n"),
            ("crates/a/src/script/parse.rs", "fn f() {}\n"),
            ("crates/a/src/scripted.rs", "fn f() {}\n"),
            ("crates/a/src/b.rs", "#[cfg(test)]\nmod cases;\n"),
            ("crates/a/src/b/cases.rs", "fn f() {}\n"),
            ("crates/a/tests/all.rs", "fn f() {}\n"),
            ("crates/a/src/testing/store.rs", "fn f() {}\n"),
        ];
        let repo = Repo::from_files(files.map(|(path, text)| (path.to_owned(), text.to_owned()))).unwrap();
        let product =
            repo.sources.iter().filter(|(_, source)| !source.is_test(3)).map(|(path, _)| path.as_str());
        let product: Vec<_> = product.filter_map(|path| path.strip_prefix("crates/a/")).collect();
        assert_eq!(product, ["src/b.rs", "src/lib.rs", "src/scripted.rs", "src/testing/store.rs"]);
    }

    #[test]
    fn what_lies_outside_is_not_read() {
        let files = [("bench/src/main.rs", ""), ("crates/a/benches/b.rs", "")];
        let repo = Repo::from_files(files.map(|(path, text)| (path.to_owned(), text.to_owned()))).unwrap();
        assert_eq!(repo.texts.keys().collect::<Vec<_>>(), ["crates/a/benches/b.rs"]);
    }
}
