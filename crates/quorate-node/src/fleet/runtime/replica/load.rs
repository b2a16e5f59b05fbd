//! Loads the state of a replica after a start, as its first job: reads the snapshot, and applies the committed entries again.
//!
//! The application's code may take any time for that, so the driver runs during the load. The core takes these entries for applied from
//! the beginning. The replica votes and stores entries, but it does not campaign, and shows its state to no reader or verifier. A stale
//! read would otherwise return an empty state.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_core::Time;
use quorate_core::log::next_index;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::Core;
use super::apply::apply_up_to;
use crate::fleet::model::types::GroupId;
use crate::fleet::runtime::context::{DriverContext, JobResult};
use crate::fleet::store::replica_state::ReplicaState;
use crate::state::application::error::StateError;
use crate::state::checks::audit::Audited as _;

/// The load of a replica's state. The default is a state that needs none.
#[derive(Default)]
pub(super) struct Loading {
    pending: Option<Box<PendingLoad>>,
}

/// A load that has not finished.
struct PendingLoad {
    /// The earliest time for the next attempt. `None` during an attempt.
    not_before: Option<Time>,
    /// Whether the snapshot is still to be read.
    needs_snapshot: Arc<AtomicBool>,
    progress: mpsc::Sender<()>,
    /// It ends with the replica, also if the job never returns.
    permit: Option<OwnedSemaphorePermit>,
}

impl Loading {
    /// Schedules the load of a replica that was just opened. `progress` gets a message when it succeeds, and is dropped when it ends.
    pub(super) fn schedule(core: &Core, machine: &ReplicaState, progress: &mpsc::Sender<()>) -> Self {
        let needs_snapshot = Arc::new(AtomicBool::new(core.snapshot() > machine.header().applied.as_ref()));
        let loading = PendingLoad {
            not_before: Some(Time::ZERO),
            needs_snapshot,
            progress: progress.clone(),
            permit: None,
        };
        Self { pending: core.applied().map(|_| Box::new(loading)) }
    }

    pub(super) fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// The index after the last entry that the state or its snapshot contains. During a load, the core is ahead of both.
    pub(super) fn applied_end(&self, core: &Core, machine: &ReplicaState) -> u64 {
        match self.pending {
            Some(_) => next_index(core.snapshot()).max(machine.audit().range().end),
            None => next_index(core.applied()),
        }
    }

    /// When a load that a transient error has interrupted is continued.
    pub(super) fn retry_at(&self, now: Time) -> Option<Time> {
        self.pending.as_ref()?.not_before.filter(|at| *at > now)
    }

    /// Starts the job, if it is due and it is this replica's turn.
    pub(super) fn start(
        &mut self,
        core: &Core,
        machine: &Arc<ReplicaState>,
        context: &mut DriverContext,
        group: GroupId,
    ) {
        let key = core.id().since;
        let Some(loading) = &mut self.pending else { return };
        let Some(&last) = core.applied() else { return };
        if loading.not_before.is_none_or(|at| context.now < at) {
            return;
        }
        let Some(permit) = context.loading.try_acquire(key) else { return };
        loading.not_before = None;
        loading.permit = Some(permit);

        let machine = machine.clone();
        let needs_snapshot = loading.needs_snapshot.clone();
        let log = context.setup.log.clone();
        let snapshots = context.setup.snapshots.clone();
        let load = move || {
            if needs_snapshot.load(Ordering::Relaxed) {
                let missing = || StateError::damaged("its snapshot is missing");
                let file = snapshots.reader(key)?.ok_or_else(missing)?;
                machine.note_space(machine.install_file(file))?;
                needs_snapshot.store(false, Ordering::Relaxed);
            }
            if let Some(disk) = machine.on_disk() {
                disk.show()?;
            }
            apply_up_to(&log, key, group, &machine, last.index, None)
        };
        context.run(key, move || Ok(JobResult::Loaded(load())));
    }

    /// Takes the result of the job. Returns whether the state is loaded now. An error stops the replica.
    pub(super) fn finish(
        &mut self,
        core: &Core,
        now: Time,
        group: GroupId,
        result: Result<(), StateError>,
    ) -> Result<bool, StateError> {
        debug_assert!(self.is_pending(), "R7: a state is loaded once");
        let Some(loading) = &mut self.pending else { return Ok(false) };
        loading.permit = None;
        match result {
            Ok(()) => {
                // An error means that a message waits already, or that the start has returned.
                let _ = loading.progress.try_send(());
                self.pending = None;
                Ok(true)
            }
            Err(error) if error.is_transient() => {
                tracing::debug!(group, cause = error.to_string(), "cannot load a state; trying again");
                loading.not_before = Some(now + core.options().election_timeout_min);
                Ok(false)
            }
            Err(failure) => Err(failure),
        }
    }
}
