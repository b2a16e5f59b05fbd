//! Builds the snapshots of a replica.

use quorate_core::Time;
use quorate_core::log::next_index;
use tokio::sync::OwnedSemaphorePermit;

use super::GroupReplica;
use super::snapshots::SPOOL_FAILURES_MAX;
use crate::fleet::model::entry::LogId;
use crate::fleet::model::failure::ReplicaFailure;
use crate::fleet::runtime::context::{DriverContext, JobResult, Setup, SnapshotWriteError};
use crate::fleet::runtime::driver::checkpoint::CheckpointRequest;
use crate::fleet::runtime::snapshot_files;
use crate::fleet::store::replica_state::FrozenReplica;
use crate::state::checks::audit::Audited as _;
use crate::storage::space::CATCH_UP_LOGS_MAX;
use crate::storage::spool::Spool;

impl GroupReplica {
    /// Purges the applied entries, after a new snapshot if that is needed. Keeps those that a peer needs after a snapshot that it was sent.
    pub(crate) fn compact(&mut self) {
        if self.core.snapshot() >= self.core.applied() {
            self.core.purge_unneeded(self.core.log().next_index());
        } else if !self.snapshots.is_compacting {
            self.snapshots.is_compacting = true;
            self.core.snapshot_now();
        }
    }

    /// Handles damage in the log from the index `first` on, or with `None` in the snapshot.
    ///
    /// The state in memory is intact. A new snapshot of it replaces the old one, and the entries that it has applied. A state on
    /// disk is its own snapshot, so it can replace only entries.
    pub(crate) fn repair(&mut self, first: Option<u64>, cause: String) {
        if first.map_or(self.machine.is_on_disk(), |first| !self.has_applied(first)) {
            return self.fail(ReplicaFailure::Damage(cause));
        }
        if !self.snapshots.is_compacting {
            tracing::error!(
                group = self.group,
                cause,
                "stored data of a replica is damaged; writing it again from its state"
            );
        }
        // A peer that needs these entries cannot get them anyway.
        self.core.purge(first.unwrap_or(0));
        self.snapshots.is_repairing = true;
        self.snapshots.is_compacting = true;
        self.core.snapshot_now();
    }

