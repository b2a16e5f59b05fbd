//! Writes a command or a response: the check that it reads back, its default marks, its names and its example.

use std::any::TypeId;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_64;

use crate::cbor::{Input, Scalar, is_f32, part, without};
use crate::decoder::{Recode, read, recode};
use crate::error::Cause;
use crate::index::{FieldId, Index, Part, Role, width};
use crate::loss::trials_max;
use crate::outline::difference;
use crate::range_log::{Entry, RangeLog};
use crate::walker::{Walk, Walked, Walker, write};
use crate::{Digest, Error, Result};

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
    /// The size of the value without its marks.
    value_len: usize,
    parts: RangeLog<Part>,
    /// See [`Index::skipped`].
    skipped: BTreeMap<u64, usize>,
    /// The fields that hold their default, sorted. A range inside another one is extended to the end of the outer one.
    marked: Vec<Range<usize>>,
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
    encode_with(value, Ambiguity::Refused)
}

/// What happens to a value that decodes to the same data in other types, as one of two `untagged` variants of one shape does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ambiguity {
    /// It is an error.
    Refused,
    /// It is encoded, as in release 0.1.5. A log entry of that release must keep its effect.
    Accepted,
}

/// As [`encode`], with a choice for ambiguous values.
///
/// # Errors
///
/// As [`encode`].
pub fn encode_with<T: Serialize + DeserializeOwned + 'static>(
    value: &T,
    ambiguity: Ambiguity,
) -> Result<Encoded> {
    let mut index = Index::new();
    let walked = write(&value, Some(&mut index))?;
    check(&value, &walked, &&read::<T>(&walked.bytes)?, ambiguity)?;
    Ok(Encoded::marked(walked, index, TypeId::of::<T>(), recode::<T>))
}

/// A small value with the same [names](Encoded::names). Its strings and numbers are replaced, unless the type rejects the replacement.
///
/// # Errors
///
/// As [`encode`].
pub fn example<T: Serialize + DeserializeOwned + 'static>(value: &T) -> Result<T> {
    let normalize = |bytes: &[u8]| encode(&read::<T>(bytes)?);
    let encoded = encode(value)?;
    let firsts = encoded.first_uses();
    let count = encoded.repetitions(&firsts).count();
    let short = encoded.shrink(count, &|edits| encoded.without_repetitions(&firsts, edits), normalize);
    let short = short.unwrap_or(encoded);

    let count = short.placeholders().count();
    let replaced = short.shrink(count, &|edits| short.with_placeholders(edits), normalize);
    read(&replaced.unwrap_or(short).bytes)
}

fn check(value: &dyn Walk, walked: &Walked, decoded: &dyn Walk, ambiguity: Ambiguity) -> Result<()> {
    let again = Walker::default().run(decoded)?;
    let (ours, theirs) = (walked.compact_digest(value)?, again.compact_digest(decoded)?);
    if walked.collected_count != again.collected_count || ours.digest != theirs.digest {
        return Err(difference(value, decoded));
    }
    if ours.types != theirs.types && ambiguity == Ambiguity::Refused {
        return Err(Error::ambiguous());
    }
    Ok(())
}

/// The positions of some edits among all edits of a phase of shrinking.
type Selection = [Range<usize>];

struct Placeholder {
    range: Range<usize>,
    bytes: Vec<u8>,
}

impl Encoded {
    /// The names that the value uses outside of fields that hold their default, sorted.
    pub fn names(&self) -> Vec<Name> {
        let mut names = if self.marked.is_empty() {
            Vec::from_iter(self.parts.labels().iter().map(|part| part.name))
        } else {
            Vec::from_iter(self.first_names().map(|(part, _)| part.name))
        };
        names.sort_unstable();
        names.dedup_by_key(|name| name.hash);
        names
    }

    /// The distinct hashes of the fields that hold their default or are skipped. None equals that of a [`Name`].
    pub fn defaults(&self) -> impl Iterator<Item = u64> {
        let mut hashes = Vec::from_iter(self.skipped.keys().copied());
        if !self.marked.is_empty() {
            hashes.extend(self.first_defaults().map(|(part, _)| !part.name.hash));
            hashes.sort_unstable();
            hashes.dedup();
        }
        hashes.into_iter()
    }

    /// The size without marks, and without the fields that hold their default. It stays the same if the type gains such a field.
    pub fn len_without_defaults(&self) -> usize {
        let mut len = self.value_len;
        let mut end = 0;
        for field in &self.marked {
            len -= field.end - field.start.max(end);
            end = field.end;
        }
        len
    }

