//! Applies committed entries to the state machine of a replica, and records whether that state machine is busy.

use std::sync::Arc;

use quorate_core::Time;
use quorate_core::log::next_index;

use super::Core;
use crate::cluster::local_member::LocalMember;
use crate::fleet::model::catalog::GroupPlan;
use crate::fleet::model::entry::{Key, LogId};
use crate::fleet::model::types::GroupId;
use crate::fleet::model::wire::CallOutcome;
use crate::fleet::runtime::context::{APPEND_BYTES_MAX, DriverContext, JobResult};
use crate::fleet::runtime::skip::{blank, with_remedy};
use crate::fleet::store::replica_state::ReplicaState;
use crate::state::application::error::StateError;
use quorate_host::HostDirectory;

/// Entries in one transaction while a state on disk replays its log.
const REPLAY_BATCH_ENTRIES: usize = 64;

/// The job that runs on the state machine, unless that job is the load. It applies entries, installs a snapshot, or freezes the state.
#[derive(Default)]
pub(super) struct MachineJob {
    /// The start time. `None` without a job.
    busy_since: Option<Time>,
    retry: Option<Box<ApplyRetry>>,
}

/// A job that a transient error has interrupted. The state machine counts as busy until the job is complete.
struct ApplyRetry {
    at: Time,
    /// The last entry to apply.
    last: LogId,
}

impl MachineJob {
    pub(super) fn busy_since(&self) -> Option<Time> {
        self.busy_since
    }

    /// Whether one job of the state machine has lasted for this number of election timeouts.
    pub(super) fn stalls_for(&self, core: &Core, now: Time, timeouts: u32) -> bool {
        let time = core.options().election_timeout_max.saturating_mul(timeouts);
        self.busy_since.is_some_and(|since| now >= since + time)
    }

    pub(super) fn begin(&mut self, now: Time) {
        self.busy_since = Some(now);
    }

    /// Ends a job that has installed a snapshot, or frozen the state.
    pub(super) fn end(&mut self) {
        self.busy_since = None;
    }

    /// Ends a job that has applied the entries up to `last`. If it is not complete, schedules its retry instead.
    pub(super) fn end_apply(
        &mut self,
        core: &mut Core,
        local: &LocalMember,
        now: Time,
        last: LogId,
        is_complete: bool,
    ) {
        debug_assert!(self.busy_since.is_some(), "R7: only a job applies entries");
        if is_complete {
            if let Some(since) = self.busy_since.take() {
                local.state().applies.record(now.since(since));
            }
            core.applied_to(last);
        } else {
            let at = now + core.options().heartbeat_interval;
            self.retry = Some(Box::new(ApplyRetry { at, last }));
        }
    }

    pub(super) fn retry_at(&self) -> Option<Time> {
        self.retry.as_ref().map(|retry| retry.at)
    }

    /// The last entry to apply, if a retry is due.
    pub(super) fn take_retry(&mut self, now: Time) -> Option<LogId> {
        self.retry.take_if(|retry| retry.at <= now).map(|retry| retry.last)
    }
}

/// Starts the job that applies the entries up to `last`. The `plan` names the entries to skip.
pub(super) fn start_apply(
    machine: &Arc<ReplicaState>,
    context: &mut DriverContext,
    group: GroupId,
    key: Key,
    plan: Option<Arc<GroupPlan>>,
    last: LogId,
) {
    let log = context.setup.log.clone();
    let machine = machine.clone();

    context.run(key, move || {
        let mut outcomes = Vec::new();
        let is_ahead =
            |plan: &Arc<GroupPlan>| plan.skipped.iter().any(|index| *index > machine.applied_index());
        let blanked = blank(&log, key, plan.filter(is_ahead), last.index).map_err(StateError::from);
        let applied =
            blanked.and_then(|()| apply_up_to(&log, key, group, &machine, last.index, Some(&mut outcomes)));

        match applied {
            Ok(()) => Ok(JobResult::Applied { last, outcomes, is_complete: true }),
            Err(error) if error.is_transient() => {
                tracing::debug!(
                    cause = error.to_string(),
                    "cannot read or store the entries to apply; trying again"
                );
                Ok(JobResult::Applied { last, outcomes, is_complete: false })
            }
            Err(failure) => Err(failure),
        }
    });
}

/// Applies the entries that the state lacks, up to the index `last`. Blocks.
pub(super) fn apply_up_to(
    log: &quorate_log::shared::SharedLog<HostDirectory>,
    key: Key,
    group: GroupId,
    machine: &ReplicaState,
    last: u64,
    mut outcomes: Option<&mut Vec<(u64, CallOutcome)>>,
) -> Result<(), StateError> {
    let mut next = next_index(machine.header().applied.as_ref());
    let batch = if machine.on_disk().is_some() { REPLAY_BATCH_ENTRIES } else { 1 };
    while next <= last {
        let entries = log.read(key, next..last.saturating_add(1), APPEND_BYTES_MAX)?;
        if entries.is_empty() {
            return Err(StateError::damaged(format!("its log lacks the committed entry {next}")));
        }

        let applied = match &mut outcomes {
            Some(outcomes) => machine.apply(&entries, outcomes),
            // No caller waits for a replay, and all its responses together may not fit into memory.
            None => entries.chunks(batch).try_for_each(|batch| machine.apply(batch, &mut Vec::new())),
        };
        applied.map_err(|error| with_remedy(error, group, machine, &entries))?;
        next += entries.len() as u64;
    }
    machine.try_publish()
}
