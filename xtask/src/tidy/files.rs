//! Rules for every Rust file.

use quote::ToTokens;
use syn::Item;
use syn::visit::{self, Visit};

use super::{Findings, Rule};
use crate::lines::Count;
use crate::repo::Repo;
use crate::source::{identifiers, line};

/// Maximum lines of code in a file, without tests and comments.
const FILE_CODE_LINES_MAX: usize = 800;

/// What may follow the fence of an example that rustdoc tests.
const DOCTEST_MARKS: [&str; 5] = ["", "rust", "no_run", "should_panic", "compile_fail"];

pub(super) const RULES: &[Rule] = &[
    Rule {
        name: "file-length",
        why: "long files are hard to read; split them by subject",
        check: file_length,
    },
    Rule { name: "file-doc", why: "the first line should say what the file contains", check: file_doc },
    Rule { name: "names", why: "say what an item does, in the terms of the field", check: names },
    Rule { name: "ignored-test", why: "a test that never runs protects nothing", check: ignored_test },
    Rule {
        name: "unlisted-test",
        why: "cargo silently skips the file; add a `mod` to `tests/main.rs`",
        check: unlisted_test,
    },
    Rule {
        name: "disabled-test",
        why: "cargo silently skips it; remove `test = false` or `doctest = false` from the manifest",
        check: disabled_test,
    },
];

fn file_length(repo: &Repo, findings: &mut Findings) {
    for path in repo.sources.keys() {
        let count = Count::of(repo, |other| other == path).code;
        if count > FILE_CODE_LINES_MAX {
            findings.add(path, 1, format!("{count} lines of code, at most {FILE_CODE_LINES_MAX} allowed"));
        }
    }
}

fn file_doc(repo: &Repo, findings: &mut Findings) {
    for (path, source) in &repo.sources {
        if !source.syntax.attrs.iter().any(|attribute| attribute.path().is_ident("doc")) {
            findings.add(path, 1, "has no `//!` doc");
        }
    }
}

fn names(repo: &Repo, findings: &mut Findings) {
    for (path, source) in &repo.sources {
        for identifier in Outline::of(&source.syntax).names {
            let name = identifier.to_string();
            let has =
                |word: &str| name.contains(word) || name.split('_').any(|part| part == word.to_lowercase());
            let is_vague =
                has("Manager") || has("Helper") || name.starts_with("do_") || name.ends_with("_impl");
            // openraft's API has a `StorageHelper`.
            if is_vague && name != "StorageHelper" {
                findings.add(
                    path,
                    line(identifier),
                    format!("`{name}`: avoid Manager, Helper, do_ and _impl"),
                );
            }
        }
    }
}

fn ignored_test(repo: &Repo, findings: &mut Findings) {
    for (path, source) in &repo.sources {
        for attribute in Outline::of(&source.syntax).attributes {
            if identifiers(attribute.to_token_stream()).iter().any(|word| word == "ignore") {
                findings.add(path, line(attribute), "`#[ignore]`");
            }
        }
    }
}

/// Checks the crates whose integration tests are one program.
fn unlisted_test(repo: &Repo, findings: &mut Findings) {
    for each in &repo.crates {
        let Some(main) = repo.sources.get(&each.file("tests/main.rs")) else { continue };
        let programs = each.get("test").and_then(toml::Value::as_array).map_or(&[][..], Vec::as_slice);
        let folder = each.file("tests/");
        for path in repo.sources.keys() {
            let name = path.strip_prefix(&folder).and_then(|file| file.strip_suffix(".rs"));
            let Some(name) = name.filter(|name| *name != "main" && !name.contains('/')) else { continue };
            let is_module =
                main.syntax.items.iter().any(|item| matches!(item, Item::Mod(it) if it.ident == name));
            if !is_module && !programs.iter().any(|program| program.get("name") == Some(&name.into())) {
                findings.add(path, 1, "belongs to no test program");
            }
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
            let mut is_in_example = false;
            for (number, text) in (1..).zip(repo.texts.get(path).into_iter().flat_map(|text| text.lines())) {
                let text = text.trim_start();
                let marks = ["/// ```", "//! ```"].iter().find_map(|fence| text.strip_prefix(fence));
                is_in_example ^= marks.is_some();
                let is_doctest = is_in_example && marks.is_some_and(|marks| DOCTEST_MARKS.contains(&marks));
                let is_test = text.starts_with("#[test]") || text.starts_with("#[tokio::test");
                if (is_test && is_off(target, "test")) || (is_doctest && is_off(target, "doctest")) {
                    findings.add(path, number, "its target runs no such tests");
                }
            }
        }
    }
}

