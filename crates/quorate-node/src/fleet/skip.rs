//! Names, finds and blanks the entries of groups that an operator skips. [`crate::storage::skip`] has the rules. Functions block.
//!
//! A blank entry with the same log id replaces a skipped one in the shared log. So peers, replays and recoveries all read it as blank.

use std::path::Path;

use bytes::Bytes;
use quorate_core::log::next_index;
use quorate_log::LogError;
use quorate_log::shared::StoredGroup;

use super::context::Setup;
use super::entry::{EntryHeader, EntryKind, GroupProposal, Label};
use super::replica_state::{ReplicaHeader, ReplicaState};
use super::types::{GroupId, Limits};
use crate::api::builder::FoundEntry;
use crate::api::error::StartError;
use crate::api::member::{EntryId, GroupEntryId, Uid};
use crate::state::audit::Audited as _;
use crate::storage::groups_folder::GroupStorage;

/// Adds the remedy to the `cause` for which a state has failed to apply one of these entries, if that one can be skipped.
pub(crate) fn with_remedy(
    cause: String,
    (group, generation): (GroupId, u64),
    state: &ReplicaState,
    entries: &[Bytes],
) -> String {
    let index = next_index(state.header().applied.as_ref());
    let failed = entries.iter().find_map(|entry| {
        let (_, proposal) = EntryHeader::of(entry).ok().filter(|(header, _)| header.id.index == index)?;
        // The command of a newer program needs an upgrade: the other replicas have applied it.
        let is_readable =
            GroupProposal::decode(proposal).ok()?.command.version <= state.application().command_version();
        is_readable.then(|| GroupEntryId { group, generation, entry: name_of(index, entry) })
    });
    let Some(entry) = failed else { return cause };
    format!(
        "{cause}; start the node with a program that applies it. If no replica has applied it, all can skip it: restart all members of \
         the cluster together with skip_group_entry (--skip-entry {entry})"
    )
}

/// What the replicas in a data directory hold in the place of each entry.
pub(crate) fn find(dir: &Path, owner: Uid, entries: &[GroupEntryId]) -> Result<Vec<FoundEntry>, StartError> {
    let storage = GroupStorage::open(dir, owner, Limits::default().log_bytes)
        .map_err(|error| StartError::Storage { cause: error.to_string() })?;
    let mut found = vec![FoundEntry::Absent; entries.len()];
    for stored in storage.log.groups() {
        let Ok(label) = Label::decode(&stored.label) else { continue };
        for (wanted, found) in entries.iter().zip(&mut found).filter(|(wanted, _)| belongs_to(wanted, &label))
        {
            // A node has two replicas of a group while it replaces one. If either has applied the entry, the node must not skip it.
            match find_in(&storage, &stored, wanted.entry.index) {
                Ok(FoundEntry::Covered) => *found = FoundEntry::Covered,
                Ok(here @ FoundEntry::InLog { name, .. }) => match found {
                    FoundEntry::Absent => *found = here,
                    FoundEntry::InLog { .. } if name == wanted.entry => *found = here,
                    _ => {}
                },
                Ok(FoundEntry::Absent) | Err(LogError::Corrupt { .. }) => {}
                Err(error) => return Err(StartError::Storage { cause: error.to_string() }),
            }
        }
    }
    Ok(found)
}

/// Blanks the skipped entries of a replica. Each start repeats this, because a crash or a salvage of the log may undo it.
pub(crate) fn blank(setup: &Setup, label: &Label) -> Result<(), LogError> {
    for skipped in setup.skipped.iter().filter(|skipped| belongs_to(skipped, label)) {
        let (key, index) = (label.replica_id.since, skipped.entry.index);
        if let Some(entry) = setup.log.read(key, index..index.saturating_add(1), 0)?.first()
            && name_of(index, entry) == skipped.entry
            && let Ok((EntryHeader { id, kind: EntryKind::Command { .. } }, _)) = EntryHeader::of(entry)
        {
            setup.log.overwrite(key, index, &EntryHeader { id, kind: EntryKind::Blank }.entry(&[]))?;
        }
    }
    Ok(())
}

fn find_in(storage: &GroupStorage, stored: &StoredGroup, index: u64) -> Result<FoundEntry, LogError> {
    let header = match storage.snapshots.reader(stored.key) {
        Ok(Some(mut file)) => ReplicaHeader::read(&mut file).map_err(|error| file.classify(&error))?.ok(),
        Ok(None) | Err(LogError::SnapshotCorrupt { .. }) => None,
        Err(error) => return Err(error),
    };
    if index < next_index(header.and_then(|(header, _)| header.applied).as_ref()) {
        return Ok(FoundEntry::Covered);
    }
    let entry = storage.log.read(stored.key, index..index.saturating_add(1), 0)?.pop().unwrap_or_default();
    Ok(EntryHeader::of(&entry).map_or(FoundEntry::Absent, |(header, _)| FoundEntry::InLog {
        name: name_of(index, &entry),
        is_blank: header.kind == EntryKind::Blank && stored.committed >= Some(index),
        is_committed: stored.committed >= Some(index),
    }))
}

fn belongs_to(entry: &GroupEntryId, label: &Label) -> bool {
    (entry.group, entry.generation) == (label.group, label.generation)
}

fn name_of(index: u64, entry: &[u8]) -> EntryId {
    EntryId { index, checksum: crc32c::crc32c(entry) }
}
