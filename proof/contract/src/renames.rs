//! Released types that have a better name today. The old name must still work, as one of:
//!
//! - `#[deprecated] pub type Old = New;` for an alias, or a struct with named fields. Its users get a warning.
//! - `#[deprecated] pub use New as Old;` for all others, because `use Old::Variant` and `Old(1)` do not work through an alias.

use std::collections::BTreeMap;

use crate::normal::Forms;
use crate::surface::Kind;

/// The new name of each renamed type, by its old name.
#[derive(Default)]
pub(crate) struct Renames(pub(crate) BTreeMap<String, String>);

impl Renames {
    /// Finds the released types that are aliases today, and replaces each alias by its target, with the fields of that.
    pub(crate) fn resolve_aliases(&mut self, released: &Forms, today: &mut Forms) {
        for (old, form) in released.iter().filter(|(_, form)| matches!(form.kind, Kind::Struct | Kind::Type))
        {
            let Some(alias) =
                today.get(old).filter(|alias| alias.kind == Kind::Type && alias.text != form.text)
            else {
                continue;
            };
            let Some(new) = path_of_target(&alias.text, today) else { continue };
            let at_old_path = today.iter().filter_map(|(key, form)| {
                let rest = key.strip_prefix(&new).filter(|rest| rest.is_empty() || rest.starts_with("::"))?;
                Some((format!("{old}{rest}"), form.clone()))
            });
            let at_old_path = Vec::from_iter(at_old_path);
            if form.kind == Kind::Type || at_old_path.iter().any(|(_, form)| form.kind == Kind::Field) {
                today.extend(at_old_path);
                self.0.insert(name(old).to_owned(), name(&new).to_owned());
            }
        }
    }

    /// A list with the new names in its signatures and impls. Paths keep the old names, which must still exist.
    pub(crate) fn apply(&self, list: &str) -> String {
        let is_separator = |char: char| !char.is_alphanumeric() && char != '_';
        let mut renamed = String::new();
        for piece in list.split_inclusive(is_separator) {
            let word = piece.trim_end_matches(is_separator);
            match self.0.get(word).filter(|_| !renamed.ends_with("::")) {
                Some(new) => renamed += &piece.replacen(word, new, 1),
                None => renamed += piece,
            }
        }
        renamed
    }
}

/// The path of the item that an alias such as `type<1> = New<T0>` names, if it passes on its parameters and nothing else.
fn path_of_target(alias: &str, today: &Forms) -> Option<String> {
    let (_, target) = alias.split_once(" = ")?;
    let mut words = target.split(['<', '>', ',', ' ']).filter(|word| !word.is_empty());
    let target = words.next()?;
    let passes_on = words.enumerate().all(|(number, word)| word == format!("T{number}"));
    let mut types =
        today.iter().filter(|(_, form)| passes_on && matches!(form.kind, Kind::Struct | Kind::Type));
    types
        .find(|(key, form)| name(key) == target && parameters(&form.text) == parameters(alias))
        .map(|(key, _)| key.clone())
}

/// The number of parameters in a form such as `struct<2> where …`.
fn parameters(form: &str) -> Option<&str> {
    form.split([' ', '>']).next()?.split('<').nth(1)
}

fn name(path: &str) -> &str {
    path.rsplit("::").next().unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::released::read;

    fn is_kept(list: &str, today: &str) -> bool {
        let (mut renames, mut today) = (Renames::default(), read(today));
        renames.resolve_aliases(&read(list), &mut today);
        read(&renames.apply(list)).iter().all(|(key, form)| today.get(key) == Some(form))
    }

    #[test]
    fn a_renamed_struct_needs_its_alias_its_fields_and_its_methods() {
        let list = "a::Old  struct\na::Old::x  field = u64\nOld::f  fn(&Old) -> ()";
        let today = "a::Old  type = New\na::New  struct\na::New::x  field = u64\nNew::f  fn(&New) -> ()";
        assert!(is_kept(list, today));
        for (part, broken) in [
            ("a::Old", "a::Other"),
            ("u64", "u32"),
            ("::f", "::g"),
            ("type =", "type<1> ="),
            ("= New", "= New<u8>"),
        ] {
            assert!(!is_kept(list, &today.replace(part, broken)), "{broken}");
        }
    }

    #[test]
    fn an_alias_does_not_replace_an_enum_or_a_tuple_struct() {
        for kind in ["enum", "struct(u8)", "struct"] {
            assert!(!is_kept(&format!("a::Old  {kind}"), &format!("a::Old  type = New\na::New  {kind}")));
        }
    }
}
