//! Rebuilds the groups from the records of a shared log of which some are lost.
//!
//! Unlike the [replay](crate::shared::replay) of an intact log, it allows holes among the entries of a group: a later purge,
//! truncation or copy may close them. Each entry that it holds is one that the group had at that point of the log.

use std::collections::BTreeMap;

use crate::format::Record;
use crate::shared::record::{Change, Marks, PREFIX, Place};

/// The groups and the note, as far as the records have shown them.
#[derive(Default)]
pub(super) struct SalvagedGroups {
    groups: BTreeMap<u64, SparseGroup>,
    note: Option<Vec<u8>>,
    /// Whether the note or a whole group may be lost.
    is_incomplete: bool,
    /// Whether records of unknown groups may be lost.
    are_all_damaged: bool,
}

/// A group of the new log.
pub(super) struct SalvagedGroup {
    pub(super) key: u64,
    pub(super) marks: Marks,
    /// Index of the first entry.
    pub(super) first: u64,
    /// The places of its entries in the damaged log.
    pub(super) entries: Vec<Place>,
    pub(super) is_damaged: bool,
}

#[derive(Default)]
struct SparseGroup {
    marks: Marks,
    entries: BTreeMap<u64, Place>,
    /// Index of the next entry, once a record has shown it.
    end: Option<u64>,
    is_described: bool,
    is_damaged: bool,
}

impl SalvagedGroups {
    pub(super) fn apply(&mut self, key: u64, change: Change<'_>, place: Place) {
        match change {
            Change::Group(end, marks) => {
                let group = self.group(key);
                group.expect_end(end);
                (group.marks, group.is_described) = (marks, true);
            }
            Change::Remove => _ = self.groups.remove(&key),
            Change::Entry(index, _) => {
                let group = self.group(key);
                group.expect_end(index);
                group.entries.insert(index, place);
                group.end = index.checked_add(1);
            }
            Change::Copy(index, _) => _ = self.group(key).entries.insert(index, place),
            Change::Truncate(from) => self.group(key).truncate(from),
            Change::Purge(upto, id) => {
                let (group, first) = (self.group(key), upto.saturating_add(1));
                group.entries = group.entries.split_off(&first);
                group.end = group.end.map(|end| end.max(first));
                group.marks.purged = Some((upto, id.to_vec()));
            }
            Change::Vote(vote) => self.group(key).marks.vote = Some(vote.to_vec()),
            Change::Commits(commits) => {
                for (key, index) in commits {
                    self.group(key).marks.committed = Some(index);
                }
            }
            Change::Note(note) => self.note = Some(note.to_vec()),
        }
    }

    /// Accounts for a record whose header is intact, and whose payload is not.
    pub(super) fn lose_payload(&mut self, record: &Record) {
        let key = record.term;
        // A removal and a truncation have no value, so the checksum in the header identifies them.
        let has_no_value = record.payload_len as usize == PREFIX;
        let is = |change: Change<'_>| has_no_value && crc32c::crc32c(&change.encode()) == record.payload_crc;
        if is(Change::Remove) {
            self.groups.remove(&key);
            return;
        }
        // Key 0 is also that of the note and of the committed indexes. The kind is part of the payload, so it cannot be trusted.
        self.is_incomplete |= key == 0;
        let group = self.group(key);
        group.is_damaged = true;
        if has_no_value {
            match group.entries.keys().rev().copied().find(|from| is(Change::Truncate(*from))) {
                Some(from) => group.truncate(from),
                None => group.forget_uncommitted(),
            }
        }
    }

    /// Accounts for records of unknown groups, which may include a truncation if `may_truncate`.
    pub(super) fn lose_records(&mut self, may_truncate: bool) {
        (self.is_incomplete, self.are_all_damaged) = (true, true);
        if may_truncate {
            self.groups.values_mut().for_each(SparseGroup::forget_uncommitted);
        }
    }

    /// The groups and the note of the new log, and whether the note was emptied.
    pub(super) fn finish(self) -> (Vec<SalvagedGroup>, Option<Vec<u8>>, bool) {
        let is_incomplete = self.is_incomplete || self.groups.values().any(|group| !group.is_described);
        let described = self.groups.into_iter().filter(|(_, group)| group.is_described);
        let groups = described.map(|(key, group)| group.finish(key, self.are_all_damaged)).collect();
        (groups, if is_incomplete { Some(Vec::new()) } else { self.note }, is_incomplete)
    }

    fn group(&mut self, key: u64) -> &mut SparseGroup {
        self.groups.entry(key).or_default()
    }
}

impl SparseGroup {
    fn expect_end(&mut self, end: u64) {
        self.is_damaged |= self.end.is_some_and(|known| known != end);
        self.truncate(end);
    }

    fn truncate(&mut self, from: u64) {
        while let Some(last) = self.entries.last_entry().filter(|last| *last.key() >= from) {
            last.remove();
        }
        self.end = Some(from);
    }

    /// Drops the entries that a lost truncation may have deleted.
    ///
    /// Otherwise, if the truncation and the entries that replaced them are lost, later records would continue the deleted entries. A
    /// later committed index would cover them, and a recovery would apply commands that were never committed.
    fn forget_uncommitted(&mut self) {
        self.truncate(self.marks.committed.map_or(0, |committed| committed.saturating_add(1)));
        self.end = None;
    }

    fn finish(self, key: u64, are_all_damaged: bool) -> SalvagedGroup {
        let Self { mut marks, entries, end, is_damaged, .. } = self;
        let first = marks.purged.as_ref().map_or(0, |(upto, _)| upto.saturating_add(1));
        let entries: Vec<_> = (first..u64::MAX).map_while(|index| entries.get(&index).copied()).collect();
        let is_damaged = is_damaged || are_all_damaged || end != first.checked_add(entries.len() as u64);
        if is_damaged {
            marks.vote = Some(Vec::new());
        }
        SalvagedGroup { key, marks, first, entries, is_damaged }
    }
}