    /// The size of the newest snapshot, or of the state on disk.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.machine.on_disk().map_or(self.snapshots.bytes, |disk| disk.bytes())
    }

    /// The size that counts for the quota. Sessions and extras do not, because no command of the application could free them.
    pub(super) fn quota_bytes(&self) -> u64 {
        self.snapshot_bytes().saturating_sub(self.machine.stored_header_bytes())
    }

    /// Keeps a permit for a snapshot that was granted during a job of the state machine, for a limited time.
    ///
    /// Under steady load, one job follows the other, so each permit comes during a job. A state machine that hangs must not keep it.
    /// One that is only slow asks again after its job, and gets twice the time.
    pub(super) fn hold_build_permit(&mut self, context: &mut DriverContext, busy_since: Time) {
        let held = self.snapshots.permits_held;
        let duration = context.setup.options.lease.saturating_mul(2_u32.saturating_pow(held.into()));
        if context.builders.hold(self.key(), busy_since + duration) {
            self.snapshots.permits_held = held.saturating_add(1);
        }
    }

    /// Whether the next snapshot waits, [as in the main group](crate::state::replicated::snapshots::NodeSnapshots::is_postponed).
    ///
    /// All groups of the node may be waiting, and their snapshots may grow by all that the shared log holds. So its whole size counts.
    fn is_postponed(&self, context: &DriverContext) -> bool {
        let (log, awaits_replay) = (&context.setup.log, self.machine.audit().record().awaits_replay());
        awaits_replay && !self.snapshots.is_repairing && log.has_space_for_snapshot(log.bytes() / 2, 0)
    }

    /// Without a marker, each start would discard the slot, and apply the whole log again.
    pub(super) fn request_first_marker(&mut self) {
        if self.machine.is_on_disk() && self.core.snapshot().is_none() && !self.snapshots.is_writing {
            self.core.snapshot_now();
        }
    }

    /// Lets a state on disk join the next [checkpoint](crate::fleet::runtime::driver::checkpoint), if a snapshot is due.
    pub(super) fn request_checkpoint(&mut self, context: &mut DriverContext) {
        if let Some(disk) = self.machine.on_disk()
            && context.now >= self.snapshots.not_before
            && self.core.next_build()
        {
            self.snapshots.is_writing = true;
            let (key, applied, guard) = (self.key(), self.core.applied().copied(), disk.guard());
            context.checkpoints.waiting.push_back(CheckpointRequest {
                group: self.group,
                key,
                applied,
                guard,
            });
        }
    }

    /// Starts the job that freezes the state for a snapshot, if one is due and it is this replica's turn.
    pub(super) fn freeze(&mut self, context: &mut DriverContext) -> bool {
        let is_due = self.core.ready().build && context.now >= self.snapshots.not_before;
        let is_due = is_due && !self.is_postponed(context);
        let acquire = || context.building.clone().try_acquire_owned().ok();
        let permit = is_due.then(|| context.builders.take(self.key(), acquire)).flatten();
        let Some(permit) = permit.filter(|_| self.core.next_build()) else { return false };
        let (machine, needs_size) = (self.machine.clone(), self.snapshots.needs_size);
        // A spool on the disk may have taken the space that the last attempt lacked.
        let avoids_spool = needs_size || self.snapshots.spool_failures >= SPOOL_FAILURES_MAX;
        (self.snapshots.is_writing, self.snapshots.permits_held) = (true, 0);
        context.run(self.key(), move || {
            let freeze =
                || if avoids_spool { machine.freeze_for(&Spool::default()) } else { machine.freeze() };
            // A frozen state can be written only once. No entry is applied during this job, so the second one is equal.
            let size = if needs_size { snapshot_files::measure(freeze()?).ok() } else { None };
            Ok(JobResult::Frozen(Box::new(freeze()?), size, permit))
        });
        true
    }

    /// Writes a snapshot, while further entries are applied.
    pub(super) fn build(
        &mut self,
        context: &mut DriverContext,
        frozen: FrozenReplica,
        size: Option<u64>,
        permit: OwnedSemaphorePermit,
    ) {
        self.busy_since = None;
        let (group, key, setup) = (self.group, self.key(), context.setup.clone());
        let machine = self.machine.clone();
        context.run(key, move || {
            let (last, header_bytes) = (frozen.applied(), frozen.header_bytes());
            let saved = snapshot_files::store(&setup, key, frozen, size)
                .map_err(|error| SnapshotWriteError::reported(group, &error));
            if saved.is_ok() {
                machine.note_stored(header_bytes);
            }
            drop(permit);
            Ok(JobResult::Built(saved.map(|bytes| (last, bytes))))
        });
    }

    pub(super) fn built(
        &mut self,
        context: &mut DriverContext,
        built: Result<(Option<LogId>, u64), SnapshotWriteError>,
    ) {
        let snapshots = &mut self.snapshots;
        // Only an attempt with a known size may use the reserve of the disk, so only its failure shows that the snapshot does not fit.
        let is_full = built == Err(SnapshotWriteError::NoSpace);
        (snapshots.is_writing, snapshots.lacks_space) = (false, is_full && snapshots.needs_size);
        let is_tight = built.is_ok_and(|(_, bytes)| !context.setup.log.has_space_for_snapshot(bytes, 0));
        if built.is_ok() && snapshots.spool_failures < SPOOL_FAILURES_MAX {
            let blames_spool = snapshots.needs_size && snapshots.failures == 1 && !is_tight;
            snapshots.spool_failures = if blames_spool { snapshots.spool_failures + 1 } else { 0 };
        }
        snapshots.needs_size = is_full || snapshots.needs_size && is_tight;
        self.core.built(built.ok().and_then(|(last, _)| last));
        let Ok((last, bytes)) = built else {
            snapshots.failures = snapshots.failures.saturating_add(1);
            snapshots.not_before = context.now + context.setup.backoff(snapshots.failures);
            return self.core.snapshot_now();
        };
        context.counters.snapshots_built += 1;
        (snapshots.bytes, snapshots.failures, snapshots.is_repairing) = (bytes, 0, false);
        if let Some(last) = last.filter(|_| std::mem::take(&mut snapshots.is_compacting)) {
            self.core.purge_unneeded(last.index);
        }
        self.limit_catch_up(context);
    }

    /// Gives up the entries for a peer that catches up, if they are several times the state, or fill the disk.
    fn limit_catch_up(&mut self, context: &DriverContext) {
        let Setup { log, limits, .. } = &context.setup;
        let Some(leader) = self.core.leading() else { return };
        let is_kept = leader.peers().any(|(_, progress)| progress.needed_from().is_some());
        let bytes_max = self.snapshot_bytes().max(limits.log_bytes).saturating_mul(CATCH_UP_LOGS_MAX);
        if is_kept && log.bytes_of(self.key()) > bytes_max.min(log.bytes_for_entries()) {
            self.core.purge(self.core.log().next_index());
        }
    }
}
