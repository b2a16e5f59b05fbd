//! The newest entries, kept in memory so that recent reads need no disk.

use std::collections::VecDeque;

use bytes::Bytes;

/// Number of pieces at the end that are searched one by one.
const NEWEST_PIECES: usize = 32;

/// Encoded entries with consecutive indexes, oldest first, bounded in bytes.
#[derive(Debug, Default)]
pub(crate) struct Tail {
    pieces: VecDeque<Piece>,
    bytes: u64,
}

/// Consecutive records as written to the disk, and the positions of their entries' payloads.
#[derive(Debug)]
pub(crate) struct Piece {
    /// Index of the first entry.
    pub(crate) first: u64,
    /// Start and length of each entry's payload in `bytes`.
    pub(crate) payloads: Vec<(u32, u32)>,
    pub(crate) bytes: Bytes,
    /// Log offset at which the piece ends. Once the disk holds everything up to there, the piece may be dropped.
    pub(crate) end: u64,
}

impl Piece {
    fn last(&self) -> Option<u64> {
        self.first.checked_add(self.payloads.len() as u64)?.checked_sub(1)
    }

    fn cost(&self) -> u64 {
        (self.bytes.len() as u64).saturating_add((self.payloads.len() as u64).saturating_mul(8))
    }
}

impl Tail {
    /// Oldest index that can be read from memory.
    pub(crate) fn first(&self) -> Option<u64> {
        self.pieces.front().map(|piece| piece.first)
    }

    /// Bytes held.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn push(&mut self, piece: Piece) {
        if piece.payloads.is_empty() {
            return;
        }
        self.bytes = self.bytes.saturating_add(piece.cost());
        self.pieces.push_back(piece);
    }

    /// Drops all entries from `from` on.
    pub(crate) fn truncate(&mut self, from: u64) {
        while let Some(piece) = self.pieces.back_mut() {
            if piece.first >= from {
                release(&mut self.bytes, piece.cost());
                self.pieces.pop_back();
                continue;
            }
            let before = piece.cost();
            let keep = usize::try_from(from.saturating_sub(piece.first)).unwrap_or(usize::MAX);
            piece.payloads.truncate(keep);
            release(&mut self.bytes, before - piece.cost());
            return;
        }
    }

    /// Drops the oldest pieces: those purged, and, beyond `limit` bytes, those on disk (up to `written`).
    pub(crate) fn evict(&mut self, purged: Option<u64>, written: u64, limit: u64) {
        while let Some(piece) = self.pieces.front() {
            let gone = piece.last().is_none_or(|last| purged.is_some_and(|purged| last <= purged));
            let spare = self.bytes > limit && piece.end <= written;
            if !gone && !spare {
                return;
            }
            release(&mut self.bytes, piece.cost());
            self.pieces.pop_front();
        }
    }

    /// Position of the first piece for which `is_before` is false.
    ///
    /// Most reads are for the newest pieces. Small writes leave tens of thousands, and a binary search misses the cache at most steps.
    fn search(&self, is_before: impl Fn(&Piece) -> bool) -> usize {
        let newest = self.pieces.iter().rev().take(NEWEST_PIECES).position(&is_before);
        newest.map_or_else(
            || self.pieces.partition_point(&is_before),
            |later| self.pieces.len().saturating_sub(later),
        )
    }

    /// The `len` bytes of a record from this log offset on, if they are in memory.
    pub(crate) fn at(&self, offset: u64, len: usize) -> Option<Bytes> {
        let piece = self.pieces.get(self.search(|piece| piece.end <= offset))?;
        let start = piece.bytes.len().checked_sub(usize::try_from(piece.end.checked_sub(offset)?).ok()?)?;
        piece.bytes.get(start..start.checked_add(len)?).map(|bytes| piece.bytes.slice_ref(bytes))
    }

    /// Adds the payloads of `from..to` to `out` until `bytes_left` bytes are used up; at least one.
    pub(crate) fn read(&self, from: u64, to: u64, bytes_left: &mut u64, out: &mut Vec<Bytes>) {
        let at = self.search(|piece| piece.last().is_some_and(|last| last < from));
        for piece in self.pieces.range(at..) {
            let skip = usize::try_from(from.saturating_sub(piece.first)).unwrap_or(usize::MAX);
            let take = usize::try_from(to.saturating_sub(piece.first)).unwrap_or(usize::MAX);
            for (start, len) in piece.payloads.iter().take(take).skip(skip) {
                let start = *start as usize;
                let len = *len as usize;
                if *bytes_left < len as u64 && !out.is_empty() {
                    *bytes_left = 0;
                    return;
                }
                *bytes_left = bytes_left.saturating_sub(len as u64);
                out.push(piece.bytes.slice(start..start.saturating_add(len)));
            }
            if piece.last().is_some_and(|last| last.saturating_add(1) >= to) {
                return;
            }
        }
    }
}

/// Subtracts the cost of what the tail has dropped from the bytes that it holds.
fn release(held: &mut u64, cost: u64) {
    debug_assert!(cost <= *held, "the tail counts each of its pieces");
    *held = held.saturating_sub(cost);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn piece(first: u64, count: u64) -> Piece {
        let text: Vec<u8> = (first..first + count).map(|i| i as u8).collect();
        let payloads = (0..count as u32).map(|i| (i, 1)).collect();
        Piece { first, payloads, bytes: text.into(), end: first + count }
    }

    fn read(tail: &Tail, from: u64, to: u64, mut bytes_left: u64) -> Vec<u8> {
        let mut out = Vec::new();
        tail.read(from, to, &mut bytes_left, &mut out);
        out.iter().map(|payload| payload[0]).collect()
    }

    #[test]
    fn reads_cross_pieces_and_stop_at_the_byte_limit() {
        let mut tail = Tail::default();
        tail.push(piece(1, 3));
        tail.push(piece(4, 2));
        assert_eq!(read(&tail, 2, 6, 100), [2, 3, 4, 5]);
        assert_eq!(read(&tail, 2, 5, 100), [2, 3, 4]);
        assert_eq!(read(&tail, 2, 6, 2), [2, 3]);
        assert_eq!(read(&tail, 2, 6, 0), [2], "always at least one");
    }

    #[test]
    fn old_and_new_pieces_are_found() {
        let (mut tail, end) = (Tail::default(), NEWEST_PIECES as u64 * 4);
        (0..end).step_by(2).for_each(|first| tail.push(piece(first, 2)));
        for index in 0..end {
            assert_eq!(read(&tail, index, index + 1, 100), [index as u8]);
            assert_eq!(tail.at(index, 1).unwrap()[..], [index as u8]);
        }
        assert_eq!(tail.at(end, 1), None);
    }

    #[test]
    fn truncation_cuts_inside_a_piece_and_eviction_spares_what_is_not_on_disk() {
        let mut tail = Tail::default();
        tail.push(piece(1, 3));
        tail.push(piece(4, 2));
        tail.truncate(3);
        assert_eq!(read(&tail, 1, 9, 100), [1, 2]);
        tail.push(piece(3, 4));
        tail.evict(None, 6, 0);
        assert_eq!(tail.first(), Some(3), "the second piece ends at 7, which is not on disk");
        tail.evict(Some(6), 0, 1000);
        assert_eq!((tail.first(), tail.bytes()), (None, 0));
    }
}
