//! Schedules the jobs of a replica's state machine: to load it, to install a snapshot, to freeze the state for one, or to apply
//! committed entries.
//!
//! A replica has one such job at a time. It runs on a worker's thread, so a slow state machine does not delay the driver.

use std::sync::Arc;

use quorate_core::Time;
use quorate_core::log::next_index;

use super::GroupReplica;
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

/// A job that a transient error has interrupted. The state machine counts as busy until the job is complete.
pub(super) struct ApplyRetry {
    pub(super) at: Time,
    /// The last entry to apply.
    last: LogId,
}

impl GroupReplica {
    /// Gives the state machine its next job, if it has none.
    pub(super) fn start_next_job(&mut self, context: &mut DriverContext) {
        if self.is_loading() {
            return self.load(context);
        }
        self.request_checkpoint(context);

        if let Some(retry) = self.apply_retry.take_if(|retry| retry.at <= context.now) {
            self.apply(context, retry.last);
        }
        if let Some(since) = self.busy_since {
            return self.hold_build_permit(context, since);
        }

        if self.install(context) || self.freeze(context) {
            self.busy_since = Some(context.now);
        } else if let Some(apply) = self.core.next_apply() {
            self.busy_since = Some(context.now);
            self.apply(context, apply.last);
        }
    }

    /// Whether one job of the state machine has lasted for this number of election timeouts.
    pub(super) fn apply_stalls_for(&self, now: Time, timeouts: u32) -> bool {
        let time = self.core.options().election_timeout_max.saturating_mul(timeouts);
        self.busy_since.is_some_and(|since| now >= since + time)
    }

    /// Starts the job that applies the entries up to `last`.
    fn apply(&self, context: &mut DriverContext, last: LogId) {
        let key = self.key();
        let log = context.setup.log.clone();
        let machine = self.machine.clone();
        let group = self.group;
        let plan = self.plan.clone().filter(|plan| plan.generation == self.generation);

        context.run(key, move || {
            let mut outcomes = Vec::new();
            let is_ahead =
                |plan: &Arc<GroupPlan>| plan.skipped.iter().any(|index| *index > machine.applied_index());
            let blanked = blank(&log, key, plan.filter(is_ahead), last.index).map_err(StateError::from);
            let applied = blanked
                .and_then(|()| apply_up_to(&log, key, group, &machine, last.index, Some(&mut outcomes)));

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

    /// Takes the result of that job, and sends the outcomes to the proposers.
    pub(super) fn applied(
        &mut self,
        context: &mut DriverContext,
        last: LogId,
        outcomes: Vec<(u64, CallOutcome)>,
        is_complete: bool,
    ) {
        debug_assert!(self.busy_since.is_some(), "R7: only a job applies entries");
        if is_complete {
            if let Some(since) = self.busy_since.take() {
                context.inner.local.state().applies.record(context.now.since(since));
            }
            self.core.applied_to(last);
        } else {
            let at = context.now + self.core.options().heartbeat_interval;
            self.apply_retry = Some(Box::new(ApplyRetry { at, last }));
        }

        if !outcomes.is_empty() {
            self.compact_if_short_of_space(context);
            self.request_first_marker();
        }
        self.leading.proposers.complete(context, outcomes);
    }

    /// Commands may have made the state smaller. Only a new snapshot shows that, and gives the disk space back.
    fn compact_if_short_of_space(&mut self, context: &DriverContext) {
        let is_on_disk = self.machine.on_disk().is_some();
        let is_over_quota = !is_on_disk && self.quota_bytes() > context.setup.limits.group_bytes;
        let occupies_disk = is_on_disk || self.snapshot_file_bytes > 0;
        if is_over_quota || occupies_disk && !context.setup.log.has_space() {
            self.compact(&context.setup);
        }
    }

    pub(crate) fn has_applied(&self, index: u64) -> bool {
        index < self.applied_end()
    }

    /// Drops the stored responses that no caller has asked for since several calls of this. See [`ReplicaState::expire_responses`].
    pub(crate) fn expire_responses(&self) {
        self.machine.expire_responses();
    }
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