    fn marked(walked: Walked, index: Index, type_id: TypeId, recode: Recode) -> Self {
        let Walked { mut bytes, digest, key_marks, .. } = walked;
        let search = DefaultSearch {
            bytes: &bytes,
            digest,
            fields: index.fields,
            type_id,
            recode,
            trials: 8 * trials_max(&bytes),
            futile_trials: FUTILE_TRIALS_MAX.min(trials_max(&bytes)),
        };
        let mut marked = search.run();

        let value_len = bytes.len();
        let mut end = 0;
        for field in &mut marked {
            Scalar::Unsigned(field.start as u128).write(&mut bytes);
            end = field.end.max(end);
            field.end = end;
        }
        for offset in key_marks {
            Scalar::Negative(offset as u128).write(&mut bytes);
        }
        Self { bytes, value_len, parts: index.parts, skipped: index.skipped, marked }
    }

    /// Whether an offset is outside of the fields that hold their default.
    fn is_unmarked(&self, offset: usize) -> bool {
        let next = self.marked.partition_point(|field| field.end <= offset);
        self.marked.get(next).is_none_or(|field| offset < field.start)
    }

    fn first_names(&self) -> impl Iterator<Item = (&Part, usize)> {
        self.parts.first_starts(|start| self.is_unmarked(start))
    }

    fn first_defaults(&self) -> impl Iterator<Item = (&Part, usize)> {
        self.parts.first_starts(|start| self.marked.binary_search_by_key(&start, |field| field.start).is_ok())
    }

    /// Applies those of `count` edits that keep the names, which it finds by bisection. `None` if there are none.
    fn shrink(
        &self,
        count: usize,
        apply: &dyn Fn(&Selection) -> Vec<u8>,
        normalize: fn(&[u8]) -> Result<Self>,
    ) -> Option<Self> {
        let names = self.names();
        let mut pending = Vec::from_iter(std::iter::once(0..count));
        let mut selection = Vec::new();
        let mut best = None;
        for _ in 0..CANDIDATES_MAX.min(trials_max(&self.bytes)) {
            let Some(next) = pending.pop() else { break };
            selection.push(next.clone());
            match normalize(&apply(&selection)) {
                Ok(candidate) if candidate.names() == names => best = Some(candidate),
                _ => {
                    selection.pop();
                    if next.len() > 1 {
                        let middle = next.start + next.len().div_ceil(2);
                        pending.extend([middle..next.end, next.start..middle]);
                    }
                }
            }
        }
        best
    }

    /// The offsets at which a name or a default is first used.
    fn first_uses(&self) -> BTreeSet<usize> {
        let names = self.first_names().map(|(part, start)| (part.name.hash, start));
        let defaults = self.first_defaults().map(|(part, start)| (!part.name.hash, start));
        let mut firsts = self.skipped.clone();
        for (hash, start) in names.chain(defaults) {
            let first = firsts.entry(hash).or_insert(start);
            *first = start.min(*first);
        }
        firsts.into_values().collect()
    }

    /// The elements and map entries that have no new name. Each follows the ones inside it.
    fn repetitions(&self, firsts: &BTreeSet<usize>) -> impl Iterator<Item = Range<usize>> {
        self.parts
            .iter()
            .filter(|item| item.label.role == Role::Element)
            .map(|item| item.range)
            .filter(|range| firsts.range(range.clone()).next().is_none() && self.is_unmarked(range.start))
    }

    fn without_repetitions(&self, firsts: &BTreeSet<usize>, selection: &Selection) -> Vec<u8> {
        // Nested and adjacent ranges are merged, so that the rest of a long list is one range.
        let mut merged: Vec<Range<usize>> = Vec::new();
        for mut range in select(self.repetitions(firsts), selection) {
            while let Some(last) = merged.pop_if(|last| last.end >= range.start) {
                range.start = range.start.min(last.start);
            }
            merged.push(range);
        }
        without(&self.bytes, merged)
    }

    /// Replaces scalars. Neighbours get different values, so that an example by position shows if they swap.
    fn placeholders(&self) -> impl Iterator<Item = Placeholder> {
        let edit = |(item, ordinal): (Entry<Part>, u8)| {
            let mut input = Input::new(part(&self.bytes, item.range.clone()));
            if matches!(item.label.role, Role::Field | Role::Variant) {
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
            Some(Placeholder { range, bytes: placeholder.to_bytes() })
        };
        let scalars =
            self.parts.iter().filter(|item| item.label.is_data && self.is_unmarked(item.range.start));
        scalars.zip((1..127).cycle()).filter_map(edit)
    }

    fn with_placeholders(&self, selection: &Selection) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.bytes.len());
        let mut offset = 0;
        for Placeholder { range, bytes } in select(self.placeholders(), selection) {
            out.extend_from_slice(part(&self.bytes, offset..range.start));
            out.extend(bytes);
            offset = range.end;
        }
        out.extend_from_slice(part(&self.bytes, offset..self.bytes.len()));
        out
    }
}

