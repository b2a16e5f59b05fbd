//! Builds the snapshots of a replica, after which the core purges the log.
//!
//! A state in memory is frozen, and then written to one file (`snapshot_files.rs`). A state on disk joins a checkpoint
//! instead (`driver/checkpoint.rs`). Both ways end in [`Snapshots::built`].

use std::sync::Arc;

use quorate_core::Time;
use quorate_core::log::next_index;
use tokio::sync::OwnedSemaphorePermit;

use super::Core;
use super::retention::Retention;
use crate::fleet::model::entry::Key;
use crate::fleet::model::types::{Counters, GroupId};
use crate::fleet::runtime::context::{
    BuiltSnapshot, DriverContext, FrozenSnapshot, JobResult, Setup, report_unstored,
};
use crate::fleet::runtime::driver::checkpoint::{CheckpointRequest, Checkpoints};
use crate::fleet::runtime::scheduling::PermitQueue;
use crate::fleet::runtime::snapshot_files;
use crate::fleet::store::replica_state::ReplicaState;
use crate::state::application::error::{StateError, StateErrorKind};
use crate::state::checks::audit::Audited as _;
use crate::storage::space::CATCH_UP_LOGS_MAX;
use crate::storage::spool::Spool;

/// A single failure may have been a transient lack of space.
const SPOOL_FAILURES_MAX: u8 = 2;

/// The newest snapshot of a replica, and the one that it builds now or next.
#[derive(Default)]
pub(super) struct Snapshots {
    /// Size of the newest snapshot. 0 if there is none, or only the marker of a state on disk.
    file_bytes: u64,
    retention: Retention,

