//! A list of labelled byte ranges that takes about three bytes for each.

use std::collections::BTreeMap;
use std::ops::Range;

/// Number of labels that are stored without a search for an equal one, which a small value would not repay.
const UNSHARED_LABELS: usize = 64;
/// Maximum size of an entry: three numbers of ten bytes.
const ENTRY_BYTES_MAX: usize = 30;

/// Ranges in the order of their insertion. It is compact if labels repeat, and if each range is near the previous one.
#[derive(Debug)]
pub(crate) struct RangeLog<L> {
    labels: Vec<L>,
    label_indexes: BTreeMap<L, usize>,
    /// For each range, in LEB128: the index of its label, the distance from the previous start in zigzag form, and its length.
    entries: Vec<u8>,
    last_start: usize,
}

pub(crate) struct Entry<'a, L> {
    pub(crate) label: &'a L,
    label_index: usize,
    pub(crate) range: Range<usize>,
}

#[expect(clippy::indexing_slicing, reason = "only `push` writes entries, and labels are never removed")]
impl<L: Copy + Ord> RangeLog<L> {
    pub(crate) fn new() -> Self {
        Self { labels: Vec::new(), label_indexes: BTreeMap::new(), entries: Vec::new(), last_start: 0 }
    }

    pub(crate) fn push(&mut self, label: L, range: Range<usize>) {
        let mut index = self.labels.len();
        if index == 0 {
            self.labels.reserve(16);
        } else if index >= UNSHARED_LABELS {
            index = *self.label_indexes.entry(label).or_insert(index);
        }
        if index == self.labels.len() {
            self.labels.push(label);
        }

        // Grows by a quarter instead of doubling, because the entries can be larger than the bytes that they describe.
        if self.entries.capacity() - self.entries.len() < ENTRY_BYTES_MAX {
            self.entries.reserve_exact(256 + self.entries.len() / 4);
        }
        self.write_number(index);
        self.write_number(
            range.start.abs_diff(self.last_start) << 1 | usize::from(range.start < self.last_start),
        );
        self.write_number(range.end - range.start);
        self.last_start = range.start;
    }

    /// All labels. A few may be repeated.
    pub(crate) fn labels(&self) -> &[L] {
        &self.labels
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Entry<'_, L>> {
        let mut rest = self.entries.as_slice();
        let mut start = 0;
        std::iter::from_fn(move || {
            let label_index = read_number(&mut rest)?;
            let distance = read_number(&mut rest)?;
            start = if distance & 1 == 0 { start + distance / 2 } else { start - distance / 2 };
            let range = start..start + read_number(&mut rest)?;
            Some(Entry { label: &self.labels[label_index], label_index, range })
        })
    }

    /// The lowest accepted start for each of the [labels](Self::labels) that has one.
    pub(crate) fn first_starts(&self, accepts: impl Fn(usize) -> bool) -> impl Iterator<Item = (&L, usize)> {
        let mut starts = vec![usize::MAX; self.labels.len()];
        for Entry { label_index, range, .. } in self.iter() {
            if range.start < starts[label_index] && accepts(range.start) {
                starts[label_index] = range.start;
            }
        }
        self.labels.iter().zip(starts).filter(|(_, start)| *start != usize::MAX)
    }

    #[inline(always)]
    fn write_number(&mut self, mut number: usize) {
        while number >= 0x80 {
            self.entries.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.entries.push(number as u8);
    }
}

#[inline(always)]
fn read_number(bytes: &mut &[u8]) -> Option<usize> {
    let mut number = 0;
    let mut shift = 0;
    while let [byte, rest @ ..] = *bytes {
        *bytes = rest;
        number |= usize::from(byte & 0x7f) << shift;
        if *byte < 0x80 {
            return Some(number);
        }
        shift += 7;
    }
    None
}