fn select<T>(edits: impl Iterator<Item = T>, selection: &Selection) -> impl Iterator<Item = T> {
    edits
        .enumerate()
        .filter(|(position, _)| selection.iter().any(|range| range.contains(position)))
        .map(|(_, edit)| edit)
}

/// Finds the fields that hold their default. A field does so if the value decodes the same without it.
struct DefaultSearch<'a> {
    bytes: &'a [u8],
    digest: Digest,
    fields: RangeLog<FieldId>,
    type_id: TypeId,
    recode: Recode,
    /// Remaining trials that learn a default.
    trials: usize,
    /// The remainder of [`FUTILE_TRIALS_MAX`].
    futile_trials: usize,
}

struct KnownDefault {
    id: FieldId,
    hash: u64,
}

impl DefaultSearch<'_> {
    /// Returns the fields, sorted. One trial proves all fields that equal a known default.
    fn run(mut self) -> Vec<Range<usize>> {
        let mut ids = self.fields.labels().to_vec();
        ids.sort_unstable();
        ids.dedup();
        // Sorted by id.
        let mut defaults = Vec::new();
        for id in ids {
            let known = DEFAULTS.with_borrow(|defaults| defaults.get(&(id, self.type_id)).copied());
            if let Some(default) = known.unwrap_or_else(|| self.learn(id)) {
                defaults.push(KnownDefault { id, hash: default });
            }
        }
        if defaults.is_empty() {
            return Vec::new();
        }

        let is_candidate = |field: &Entry<FieldId>| {
            let Ok(index) = defaults.binary_search_by(|default| default.id.cmp(field.label)) else {
                return false;
            };
            let hash = xxh3_64(part(self.bytes, field.range.clone()));
            defaults.get(index).is_some_and(|default| default.hash == hash)
        };
        let candidates = self.ranges(&is_candidate);
        if candidates.is_empty() || self.is_proven(&candidates) {
            return candidates;
        }
        drop(candidates);

        // `collect` would first buffer the id of each candidate.
        let mut ids = BTreeSet::new();
        ids.extend(self.fields.iter().filter(is_candidate).map(|field| *field.label));
        let is_proven =
            |id: &FieldId| self.is_proven(&self.ranges(&|field| field.label == id && is_candidate(field)));
        let proven = BTreeSet::from_iter(ids.into_iter().take(trials_max(self.bytes)).filter(is_proven));
        self.ranges(&|field| proven.contains(field.label) && is_candidate(field))
    }

    /// The hash of the bytes that the type fills in for a field.
    fn learn(&mut self, id: FieldId) -> Option<u64> {
        if self.trials == 0 || self.futile_trials == 0 {
            return None;
        }
        self.trials -= 1;

        let pruned = without(self.bytes, self.ranges(&|field| *field.label == id));
        let mut index = Index::of_fields();
        let default = match (self.recode)(&pruned, Some(&mut index)) {
            Ok(again) => {
                let filled = index.fields.iter().filter(|field| *field.label == id);
                let first = filled.min_by_key(|field| field.range.start);
                self.futile_trials -= usize::from(first.is_none());
                first.map(|field| xxh3_64(part(&again.bytes, field.range)))
            }
            Err(error) if matches!(error.cause(), Cause::MissingField(_)) => None,
            // The error may depend on the other values.
            Err(_) => {
                self.futile_trials -= 1;
                return None;
            }
        };
        DEFAULTS.with_borrow_mut(|defaults| {
            if defaults.len() == DEFAULTS_MAX {
                defaults.clear();
            }
            defaults.insert((id, self.type_id), default);
        });
        default
    }

    fn is_proven(&self, fields: &[Range<usize>]) -> bool {
        let pruned = without(self.bytes, fields.iter().cloned());
        (self.recode)(&pruned, None).is_ok_and(|again| again.digest == self.digest)
    }

    /// The ranges of the accepted fields, sorted.
    fn ranges(&self, accepts: &dyn Fn(&Entry<FieldId>) -> bool) -> Vec<Range<usize>> {
        let mut ranges = Vec::from_iter(self.fields.iter().filter(accepts).map(|field| field.range));
        ranges.sort_unstable_by_key(|range| range.start);
        ranges
    }
}