    phase: BuildPhase,
    purpose: Purpose,
    space: SnapshotSpace,
    /// Failed attempts since the last success.
    failures: u32,
    /// The earliest time for the next attempt.
    not_before: Time,
    /// Snapshots in a row that fitted only without a spool on the disk, although the free space seemed enough, as under
    /// a quota.
    spool_failures: u8,
    /// Permits for the next snapshot that were granted during a job of the state machine.
    permits_held: u8,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum BuildPhase {
    #[default]
    Idle,
    /// A job of the state machine freezes the state.
    Freezing,
    /// A job writes the frozen state, while further entries are applied.
    Writing,
    /// A state on disk waits for the result of a checkpoint.
    Checkpoint,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Purpose {
    /// The log keeps its usual number of entries.
    #[default]
    Routine,
    /// The snapshot replaces the whole log.
    Compaction,
    /// A compaction that replaces damaged data, and is never postponed.
    Repair,
}

/// What the last attempt has shown about the disk.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum SnapshotSpace {
    #[default]
    Ample,
    /// The disk is nearly full.
    Tight,
    /// The snapshot does not fit, even with the reserve of the disk.
    Lacking,
}

impl Snapshots {
    pub(super) fn new(file_bytes: u64) -> Self {
        Self { file_bytes, ..Self::default() }
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// A received snapshot of this size has replaced the file.
    pub(super) fn note_installed(&mut self, bytes: u64) {
        self.file_bytes = bytes;
    }

    /// The size of the newest snapshot, or of the state on disk.
    pub(super) fn bytes(&self, machine: &ReplicaState) -> u64 {
        machine.on_disk().map_or(self.file_bytes, |disk| disk.bytes())
    }

    /// The size that counts for the quota. Sessions and extras do not, because no command of the application could free them.
    pub(super) fn quota_bytes(&self, machine: &ReplicaState) -> u64 {
        self.bytes(machine).saturating_sub(machine.stored_header_bytes())
    }

    pub(super) fn phase(&self) -> BuildPhase {
        self.phase
    }

    /// Whether the snapshot file is about to be replaced.
    pub(super) fn is_building(&self) -> bool {
        self.phase != BuildPhase::Idle
    }

    pub(super) fn lacks_space(&self) -> bool {
        self.space == SnapshotSpace::Lacking
    }

    /// When a snapshot that has failed is written again.
    pub(super) fn retry_at(&self, now: Time) -> Option<Time> {
        (self.not_before > now).then_some(self.not_before)
    }

    /// Purges the applied entries, after a new snapshot if that is needed. Keeps those that a peer needs after a snapshot that it was sent,
    /// and those that are [retained](super::retention).
    pub(super) fn compact(&mut self, core: &mut Core, machine: &ReplicaState, setup: &Setup) {
        if core.snapshot() >= core.applied() {
            let end = self.retention.retain_entries(core, machine, setup, next_index(core.snapshot()));
            purge_before(core, end);
        } else if self.purpose == Purpose::Routine {
            self.purpose = Purpose::Compaction;
            core.snapshot_now();
        }
    }

    /// Commands may have made the state smaller. Only a new snapshot shows that, and gives the disk space back.
    pub(super) fn compact_if_short_of_space(
        &mut self,
        core: &mut Core,
        machine: &ReplicaState,
        setup: &Setup,
    ) {
        let is_on_disk = machine.on_disk().is_some();
        let is_over_quota = !is_on_disk && self.quota_bytes(machine) > setup.limits.group_bytes;
        let occupies_disk = is_on_disk || self.file_bytes > 0;
        if is_over_quota || occupies_disk && !setup.log.has_space() {
            self.compact(core, machine, setup);
        }
    }

    /// See [`Retention::review`].
    pub(super) fn review_retention(&mut self, core: &Core, machine: &ReplicaState, setup: &Setup) {
        self.retention.review(core, machine, setup);
    }

    /// Requests a snapshot that replaces the damaged log from the index `first` on, or with `None` the damaged snapshot.
    pub(super) fn repair(&mut self, core: &mut Core, group: GroupId, first: Option<u64>, cause: String) {
        if self.purpose == Purpose::Routine {
            tracing::error!(
                group,
                cause,
                "stored data of a replica is damaged; writing it again from its state"
            );
        }

        // A peer that needs these entries cannot get them anyway.
        core.purge(first.unwrap_or(0));
        self.purpose = Purpose::Repair;
        core.snapshot_now();
    }

    /// Keeps a permit for a snapshot that was granted during a job of the state machine, for a limited time.
    ///
    /// Under steady load, one job follows the other, so each permit comes during a job. A state machine that hangs must not keep it.
    /// One that is only slow asks again after its job, and gets twice the time.
    pub(super) fn hold_build_permit(
        &mut self,
        builders: &mut PermitQueue<OwnedSemaphorePermit>,
        setup: &Setup,
        key: Key,
        busy_since: Time,
    ) {
        let held = self.permits_held;
        let duration = setup.options.lease.saturating_mul(2_u32.saturating_pow(held.into()));
        if builders.hold(key, busy_since + duration) {
            self.permits_held = held.saturating_add(1);
        }
    }

    /// Without a marker, each start would discard the slot, and apply the whole log again.
    pub(super) fn request_first_marker(&self, core: &mut Core, machine: &ReplicaState) {
        if machine.is_on_disk() && core.snapshot().is_none() && !self.is_building() {
            core.snapshot_now();
        }
    }

    /// Lets a state on disk join the next [checkpoint](crate::fleet::runtime::driver::checkpoint), if a snapshot is due.
    pub(super) fn request_checkpoint(
        &mut self,
        core: &mut Core,
        machine: &ReplicaState,
        checkpoints: &mut Checkpoints,
        now: Time,
        group: GroupId,
    ) {
        if let Some(disk) = machine.on_disk()
            && now >= self.not_before
            && core.next_build()
        {
            self.phase = BuildPhase::Checkpoint;
            checkpoints.waiting.push_back(CheckpointRequest {
                group,
                key: core.id().since,
                applied: core.applied().copied(),
                guard: disk.guard(),
            });
        }
    }

    /// Starts the job that freezes the state for a snapshot, if one is due and it is this replica's turn.
    pub(super) fn freeze(
        &mut self,
        core: &mut Core,
        machine: &Arc<ReplicaState>,
        context: &mut DriverContext,
    ) -> bool {
        let is_due = core.ready().build && context.now >= self.not_before;
        if !is_due || self.is_postponed(machine, &context.setup) {
            return false;
        }
        let acquire = || context.building.clone().try_acquire_owned().ok();
        let Some(permit) = context.builders.take(core.id().since, acquire) else { return false };
        if !core.next_build() {
            return false;
        }
        self.phase = BuildPhase::Freezing;
        self.permits_held = 0;

        let machine = machine.clone();
        let needs_size = self.needs_size();
        // A spool on the disk may have taken the space that the last attempt lacked.
        let avoids_spool = needs_size || self.spool_failures >= SPOOL_FAILURES_MAX;
        context.run(core.id().since, move || {
            let freeze =
                || if avoids_spool { machine.freeze_for(&Spool::default()) } else { machine.freeze() };
            // A frozen state can be written only once. No entry is applied during this job, so the second one is equal.
            let size = if needs_size { snapshot_files::measure(freeze()?).ok() } else { None };
            Ok(JobResult::Frozen(Box::new(FrozenSnapshot { frozen: freeze()?, size, permit })))
        });
        true
    }

    /// Writes a snapshot, while further entries are applied.
    pub(super) fn build(
        &mut self,
        machine: &Arc<ReplicaState>,
        context: &mut DriverContext,
        group: GroupId,
        key: Key,
        snapshot: FrozenSnapshot,
    ) {
        debug_assert!(self.phase == BuildPhase::Freezing, "R7: the job was to freeze the state");
        self.phase = BuildPhase::Writing;

        let FrozenSnapshot { frozen, size, permit } = snapshot;
        let setup = context.setup.clone();
        let machine = machine.clone();
        context.run(key, move || {
            let last = frozen.applied();
            let header_bytes = frozen.header_bytes();
            let saved = snapshot_files::store(&setup, key, frozen, size)
                .map_err(|error| report_unstored(group, error));
            if saved.is_ok() {
                machine.note_stored(header_bytes);
            }
            drop(permit);
            Ok(JobResult::Built(saved.map(|bytes| BuiltSnapshot { last, bytes })))
        });
    }

    /// Takes the result of [`build`](Self::build), or of a checkpoint.
    pub(super) fn built(
        &mut self,
        core: &mut Core,
        machine: &ReplicaState,
        setup: &Setup,
        counters: &mut Counters,
        now: Time,
        built: Result<BuiltSnapshot, StateError>,
    ) {
        debug_assert!(self.is_building(), "only a snapshot that was begun is built");
        let BuiltSnapshot { last, bytes } = match built {
            Ok(snapshot) => snapshot,
            Err(error) => {
                self.note_failure(setup, now, error.kind());
                core.built(None);
                core.snapshot_now();
                return;
            }
        };

        let purpose = self.note_success(setup, bytes);
        self.file_bytes = bytes;
        counters.snapshots_built += 1;

        let covered = next_index(last.as_ref());
        let end = match purpose {
            Purpose::Repair => covered,
            Purpose::Routine | Purpose::Compaction => {
                self.retention.retain_entries(core, machine, setup, covered)
            }
        };
        // The core purges by its own policy as soon as it learns of the snapshot.
        core.options_mut().keep_in_log = setup.options.keep_in_log.max(covered - end);
        core.built(last);
        if purpose != Purpose::Routine {
            purge_before(core, end);
        }
        self.limit_catch_up(core, machine, setup);
    }

    /// Whether the snapshot is measured before it is written.
    fn needs_size(&self) -> bool {
        self.space != SnapshotSpace::Ample
    }

    /// Whether the next snapshot waits, [as in the main group](crate::state::replicated::snapshots::NodeSnapshots::is_postponed).
    ///
    /// All groups of the node may be waiting, and their snapshots may grow by all that the shared log holds. So its whole size counts.
    fn is_postponed(&self, machine: &ReplicaState, setup: &Setup) -> bool {
        let log = &setup.log;
        let awaits_replay = machine.audit().record().awaits_replay();
        awaits_replay && self.purpose != Purpose::Repair && log.has_space_for_snapshot(log.bytes() / 2, 0)
    }

    fn note_failure(&mut self, setup: &Setup, now: Time, error: StateErrorKind) {
        self.phase = BuildPhase::Idle;
        self.space = match error {
            // Only an attempt with a known size may use the reserve of the disk, so only its failure shows that the
            // snapshot does not fit.
            StateErrorKind::NoSpace if self.needs_size() => SnapshotSpace::Lacking,
            StateErrorKind::NoSpace => SnapshotSpace::Tight,
            _ => SnapshotSpace::Ample,
        };
        self.failures = self.failures.saturating_add(1);
        self.not_before = now + setup.backoff(self.failures);
    }

    /// Returns the purpose that the snapshot has served.
    fn note_success(&mut self, setup: &Setup, bytes: u64) -> Purpose {
        let is_tight = !setup.log.has_space_for_snapshot(bytes, 0);
        if self.spool_failures < SPOOL_FAILURES_MAX {
            let blames_spool = self.needs_size() && self.failures == 1 && !is_tight;
            self.spool_failures = if blames_spool { self.spool_failures + 1 } else { 0 };
        }

        self.phase = BuildPhase::Idle;
        self.space = if self.needs_size() && is_tight { SnapshotSpace::Tight } else { SnapshotSpace::Ample };
        self.failures = 0;
        std::mem::take(&mut self.purpose)
    }

    /// Gives up the entries for a peer that catches up, if they are several times the state, or fill the disk.
    fn limit_catch_up(&self, core: &mut Core, machine: &ReplicaState, setup: &Setup) {
        let Setup { log, limits, .. } = setup;
        let Some(leader) = core.leading() else { return };
        let is_kept = leader.peers().any(|(_, progress)| progress.needed_from().is_some());
        let bytes_max = self.bytes(machine).max(limits.log_bytes).saturating_mul(CATCH_UP_LOGS_MAX);
        if is_kept && log.bytes_of(core.id().since) > bytes_max.min(log.bytes_for_entries()) {
            core.purge(core.log().next_index());
        }
    }
}

fn purge_before(core: &mut Core, end: u64) {
    if let Some(last) = end.checked_sub(1) {
        core.purge_unneeded(last);
    }
}
