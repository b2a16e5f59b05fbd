//! A digest for each path of a value, to compare large values of different versions of a type in bounded memory.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::cbor::{Scalar, mix};
use crate::walker::{Container, Content, Observer, Step, Walk, Walked, Walker, compact_digest, write};
use crate::{Error, Result};

/// Maximum paths of an outline.
pub(crate) const PATHS_MAX: usize = 2048;
const LABEL_CHARS_MAX: usize = 64;
/// The size up to which a sample keeps all elements of a collection, in bytes.
const SAMPLED_BYTES: usize = 128;
/// The size from which a sample omits the content of a string, in bytes.
const STRING_BYTES_MAX: usize = 4096;

/// Maps each path of names in a value to a digest of all values there. It has at most 2,048 paths.
///
/// If a value has more paths, those with the same last steps are folded into one. The order of iteration has no influence.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outline {
    pub(crate) folding: Folding,
    /// Parents come before their children.
    pub(crate) rows: Vec<Row>,
}

/// Checks that a value was decoded as it was written, by the same program and in any format.
///
/// # Errors
///
/// If the [digests](crate::digest) differ, with the path of a difference. If the types of the parts differ.
pub fn check_same<T: Serialize>(written: &T, decoded: &T) -> Result<()> {
    let (ours, theirs) = (compact_digest(&written)?, compact_digest(&decoded)?);
    if ours.digest != theirs.digest {
        return Err(difference(&written, &decoded));
    }
    if ours.types == theirs.types { Ok(()) } else { Err(Error::ambiguous()) }
}

pub(crate) fn difference(written: &dyn Walk, decoded: &dyn Walk) -> Error {
    let outline = |value| {
        Outliner::fitting(value, Purpose::Compact).map(|found| found.0.finish().0).unwrap_or_default()
    };
    outline(written).mismatch(&outline(decoded))
}

impl Outline {
    /// The outline of a value.
    ///
    /// # Errors
    ///
    /// As [`digest`](crate::digest).
    pub fn of<T: Serialize + ?Sized>(value: &T) -> Result<Self> {
        Ok(Outliner::fitting(&value, Purpose::Readable)?.0.finish().0)
    }

    /// The paths that both outlines have with different values, sorted. `None` if they are folded differently, and cannot be compared.
    pub fn differences(&self, other: &Self) -> Option<Vec<String>> {
        (self.folding == other.folding).then(|| {
            self.judge(other, &mut |_, ours, theirs, outer| match theirs {
                Some(theirs) if outer == Verdict::Partial || ours.is_partial(theirs) => Verdict::Partial,
                Some(theirs) if ours.sum != theirs.sum => Verdict::Differs,
                _ => Verdict::Same,
            })
        })
    }

    /// An upper bound of the size in postcard, in bytes.
    pub fn bytes_max(&self) -> u64 {
        self.rows.iter().fold(8, |sum, row| sum + 80 + row.label.len() as u64)
    }

    /// The error for a value that its own program decodes differently.
    pub(crate) fn mismatch(&self, decoded: &Self) -> Error {
        let strict = |a: &Self, b| a.judge(b, &mut |_, _, _, _| Verdict::Differs).into_iter().next();
        let path = strict(self, decoded).or_else(|| strict(decoded, self));
        Error::new("it decodes to another value").at(&path.unwrap_or_default())
    }

