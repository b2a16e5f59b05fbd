//! A running checksum of the state machine's responses, for the newest log indexes. A verification compares it between members.
//!
//! Members load different snapshots, so their checksums begin at different indexes. That is why the checksum is a sum: the difference of
//! two of its values depends only on the entries between them.

use std::collections::VecDeque;
use std::ops::Range;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ResponseSums {
    /// The index of the oldest entry.
    start: u64,
    /// The checksum before that entry.
    base: u32,
    /// The checksum after each entry.
    sums: VecDeque<u32>,
}

impl ResponseSums {
    pub(crate) fn starting_at(start: u64) -> Self {
        Self { start, ..Self::default() }
    }

    /// The indexes of the entries that it covers.
    pub(crate) fn range(&self) -> Range<u64> {
        self.start..self.start.saturating_add(self.sums.len() as u64)
    }

    /// Adds the checksum of the next entry, and drops the oldest one if there are `capacity` entries already.
    pub(crate) fn push(&mut self, checksum: u32, capacity: usize) {
        let sum = self.sums.back().unwrap_or(&self.base).wrapping_add(checksum);
        if self.sums.len() >= capacity
            && let Some(oldest) = self.sums.pop_front()
        {
            (self.start, self.base) = (self.start.saturating_add(1), oldest);
        }
        self.sums.push_back(sum);
    }

    /// The running checksum before the entry at an index.
    pub(crate) fn before(&self, index: u64) -> Option<u32> {
        match usize::try_from(index.checked_sub(self.start)?).ok()?.checked_sub(1) {
            None => Some(self.base),
            Some(previous) => self.sums.get(previous).copied(),
        }
    }

    /// The checksum of one entry. It is 0 for an entry without a response.
    pub(crate) fn of_entry(&self, index: u64) -> Option<u32> {
        Some(self.before(index.checked_add(1)?)?.wrapping_sub(self.before(index)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_entries_are_kept() {
        let mut sums = ResponseSums::starting_at(10);
        [7, u32::MAX, 0, 5].into_iter().for_each(|checksum| sums.push(checksum, 3));
        assert_eq!(sums.range(), 11..14);
        assert_eq!(
            [10, 11, 12, 13, 14].map(|index| sums.of_entry(index)),
            [None, Some(u32::MAX), Some(0), Some(5), None]
        );
    }
}
