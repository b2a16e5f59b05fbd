//! Takes a further survivor of a fleet into the recovered cluster, with its replicas.
//!
//! A [recovery](super::recover) continues the catalog from one node. In a fleet, each other survivor may hold the only copy of a
//! group, or its newest one. Such a node forgets the old members, and joins the new cluster like a node whose join was
//! interrupted. It keeps its id, so the recovered catalog finds its replicas where they were placed. These keep their votes and logs:
//! to their groups, the node was only away. It also keeps its catalog, if undamaged, until the new leader's snapshot replaces that, so it
//! can still be recovered itself if the first survivor fails.
//!
//! A node stops the replicas that its catalog does not list, and only saves them in a file. So it must not join an unrelated cluster, and
//! the recovered catalog must not be older than its own, beyond `lose_entries`. The id of a recovered cluster contains a checksum of the
//! old id and the last recovered log id. So a survivor can verify these two offline, and then compare that log id with its own log.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::api::error::StartError;
use crate::api::member::{ClusterId, Uid};
use crate::api::status::LogPosition;
use crate::offline::inspect::{Stopped, Survivor};
use crate::offline::recover::{PARTS, RecoverError, close, replay, write_log};
use crate::state::application::erased::ApplicationState;
use crate::state::application::state_machine::StateMachine;
use crate::state::records::raft_types::{AppliedPosition, EntryPayload, KnownMembers};
use crate::state::replicated::ReplicatedState;
use crate::storage::groups_folder::GroupStorage;
use crate::storage::join_file;
use crate::storage::log::write_snapshot;
use crate::storage::replace::{DirectoryPart, Recovered, Recovery};

/// See [`fleet::rejoin`](crate::fleet::rejoin). `catalog` is the state before any command, and `groups_log_bytes` the limit of the shared
/// log.
pub(crate) fn rejoin<S: StateMachine>(
    dir: &Path,
    (cluster_id, last_log): (ClusterId, LogPosition),
    lose_entries: u64,
    catalog: S,
    groups_log_bytes: u64,
) -> Result<(), RecoverError> {
    let mut stopped = Stopped::open(dir)?;
    let Survivor { id, cluster_id: from, last_log: own, committed, is_damaged, .. } = stopped.survivor;
    if from == Some(cluster_id) {
        return Ok(());
    }
    if cluster_id != recovered_id(cluster_id.0, from, last_log) {
        return Err(RecoverError::OtherRecovery { dir: dir.to_owned() });
    }
    // If both logs end with entries of the same leader, the shorter one is a prefix of the other (Log Matching). Either may be shorter.
    let is_prefix = own.is_some_and(|own| (own.term, own.leader) == (last_log.term, last_log.leader));
    let uid = stopped.identity.uid();
    // A damaged log may lack entries, and one that ends under another leader may have diverged. The newest replica then gives a lower
    // bound for the commit index. Otherwise the logs are compared directly, and 0 has no effect.
    let newest = if is_prefix && !is_damaged { 0 } else { newest_replica(dir, uid, groups_log_bytes)? };
    let lost = newer_entries(&mut stopped, last_log).map_err(|error| StartError::io("read", dir, &error))?;
    let lost = lost.max(newest.saturating_sub(last_log.index));
    if lost > lose_entries {
        return Err(RecoverError::Newer { dir: dir.to_owned(), lacking: lost });
    }
    // An entry that the recovered log lacks must not delete a replica, so the kept catalog has only entries that are known to be
    // there or committed. A damaged catalog is not kept: without the repair marker, a later recovery would take it for complete.
    // That marker is the file which shows an unfinished repair (`storage/quarantine.rs`). `replace` below removes it.
    let replicated = ReplicatedState::new(ApplicationState::new(catalog));
    if !is_damaged {
        let kept =
            if is_prefix { last_log.index } else { committed.unwrap_or(0).max(newest).min(last_log.index) };
        replay(dir, &mut stopped, &replicated, kept)?;
    }
    // A disk that has returned under a new node id may still run replicas of its earlier ids. Their tombstones identify those replicas.
    let mut tombstones = replicated.members().tombstones.clone();
    tombstones.retain(|_, gone| gone.uid == uid);
    let members = Arc::new(KnownMembers { tombstones, ..KnownMembers::default() });
    let position = AppliedPosition { members, ..replicated.position() };
    let applied = position.applied;
    replicated.move_to(position);
    let identity = close(stopped).and_then(|identity| {
        let snapshots = DirectoryPart::Snapshots.next(dir)?;
        applied.map_or(Ok(()), |_| {
            write_snapshot(&snapshots, &*replicated.application, || replicated.freeze())
        })?;
        write_log(dir, applied, &identity)?;
        join_file::set_joining(dir, true)?;
        // Makes the node save a replica that the recovered catalog does not list before it deletes it, unless others have its entries.
        join_file::begin_return(dir)?;
        Ok(identity)
    });
    let identity = identity.map_err(|error| StartError::io("change", dir, &error))?;
    let result = Recovered { id, cluster_id, last_log, unconfirmed: 0, lost };
    // `begins` is 0 because a rejoin starts no log beyond the old indexes: the node receives that from the new leader.
    Ok(identity.replace(PARTS.to_vec(), Some(Recovery { from, begins: 0, result }))?)
}

