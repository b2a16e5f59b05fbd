//! The status and the health problem of one replica. Both are computed on request, so an idle replica does no work for them.
//!
//! The driver asks within a step, which first replays the coalesced heartbeats. Otherwise a quiesced replica would seem to have no leader.

use quorate_core::Time;
use quorate_core::log::next_index;

use super::GroupReplica;
use super::calls::WAITING_MAX;
use crate::api::member::NodeId;
use crate::fleet::context::DriverContext;
use crate::fleet::types::{FleetStatus, GroupStatus, HealthProblem};

impl GroupReplica {
    /// Adds this replica to the counts, and returns what is wrong with it.
    pub(crate) fn count(
        &self,
        context: &mut DriverContext,
        status: &mut FleetStatus,
    ) -> Option<HealthProblem> {
        if self.leads() {
            let has_quorum = self.core.lease_is_valid(context.now);
            status.leading += 1;
            status.leading_without_quorum += usize::from(!has_quorum);
            status.under_replicated += usize::from(has_quorum && self.is_under_replicated(context.now));
        }
        status.without_leader += usize::from(self.leader(context.now).is_none());
        status.moving += usize::from(self.is_moving());
        status.resting += usize::from(self.is_quiesced(context));
        self.problem(context)
    }

    pub(crate) fn status(&self, context: &DriverContext) -> GroupStatus {
        let members = &self.core.effective_membership().membership;
        GroupStatus {
            id: self.group,
            generation: self.generation,
            leader: self.leader(context.now),
            term: self.core.vote().leader_id.term,
            voters: members.voters().iter().map(|replica_id| replica_id.node).collect(),
            learners: members.learners().iter().map(|replica_id| replica_id.node).collect(),
            is_moving: self.is_moving(),
            last_index: self.core.log().last().map(|id| id.index),
            committed: self.core.committed().map(|id| id.index),
            applied: self.core.applied().map(|id| id.index),
            log_bytes: context.setup.log.bytes_of(self.key()),
            snapshot_bytes: self.snapshots.bytes,
            deduplication_bytes: self.machine.deduplication_bytes(),
            // `Group::status` adds these, also for a replica that has stopped.
            skipped: Vec::new(),
            illness: self.problem(context),
        }
    }

    fn is_moving(&self) -> bool {
        self.plan.as_ref().is_some_and(|plan| plan.is_moving)
    }

    /// Whether `time` is less than one lease ago.
    pub(super) fn is_recent(&self, now: Time, time: Option<Time>) -> bool {
        time.is_some_and(|time| now < time + self.core.options().lease)
    }

    fn leader(&self, now: Time) -> Option<NodeId> {
        let is_there = self.core.lease_is_valid(now) || self.is_recent(now, self.core.leader_heard());
        self.core.leader().filter(|_| is_there).map(|replica_id| replica_id.node)
    }

    fn problem(&self, context: &DriverContext) -> Option<HealthProblem> {
        let now = context.now;
        let entries = next_index(self.core.committed()).saturating_sub(next_index(self.core.applied()));
        if self.leader(now).is_none() {
            Some(HealthProblem::NoLeader)
        } else if self.quota_bytes() > context.setup.limits.group_bytes {
            Some(HealthProblem::OverQuota)
        } else if let Some(node) = self.node_without_space(context) {
            Some(HealthProblem::NoSpace { node })
        } else if entries >= WAITING_MAX / 2
            || self.busy_since.is_some() && !self.is_recent(now, self.busy_since)
        {
            // The backlog is at least half of that at which a leader refuses commands, or one job of the state machine has lasted a lease.
            Some(HealthProblem::ApplyLags { entries })
        } else if self.next_wake.is_some_and(|timer| timer.is_overdue(context.inner.time.estimate())) {
            Some(HealthProblem::TimersOverdue)
        } else {
            self.member_away(now).map(|node| HealthProblem::MemberAway { node })
        }
    }

    fn is_under_replicated(&self, now: Time) -> bool {
        self.member_away(now).is_some() || self.peers.iter().any(|peer| peer.lacks_space)
    }

    /// On a leader: a member that does not respond.
    fn member_away(&self, now: Time) -> Option<NodeId> {
        let mut peers = self.core.leading()?.peers();
        peers
            .find(|(_, progress)| !self.is_recent(now, progress.acked_time()))
            .map(|(replica_id, _)| replica_id.node)
    }
}
