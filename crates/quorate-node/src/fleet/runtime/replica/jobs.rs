//! Schedules the jobs of a replica, and passes their results to its parts.
//!
//! The state machine has one job at a time: to load it, to install a snapshot, to freeze the state for one, or to apply committed entries.
//! A job runs on a worker's thread, so a slow state machine does not delay the driver.

use quorate_core::message::Ticket;

use super::GroupReplica;
use super::apply::start_apply;
use crate::fleet::model::entry::{LogId, ReplicaId};
use crate::fleet::model::wire::{CallOutcome, ReplicaResponse};
use crate::fleet::runtime::context::{DriverContext, JobResult, Setup};
use crate::state::application::error::StateError;
use crate::state::checks::audit::Audited as _;

impl GroupReplica {
    /// Gives the state machine its next job, if it has none.
    pub(super) fn start_next_job(&mut self, context: &mut DriverContext) {
        let now = context.now;
        if context.awaits_row_check {
            return context.loading.queue(self.key());
        }
        if self.loading.is_pending() {
            return self.loading.start(&self.core, &self.machine, context, self.group);
        }
        self.snapshots.request_checkpoint(
            &mut self.core,
            &self.machine,
            &mut context.checkpoints,
            now,
            self.group,
        );

        if let Some(last) = self.job.take_retry(now) {
            self.apply(context, last);
        }
        if let Some(since) = self.job.busy_since() {
            return self.snapshots.hold_build_permit(
                &mut context.builders,
                &context.setup,
                self.key(),
                since,
            );
        }

        if self.receiving.install(&mut self.core, &self.machine, &self.snapshots, context, self.group)
            || self.snapshots.freeze(&mut self.core, &self.machine, context)
        {
            self.job.begin(now);
        } else if let Some(apply) = self.core.next_apply() {
            self.job.begin(now);
            self.apply(context, apply.last);
        }
    }

    fn apply(&self, context: &mut DriverContext, last: LogId) {
        let plan = self.plan.clone().filter(|plan| plan.generation == self.generation);
        start_apply(&self.machine, context, self.group, self.key(), plan, last);
    }

    /// Takes the result of a job.
    pub(crate) fn finish_job(&mut self, context: &mut DriverContext, done: JobResult) {
        match done {
            JobResult::Loaded(result) => {
                match self.loading.finish(&self.core, context.now, self.group, result) {
                    Ok(true) => self.snapshots.request_first_marker(&mut self.core, &self.machine),
                    Ok(false) => {}
                    Err(failure) => self.fail(failure),
                }
            }
            JobResult::Applied { last, outcomes, is_complete } => {
                self.applied(context, last, outcomes, is_complete)
            }
            JobResult::ReadFailed { peer, ticket, first, failure } => {
                self.read_failed(context, peer, ticket, first, failure)
            }
            JobResult::Read { peer, append, entries } => self.send_entries(context, peer, &append, entries),
            JobResult::Frozen(snapshot) => {
                self.job.end();
                self.snapshots.build(&self.machine, context, self.group, self.key(), *snapshot);
            }
            JobResult::Built(built) => {
                let DriverContext { setup, counters, now, .. } = context;
                self.snapshots.built(&mut self.core, &self.machine, setup, counters, *now, built);
            }
            JobResult::Opened { ticket, session, snapshot } => {
                let DriverContext { links, counters, .. } = context;
                self.leading.begin_snapshot_transfer(&self.core, links, counters, ticket, session, *snapshot);
            }
            JobResult::Installed(bytes) => self.installed(context, bytes),
            JobResult::Failed(failure) => self.fail(failure),
            JobResult::Checkpoint(_)
            | JobResult::SlotsDestroyed
            | JobResult::DeletionFailed
            | JobResult::Nothing => debug_assert!(false, "the driver takes the results of its own jobs"),
        }
    }

    /// Takes the result of the job that applies entries, and sends the outcomes to the proposers.
    fn applied(
        &mut self,
        context: &mut DriverContext,
        last: LogId,
        outcomes: Vec<(u64, CallOutcome)>,
        is_complete: bool,
    ) {
        self.job.end_apply(&mut self.core, &context.main.local, context.now, last, is_complete);
        if !outcomes.is_empty() {
            self.snapshots.compact_if_short_of_space(&mut self.core, &self.machine, &context.setup);
            self.snapshots.request_first_marker(&mut self.core, &self.machine);
        }
        self.proposers.complete(&mut context.links, &mut context.window, outcomes);
    }

    fn installed(&mut self, context: &mut DriverContext, bytes: Result<u64, StateError>) {
        self.job.end();
        let result = self.receiving.installed(
            &mut self.core,
            &mut self.snapshots,
            &mut self.responses,
            &mut context.links,
            &mut context.counters,
            bytes,
        );
        if let Err(failure) = result {
            self.fail(failure);
        }
    }

    /// Handles entries from the index `first` on, or with `None` a snapshot, that could not be read for a peer.
    fn read_failed(
        &mut self,
        context: &DriverContext,
        peer: ReplicaId,
        ticket: Ticket,
        first: Option<u64>,
        failure: StateError,
    ) {
        self.leading.pause(
            &mut self.core,
            &context.setup,
            context.now,
            peer,
            &ticket,
            &ReplicaResponse::Refused,
        );
        let cause = failure.to_string();
        if failure.is_transient() {
            tracing::debug!(group = self.group, cause, "cannot read for a peer; trying again");
        } else if failure.is_damage() {
            self.repair(first, cause);
        } else {
            self.fail(failure);
        }
    }

    /// Handles damage in the log from the index `first` on, or with `None` in the snapshot.
    ///
    /// The state in memory is intact. A new snapshot of it replaces the old one, and the entries that it has applied. A state on
    /// disk is its own snapshot, so it can replace only entries.
    pub(crate) fn repair(&mut self, first: Option<u64>, cause: String) {
        let is_replaceable = match first {
            Some(first) => self.has_applied(first),
            None => !self.machine.is_on_disk(),
        };
        if !is_replaceable {
            return self.fail(StateError::damaged(cause));
        }
        self.snapshots.repair(&mut self.core, self.group, first, cause);
    }

    /// See [`Snapshots::compact`](super::snapshot_building::Snapshots::compact).
    pub(crate) fn compact(&mut self, setup: &Setup) {
        self.snapshots.compact(&mut self.core, &self.machine, setup);
    }

    /// See [`Retention::review`](super::retention::Retention::review).
    pub(crate) fn review_retention(&mut self, setup: &Setup) {
        self.snapshots.review_retention(&self.core, &self.machine, setup);
    }
}
