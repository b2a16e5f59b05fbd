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

use super::GroupReplica;
use super::apply::apply_up_to;
use crate::fleet::runtime::context::{DriverContext, JobResult};
use crate::state::application::error::StateError;
use crate::state::checks::audit::Audited as _;

/// A load that has not finished.
pub(super) struct Loading {
    /// The earliest time for the next attempt. `None` during an attempt.
    not_before: Option<Time>,
    /// Whether the snapshot is still to be read.
    needs_snapshot: Arc<AtomicBool>,
    progress: mpsc::Sender<()>,
    /// It ends with the replica, also if the job never returns.
    permit: Option<OwnedSemaphorePermit>,
}

impl GroupReplica {
    /// Schedules the load of a replica that was just opened. `progress` gets a message when it succeeds, and is dropped when it ends.
    pub(super) fn schedule_load(&mut self, progress: &mpsc::Sender<()>) {
        let needs_snapshot =
            Arc::new(AtomicBool::new(self.core.snapshot() > self.machine.header().applied.as_ref()));
        let loading = Loading {
            not_before: Some(Time::ZERO),
            needs_snapshot,
            progress: progress.clone(),
            permit: None,
        };
        self.loading = self.core.applied().map(|_| Box::new(loading));
    }

    pub(crate) fn is_loading(&self) -> bool {
        self.loading.is_some()
    }

    /// The index after the last entry that the state or its snapshot contains. During a load, the core is ahead of both.
    pub(super) fn applied_end(&self) -> u64 {
        match self.loading {
            Some(_) => next_index(self.core.snapshot()).max(self.machine.audit().range().end),
            None => next_index(self.core.applied()),
        }
    }

    /// When a load that a transient error has interrupted is continued.
    pub(super) fn load_retry_at(&self, now: Time) -> Option<Time> {
        self.loading.as_ref()?.not_before.filter(|at| *at > now)
    }

    /// Starts the job, if it is due and it is this replica's turn.
    pub(super) fn load(&mut self, context: &mut DriverContext) {
        let key = self.key();
        let group = self.group;
        let Some(loading) = &mut self.loading else { return };
        let Some(&last) = self.core.applied() else { return };
        if loading.not_before.is_none_or(|at| context.now < at) {
            return;
        }
        let Some(permit) = context.loading.try_acquire(key) else { return };
        loading.not_before = None;
        loading.permit = Some(permit);

        let machine = self.machine.clone();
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

    pub(super) fn loaded(&mut self, now: Time, result: Result<(), StateError>) {
        debug_assert!(self.is_loading(), "R7: a state is loaded once");
        let Some(loading) = &mut self.loading else { return };
        loading.permit = None;
        match result {
            Ok(()) => {
                // An error means that a message waits already, or that the start has returned.
                let _ = loading.progress.try_send(());
                self.loading = None;
                self.request_first_marker();
            }
            Err(error) if error.is_transient() => {
                tracing::debug!(
                    group = self.group,
                    cause = error.to_string(),
                    "cannot load a state; trying again"
                );
                loading.not_before = Some(now + self.core.options().election_timeout_min);
            }
            Err(failure) => self.fail(failure),
        }
    }
}
