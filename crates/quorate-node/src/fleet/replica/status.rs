//! How a replica is. Computed when somebody asks.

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
        shared: &mut DriverContext,
        status: &mut FleetStatus,
    ) -> Option<HealthProblem> {
        if self.leads() {
            let has_quorum = self.core.lease_is_valid(shared.now);
            status.leading += 1;
            status.leading_without_quorum += usize::from(!has_quorum);
            status.under_replicated += usize::from(has_quorum && self.lacks_copy(shared.now));
        }
        status.without_leader += usize::from(self.leader(shared.now).is_none());
        status.moving += usize::from(self.is_moving());
        status.resting += usize::from(self.is_resting(shared));
        self.illness(shared)
    }

    pub(crate) fn status(&self, shared: &DriverContext) -> GroupStatus {
        let members = &self.core.effective_membership().membership;
        GroupStatus {
            id: self.group,
            generation: self.generation,
            leader: self.leader(shared.now),
            term: self.core.vote().leader_id.term,
            voters: members.voters().iter().map(|seat| seat.node).collect(),
            learners: members.learners().iter().map(|seat| seat.node).collect(),
            is_moving: self.is_moving(),
            last_index: self.core.log().last().map(|id| id.index),
            committed: self.core.committed().map(|id| id.index),
            applied: self.core.applied().map(|id| id.index),
            log_bytes: shared.setup.log.bytes_of(self.key()),
            snapshot_bytes: self.snapshots.bytes,
            illness: self.illness(shared),
        }
    }

    fn is_moving(&self) -> bool {
        self.plan.as_ref().is_some_and(|plan| plan.is_moving)
    }

    pub(super) fn is_recent(&self, now: Time, time: Option<Time>) -> bool {
        time.is_some_and(|time| now < time + self.core.options().lease)
    }

    fn leader(&self, now: Time) -> Option<NodeId> {
        let is_there = self.core.lease_is_valid(now) || self.is_recent(now, self.core.leader_heard());
        self.core.leader().filter(|_| is_there).map(|seat| seat.node)
    }

    fn illness(&self, shared: &DriverContext) -> Option<HealthProblem> {
        let now = shared.now;
        let entries = next_index(self.core.committed()).saturating_sub(next_index(self.core.applied()));
        if self.leader(now).is_none() {
            Some(HealthProblem::NoLeader)
        } else if self.snapshots.bytes > shared.setup.limits.group_bytes {
            Some(HealthProblem::OverQuota)
        } else if let Some(node) = self.node_without_space(shared) {
            Some(HealthProblem::NoSpace { node })
        } else if entries >= WAITING_MAX / 2
            || self.busy_since.is_some() && !self.is_recent(now, self.busy_since)
        {
            Some(HealthProblem::ApplyLags { entries })
        } else {
            self.member_away(now).map(|node| HealthProblem::MemberAway { node })
        }
    }

    fn lacks_copy(&self, now: Time) -> bool {
        self.member_away(now).is_some() || self.peers.iter().any(|peer| peer.lacks_space)
    }

    /// On a leader: a member that does not respond.
    fn member_away(&self, now: Time) -> Option<NodeId> {
        let mut peers = self.core.leading()?.peers();
        peers.find(|(_, progress)| !self.is_recent(now, progress.acked_time())).map(|(seat, _)| seat.node)
    }
}
