//! Rebuilds the groups from the records of a shared log.
//!
//! The oldest segments are gone, so the records of a group may begin anywhere in its history. What those segments still held was
//! copied to the end before they went: the description of the group, and its oldest entries. So a group is complete only after the
//! last record.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::group::GroupIndex;
use super::record::{LogChange, RecordPosition, decode_head};
use super::{GroupTable, Owner};
use crate::error::LogError;
use crate::recover::Visitor;
use crate::segment::segment_name;

pub(super) struct RecordReplay {
    directory: String,
    owner: Owner,
    has_head: bool,
    groups: BTreeMap<u64, PartialGroup>,
    note: Option<(Bytes, RecordPosition)>,
}

/// A group, as far as the records have shown it.
#[derive(Default)]
struct PartialGroup {
    group: GroupIndex,
    is_described: bool,
    /// Whether a record has shown where the group ends.
    has_end: bool,
    /// Copies of entries before `group.first`. A truncation moves `first` below the copies that it deletes, so those are never used.
    copies: BTreeMap<u64, RecordPosition>,
}

impl RecordReplay {
    pub(super) fn new(directory: String, owner: Owner) -> Self {
        Self { directory, owner, has_head: false, groups: BTreeMap::new(), note: None }
    }

    /// The groups, and the owner that the log names.
    pub(super) fn finish(self) -> Result<(GroupTable, Owner), LogError> {
        let mut table = GroupTable { note: self.note, ..GroupTable::default() };
        for (key, partial) in self.groups {
            let lacking = |what| {
                LogError::corrupt(&self.directory, 0, format!("the group with key {key} lacks {what}"))
            };
            table.groups.insert(key, partial.finish().map_err(lacking)?);
        }
        Ok((table, self.owner))
    }

    fn wrong(&self, what: impl Into<String>) -> LogError {
        LogError::WrongLog { directory: self.directory.clone(), what: what.into() }
    }

    /// `None` if the change does not continue its group.
    fn apply(&mut self, key: u64, change: LogChange<'_>, place: RecordPosition) -> Option<()> {
        match change {
            LogChange::Group(end, marks) => {
                let partial = self.partial(key);
                partial.expect_end(end)?;
                partial.group.marks = marks;
                partial.group.home = place;
                partial.is_described = true;
            }
            LogChange::Remove => _ = self.groups.remove(&key),
            LogChange::Entry(index, _) => self.partial(key).expect_end(index)?.push(place),
            LogChange::Copy(index, _) => {
                let partial = self.partial(key);
                if !partial.group.relocate(index, place) {
                    partial.copies.insert(index, place);
                }
            }
            LogChange::Truncate(from) => {
                let partial = self.partial(key);
                partial.group.truncate(from);
                partial.expect_end(from)?;
            }
            LogChange::Purge(upto, id) => self.partial(key).group.purge(upto, id),
            LogChange::Vote(vote) => self.partial(key).group.marks.vote = Some(vote.to_vec()),
            LogChange::Commits(commits) => {
                for (key, index) in commits {
                    self.partial(key).group.marks.committed = Some(index);
                }
            }
            LogChange::Note(note) => self.note = Some((Bytes::copy_from_slice(note), place)),
        }
        Some(())
    }

    fn partial(&mut self, key: u64) -> &mut PartialGroup {
        self.groups.entry(key).or_default()
    }
}

impl Visitor for RecordReplay {
    fn vote(&mut self, head: Option<&[u8]>) -> Result<(), LogError> {
        let Owner { id, openings } = self.owner;
        let Some(head) = head else {
            return if openings == 0 { Ok(()) } else { Err(self.wrong("holds no log, and there was one")) };
        };
        let found = decode_head(&self.directory, head)?
            .ok_or_else(|| self.wrong("holds the log of a single group"))?;
        if found.id != id {
            return Err(self.wrong(format!("holds the log of another owner, {:032x}", found.id)));
        }
        if found.openings < openings {
            return Err(self.wrong(format!("is an older copy, from start {} of {openings}", found.openings)));
        }

        self.owner = found;
        self.has_head = true;
        Ok(())
    }

    fn entry(&mut self, segment: u64, position: u64, key: u64, payload: &[u8]) -> Result<(), LogError> {
        if !self.has_head {
            return Err(self.wrong("holds the log of a single group"));
        }
        let place = RecordPosition::new(segment, position, payload.len());
        LogChange::decode(payload).and_then(|change| self.apply(key, change, place)).ok_or_else(|| {
            let what = format!("a record does not continue the group with key {key}");
            LogError::corrupt(segment_name(segment), position, what)
        })
    }
}

impl PartialGroup {
    /// The group, if it ends at `end` or its end was unknown.
    fn expect_end(&mut self, end: u64) -> Option<&mut GroupIndex> {
        if !std::mem::replace(&mut self.has_end, true) {
            self.group.first = end;
        }
        (self.group.end() == end).then_some(&mut self.group)
    }

    /// The whole group, or what it lacks.
    fn finish(mut self) -> Result<GroupIndex, String> {
        let purged = self.group.marks.purged.as_ref();
        let first = purged.map_or(Some(0), |(upto, _)| upto.checked_add(1));
        let Some(first) = first.filter(|first| self.is_described && *first <= self.group.first) else {
            return Err("its description".into());
        };
        for index in (first..self.group.first).rev() {
            self.group.push_front(self.copies.remove(&index).ok_or_else(|| format!("entry {index}"))?);
        }
        Ok(self.group)
    }
}
