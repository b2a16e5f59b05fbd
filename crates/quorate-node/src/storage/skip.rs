//! Skips a committed entry that the operator names, at a start with [`Builder::skip_entry`](crate::Builder::skip_entry).
//!
//! A node that skips an entry reads it as blank from its own log. So it applies nothing, and sends a blank entry to
//! members that lack it.
//!
//! All members must skip the same entries: the state of a member that applied one of them differs permanently. So the
//! id of the cluster changes with each skipped entry. Members that skipped the entry then reject connections of those
//! that did not, and vice versa, before they exchange any Raft message. Their states never mix, whichever of them
//! leads, and a mistake on one node harms no other. The order in which the entries are named does not matter.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate::storage::{RaftLogReader as _, RaftLogStorage as _};

use crate::api::error::StartError;
use crate::api::member::{EntryId, NodeId, Uid};
use crate::state::records::old_formats::StoredEntry;
use crate::state::records::raft_types::{EntryPayload, LogId, NodeConfig};
use crate::storage::identity::{DirectoryIdentity, Skipped};
use crate::storage::open::NodeStorage;

/// Makes a starting node skip these entries, unless its snapshot or its state on disk covers them.
///
/// The same options can be used for every start and every node: entries that are skipped already, or were received as
/// blank, stay as they are.
pub(crate) async fn skip(
    named: &[EntryId],
    identity: &Arc<DirectoryIdentity>,
    storage: &mut NodeStorage,
) -> Result<(), StartError> {
    // A node without a cluster receives blank entries from the members that it joins.
    if identity.cluster_id().is_some() {
        let end = end_of(storage).await?;
        let known = identity.skipped_entries();
        let mut added: Vec<Skipped> = Vec::new();
        for entry in named.iter().filter(|entry| !known.contains(entry)) {
            if let Some(unseen_at) = is_to_skip(entry, storage, end).await?
                && added.iter().all(|added| added.entry != *entry)
            {
                tracing::warn!(%entry, "skipping a log entry; every member must skip it");
                added.push(Skipped { entry: *entry, unseen_at });
            }
        }
        upgrade_legacy_skipped(identity, storage, end, !added.is_empty()).await?;
        let before = identity.skipped();
        let skipped = [kept(&before, named, end), added].concat();
        if skipped != before {
            change(identity, move |identity| identity.set_skipped(skipped)).await?;
        }
    }
    storage.log.read_as_blank(identity.skipped_checksums());
    Ok(())
}

/// Handles the entries that an older version skipped like all others, if this node has not seen one of them, or is about to
/// skip others. Older versions cannot start with the directory after that.
async fn upgrade_legacy_skipped(
    identity: &Arc<DirectoryIdentity>,
    storage: &mut NodeStorage,
    end: (u64, u64),
    is_due: bool,
) -> Result<(), StartError> {
    let mut skipped = Vec::new();
    for entry in identity.legacy_skipped() {
        let is_seen = has_seen(&entry, storage).await?;
        skipped.push(Skipped { entry, unseen_at: (!is_seen).then_some(end) });
    }
    if skipped.is_empty() || !is_due && skipped.iter().all(|skipped| skipped.unseen_at.is_none()) {
        return Ok(());
    }
    let members = members_of(storage).await?;
    change(identity, move |identity| identity.upgrade_legacy_skipped(members, skipped)).await
}

async fn change(
    identity: &Arc<DirectoryIdentity>,
    change: impl FnOnce(&DirectoryIdentity) -> io::Result<()> + Send + 'static,
) -> Result<(), StartError> {
    let identity = identity.clone();
    let changed = TokioRuntime::spawn_blocking(move || change(&identity)).await;
    changed.and_then(|changed| changed).map_err(unusable)
}

/// Whether a node holds an entry, or a blank one in its place, or a snapshot that covers it.
async fn has_seen(entry: &EntryId, storage: &mut NodeStorage) -> Result<bool, StartError> {
    let applied = storage.position().and_then(|newest| newest.applied);
    if applied.is_some_and(|applied| applied.index >= entry.index) {
        return Ok(true);
    }
    let mut reader = storage.log.get_log_reader().await;
    let found = reader.try_get_log_entries(entry.index..=entry.index).await.map_err(unusable)?;
    let is_it = |found: &StoredEntry| {
        found.payload == EntryPayload::Blank || EntryId::of::<NodeConfig>(found) == *entry
    };
    Ok(found.first().is_some_and(is_it))
}