    /// The outermost paths that differ. `rule` gets each row that is not plainly equal, with its index, its twin, and its parent's verdict.
    pub(crate) fn judge(
        &self,
        other: &Self,
        rule: &mut dyn FnMut(usize, &Row, Option<&Row>, Verdict) -> Verdict,
    ) -> Vec<String> {
        let (ours, theirs, totals) = (self.by_id(), other.by_id(), [self.totals(), other.totals()]);
        let (mut verdicts, mut paths) = (BTreeMap::new(), BTreeSet::new());
        for (index, row) in self.rows.iter().enumerate() {
            let verdict = match verdicts.get(&row.parent).copied().unwrap_or(Verdict::Same) {
                Verdict::Differs | Verdict::Dropped => Verdict::Dropped,
                // With `flatten`, reordering can move a field to the other side of a tag.
                _ if totals[0].get(&row.id.0) == totals[1].get(&row.id.0) => Verdict::Same,
                outer => rule(index, row, theirs.get(&row.id).copied(), outer),
            };
            if verdict == Verdict::Differs {
                let rows = successors(Some(row), |row| {
                    ours.get(&row.parent).copied().filter(|outer| outer.depth < row.depth)
                });
                let mut labels: Vec<_> = rows
                    .take(2 * crate::DEPTH_MAX)
                    .map(|row| format!("{:.LABEL_CHARS_MAX$}", row.label))
                    .collect();
                labels.reverse();
                paths.insert(labels.concat().trim_start_matches('.').to_owned());
            }
            verdicts.insert(row.id, verdict);
        }
        Vec::from_iter(paths)
    }

    /// The paths at which this outline has other map keys than `written`.
    pub(crate) fn with_other_keys(&self, written: &Self) -> BTreeSet<PathId> {
        let (label, ours, theirs) = (Step::Key.label(), self.totals(), written.totals());
        let keys = self.rows.iter().filter(|row| row.label == label);
        keys.filter(|row| ours.get(&row.id.0) != theirs.get(&row.id.0)).map(|row| row.parent).collect()
    }

    /// Whether this outline has a path that `written` lacks.
    pub(crate) fn has_gained(&self, written: &Self) -> bool {
        let known = written.by_id();
        self.rows.iter().any(|row| !known.contains_key(&row.id))
    }

    fn by_id(&self) -> BTreeMap<PathId, &Row> {
        self.rows.iter().map(|row| (row.id, row)).collect()
    }

