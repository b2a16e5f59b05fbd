//! Writes a command or a response: the check that it reads back, its default marks, its names and its example.

use std::any::TypeId;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_64;

use crate::Result;
use crate::cbor::{Input, Scalar, is_f32, mix, part, splice, without};
use crate::decoder::{Recode, read, recode};
use crate::error::Cause;
use crate::loss::trials_max;
use crate::outline::difference;
use crate::walker::{Container, Content, Observer, Step, Walk, Walked, Walker, write};

/// Maximum size of [`DEFAULTS`].
const DEFAULTS_MAX: usize = 1 << 14;
/// Maximum trials for one value that prove no default and no required field. A handwritten `Serialize` can make each map key a field.
const FUTILE_TRIALS_MAX: usize = 256;
/// Maximum candidates in each phase of shrinking.
const CANDIDATES_MAX: usize = 128;

thread_local! {
    /// The hash of each field's bytes if it holds its default; `None` if it has no default, or skips it.
    static DEFAULTS: RefCell<BTreeMap<(FieldId, TypeId), Option<u64>>> = const { RefCell::new(BTreeMap::new()) };
}

/// A value in the named encoding.
#[derive(Debug)]
pub struct Encoded {
    /// The input of [`decode`](crate::decode).
    pub bytes: Vec<u8>,
    items: Vec<Item>,
}

/// Something that a reader must know: a field or variant in its context, with the kind and the width of its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    /// The same in all programs.
    pub hash: u64,
    /// The hash without the width and the sign of a number.
    pub stem: u64,
    /// Identifies the parent of the outermost tag or flattened field on which the name depends.
    ///
    /// A handwritten `Serialize` can make data look like these. So a caller that collects names must limit them for each such parent.
    pub open_parent: Option<u64>,
}

/// Encodes a value, checks that it decodes to the same value, and marks the fields that hold their default.
///
/// # Errors
///
/// If the value cannot be encoded, or does not read back.
pub fn encode<T: Serialize + DeserializeOwned + 'static>(value: &T) -> Result<Encoded> {
    let mut index = Index::new();
    let walked = write(&value, Some(&mut index))?;
    check(&value, &walked, &&read::<T>(&walked.bytes)?)?;
    Ok(Encoded::marked(walked, index.items, TypeId::of::<T>(), recode::<T>))
}

/// A small value with the same [names](Encoded::names). Its strings and numbers are replaced, unless the type rejects the replacement.
///
/// # Errors
///
/// As [`encode`].
pub fn example<T: Serialize + DeserializeOwned + 'static>(value: &T) -> Result<T> {
    let normalize = |bytes: &[u8]| encode(&read::<T>(bytes)?);
    read(
        &encode(value)?
            .shrink(Encoded::repetitions, normalize)
            .shrink(Encoded::placeholders, normalize)
            .bytes,
    )
}

fn check(value: &dyn Walk, walked: &Walked, decoded: &dyn Walk) -> Result<()> {
    let again = Walker::default().run(decoded)?;
    if walked.collected_count == again.collected_count
        && walked.compact_digest(value)? == again.compact_digest(decoded)?
    {
        Ok(())
    } else {
        Err(difference(value, decoded))
    }
}

/// The origin and the context of a field, and the names of its siblings.
type FieldId = (u64, u64, Option<u64>);
type Edit = (Range<usize>, Vec<u8>);

impl Encoded {
    /// The names that the value uses outside of fields that hold their default, sorted.
    pub fn names(&self) -> Vec<Name> {
        let mut names: Vec<_> = self
            .unmarked()
            .map(|item| Name { hash: item.name, stem: item.stem, open_parent: item.open_parent })
            .collect();
        names.sort_unstable();
        names.dedup_by_key(|name| name.hash);
        names
    }

    /// A hash for each field that holds its default or is skipped. None equals that of a [`Name`].
    pub fn defaults(&self) -> impl Iterator<Item = u64> {
        self.items.iter().flat_map(Item::defaults)
    }

    fn unmarked(&self) -> impl Iterator<Item = &Item> {
        let mut end = 0;
        self.items.iter().filter(move |item| {
            if item.is_default {
                end = end.max(item.range.end);
            }
            item.range.start >= end
        })
    }

