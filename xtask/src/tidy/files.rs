//! Rules that find tests which never run.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use proc_macro2::{TokenStream, TokenTree};
use quote::ToTokens;
use syn::Item;

use super::text::resolve;
use super::{Findings, Rule};
use crate::repo::Repo;
use crate::source::{identifiers, line};

/// Prefixes of the marks with which rustdoc tests an example. It also tests one without marks.
const DOCTEST_MARKS: [&str; 5] = ["rust", "edition", "no_run", "should_panic", "compile_fail"];

pub(super) const RULES: &[Rule] = &[
    Rule { name: "ignored-test", why: "a test that never runs protects nothing", check: ignored_test },
    Rule {
        name: "unlisted-test",
        why: "cargo silently skips the file; add a `mod` line to its test program",
        check: unlisted_test,
    },
    Rule {
        name: "disabled-test",
        why: "cargo silently skips it; remove `test = false` or `doctest = false` from the manifest",
        check: disabled_test,
    },
];

fn ignored_test(repo: &Repo, findings: &mut Findings) {
    for (path, source) in &repo.sources {
        for line in ignore_attributes(source.syntax.to_token_stream()) {
            findings.add(path, line, "`#[ignore]`");
        }
    }
}

/// Lines of attributes that contain `ignore`. Searches tokens, because the syntax tree leaves the bodies of macros unparsed.
fn ignore_attributes(tokens: TokenStream) -> Vec<usize> {
    let (mut lines, mut is_attribute) = (Vec::new(), false);
    for token in tokens {
        if let TokenTree::Group(group) = &token {
            match is_attribute && identifiers(group.stream()).iter().any(|word| word == "ignore") {
                true => lines.push(line(group)),
                false => lines.extend(ignore_attributes(group.stream())),
            }
        }
        is_attribute = matches!(token, TokenTree::Punct(mark) if mark.as_char() == '#');
    }
    lines
}

fn unlisted_test(repo: &Repo, findings: &mut Findings) {
    for each in &repo.crates {
        let programs = each.get("test").and_then(toml::Value::as_array).map_or(&[][..], Vec::as_slice);
        let is_automatic = each.get("package.autotests") != Some(&false.into());
        let folder = each.file("tests/");
        let files = || repo.sources.keys().filter_map(|path| Some((path, path.strip_prefix(&folder)?)));
        let mut included = BTreeSet::new();
        for (path, file) in files() {
            let name = file.strip_suffix("/main.rs").unwrap_or(file).trim_end_matches(".rs");
            let is_listed = |program: &toml::Value| match program.get("path").and_then(toml::Value::as_str) {
                Some(listed) => each.file(listed) == *path,
                None => program.get("name") == Some(&name.into()),
            };
            if (is_automatic && !name.contains('/')) || programs.iter().any(is_listed) {
                include(repo, Path::new(path), &Path::new(path).with_file_name(""), &mut included);
            }
        }
        for (path, _) in files().filter(|(path, _)| !included.contains(Path::new(path))) {
            findings.add(path, 1, "belongs to no test program");
        }
    }
}

/// Adds a file and, recursively, the files of its `mod` lines. These are in `folder`, unless they have a `#[path]`.
fn include(repo: &Repo, file: &Path, folder: &Path, included: &mut BTreeSet<PathBuf>) {
    let Some((path, source)) = repo.sources.iter().find(|(path, _)| Path::new(path) == file) else { return };
    if !included.insert(file.to_owned()) {
        return;
    }
    for item in &source.syntax.items {
        let Item::Mod(module @ syn::ItemMod { content: None, .. }) = item else { continue };
        let attribute = module.attrs.iter().find(|attribute| attribute.path().is_ident("path"));
        if let Some(target) = attribute.to_token_stream().to_string().split('"').nth(1) {
            let file = resolve(path, target);
            include(repo, &file, &file.with_file_name(""), included);
        } else {
            let folder = folder.join(module.ident.to_string());
            include(repo, &folder.with_extension("rs"), &folder, included);
            include(repo, &folder.join("mod.rs"), &folder, included);
        }
    }
}

