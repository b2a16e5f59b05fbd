//! Rebuilds the groups from the records of a shared log of which some are lost.
//!
//! Unlike the [replay](crate::shared::replay) of an intact log, it allows holes among the entries of a group: a later purge,
//! truncation or copy may close them. Each entry that it holds is one that the group had at that point of the log, except that a
//! truncation may be missing after the group's last entry.
//!
//! A group whose end advances by exactly one without a record *explains* one lost record: that was an entry, or a purge up to that
//! index, and so neither a vote nor a truncation. A larger step explains nothing, because one purge can cause it.

use std::collections::BTreeMap;

use crate::format::RecordHeader;
use crate::shared::record::{GroupMarks, LogChange, PREFIX, RecordPosition};

/// Maximum placeholders in the holes of all marked groups: as many records as 16 MiB hold. A lost purge can leave a hole of any size.
const PLACEHOLDERS_MAX: u64 = 1 << 18;

/// The groups and the note, as far as the records have shown them.
#[derive(Default)]
pub(super) struct SalvagedGroups {
    groups: BTreeMap<u64, SparseGroup>,
    note: Option<Vec<u8>>,
    /// Whether the note or a whole group may be lost.
    is_incomplete: bool,
    /// Number of records of unknown groups that may be lost, and are not explained.
    unexplained: u64,
}

/// The contents of the new log.
pub(super) struct SalvagedLog {
    pub(super) groups: Vec<SalvagedGroup>,
    pub(super) note: Option<Vec<u8>>,
    /// Whether the note was emptied.
    pub(super) is_incomplete: bool,
    /// Whether it lacks intact entries that a group may have held.
    pub(super) omits_entries: bool,
}

/// A group of the new log.
pub(super) struct SalvagedGroup {
    pub(super) key: u64,
    pub(super) marks: GroupMarks,
    /// Index of the first entry.
    pub(super) first: u64,
    /// The places of its entries in the damaged log; `None` for a lost entry.
    pub(super) entries: Vec<Option<RecordPosition>>,
    pub(super) is_damaged: bool,
}

#[derive(Default)]
struct SparseGroup {
    marks: GroupMarks,
    /// `None` for a lost entry that is explained.
    entries: BTreeMap<u64, Option<RecordPosition>>,
    /// Index of the next entry, once a record has shown it.
    end: Option<u64>,
    /// Number of its records whose payload is lost, and that are not explained.
    unexplained: u64,
    /// The end of its committed entries when one record was lost that may have been its truncation. Its next entry settles that.
    doubted_from: Option<u64>,
    /// The highest index of the intact entries that were dropped.
    omitted: Option<u64>,
    is_described: bool,
    is_damaged: bool,
}

impl SalvagedGroups {
    pub(super) fn apply(&mut self, key: u64, change: LogChange<'_>, place: RecordPosition) {
        match change {
            LogChange::Group(end, marks) => {
                let group = self.expect_end(key, end);
                (group.marks, group.is_described) = (marks, true);
            }
            LogChange::Remove => _ = self.groups.remove(&key),
            LogChange::Entry(index, _) => {
                let group = self.expect_end(key, index);
                group.entries.insert(index, Some(place));
                group.end = index.checked_add(1);
            }
            LogChange::Copy(index, _) => _ = self.group(key).entries.insert(index, Some(place)),
            LogChange::Truncate(from) => self.group(key).truncate(from),
            LogChange::Purge(upto, id) => {
                let (group, first) = (self.group(key), upto.saturating_add(1));
                group.entries = group.entries.split_off(&first);
                group.end = group.end.map(|end| end.max(first));
                group.marks.purged = Some((upto, id.to_vec()));
            }
            LogChange::Vote(vote) => self.group(key).marks.vote = Some(vote.to_vec()),
            LogChange::Commits(commits) => {
                for (key, index) in commits {
                    self.group(key).marks.committed = Some(index);
                }
            }
            LogChange::Note(note) => self.note = Some(note.to_vec()),
        }
    }

    /// Accounts for a record whose header is intact, and whose payload is not.
    pub(super) fn lose_payload(&mut self, record: &RecordHeader) {
        let key = record.term;
        // A removal and a truncation have no value, so the checksum in the header identifies them.
        let has_no_value = record.payload_len as usize == PREFIX;
        let is =
            |change: LogChange<'_>| has_no_value && crc32c::crc32c(&change.prefix()) == record.payload_crc;
        if is(LogChange::Remove) {
            self.groups.remove(&key);
            return;
        }
        // Key 0 is also that of the note and of the committed indexes. The kind is part of the payload, so it cannot be trusted.
        self.is_incomplete |= key == 0;
        let group = self.group(key);
        group.unexplained = group.unexplained.saturating_add(1);
        group.forget_doubted();
        if has_no_value {
            group.is_damaged = true;
            match group.entries.keys().rev().copied().find(|from| is(LogChange::Truncate(*from))) {
                Some(from) => group.truncate(from),
                None => group.forget_uncommitted(),
            }
        }
    }

