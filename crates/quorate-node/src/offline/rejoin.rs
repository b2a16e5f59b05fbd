//! Takes a further survivor of a fleet into the recovered cluster, with its replicas.
//!
//! A [recovery](super::recover) continues the catalog from one node. In a fleet, each other survivor may hold the only copy of a
//! group, or its newest one. Such a node gives up its copy of the catalog, and joins the new cluster like a node whose join was
//! interrupted. It keeps its id, so the recovered catalog finds its replicas where they were placed. These keep their votes and logs:
//! to their groups, the node was only away.
//!
//! A node deletes the replicas that its catalog does not list. So it must not join an unrelated cluster, and the recovered catalog
//! must not be older than its own. The id of a recovered cluster contains a checksum, by which a survivor verifies both offline.

use std::path::Path;

use crate::disk::joining;
use crate::disk::replace::{Part, Recovered, Recovery};
use crate::offline::inspect::{Stopped, Survivor};
use crate::offline::recover::{PARTS, RecoverError, close, write_log};
use crate::types::error::StartError;
use crate::types::member::ClusterId;
use crate::types::status::LogPosition;

/// Prepares another stopped survivor to join the cluster that [`recover`](crate::fleet::recover) has created. Blocks.
///
/// `cluster_id` and `last_log` are from the result of that call. The node keeps its id and its replicas. Start it with
/// [`join`](crate::Builder::join), and call [`Fleet::recover`](crate::fleet::Fleet::recover) only when all survivors are members:
/// that call replaces each group that lacks a quorum, and the replicas that return later are deleted.
///
/// After an error or a crash, call this again. It does nothing if the directory belongs to the new cluster already.
///
/// # Errors
///
/// [`RecoverError::OtherRecovery`] if that cluster was not recovered from this node's. [`RecoverError::Newer`] if this node's catalog has
/// more than `lose_entries` entries that the recovered one lacks.
pub fn rejoin(
    dir: impl AsRef<Path>,
    cluster_id: ClusterId,
    last_log: LogPosition,
    lose_entries: u64,
) -> Result<(), RecoverError> {
    let dir = dir.as_ref();
    let stopped = Stopped::open(dir)?;
    let Survivor { id, cluster_id: from, last_log: own, .. } = stopped.survivor;
    if from == Some(cluster_id) {
        return Ok(());
    }
    if cluster_id != recovered_id(cluster_id.0, from, last_log) {
        return Err(RecoverError::OtherRecovery { dir: dir.to_owned() });
    }
    // A log of a later term may be shorter, and still has at least one entry that the recovered one lacks.
    let newer = own.filter(|own| *own > last_log);
    let lost = newer.map_or(0, |own| own.index.saturating_sub(last_log.index).max(1));
    if lost > lose_entries {
        return Err(RecoverError::Newer { dir: dir.to_owned(), lacking: lost });
    }
    let identity = close(stopped).and_then(|identity| {
        Part::Snapshots.next(dir)?;
        write_log(dir, None, &identity)?;
        joining::set_joining(dir, true)?;
        Ok(identity)
    });
    let identity = identity.map_err(|error| StartError::io("change", dir, &error))?;
    let result = Recovered { id, cluster_id, last_log, unconfirmed: 0, lost };
    Ok(identity.replace(PARTS.to_vec(), Some(Recovery { from, begins: 0, result }))?)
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
    use crate::disk::groups::GroupStorage;
    use crate::disk::identity::Identity;
    use crate::{create_cluster, inspect, recover};

    #[test]
    fn a_survivor_joins_only_the_recovery_of_its_cluster_and_keeps_its_groups() {
        let place = tempfile::tempdir().unwrap();
        let dir = |cluster: &str, node: u64| place.path().join(format!("{cluster}/node-{node}"));
        for cluster in ["own", "other"] {
            let members = [(1, "host:1"), (2, "host:2")].into();
            create_cluster(place.path().join(cluster), &members, 7u64, 5).unwrap();
        }
        let (first, second) = (dir("own", 1), dir("own", 2));
        let groups = || GroupStorage::open(&second, Identity::reopen(&second).unwrap().uid(), 0).unwrap();
        groups().log.create(7, b"").unwrap();
        let before = inspect(&second).unwrap();
        let Recovered { cluster_id, last_log, .. } = recover(&first, &[], 0, 0u64).unwrap();
        let other = recover(dir("other", 1), &[], 0, 0u64).unwrap();

        let earlier = LogPosition { index: last_log.index - 2, ..last_log };
        for (cluster_id, last_log) in [(other.cluster_id, other.last_log), (cluster_id, earlier)] {
            let refusal = rejoin(&second, cluster_id, last_log, u64::MAX);
            assert_eq!(refusal, Err(RecoverError::OtherRecovery { dir: second.clone() }));
        }
        let older = recovered_id(cluster_id.0, before.cluster_id, earlier);
        let refusal = rejoin(&second, older, earlier, 1);
        assert_eq!(refusal, Err(RecoverError::Newer { dir: second.clone(), lacking: 2 }));
        assert_eq!(inspect(&second).unwrap(), before);

        for dir in [&second, &second, &first] {
            rejoin(dir, cluster_id, last_log, 0).unwrap();
        }
        let after = inspect(&second).unwrap();
        assert_eq!((after.id, after.cluster_id, after.last_log), (2, Some(cluster_id), None));
        assert_eq!(groups().log.groups().len(), 1);
        assert!(inspect(&first).unwrap().last_log > Some(last_log), "the recovered node is unchanged");
    }
}