/// Targets without tests turn their test programs off, to save building them.
fn disabled_test(repo: &Repo, findings: &mut Findings) {
    let is_off = |target: Option<&toml::Value>, key| target.and_then(|it| it.get(key)) == Some(&false.into());
    for each in &repo.crates {
        let (library, program) = (each.get("lib"), each.get("bin").and_then(|programs| programs.get(0)));
        let has_library = repo.sources.contains_key(&each.file("src/lib.rs"));
        for path in repo.sources.keys().filter(|path| path.starts_with(&each.file("src/"))) {
            let target = if has_library && *path != each.file("src/main.rs") { library } else { program };
            let Some(code) = repo.texts.get(path) else { continue };
            let examples = doctests(code, &["/// ```", "//! ```"]);
            for (number, text) in (1..).zip(code.lines().map(str::trim_start)) {
                let name = text.split("doc = include_str!(\"").nth(1).and_then(|rest| rest.split('"').next());
                let page = name.and_then(|name| repo.texts.get(resolve(path, name).to_str()?));
                let includes_doctest = page.is_some_and(|page| !doctests(page, &["```"]).is_empty());
                let is_doctest = includes_doctest || examples.contains(&number);
                let is_test = text.starts_with("#[test]") || text.starts_with("#[tokio::test");
                if (is_test && is_off(target, "test")) || (is_doctest && is_off(target, "doctest")) {
                    findings.add(path, number, "its target runs no such tests");
                }
            }
        }
    }
}

/// Lines on which an example begins that rustdoc tests. Every second fence closes an example.
pub(super) fn doctests(text: &str, fences: &[&str]) -> Vec<usize> {
    let marks = |text| fences.iter().find_map(|fence| str::trim_start(text).strip_prefix(fence));
    let opening = (1..).zip(text.lines()).filter_map(|(line, text)| Some((line, marks(text)?))).step_by(2);
    let is_rust = |marks: &str| marks.is_empty() || DOCTEST_MARKS.iter().any(|mark| marks.starts_with(mark));
    opening.filter_map(|(line, marks)| is_rust(marks).then_some(line)).collect()
}

#[cfg(test)]
mod tests {
    use super::super::tests::{assert_rule, findings};

    #[test]
    fn no_test_is_ignored() {
        assert_rule("ignored-test", "a.rs", "#[ignore = \"slow\"] fn t() {}", "fn ignore() {}");
        assert_rule("ignored-test", "a.rs", "m! { { #[cfg_attr(a, ignore)] fn $t() {} } }", "m![ignore];");
    }

    #[test]
    fn each_file_of_tests_belongs_to_a_program() {
        let listed = "package.autotests = false\ntest = [{ name = 'b' }, { path = 'tests/d.rs' }]";
        let main = ("a/tests/b/main.rs", "mod e; mod left {} #[path = \"../f/g.rs\"] mod h;");
        let empty = ["b/e/left/mod", "b/left", "d", "e", "f/g"].map(|name| format!("a/tests/{name}.rs"));
        for (manifest, left) in [(listed, &["b/left", "e"][..]), ("", &["b/left"])] {
            let mut files = vec![("a/Cargo.toml", manifest), main, ("a/tests/b/e.rs", "mod left;")];
            files.extend(empty.iter().map(|path| (path.as_str(), "")));
            let expected = left.iter().map(|name| format!("a/tests/{name}.rs:1: belongs to no test program"));
            assert_eq!(findings("unlisted-test", &files), Vec::from_iter(expected));
        }
    }

    #[test]
    fn a_target_that_runs_no_tests_has_none() {
        let library = "//! ```text\n//! ```\n/// ```\n/// ```\n#[test]\n/// ```rust,no_run\n/// ```\n\
                       #[doc = include_str!(\"../b.md\")]\n#[doc = include_str!(\"c.md\")]\nfn a() {}";
        let pages = [("a/b.md", "```rust\n```"), ("a/src/c.md", "```sh\n```")];
        for (settings, lines) in [("", &[][..]), ("test = false", &[5]), ("doctest = false", &[3, 6, 8])] {
            let manifest = format!("[package]\nname = 'a'\n[lib]\n{settings}");
            let files = [[("a/Cargo.toml", manifest.as_str()), ("a/src/lib.rs", library)], pages].concat();
            let expected =
                lines.iter().map(|line| format!("a/src/lib.rs:{line}: its target runs no such tests"));
            assert_eq!(findings("disabled-test", &files), Vec::from_iter(expected));
        }
    }
}