    /// Accounts for up to `count` records of unknown groups, which may include a truncation if `may_truncate`.
    pub(super) fn lose_records(&mut self, count: u64, may_truncate: bool) {
        self.unexplained = self.unexplained.saturating_add(count);
        for group in self.groups.values_mut() {
            group.forget_doubted();
            match (may_truncate, count) {
                (false, _) => {}
                // The index of the next entry shows this truncation, unless further records are lost before it.
                (true, 1) if group.unexplained == 0 => group.doubted_from = Some(group.committed_end()),
                (true, _) => group.forget_uncommitted(),
            }
        }
    }

    pub(super) fn finish(self) -> SalvagedLog {
        let (mut is_incomplete, mut omits_entries) = (self.is_incomplete || self.unexplained > 0, false);
        let (mut groups, mut placeholders) = (Vec::new(), PLACEHOLDERS_MAX);
        for (key, mut group) in self.groups {
            group.is_damaged |= self.unexplained > 0;
            is_incomplete |= !group.is_described;
            if !group.is_described {
                group.describe_as_lost();
            }
            if group.is_described || !group.entries.is_empty() || group.marks.vote.is_some() {
                let salvaged = group.finish(key, &mut placeholders);
                omits_entries |= group.omitted >= Some(salvaged.first);
                groups.push(salvaged);
            } else {
                omits_entries |= group.omitted.is_some();
            }
        }
        let note = if is_incomplete { Some(Vec::new()) } else { self.note };
        SalvagedLog { groups, note, is_incomplete, omits_entries }
    }

    /// Accounts for a record that shows the end of a group.
    fn expect_end(&mut self, key: u64, end: u64) -> &mut SparseGroup {
        let group = self.groups.entry(key).or_default();
        if let Some(known) = group.end.filter(|known| *known != end) {
            // The group's own losses count first. So a record of an unknown group is explained only if nothing else fits.
            let unexplained =
                if group.unexplained > 0 { &mut group.unexplained } else { &mut self.unexplained };
            if end.checked_sub(known) == Some(1) && *unexplained > 0 {
                *unexplained -= 1;
                group.entries.entry(known).or_default();
            } else {
                group.is_damaged = true;
            }
        }
        group.truncate(end);
        group.doubted_from = None;
        group
    }

    fn group(&mut self, key: u64) -> &mut SparseGroup {
        self.groups.entry(key).or_default()
    }
}

impl SparseGroup {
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
        self.omit_from(self.committed_end());
        self.end = None;
    }

    /// The same for an earlier loss, once a further record is lost. The two may be a truncation and the entry that follows it.
    fn forget_doubted(&mut self) {
        if let Some(from) = self.doubted_from.take() {
            self.omit_from(from);
            self.end = None;
        }
    }

    fn committed_end(&self) -> u64 {
        self.marks.committed.map_or(0, |committed| committed.saturating_add(1))
    }

    /// Marks a group whose description is lost. That may have held its last purge, so the group begins at its first entry.
    fn describe_as_lost(&mut self) {
        let before_first = self.entries.keys().next().and_then(|first| first.checked_sub(1));
        self.marks.purged = self.marks.purged.take().or(before_first.map(|upto| (upto, Vec::new())));
        self.is_damaged = true;
    }

    fn omit_from(&mut self, from: u64) {
        self.omitted = self.omitted.max(self.entries.split_off(&from).into_keys().next_back());
    }

    /// Fills the holes with at most `placeholders` lost entries, and subtracts their number.
    fn finish(&mut self, key: u64, placeholders: &mut u64) -> SalvagedGroup {
        let mut marks = std::mem::take(&mut self.marks);
        let first = marks.purged.as_ref().map_or(0, |(upto, _)| upto.saturating_add(1));
        let (mut entries, mut next, mut is_damaged) =
            (Vec::new(), first, self.is_damaged || self.unexplained > 0);
        for (&index, &place) in self.entries.range(first..u64::MAX) {
            let hole = index - next;
            is_damaged |= hole > 0;
            let Some(left) = placeholders.checked_sub(hole) else { break };
            entries.extend((0..hole).map(|_| None).chain([place]));
            (*placeholders, next) = (left, index + 1);
        }
        self.omit_from(next);
        is_damaged |= self.end != Some(next);
        if is_damaged {
            marks.vote = Some(Vec::new());
        }
        SalvagedGroup { key, marks, first, entries, is_damaged }
    }
}