/// All members that the log and the newest snapshot name, also removed ones.
async fn members_of(storage: &mut NodeStorage) -> Result<BTreeSet<(NodeId, Uid)>, StartError> {
    let mut members = BTreeSet::new();
    if let Some(newest) = storage.position() {
        let known = newest.members;
        members.extend(known.membership.nodes().map(|(id, member)| (*id, member.uid)));
        members.extend(known.tombstones.values().map(|removed| (removed.id, removed.uid)));
    }
    let state = storage.log.get_log_state().await.map_err(unusable)?;
    let after = |log_id: Option<LogId>| log_id.map_or(0, |log_id| log_id.index.saturating_add(1));
    let (mut next, end) = (after(state.last_purged_log_id), after(state.last_log_id));
    let mut reader = storage.log.get_log_reader().await;
    while next < end {
        let entries = reader.limited_get_log_entries(next, end).await.map_err(unusable)?;
        let Some(last) = entries.last() else { break };
        next = after(Some(last.log_id));
        for entry in entries {
            if let EntryPayload::Membership(membership) = &entry.payload {
                members.extend(membership.nodes().map(|(id, member)| (*id, member.uid)));
            }
        }
    }
    Ok(members)
}

/// The entries that stay skipped, when a node with a log up to `end` starts with the option to skip `named`.
fn kept(before: &[Skipped], named: &[EntryId], end: (u64, u64)) -> Vec<Skipped> {
    let keep = |skipped: &Skipped| {
        let Skipped { entry, unseen_at } = *skipped;
        let unseen_at = unseen_at.filter(|then| end <= *then);
        if unseen_at.is_some() && !named.contains(&entry) {
            tracing::warn!(%entry, "no longer skipping a log entry that this node has not met and that is not named again");
            return None;
        }
        Some(Skipped { entry, unseen_at })
    };
    before.iter().filter_map(keep).collect()
}

/// Term and index of the last entry that a node holds.
async fn end_of(storage: &mut NodeStorage) -> Result<(u64, u64), StartError> {
    let state = storage.log.get_log_state().await.map_err(unusable)?;
    let applied = storage.position().and_then(|newest| newest.applied);
    Ok(state.last_log_id.max(applied).map_or((0, 0), |last| (last.leader_id.term, last.index)))
}

/// `None` if the entry is not to be skipped. Otherwise, the value for [`Skipped::unseen_at`].
async fn is_to_skip(
    entry: &EntryId,
    storage: &mut NodeStorage,
    end: (u64, u64),
) -> Result<Option<Option<(u64, u64)>>, StartError> {
    let covers = |log_id: Option<LogId>| log_id.is_some_and(|log_id| log_id.index >= entry.index);
    if covers(storage.position().and_then(|newest| newest.applied)) {
        tracing::warn!(%entry, "a snapshot covers the entry, so it is not skipped");
        return Ok(None);
    }
    let mut reader = storage.log.get_log_reader().await;
    let found = reader.try_get_log_entries(entry.index..=entry.index).await.map_err(unusable)?;
    let Some(found) = found.first() else {
        if storage.is_only_voter {
            tracing::warn!(%entry, "no member has the entry, so it is not skipped; compare its name with the error");
            return Ok(None);
        }
        // This node lags behind, and will receive a blank entry.
        return Ok(Some(Some(end)));
    };
    let name = EntryId::of::<NodeConfig>(found);
    if name == *entry {
        return Ok(Some(None));
    }
    if found.payload == EntryPayload::Blank {
        return Ok(None);
    }
    if covers(storage.log.read_committed().await.map_err(unusable)?) {
        return Err(StartError::OtherEntry { wanted: *entry, found: name });
    }
    // It was never committed. The leader will replace it.
    Ok(Some(Some(end)))
}

fn unusable(error: io::Error) -> StartError {
    StartError::Storage { cause: error.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_named_as_its_error_shows_it() {
        let entry = EntryId { index: 512, checksum: 0xa01bc };
        assert_eq!(entry.to_string(), "512:000a01bc");
        assert_eq!("512:000a01bc".parse(), Ok(entry));
        for text in ["", "512", "512:", ":1", "512:xyz", "-1:0", "1:100000000"] {
            let error = text.parse::<EntryId>().unwrap_err().to_string();
            assert!(error.contains("INDEX:CHECKSUM"), "{error}");
        }
    }
}
