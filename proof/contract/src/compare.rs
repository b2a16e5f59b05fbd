//! Compares a list with a crate.

use std::collections::BTreeSet;

use crate::deliberate::{Deliberate, What};
use crate::normal::Forms;
use crate::surface::{Kind, NON_EXHAUSTIVE, PRIVATE_FIELDS};

/// The result for one list, or for all.
#[derive(Debug, Default)]
pub(crate) struct Comparison {
    /// Lines of the list. An item with several paths has several lines.
    pub(crate) lines: usize,
    /// Distinct items in these lines.
    items: usize,
    missing: Vec<String>,
    different: Vec<String>,
    /// Items that break code written for the list.
    extra: Vec<String>,
    deliberate: usize,
    deliberate_extra: usize,
}

impl Comparison {
    /// Compares a list with a crate, and marks the entries of `deliberate` that are needed.
    ///
    /// `provided` are the trait items that must have a default, as `Trait::item`.
    pub(crate) fn of(
        theirs: &Forms,
        ours: &Forms,
        provided: &BTreeSet<String>,
        deliberate: &mut Deliberate,
    ) -> Self {
        let mut comparison = Comparison::default();
        for (key, form) in theirs {
            comparison.items += 1;
            let (what, message) = match ours.get(key) {
                // A trait method exists if the trait is implemented.
                None if form.kind == Kind::Function && implied(key, ours) => continue,
                None if is_mark(key) => continue,
                None => (What::Missing, format!("missing    {key}\n             {}\n", form.text)),
                // For items of other crates, a list contains only the name.
                Some(_) if form.kind == Kind::Use => continue,
                Some(our) if our.text == form.text => continue,
                Some(our) => {
                    let message =
                        format!("different  {key}\n      list:  {}\n      ours:  {}\n", form.text, our.text);
                    (What::Different, message)
                }
            };
            if deliberate.covers(what, key) {
                comparison.deliberate += 1;
            } else if what == What::Missing {
                comparison.missing.push(message);
            } else {
                comparison.different.push(message);
            }
        }
        for (key, form) in ours.iter().filter(|(_, form)| form.closed) {
            let name = last_two(key);
            let in_the_way = match form.kind {
                _ if theirs.contains_key(key) => provided.contains(name),
                // A field or a mark only counts if the list shows what the owner consists of.
                Kind::Field => owner(key).is_some_and(|owner| {
                    has_parts(owner, theirs) && (is_mark(key) || !has_default(owner, theirs))
                }),
                // For items of other crates, the list of that crate is checked.
                _ => owner(key)
                    .and_then(|owner| theirs.get(owner))
                    .is_some_and(|owner| owner.kind != Kind::Use),
            };
            if in_the_way && deliberate.covers(What::Extra, key) {
                comparison.deliberate_extra += 1;
            } else if in_the_way {
                let why = if theirs.contains_key(key) { "must have a default" } else { "is in no list" };
                comparison.extra.push(format!("extra      {key}\n             {why}: {}\n", form.text));
            }
        }
        comparison
    }

    pub(crate) fn add(&mut self, other: Comparison) {
        self.lines += other.lines;
        self.items += other.items;
        self.missing.extend(other.missing);
        self.different.extend(other.different);
        self.extra.extend(other.extra);
        self.deliberate += other.deliberate;
        self.deliberate_extra += other.deliberate_extra;
    }

    /// Whether all differences are intended.
    pub(crate) fn is_clean(&self) -> bool {
        self.missing.is_empty() && self.different.is_empty() && self.extra.is_empty()
    }

    /// All differences except those already in `before`, and the counts.
    pub(crate) fn report(&self, before: &Comparison) -> String {
        let fresh: Vec<&String> =
            self.said().filter(|one| !before.said().any(|other| other == *one)).collect();
        let mut text: String = fresh.iter().map(|message| message.as_str()).collect();
        let again = self.said().count() - fresh.len();
        if again > 0 {
            text.push_str(&format!("and {again} as above\n"));
        }
        text + &self.counts()
    }

    fn said(&self) -> impl Iterator<Item = &String> {
        self.missing.iter().chain(&self.different).chain(&self.extra)
    }

    pub(crate) fn counts(&self) -> String {
        let absent = self.missing.len() + self.different.len() + self.deliberate;
        format!(
            "{} lines, {} items: {} as listed, {} missing, {} different, {} different on purpose; \
             {} in the way, {} on purpose\n",
            self.lines,
            self.items,
            self.items.saturating_sub(absent),
            self.missing.len(),
            self.different.len(),
            self.deliberate,
            self.extra.len(),
            self.deliberate_extra,
        )
    }
}

fn implied(key: &str, ours: &Forms) -> bool {
    key.starts_with("impl ") && key.rsplit_once("::").is_some_and(|(block, _)| ours.contains_key(block))
}

fn owner(key: &str) -> Option<&str> {
    key.rsplit_once("::").map(|(owner, _)| owner)
}

/// The last two parts of a path, such as `Trait::item`.
fn last_two(key: &str) -> &str {
    key.rmatch_indices("::").nth(1).and_then(|(at, _)| key.get(at + 2..)).unwrap_or(key)
}

fn is_mark(key: &str) -> bool {
    [PRIVATE_FIELDS, NON_EXHAUSTIVE].iter().any(|mark| key.ends_with(mark))
}