    fn totals(&self) -> BTreeMap<u64, (u64, u64)> {
        let mut totals = BTreeMap::<_, (u64, u64)>::new();
        for row in &self.rows {
            let total = totals.entry(row.id.0).or_default();
            *total = (total.0.wrapping_add(row.sum), total.1.wrapping_add(row.count));
        }
        totals
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Verdict {
    Same,
    /// One side omits some values, so the digests from here on cannot be compared.
    Partial,
    /// The paths from here on do not matter.
    Dropped,
    Differs,
}

/// The hashes of the steps, and of the tags on the way.
type PathId = (u64, u64);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Row {
    id: PathId,
    pub(crate) parent: PathId,
    depth: u16,
    label: String,
    /// Sum of the digests of the values. An empty field adds nothing, because another version may skip it.
    pub(crate) sum: u64,
    /// Occurrences as a field.
    pub(crate) count: u64,
    /// Occurrences as a field that is not null, false, zero or empty.
    pub(crate) filled: u64,
    pub(crate) is_skipped: bool,
    pub(crate) is_flattened: bool,
}

impl Row {
    /// Whether only one side omits the field where it is not empty.
    pub(crate) fn is_partial(&self, other: &Self) -> bool {
        self.count != other.count && self.filled != other.filled && !(self.is_skipped && other.is_skipped)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Folding {
    /// Each step shifts the earlier ones by this many bits, and so in the end out of the hash. 0 keeps all steps.
    shift: u8,
    /// Whether tags and flattened names count as data.
    is_bare_data: bool,
}

impl Folding {
    fn join(self, path: u64, step: u64) -> u64 {
        match self.shift {
            0 => mix(path, step),
            shift @ ..64 => path << shift ^ step,
            _ => 1,
        }
    }
}

/// The first value at a path, in the sample.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Sampled {
    pub(crate) range: Range<usize>,
    /// Whether the sample has all of this value, and all values at the path equal it.
    pub(crate) is_uniform: bool,
    /// The default mark: all values at the path are the default of their field.
    pub(crate) is_default: bool,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Purpose {
    Readable,
    Compact,
    /// Also writes a *sample*: a copy whose large collections have only the elements with a new path.
    Sample,
    /// The same with all elements.
    Copy,
}

#[derive(Default)]
pub(crate) struct Outliner {
    folding: Folding,
    paths_max: usize,
    pub(crate) has_overflowed: bool,
    prunes: bool,
    pub(crate) pruned_bytes: usize,
    slots: Vec<Slot>,
    /// Number of slots that have a value in the sample.
    sampled_count: usize,
    indexes: BTreeMap<PathId, usize>,
    last: usize,
    stack: Vec<Frame>,
}

#[derive(Default)]
struct Slot {
    row: Row,
    sampled: Sampled,
    is_sampled: bool,
    /// The slot that followed this one last time, which saves most lookups.
    next: usize,
}

#[derive(Clone, Copy, Default)]
struct Frame {
    slot: usize,
    id: PathId,
    tags: u64,
    /// Digest of the enclosing map keys.
    keys: u64,
    /// Hash of the last step from here.
    step: u64,
    start: usize,
    pruned_before: usize,
    /// The offset and `sampled_count` at the start of the current element or entry.
    element: (usize, usize),
    is_field: bool,
    ends_element: bool,
}

impl Outliner {
    /// Walks with the least folding that fits.
    pub(crate) fn fitting(value: &dyn Walk, purpose: Purpose) -> Result<(Self, Walked)> {
        for (shift, is_bare_data) in [(0, false), (16, false), (0, true), (16, true), (32, true)] {
            let found = Self::run(value, purpose, Folding { shift, is_bare_data }, PATHS_MAX)?;
            if !found.0.has_overflowed {
                return Ok(found);
            }
        }
        Self::run(value, purpose, Folding { shift: 64, is_bare_data: true }, PATHS_MAX)
    }

    pub(crate) fn run(
        value: &dyn Walk,
        purpose: Purpose,
        folding: Folding,
        paths_max: usize,
    ) -> Result<(Self, Walked)> {
        let (prunes, stack) = (purpose == Purpose::Sample, vec![Frame::default()]);
        let mut outliner = Self { folding, paths_max, prunes, stack, ..Self::default() };
        let walked = match purpose {
            Purpose::Sample | Purpose::Copy => write(value, Some(&mut outliner)),
            _ => Walker::observed(&mut outliner, purpose == Purpose::Compact).run(value),
        }?;
        Ok((outliner, walked))
    }

    pub(crate) fn finish(mut self) -> (Outline, Vec<Sampled>) {
        self.slots.sort_unstable_by_key(|slot| (slot.row.depth, slot.row.id));
        let (rows, sampled) = self.slots.into_iter().map(|slot| (slot.row, slot.sampled)).unzip();
        (Outline { folding: self.folding, rows }, sampled)
    }

    #[cold]
    fn find(&mut self, id: PathId, parent: PathId, depth: u16, step: Step) -> usize {
        let index = self.indexes.get(&id).copied().unwrap_or(self.slots.len());
        if index == self.paths_max {
            self.has_overflowed = true;
        } else if index == self.slots.len() {
            let label = step.label().chars().take(LABEL_CHARS_MAX).collect();
            self.slots
                .push(Slot { row: Row { id, parent, depth, label, ..Row::default() }, ..Slot::default() });
            self.indexes.insert(id, index);
        }
        if let Some(last) = self.slots.get_mut(self.last) {
            last.next = index;
        }
        index
    }

    #[inline(always)]
    fn slot(&mut self, id: PathId, parent: PathId, step: Step) -> Option<&mut Slot> {
        let depth = self.stack.len() as u16;
        let mut index = self.slots.get(self.last).map_or(0, |last| last.next);
        if self.slots.get(index).is_none_or(|slot| slot.row.id != id) {
            index = self.find(id, parent, depth, step);
        }
        self.last = index;
        let slot = self.slots.get_mut(index)?;
        // A folded path has several parents.
        if (depth, parent) < (slot.row.depth, slot.row.parent) {
            (slot.row.depth, slot.row.parent) = (depth, parent);
        }
        Some(slot)
    }
}

impl Observer for Outliner {
    fn enter(&mut self, mut step: Step, mut hash: u64, start: usize) {
        let Some(outer) = self.stack.last_mut() else { return };
        if matches!(step, Step::Element | Step::Key | Step::Flattened(_)) {
            outer.element = (start, self.sampled_count);
        }
        if self.folding.is_bare_data && matches!(step, Step::Flattened(_)) {
            (step, hash) = (Step::Value(hash), 1);
        }
        outer.step = hash;
        let (id, parent) = ((self.folding.join(outer.id.0, hash), outer.tags), outer.id);
        let keys = if let Step::Value(key) = step { mix(outer.keys, key) } else { outer.keys };
        if let Some(slot) = self.slot(id, parent, step) {
            slot.row.is_flattened |= matches!(step, Step::Flattened(_));
        }
        let (is_field, ends_element) = (step.is_field(), matches!(step, Step::Element | Step::Value(_)));
        let (slot, pruned_before) = (self.last, self.pruned_bytes);
        self.stack.push(Frame {
            slot,
            id,
            tags: id.1,
            keys,
            start,
            pruned_before,
            is_field,
            ends_element,
            ..Frame::default()
        });
    }

    fn leave(&mut self, content: &Content, digest: u64, out: &mut Vec<u8>) {
        let [.., outer, frame] = self.stack.as_mut_slice() else { return };
        let Some(slot) = self.slots.get_mut(frame.slot) else {
            self.stack.pop();
            return out.clear();
        };
        let (own, is_empty) = match *content {
            Content::Scalar(scalar) => (digest, scalar.is_empty()),
            Content::UnitVariant | Content::Tag => (digest, false),
            Content::Container(Container::Variant, _) => (frame.step, false),
            Content::Container(_, parts) => (u64::from(!frame.is_field), parts == 0),
        };
        slot.row.count += u64::from(frame.is_field);
        if !(frame.is_field && is_empty) {
            slot.row.filled += u64::from(frame.is_field);
            // A product, so that packed elements add up to the same as single ones.
            slot.row.sum = slot.row.sum.wrapping_add(own.wrapping_mul(frame.keys | 1));
        }
        match *content {
            Content::Tag if !self.folding.is_bare_data => outer.tags = self.folding.join(outer.tags, digest),
            Content::Scalar(Scalar::Text(bytes) | Scalar::Bytes(bytes))
                if self.prunes && bytes.len() > STRING_BYTES_MAX =>
            {
                // Sets the length in the head to zero.
                let length_bytes = (bytes.len().ilog2() as usize / 8 + 1).next_power_of_two();
                out.truncate(out.len().saturating_sub(bytes.len() + length_bytes));
                out.resize(out.len() + length_bytes, 0);
                self.pruned_bytes += bytes.len();
            }
            _ => {}
        }
        if !slot.is_sampled {
            slot.is_sampled = true;
            slot.sampled.range = frame.start..out.len();
            slot.sampled.is_uniform = true;
            self.sampled_count += 1;
        }
        slot.sampled.is_uniform = slot.sampled.is_uniform
            && frame.pruned_before == self.pruned_bytes
            && out.get(slot.sampled.range.clone()) == out.get(frame.start..);
        let (start, sampled_before) = outer.element;
        if self.prunes
            && frame.ends_element
            && sampled_before == self.sampled_count
            && start > outer.start + SAMPLED_BYTES
        {
            self.pruned_bytes += out.len().saturating_sub(start);
            out.truncate(start);
        }
        self.stack.pop();
    }

    fn skip(&mut self, name: &str, hash: u64) {
        let Some(outer) = self.stack.last() else { return };
        if let Some(slot) =
            self.slot((self.folding.join(outer.id.0, hash), outer.tags), outer.id, Step::Field(name))
        {
            slot.row.is_skipped = true;
        }
    }
}
