//! Compares our crates with their releases. `released/` has a list of the public items of each crate, as of the newest
//! release. Later items may still change, until `--record-release` adds them.
//!
//! A line is the key of an item, two spaces, and its normal form with the attributes of serde. Cargo features are items too.

use std::collections::BTreeSet;

use crate::Build;
use crate::cargo::{Package, Workspace};
use crate::compare::Comparison;
use crate::deliberate::Deliberate;
use crate::json::Family;
use crate::normal::{self, Form, Forms};
use crate::renames::Renames;
use crate::surface::Kind;

/// The first line of each list.
const HEAD: &str =
    "# Public items at the newest release. Written by `cargo xtask contract --record-release`.\n";

/// What to do about a difference.
const ADVICE: &str = "\nPrograms that were written for a release must still compile: keep the old item, mark it as deprecated, and add \
     another.\nCONTRIBUTING.md tells how to extend an interface. If every such program accepts the change, edit the line in\n\
     proof/contract/released.\n";

/// Compares all published crates. Returns whether programs that were written for a release still compile. If so, and with
/// `records`, adds the new items to the lists.
pub(crate) fn compare(workspace: &Workspace, records: bool) -> Result<bool, String> {
    let family = Family::of(workspace, Build::All)?;
    let aliases = crate::aliases(family.surfaces()?.iter());
    let v09 = Family::of(workspace, Build::V09)?;
    let v09_aliases = crate::aliases([v09.own_surface("quorate_v09")?].iter());
    let v010 = Family::of(workspace, Build::V010All)?;
    let v010_aliases = crate::aliases(v010.surfaces()?.iter());

    let mut crates: Vec<_> = Build::All.packages().iter().map(|name| (*name, &family, &aliases)).collect();
    crates.push(("quorate-v09", &v09, &v09_aliases));
    let v010_names = Build::V010All.packages().iter().filter(|name| !Build::All.packages().contains(name));
    crates.extend(v010_names.map(|name| (*name, &v010, &v010_aliases)));

    let mut total = Comparison::default();
    let (mut renames, mut lists) = (Renames::default(), Vec::new());
    for (name, family, aliases) in crates {
        let package = workspace.package(name)?;
        let mut today = items(family, package, aliases)?;
        let path = crate::folder().join("released").join(format!("{name}.txt"));
        let list = if path.exists() { crate::read(&path)? } else { String::new() };
        renames.0.extend(family.deprecated_reexports(&package.library));
        renames.resolve_aliases(&read(&list), &mut today);
        let released = read(&renames.apply(&list));
        // A type that has moved to another crate, and is re-exported, keeps its methods and traits.
        let moved = normal::forms(&family.reexported_surface(&package.library)?, aliases);
        for (key, form) in moved.into_iter().filter(|(key, _)| released.contains_key(key)) {
            today.entry(key).or_insert(form);
        }
        // The traits of openraft 0.9 have the same names but other defaults, which `v09.rs` checks.
        let provided = if name == "quorate-v09" { BTreeSet::new() } else { crate::provided()? };
        let mut comparison = Comparison::of(&released, &today, &provided, &mut Deliberate::default());
        comparison.lines = released.len();
        let new = today.keys().filter(|key| !released.contains_key(*key)).count();
        crate::print(&format!(
            "\n== {name}, as released; {new} items are not released yet\n{}",
            comparison.report(&total)
        ))?;
        lists.push((path, text(&today.into_iter().chain(released).collect())));
        total.add(comparison);
    }
    if !total.is_clean() {
        crate::print(ADVICE)?;
    } else if records {
        for (path, list) in lists {
            std::fs::write(&path, list)
                .map_err(|error| format!("cannot write {}: {error}", path.display()))?;
        }
    }
    Ok(total.is_clean())
}

/// The public items of a crate, and its features.
fn items(family: &Family, package: &Package, aliases: &normal::Aliases) -> Result<Forms, String> {
    let mut items = normal::forms(&family.own_surface(&package.library)?, aliases);
    // A type that implements a trait has its methods.
    items.retain(|key, form| !(key.starts_with("impl ") && form.kind == Kind::Function));
    for form in items.values_mut().filter(|form| !form.serde.is_empty()) {
        form.text = format!("{} #[serde({})]", form.text, form.serde);
    }
    for (name, enabled) in &package.features {
        items.insert(format!("feature {name}"), form("feature"));
        if name == "default" {
            items.extend(enabled.iter().map(|name| (format!("default feature {name}"), form("feature"))));
        }
    }
    Ok(items)
}

pub(crate) fn read(list: &str) -> Forms {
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
    Form { text: text.to_owned(), kind: kind.unwrap_or(Kind::Constant), closed: false, serde: String::new() }
}

/// The list of these items.
fn text(items: &Forms) -> String {
    HEAD.to_owned() + &lines(items)
}

pub(crate) fn lines(items: &Forms) -> String {
    items.iter().map(|(key, form)| format!("{key}  {}", form.text).trim_end().to_owned() + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_read_as_it_was_written() {
        let lines = [
            ("a::E::One", "variant", Kind::Variant),
            ("a::MAX", "const = usize", Kind::Constant),
            ("a::S::x", "field = u64 #[serde(default)]", Kind::Field),
            ("a::f", "const fn<1>(T0) -> (u64,  u64)", Kind::Function),
            ("feature serde", "feature", Kind::Constant),
            ("impl std::clone::Clone for S", "", Kind::Constant),
        ];
        let items: Forms = lines.iter().map(|(key, text, _)| ((*key).to_owned(), form(text))).collect();
        let list = text(&items);
        assert!(list.contains("\nimpl std::clone::Clone for S\n"), "{list}");
        let read = read(&list);
        assert_eq!(read, items);
        assert!(lines.iter().all(|(key, _, kind)| read[*key].kind == *kind), "{read:?}");
    }
}