/// Whether a struct, enum or variant has fields or variants in the list.
fn has_parts(owner: &str, theirs: &Forms) -> bool {
    let begin = format!("{owner}::");
    let below = theirs.range(begin.clone()..).take_while(|(key, _)| key.starts_with(&begin));
    below.into_iter().any(|(key, form)| matches!(form.kind, Kind::Field | Kind::Variant) && !is_mark(key))
}

/// Whether programs can write `..Default::default()` for further fields of a struct.
fn has_default(owner: &str, theirs: &Forms) -> bool {
    let name = owner.rsplit("::").next().unwrap_or(owner);
    let key = format!("impl std::default::Default for {name}");
    theirs
        .range(key.clone()..)
        .next()
        .is_some_and(|(found, _)| *found == key || found.starts_with(&format!("{key}<")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::list;
    use crate::normal::{Aliases, Form, forms};

    fn compare(theirs: &str, ours: &str) -> Comparison {
        let forms = |text| forms(&list::read(text).unwrap(), &Aliases::default());
        let provided = BTreeSet::from(["E::Given".to_owned()]);
        Comparison::of(&forms(theirs), &forms(ours), &provided, &mut Deliberate::default())
    }

    #[test]
    fn what_is_missing_and_what_is_different_is_told_apart() {
        let found = compare(
            "pub mod a\npub fn a::f(u64)\npub fn a::g()\nimpl core::clone::Clone for a::S\npub fn a::S::clone(&self) -> Self",
            "pub mod a\npub fn a::f(u32)\npub fn a::h()\nimpl core::clone::Clone for a::S",
        );
        assert_eq!(found.missing, ["missing    a::g\n             fn() -> ()\n"]);
        assert_eq!(found.different.len(), 1);
        assert!(!found.is_clean());
        assert_eq!(
            found.counts(),
            "0 lines, 5 items: 3 as listed, 1 missing, 1 different, 0 different on purpose; \
             0 in the way, 0 on purpose\n"
        );
    }

    #[test]
    fn a_trait_that_is_not_implemented_is_missing_with_its_items() {
        let line = "impl core::clone::Clone for a::S\npub fn a::S::clone(&self) -> Self";
        assert_eq!(compare(line, "pub struct a::S").missing.len(), 2);
        assert!(compare(line, line).is_clean());
    }

    #[test]
    fn what_breaks_other_peoples_code_is_told() {
        let list = "pub enum a::E\npub a::E::One\npub struct a::S\npub a::S::x: u64\npub struct a::T";
        let ours = format!(
            "{list}\npub a::E::Two\npub struct a::S\npub a::S::y: u64\npub struct a::T\npub a::T::z: u64"
        );
        let found = compare(list, &ours);
        let keys: Vec<_> =
            found.extra.iter().filter_map(|message| message.split_whitespace().nth(1)).collect();
        assert_eq!(keys, ["a::E::Two", "a::S::y"], "of a::T, the list shows no field");
        assert!(!found.is_clean());
    }

    #[test]
    fn what_programs_must_expect_to_grow_may_grow() {
        let keys = |list: &str, more: &str| -> Vec<String> {
            let found = compare(list, &format!("{list}\n{more}"));
            let keys =
                found.extra.iter().filter_map(|message| message.split("  ").find(|part| part.contains("::")));
            keys.map(|key| key.trim().to_owned()).collect()
        };
        let fields = "pub struct a::S\npub a::S::x: u64";
        assert_eq!(keys(fields, "pub a::S::y: u64"), ["a::S::y"]);
        let with_default = format!("{fields}\nimpl core::default::Default for a::S");
        assert!(keys(&with_default, "pub a::S::y: u64").is_empty());

        let before = forms(&list::read("pub enum a::E\npub a::E::One").unwrap(), &Aliases::default());
        let mut after = before.clone();
        let mark = Form { closed: true, ..before["a::E::One"].clone() };
        after.insert(format!("a::E::{NON_EXHAUSTIVE}"), Form { kind: Kind::Field, ..mark });
        let compare = |one, other| Comparison::of(one, other, &BTreeSet::new(), &mut Deliberate::default());
        assert_eq!(compare(&before, &after).extra.len(), 1, "the mark is new");
        let marked = forms(
            &list::read("#[non_exhaustive] pub enum a::E\npub a::E::One").unwrap(),
            &Aliases::default(),
        );
        assert!(compare(&marked, &after).extra.is_empty(), "the list has the mark");
        assert!(compare(&after, &before).is_clean(), "the mark is gone");
    }

    #[test]
    fn what_must_have_a_default_and_has_none_is_told() {
        // This test uses a variant in place of a trait item, because lists do not show defaults.
        let list = "pub enum a::E\npub a::E::Given\npub a::E::Other";
        assert!(compare(list, list).extra.iter().all(|message| message.contains("a::E::Given")));
        assert!(!compare(list, list).is_clean());
    }

    #[test]
    fn what_was_said_is_not_said_again() {
        let found = compare("pub mod a\npub mod b", "pub mod a");
        let mut before = Comparison::default();
        before.add(compare("pub mod b", ""));
        assert!(found.report(&before).starts_with("and 1 as above\n0 lines"));
    }
}