    /// A field holds its default if the value decodes the same without it. One trial proves that for all fields that equal a known default.
    fn marked(walked: Walked, mut items: Vec<Item>, type_id: TypeId, recode: Recode) -> Self {
        let Walked { mut bytes, digest, key_marks, .. } = walked;
        let pruned = |fields: &[&Item]| without(&bytes, fields.iter().map(|item| item.range.clone()));
        let (mut trials, mut futile_trials) =
            (8 * trials_max(&bytes), FUTILE_TRIALS_MAX.min(trials_max(&bytes)));
        let mut learn = |id: FieldId, group: &[&Item]| {
            trials = trials.checked_sub(1).filter(|_| futile_trials > 0)?;
            let mut index = Index::new();
            let default = match recode(&pruned(group), Some(&mut index)) {
                Ok(again) => {
                    let filled = index
                        .items
                        .iter()
                        .find(|item| item.role == Role::Field && item.group(&index.items) == id);
                    futile_trials -= usize::from(filled.is_none());
                    filled.map(|item| xxh3_64(item.of(&again.bytes)))
                }
                Err(error) if matches!(error.cause(), Cause::MissingField(_)) => None,
                // The error may depend on the other values.
                Err(_) => {
                    futile_trials -= 1;
                    return None;
                }
            };
            DEFAULTS.with_borrow_mut(|defaults| {
                if defaults.len() == DEFAULTS_MAX {
                    defaults.clear();
                }
                defaults.insert((id, type_id), default);
            });
            default
        };
        let mut fields: Vec<_> = items.iter().filter(|item| item.role == Role::Field).collect();
        fields.sort_by_key(|item| item.group(&items));
        let is_same_field = |a: &&Item, b: &&Item| a.group(&items) == b.group(&items);
        let mut candidates: Vec<&Item> = Vec::new();
        for group in fields.chunk_by(is_same_field) {
            let Some(id) = group.first().map(|first| first.group(&items)) else { continue };
            let known = DEFAULTS.with_borrow(|defaults| defaults.get(&(id, type_id)).copied());
            if let Some(default) = known.unwrap_or_else(|| learn(id, group)) {
                candidates.extend(group.iter().filter(|item| xxh3_64(item.of(&bytes)) == default));
            }
        }
        let is_proven = |fields: &[&Item]| {
            let mut fields = fields.to_vec();
            fields.sort_by_key(|item| item.range.start);
            recode(&pruned(&fields), None).is_ok_and(|again| again.digest == digest)
        };
        if !candidates.is_empty() && !is_proven(&candidates) {
            let groups = candidates.chunk_by(is_same_field).take(trials_max(&bytes));
            candidates = groups.filter(|group| is_proven(group)).flatten().copied().collect();
        }
        let mut marks = Vec::from_iter(candidates.iter().map(|item| item.range.start));
        marks.sort_unstable();
        for item in items.iter_mut().filter(|item| marks.binary_search(&item.range.start).is_ok()) {
            item.is_default = true;
            Scalar::Unsigned(item.range.start as u128).write(&mut bytes);
        }
        for offset in key_marks {
            Scalar::Negative(offset as u128).write(&mut bytes);
        }
        Self { bytes, items }
    }

    /// Applies the edits that keep the names, which it finds by bisection.
    fn shrink(self, edits: fn(&Self) -> Vec<Edit>, normalize: fn(&[u8]) -> Result<Self>) -> Self {
        let (edits, names) = (edits(&self), self.names());
        let (mut pending, mut accepted, mut best) = (vec![edits.as_slice()], Vec::new(), None);
        for _ in 0..CANDIDATES_MAX.min(trials_max(&self.bytes)) {
            let Some(next) = pending.pop() else { break };
            let all = accepted
                .iter()
                .copied()
                .chain(next)
                .map(|(range, bytes): &Edit| (range.clone(), bytes.as_slice()));
            match normalize(&splice(&self.bytes, all)) {
                Ok(candidate) if candidate.names() == names => {
                    accepted.extend(next);
                    best = Some(candidate);
                }
                _ if next.len() > 1 => pending.extend(next.chunks(next.len().div_ceil(2)).rev()),
                _ => {}
            }
        }
        best.unwrap_or(self)
    }

    /// Removes the elements and map entries that have no new name.
    fn repetitions(&self) -> Vec<Edit> {
        let mut seen = BTreeSet::new();
        let defaults = self.items.iter().flat_map(|item| item.defaults().map(move |name| (name, item)));
        let names = self.unmarked().map(|item| (item.name, item)).chain(defaults);
        let firsts: BTreeSet<_> =
            names.filter(|(name, _)| seen.insert(*name)).map(|(_, item)| item.range.start).collect();
        let ranges = self.unmarked().filter_map(|item| match item.role {
            Role::Element => Some(item.range.clone()),
            Role::Key => {
                let value =
                    self.items.get(self.items.partition_point(|next| next.range.start < item.range.end))?;
                Some(item.range.start..value.range.end)
            }
            _ => None,
        });
        ranges
            .filter(|range| firsts.range(range.clone()).next().is_none())
            .map(|range| (range, Vec::new()))
            .collect()
    }

    /// Replaces scalars. Neighbours get different values, so that an example by position shows if they swap.
    fn placeholders(&self) -> Vec<Edit> {
        let edit = |(item, ordinal): (&Item, u8)| {
            let mut input = Input::new(item.of(&self.bytes));
            if matches!(item.role, Role::Field | Role::Variant) {
                input.scalar().ok()?;
            }
            let (range, text) = (item.range.start + input.offset..item.range.end, ordinal.to_string());
            let integer = |number| (u128::MAX >> (128 - width(number))) - u128::from(ordinal);
            let placeholder = match input.scalar().ok()? {
                Scalar::Unsigned(number) => Scalar::Unsigned(integer(number)),
                Scalar::Negative(number) => Scalar::Negative(integer(number)),
                Scalar::Float(number) => {
                    Scalar::Float(f64::from(ordinal) + if is_f32(number) { 0.5 } else { 0.1 })
                }
                Scalar::Text(_) => Scalar::Text(text.as_bytes()),
                Scalar::Bytes(_) => Scalar::Bytes(text.as_bytes()),
                Scalar::Packed(_) => Scalar::Packed(text.as_bytes()),
                Scalar::Null(_) | Scalar::Bool(_) => return None,
            };
            Some((range, placeholder.to_bytes()))
        };
        self.unmarked().filter(|item| item.is_data).zip((1..127).cycle()).filter_map(edit).collect()
    }
}

