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
use crate::fleet::model::failure::ReplicaFailure;
use crate::fleet::model::timer::GroupTimer;
use crate::fleet::model::types::GroupId;
use crate::fleet::model::wire::CallOutcome;
use crate::fleet::runtime::context::{APPEND_BYTES_MAX, DriverContext, JobResult};
use crate::fleet::runtime::skip::{blank, with_remedy};
use crate::fleet::store::replica_state::ReplicaState;
use crate::leadership::eligibility::stalls::APPLY_STALL_TIMEOUTS;
use quorate_host::HostDirectory;

/// Entries in one transaction while a state on disk replays its log.
const REPLAY_BATCH_ENTRIES: usize = 64;

impl GroupReplica {
    /// Gives the state machine its next job, if it has none.
    pub(super) fn work(&mut self, context: &mut DriverContext) {
        if self.is_loading() {
            return self.load(context);
        }
        self.request_checkpoint(context);
        if let Some(again) = self.apply_again.take_if(|again| again.0 <= context.now) {
            self.apply(context, again.1);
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

    /// Offers the leadership to another voter if the state stands still. Returns whether it does. A voter whose state stands still too
    /// declines, and reads pause during each attempt. So the pause before the next one doubles.
    pub(super) fn transfer_if_apply_stalls(&mut self, context: &DriverContext) -> bool {
        let now = context.now;
        if !self.apply_stalls_for(now, APPLY_STALL_TIMEOUTS) || now < self.next_transfer_at {
            return false;
        }
        self.next_transfer_at = now + now.since(self.busy_since.unwrap_or(now));
        self.transfer_leadership(context)
    }

    fn apply(&self, context: &mut DriverContext, last: LogId) {
        let (key, log, machine) = (self.key(), context.setup.log.clone(), self.machine.clone());
        let (group, plan) = (self.group, self.plan.clone().filter(|plan| plan.generation == self.generation));
        context.run(key, move || {
            let mut outcomes = Vec::new();
            let is_ahead =
                |plan: &Arc<GroupPlan>| plan.skipped.iter().any(|index| *index > machine.applied_index());
            let blanked = blank(&log, key, plan.filter(is_ahead), last.index).map_err(ReplicaFailure::from);
            match blanked
                .and_then(|()| apply_up_to(&log, key, group, &machine, last.index, Some(&mut outcomes)))
            {
                Ok(()) => Ok(JobResult::Applied { last, outcomes, is_complete: true }),
                Err(ReplicaFailure::Transient(cause)) => {
                    tracing::debug!(cause, "cannot read or store the entries to apply; trying again");
                    Ok(JobResult::Applied { last, outcomes, is_complete: false })
                }
                Err(failure) => Err(failure),
            }
        });
    }

    pub(super) fn applied(
        &mut self,
        context: &mut DriverContext,
        last: LogId,
        outcomes: Vec<(u64, CallOutcome)>,
        is_complete: bool,
    ) {
        if is_complete {
            self.busy_since = None;
            self.core.applied_to(last);
        } else {
            self.apply_again = Some(Box::new((context.now + self.core.options().heartbeat_interval, last)));
        }
        let is_over_quota =
            self.machine.on_disk().is_none() && self.quota_bytes() > context.setup.limits.group_bytes;
        if !outcomes.is_empty()
            && (is_over_quota
                || (self.snapshots.bytes > 0 || self.machine.on_disk().is_some())
                    && !context.setup.log.has_space())
        {
            // These commands may have made the state smaller. Only a new snapshot shows that, and gives the disk space back.
            self.compact();
        }
        if !outcomes.is_empty() {
            self.request_first_marker();
        }
        self.proposers.complete(context, outcomes);
    }

    pub(super) fn set_next_wake(&mut self, context: &DriverContext, next_wake: Option<GroupTimer>) {
        if std::mem::replace(&mut self.next_wake, next_wake) != next_wake {
            context.setup.timers.set(self.replica_id(), next_wake);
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
) -> Result<(), ReplicaFailure> {
    let mut next = next_index(machine.header().applied.as_ref());
    let batch = if machine.on_disk().is_some() { REPLAY_BATCH_ENTRIES } else { 1 };
    while next <= last {
        let entries = log.read(key, next..last.saturating_add(1), APPEND_BYTES_MAX)?;
        if entries.is_empty() {
            return Err(ReplicaFailure::Damage(format!("its log lacks the committed entry {next}")));
        }
        let applied = match &mut outcomes {
            Some(outcomes) => machine.apply(&entries, outcomes),
            // No caller waits for a replay, and all its responses together may not fit into memory.
            None => entries.chunks(batch).try_for_each(|batch| machine.apply(batch, &mut Vec::new())),
        };
        applied.map_err(|failure| match failure {
            ReplicaFailure::Fatal(cause) => with_remedy(cause, group, machine, &entries).into(),
            other => other,
        })?;
        next += entries.len() as u64;
    }
    Ok(machine.try_publish()?)
}
