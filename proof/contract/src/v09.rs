//! Compares `quorate-v09` with the public items of openraft 0.9.
//!
//! Each line of the list has the key of an item, two spaces, and its normal form. To make the list again,
//! run rustdoc in a project that depends on the package, with
//! the features `serde` and `compat`, and pass its output to `cargo xtask contract --list-0.9 target/doc/openraft.json`:
//!
//! ```text
//! RUSTC_BOOTSTRAP=1 RUSTDOCFLAGS='-Z unstable-options --output-format json' cargo doc -p openraft --no-deps
//! ```

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::Build;
use crate::cargo::Workspace;
use crate::compare::Comparison;
use crate::deliberate::Deliberate;
use crate::json::Family;
use crate::normal::{self, Form, Forms};
use crate::surface::{Kind, Surface};

pub(crate) const TITLE: &str = "openraft 0.9";

/// The name of the crate in the list.
const ROOT: &str = "openraft09";

const HEAD: &str = "# Public items of openraft 0.9.26 with the features `serde` and `compat`. src/v09.rs tells how the list is made.\n";

/// The features of the package.
const FEATURES: &str = "anyhow bench bt compat generic-snapshot-data loosen-follower-log-revert serde serde_json \
     single-term-leader singlethreaded storage-v2 tracing-log";

pub(crate) fn compare(workspace: &Workspace, deliberate: &mut Deliberate) -> Result<Comparison, String> {
    let family = Family::of(workspace, Build::V09)?;
    let mut ours = forms(&family.surface_with("quorate_v09", ROOT, &["quorate_v09"])?);
    // The library has other types of the same names. So its impls count only for types that are re-exported from it.
    let own = family.defined_names("quorate_v09");
    let shared = forms(&family.surface("quorate_v09", ROOT)?);
    for (key, form) in shared.into_iter().filter(|(key, _)| !own.contains(type_of(key))) {
        ours.entry(key).or_insert(form);
    }
    let features = &workspace.package("quorate-v09")?.features;
    if let Some(missing) = FEATURES.split_whitespace().find(|name| !features.contains_key(*name)) {
        return Err(format!("`quorate-v09` lacks the feature `{missing}`"));
    }
    let list = read(&crate::read(&list())?);
    let mut comparison = Comparison::of(&list, &ours, &BTreeSet::new(), deliberate);
    comparison.lines = list.len();
    crate::print(&format!("\n== {TITLE}: quorate-v09\n{}", comparison.report(&Comparison::default())))?;
    Ok(comparison)
}

/// Writes the list from rustdoc's output for the package.
pub(crate) fn write_list(json: &Path) -> Result<(), String> {
    let mut family = Family::default();
    family.add(json)?;
    let lines = lines(&forms(&family.surface("openraft", ROOT)?));
    std::fs::write(list(), HEAD.to_owned() + &lines)
        .map_err(|error| format!("cannot write the list: {error}"))
}

fn list() -> PathBuf {
    crate::folder().join("lists/openraft-0.9.txt")
}

fn read(list: &str) -> Forms {
    let lines = list.lines().filter(|line| !line.starts_with('#'));
    lines
        .map(|line| line.split_once("  ").unwrap_or((line, "")))
        .map(|(key, text)| (key.to_owned(), form(text)))
        .collect()
}

/// An item with this text, which begins with the keyword of its kind.
fn form(text: &str) -> Form {
    let mut words = text.split(|char: char| !char.is_alphanumeric());
    let kind = words.find(|word| !matches!(*word, "const" | "unsafe")).and_then(Kind::of);
    Form { text: text.to_owned(), kind: kind.unwrap_or(Kind::Constant), closed: false }
}

fn lines(items: &Forms) -> String {
    items.iter().map(|(key, form)| format!("{key}  {}", form.text).trim_end().to_owned() + "\n").collect()
}

/// The normal forms. That of a trait's method shows whether it has a default.
fn forms(surface: &Surface) -> Forms {
    let mut forms = normal::forms(surface, &crate::aliases([surface].into_iter()));
    // A type that implements a trait has its methods. The chapters of the guide are no interface.
    forms.retain(|key, form| {
        !(key.starts_with("impl ") && form.kind == Kind::Function || key.contains("::docs"))
    });
    // Derive macros add bounds to these impls that always hold.
    let is_derived = |key: &str| {
        ["impl std::fmt::Display ", "impl std::error::Error "].iter().any(|of| key.starts_with(of))
    };
    forms.iter_mut().filter(|(key, _)| is_derived(key)).for_each(|(_, form)| form.text.clear());
    for item in surface.items.iter().filter(|item| item.in_trait && !item.closed) {
        forms.entry(item.path.join("::")).and_modify(|form| form.text.push_str(" { .. }"));
    }
    forms
}

/// The name of the type that the key of an impl or a method is about.
fn type_of(key: &str) -> &str {
    let ty = key.rsplit(" for ").next().unwrap_or(key);
    ty.split(['<', ':']).find(|part| part.starts_with(char::is_uppercase)).unwrap_or(ty)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_read_as_it_was_written() {
        let items = [
            ("a::E::One", "variant", Kind::Variant),
            ("a::MAX", "const = usize", Kind::Constant),
            ("a::S::x", "field = u64", Kind::Field),
            ("a::f", "const fn<1>(T0) -> (u64,  u64)", Kind::Function),
            ("impl std::clone::Clone for S", "", Kind::Constant),
        ];
        let forms: Forms = items.iter().map(|(key, text, _)| ((*key).to_owned(), form(text))).collect();
        let read = read(&(HEAD.to_owned() + &lines(&forms)));
        assert_eq!(read, forms);
        assert!(items.iter().all(|(key, _, kind)| read[*key].kind == *kind), "{read:?}");
    }
}