/// The names that a file defines, and the attributes of its free functions except docs.
#[derive(Default)]
struct Outline<'a> {
    names: Vec<&'a syn::Ident>,
    attributes: Vec<&'a syn::Attribute>,
}

impl<'a> Outline<'a> {
    fn of(file: &'a syn::File) -> Self {
        let mut outline = Outline::default();
        outline.visit_file(file);
        outline
    }
}

impl<'a> Visit<'a> for Outline<'a> {
    fn visit_item(&mut self, item: &'a Item) {
        match item {
            Item::Fn(it) => self.attributes.extend(it.attrs.iter().filter(|it| !it.path().is_ident("doc"))),
            Item::Struct(it) => self.names.push(&it.ident),
            Item::Enum(it) => self.names.push(&it.ident),
            Item::Trait(it) => self.names.push(&it.ident),
            Item::Type(it) => self.names.push(&it.ident),
            Item::Mod(it) => self.names.push(&it.ident),
            Item::Macro(it) => self.names.extend(&it.ident),
            _ => {}
        }
        visit::visit_item(self, item);
    }

    fn visit_signature(&mut self, signature: &'a syn::Signature) {
        self.names.push(&signature.ident);
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{assert_rule, findings};

    #[test]
    fn each_rule_tells_a_violation_from_a_clean_file() {
        let longest = "use a;\n// Why.\n".repeat(super::FILE_CODE_LINES_MAX);
        assert_rule(
            "file-length",
            "a.rs",
            &format!("{longest}use b;"),
            &format!("{longest}#[test] fn t() {{}}"),
        );
        assert_rule("file-doc", "a.rs", "/// Doc.\nuse a;", "#![no_std]\n//! Doc.");
        for violation in
            ["struct LogManager;", "mod test_helper;", "impl A { fn do_it() {} }", "fn a_impl() {}"]
        {
            assert_rule("names", "a.rs", violation, "fn undo_all() { other::do_it() }");
        }
        assert_rule("ignored-test", "a.rs", "#[ignore = \"slow\"] fn t() {}", "fn ignore() {}");
    }

    #[test]
    fn each_file_of_tests_belongs_to_a_program() {
        let files = [
            ("a/Cargo.toml", "[[test]]\nname = \"alone\""),
            ("a/tests/main.rs", "mod listed;"),
            ("a/tests/listed.rs", ""),
            ("a/tests/alone.rs", ""),
            ("a/tests/left.rs", ""),
        ];
        assert_eq!(findings("unlisted-test", &files), ["a/tests/left.rs:1: belongs to no test program"]);
    }

    #[test]
    fn a_target_that_runs_no_tests_has_none() {
        let library = "//! ```text\n//! ```\n/// ```\n/// ```\n#[test]\nfn a() {}";
        for (settings, lines) in [("", &[][..]), ("test = false", &[5]), ("doctest = false", &[3])] {
            let manifest = format!("[package]\nname = 'a'\n[lib]\n{settings}");
            let found = findings("disabled-test", &[("a/Cargo.toml", &manifest), ("a/src/lib.rs", library)]);
            let expected =
                lines.iter().map(|line| format!("a/src/lib.rs:{line}: its target runs no such tests"));
            assert_eq!(found, Vec::from_iter(expected));
        }
    }
}