/// The bits of the narrowest integer type that holds a number, without the sign.
fn width(number: u128) -> u32 {
    let bits = 128 - number.leading_zeros();
    bits.max(bits.max(8).next_power_of_two() - 1)
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Role {
    Field,
    Variant,
    Element,
    Key,
    #[default]
    Other,
}

/// A part of a value.
#[derive(Debug, Default)]
struct Item {
    parent: usize,
    role: Role,
    /// Includes the name of a field or variant.
    range: Range<usize>,
    /// Hash of the first step, which tells the variants of a command apart at any depth.
    origin: u64,
    /// Hash of the last three names and tags, so that a recursive type has a limited number of contexts.
    context: u64,
    /// Hash of the tags among the parts so far.
    tags: u64,
    /// Hash of the names of its fields, which tells untagged variants apart.
    fields: u64,
    name: u64,
    stem: u64,
    open_parent: Option<u64>,
    is_data: bool,
    is_default: bool,
    /// The names of the fields that it skips.
    skipped: Vec<u64>,
}

impl Item {
    fn defaults(&self) -> impl Iterator<Item = u64> {
        self.skipped
            .iter()
            .map(|field| !mix(self.context, *field))
            .chain(self.is_default.then_some(!self.name))
    }

    fn of<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        part(bytes, self.range.clone())
    }

    fn group(&self, items: &[Self]) -> FieldId {
        (self.origin, self.context, items.get(self.parent).map(|parent| parent.fields))
    }
}

/// Lists the parts of a value in the order of their bytes.
struct Index {
    items: Vec<Item>,
    current: usize,
}

impl Index {
    fn new() -> Self {
        Self { items: Vec::with_capacity(8), current: 0 }
    }
}

impl Observer for Index {
    fn enter(&mut self, step: Step, hash: u64, offset: usize) {
        let role = match step {
            Step::Field(_) | Step::Flattened(_) => Role::Field,
            Step::Variant(_) => Role::Variant,
            Step::Element => Role::Element,
            Step::Key => Role::Key,
            _ => Role::Other,
        };
        let mut item = Item { parent: self.current, role, range: offset..offset, ..Item::default() };
        if let Some(parent) = self.items.get_mut(self.current) {
            let tagged = mix(parent.tags, hash);
            let is_repeated = matches!(step, Step::Element | Step::Key | Step::Value(_));
            item.origin = if self.current == 0 { tagged } else { parent.origin };
            item.context = if is_repeated { parent.context } else { parent.context << 22 ^ tagged };
            item.name = mix(item.context, hash);
            let is_open = parent.tags != 0 || matches!(step, Step::Flattened(_));
            item.open_parent = parent.open_parent.or(is_open.then_some(parent.context));
            parent.fields ^= if step.is_field() { hash } else { 0 };
        }
        self.current = self.items.len();
        self.items.push(item);
    }

    fn leave(&mut self, content: &Content, digest: u64, out: &mut Vec<u8>) {
        let Some(item) = self.items.get_mut(self.current) else { return };
        let (kind, detail) = match *content {
            Content::UnitVariant | Content::Tag | Content::Scalar(Scalar::Null(_)) => (0, digest),
            Content::Scalar(Scalar::Bool(_)) => (1, 0),
            Content::Scalar(Scalar::Unsigned(number)) => (2, width(number).into()),
            Content::Scalar(Scalar::Negative(number)) => (3, width(number).into()),
            Content::Scalar(Scalar::Float(number)) => (4, is_f32(number).into()),
            Content::Scalar(Scalar::Text(_)) => (5, 0),
            Content::Scalar(Scalar::Bytes(_)) => (6, 0),
            Content::Scalar(Scalar::Packed(_)) => (2, 7),
            Content::Container(Container::Tuple, length) => (7, length),
            Content::Container(container, _) => (8, container as u64),
        };
        let bare = item.name;
        item.name = mix(bare, mix(kind, detail));
        item.stem = if (2..=4).contains(&kind) { bare } else { item.name };
        item.is_data = matches!(content, Content::Scalar(_));
        item.range.end = out.len();
        self.current = item.parent;
        if matches!(content, Content::Tag) {
            item.open_parent.get_or_insert(item.context);
            if let Some(parent) = self.items.get_mut(self.current) {
                parent.tags ^= digest;
            }
        }
    }

    fn skip(&mut self, _: &str, hash: u64) {
        if let Some(parent) = self.items.get_mut(self.current) {
            parent.fields ^= hash;
            parent.skipped.push(hash);
        }
    }
}
