//! What the driver does with replicas that fail, and with damage in the shared log.

use std::time::Duration;

use quorate_log::LogError;

use super::{Absent, FleetDriver};
use crate::fleet::context::JobResult;
use crate::fleet::entry::{DAMAGED, Key, Label, ReplicaId};
use crate::fleet::failure::ReplicaFailure;
use crate::fleet::types::{GroupId, HealthProblem};

/// Time for which the reads of an entry must fail before it counts as lost, unless its checksum shows that.
const READ_FAILS_MAX: Duration = Duration::from_secs(60);

impl FleetDriver {
    /// Stops a replica until the node restarts. Its data stays.
    pub(super) fn stop_replica(&mut self, key: Key, failure: ReplicaFailure) {
        if let Some(replica) = self.replicas.get(&key) {
            let illness = reported(replica.group, failure);
            self.end_replica(key, illness);
        }
    }

    pub(super) fn end_replica(&mut self, key: Key, illness: HealthProblem) {
        if let Some(replica) = self.replicas.remove(&key) {
            let (group, generation, seat) = (replica.group, replica.generation, replica.seat());
            let snapshot_bytes = replica.snapshot_bytes();
            self.absent
                .insert(key, Absent { group, generation, seat, is_stored: true, snapshot_bytes, illness });
            replica.end(&mut self.shared);
        }
    }

    /// See [`Order::Damaged`](super::Order::Damaged).
    pub(super) fn damaged(&self) -> Option<Vec<(GroupId, ReplicaId)>> {
        // After a recovery of the cluster, a new node may have the id of a lost one, and so its seats.
        let restored = self.catalog.lock().plans.restored;
        let is_lost =
            |absent: &Absent| absent.illness == HealthProblem::NoReplica && absent.seat.since < restored;
        let damaged = self
            .absent
            .values()
            .filter(|absent| matches!(absent.illness, HealthProblem::Damaged { .. }) || is_lost(absent));
        self.watermark.map(|_| damaged.map(|absent| (absent.group, absent.seat)).collect())
    }

    /// Lets the collector pass an entry that it cannot read. Otherwise the log of all groups would grow until the disk is full.
    ///
    /// A replica that has applied the entry takes a snapshot. Any other one may be the last copy, so it loses only this entry, and only if
    /// the entry is damaged beyond doubt: a read that fails may succeed later.
    pub(super) fn release_damaged_entry(&mut self) {
        let Some((key, index)) = self.shared.setup.log.damaged() else {
            self.unreadable = None;
            return;
        };
        let cause = format!("entry {index} of its log cannot be read");
        if self.replicas.get(&key).is_some_and(|replica| replica.has_applied(index)) {
            self.wake(key, |replica, _| replica.repair(Some(index), cause));
            return;
        }
        let now = self.shared.now;
        let since =
            self.unreadable.filter(|(entry, _)| *entry == (key, index)).map_or(now, |(_, since)| since);
        self.unreadable = Some(((key, index), since));
        let (log, is_overdue) = (self.shared.setup.log.clone(), now >= since + READ_FAILS_MAX);
        self.shared.run(key, move || match log.read(key, index..index.saturating_add(1), 0) {
            Err(error) if matches!(error, LogError::Corrupt { .. }) || error.is_damage() && is_overdue => {
                log.overwrite(key, index, DAMAGED)?;
                Err(ReplicaFailure::Damage(cause))
            }
            _ => Ok(JobResult::Nothing),
        });
    }

    /// Whether the disk has space for a snapshot of the replica `key`, and for the entries of all groups afterwards.
    ///
    /// A damaged replica of the same group gives its space back when this one has taken its place.
    pub(super) fn has_space_for_snapshot(&self, key: Key, bytes: u64) -> bool {
        let (Some(replica), log) = (self.replicas.get(&key), &self.shared.setup.log) else { return false };
        let older = self.seats.range((replica.group, 0)..(replica.group, key));
        let damaged = older.filter_map(|(_, key)| {
            let absent = self.absent.get(key).filter(|absent| absent.illness != HealthProblem::Superseded)?;
            Some(absent.snapshot_bytes.saturating_add(log.bytes_of(*key)))
        });
        log.has_space_for_snapshot(bytes, damaged.fold(replica.snapshot_bytes(), u64::saturating_add))
    }
}

impl Absent {
    /// A replica that is in the log, and does not run.
    pub(super) fn stopped(
        (group, generation): (GroupId, u64),
        seat: ReplicaId,
        failure: ReplicaFailure,
    ) -> Self {
        Self {
            group,
            generation,
            seat,
            is_stored: true,
            snapshot_bytes: 0,
            illness: reported(group, failure),
        }
    }

    /// A seat without a replica in the log.
    pub(super) fn missing(label: &Label, illness: HealthProblem) -> Self {
        Self {
            group: label.group,
            generation: label.generation,
            seat: label.seat,
            is_stored: false,
            snapshot_bytes: 0,
            illness,
        }
    }
}

/// Logs the failure of a replica.
fn reported(group: GroupId, failure: ReplicaFailure) -> HealthProblem {
    let illness = failure.into_illness();
    tracing::error!(group, cause = %illness, "a replica has stopped; the other groups go on");
    illness
}
