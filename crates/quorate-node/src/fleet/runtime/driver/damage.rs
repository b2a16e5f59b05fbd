//! Stops replicas that fail, and handles entries of the shared log that cannot be read.
//!
//! A stopped replica becomes [`Absent`], and keeps its data. `fleet/operations/repair.rs` polls for the damaged ones, and has them replaced if it can.

use std::time::Duration;

use quorate_core::Time;
use quorate_log::LogError;

use super::{Absent, FleetDriver};
use crate::fleet::model::entry::{DAMAGED, Key, Label, ReplicaId};
use crate::fleet::model::types::{GroupId, HealthProblem};
use crate::fleet::runtime::context::JobResult;
use crate::state::application::error::{StateError, StateErrorKind};

/// Time for which the reads of an entry must fail before it counts as lost, unless its checksum shows that.
const READ_FAILS_MAX: Duration = Duration::from_secs(60);

/// The last entry that the shared log's garbage collector could not read.
pub(super) struct UnreadableEntry {
    key: Key,
    index: u64,
    since: Time,
}

impl FleetDriver {
    /// Stops a replica until the node restarts. Its data stays.
    pub(super) fn stop_replica(&mut self, key: Key, failure: StateError) {
        // If the whole engine has failed, so does the sync, which stops the node.
        self.context.checkpoints.needs_sync |= failure.kind() == StateErrorKind::Engine;
        if let Some(replica) = self.replicas.get(&key) {
            let problem = reported(replica.group, failure);
            self.end_replica(key, problem);
        }
    }

    pub(super) fn end_replica(&mut self, key: Key, problem: HealthProblem) {
        self.receptions.remove(&key);
        if let Some(replica) = self.replicas.remove(&key) {
            let absent = Absent {
                group: replica.group,
                generation: replica.generation,
                replica_id: replica.replica_id(),
                is_stored: true,
                snapshot_bytes: replica.snapshot_bytes(),
                problem,
            };
            self.absent.insert(key, absent);
            replica.end(&mut self.context);
        }
    }

    /// See [`DriverRequest::Damaged`](super::DriverRequest::Damaged).
    pub(super) fn damaged(&self) -> Option<Vec<(GroupId, ReplicaId)>> {
        // After a recovery of the cluster, a new node may have the id of a lost one. It then lacks the replicas that were placed on that
        // id.
        let restored = self.catalog.lock().plans.restored;
        let is_lost = |absent: &Absent| {
            absent.problem == HealthProblem::NoReplica && absent.replica_id.since < restored
        };
        let damaged = self
            .absent
            .values()
            .filter(|absent| matches!(absent.problem, HealthProblem::Damaged { .. }) || is_lost(absent));
        self.watermark.map(|_| damaged.map(|absent| (absent.group, absent.replica_id)).collect())
    }

    /// Lets the shared log's garbage collector, which copies live entries out of the oldest segment, pass an entry that it cannot read.
    /// Otherwise the log of all groups would grow until the disk is full.
    ///
    /// A replica that has applied the entry takes a snapshot. Any other one may be the last copy, so it loses only this entry, and only if
    /// the entry is damaged beyond doubt: a read that fails may succeed later.
    pub(super) fn release_damaged_entry(&mut self) {
        let Some((key, index)) = self.context.setup.log.damaged() else {
            self.unreadable = None;
            return;
        };
        let cause = format!("entry {index} of its log cannot be read");
        if self.replicas.get(&key).is_some_and(|replica| replica.has_applied(index)) {
            self.wake(key, |replica, _| replica.repair(Some(index), cause));
            return;
        }

        let now = self.context.now;
        let since = match &self.unreadable {
            Some(entry) if entry.key == key && entry.index == index => entry.since,
            _ => now,
        };
        self.unreadable = Some(UnreadableEntry { key, index, since });

        let log = self.context.setup.log.clone();
        let is_overdue = now >= since + READ_FAILS_MAX;
        self.context.run(key, move || match log.read(key, index..index.saturating_add(1), 0) {
            Err(error) if matches!(error, LogError::Corrupt { .. }) || error.is_damage() && is_overdue => {
                log.overwrite(key, index, DAMAGED)?;
                Err(StateError::damaged(cause))
            }
            _ => Ok(JobResult::Nothing),
        });
    }

    /// The disk space that a new snapshot of the replica `key` frees, in bytes.
    ///
    /// A damaged replica of the same group gives its space back when this one has taken its place.
    pub(super) fn replaced_bytes(&self, key: Key) -> u64 {
        let Some(replica) = self.replicas.get(&key) else { return 0 };
        let log = &self.context.setup.log;
        let older = self.keys_by_group.range((replica.group, 0)..(replica.group, key));
        let damaged = older.filter_map(|(_, key)| {
            let absent = self.absent.get(key).filter(|absent| absent.problem != HealthProblem::Superseded)?;
            Some(absent.snapshot_bytes.saturating_add(log.bytes_of(*key)))
        });
        damaged.fold(replica.snapshot_bytes(), u64::saturating_add)
    }
}

impl Absent {
    /// A replica that is in the log, and does not run.
    pub(super) fn stopped(label: &Label, failure: StateError) -> Self {
        Self { is_stored: true, ..Self::missing(label, reported(label.group, failure)) }
    }

    /// A replica that is in the catalog, and not in the log.
    pub(super) fn missing(label: &Label, problem: HealthProblem) -> Self {
        Self {
            group: label.group,
            generation: label.generation,
            replica_id: label.replica_id,
            is_stored: false,
            snapshot_bytes: 0,
            problem,
        }
    }
}

/// Logs the failure of a replica.
fn reported(group: GroupId, failure: StateError) -> HealthProblem {
    let problem = HealthProblem::of_stopped(&failure);
    tracing::error!(group, cause = %problem, "a replica has stopped; the other groups go on");
    problem
}