/// Counts the entries after `last_log`, without the blank ones of new leaders.
fn newer_entries(stopped: &mut Stopped, last_log: LogPosition) -> io::Result<u64> {
    let covered =
        stopped.snapshots.newest().and_then(|newest| newest.position.applied).map(LogPosition::from);
    // A snapshot of a later term may have a smaller index, and still has an entry that the recovered log lacks.
    let newer = covered.filter(|covered| *covered > last_log);
    let mut count = newer.map_or(0, |covered| covered.index.saturating_sub(last_log.index).max(1));
    stopped.for_each_entry(covered.map_or(0, |covered| covered.index.saturating_add(1)), |entry| {
        let is_lost =
            LogPosition::from(entry.log_id) > last_log && !matches!(entry.payload, EntryPayload::Blank);
        count = count.saturating_add(is_lost.into());
        Ok(())
    })?;
    // A newer log without `last_log` has diverged before it. Its blank entry may have committed entries of an earlier term.
    let has_diverged = stopped.survivor.last_log > Some(last_log) && !stopped.survivor.holds(last_log);
    Ok(count.max(has_diverged.into()))
}

/// The index of the catalog's entry that has placed the newest replica on this node. That entry is committed, even if the node's
/// own log no longer shows that.
fn newest_replica(dir: &Path, owner: Uid, log_bytes: u64) -> Result<u64, StartError> {
    let storage = GroupStorage::open(dir, owner, log_bytes);
    let storage = storage.map_err(|error| StartError::Storage { cause: error.to_string() })?;
    Ok(storage.log.groups().iter().map(|replica| replica.key).max().unwrap_or(0))
}

/// The id of the cluster that continues `from` after `last_log`: the upper 96 bits of `random`, and a checksum of all three.
pub(super) fn recovered_id(random: u128, from: Option<ClusterId>, last_log: LogPosition) -> ClusterId {
    let (upper, LogPosition { term, leader, index }) = (random & !u128::from(u32::MAX), last_log);
    let parts = [upper, from.map_or(0, |from| from.0), term.into(), leader.into(), index.into()];
    ClusterId(upper | u128::from(crc32c::crc32c(parts.map(u128::to_le_bytes).as_flattened())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::create_cluster;
    use crate::recovery::{inspect, recover};
    use crate::storage::identity::DirectoryIdentity;

    #[test]
    fn a_survivor_joins_only_the_recovery_of_its_cluster_and_keeps_its_groups() {
        let place = tempfile::tempdir().unwrap();
        let dir = |cluster: &str, node: u64| place.path().join(format!("{cluster}/node-{node}"));
        for cluster in ["own", "other"] {
            let members = [(1, "host:1"), (2, "host:2")].into();
            create_cluster(place.path().join(cluster), &members, 7u64, 5).unwrap();
        }
        let (first, second) = (dir("own", 1), dir("own", 2));
        let groups =
            || GroupStorage::open(&second, DirectoryIdentity::reopen(&second).unwrap().uid(), 0).unwrap();
        groups().log.create(7, b"").unwrap();
        let before = inspect(&second).unwrap();
        let Recovered { cluster_id, last_log, .. } = recover(&first, &[], 0, 0u64).unwrap();
        let other = recover(dir("other", 1), &[], 0, 0u64).unwrap();

        let earlier = LogPosition { index: last_log.index - 2, ..last_log };
        for (cluster_id, last_log) in [(other.cluster_id, other.last_log), (cluster_id, earlier)] {
            let refusal = rejoin(&second, (cluster_id, last_log), u64::MAX, 0u64, 0);
            assert_eq!(refusal, Err(RecoverError::OtherRecovery { dir: second.clone() }));
        }
        let older = recovered_id(cluster_id.0, before.cluster_id, earlier);
        let refusal = rejoin(&second, (older, earlier), 1, 0u64, 0);
        assert_eq!(refusal, Err(RecoverError::Newer { dir: second.clone(), lacking: 2 }));
        assert_eq!(inspect(&second).unwrap(), before);

        for dir in [&second, &second, &first] {
            rejoin(dir, (cluster_id, last_log), 0, 0u64, 0).unwrap();
        }
        let after = inspect(&second).unwrap();
        assert_eq!((after.id, after.cluster_id, after.voters.len()), (2, Some(cluster_id), 0));
        assert_eq!(after.last_log, before.last_log);
        assert_eq!(groups().log.groups().len(), 1);
        assert!(inspect(&first).unwrap().last_log > Some(last_log), "the recovered node is unchanged");
    }
}
