//! Moves: a leader changes the membership of its group to the placement in the catalog, and reports when that is committed.
//!
//! New members first catch up as learners. As voters, they could block commits until they have received a snapshot. Then the voters change
//! through a joint configuration. Each step is computed from the plan, the current membership and the progress of the members. So any later
//! leader can continue a move, and a new placement can replace it at any point.
//!
//! The catalog keeps the old replicas until the leader reports [`CatalogCommand::Settle`] for the newest revision of the plan. In a move
//! from {A, B, C} to {A, D, E}, the joint configuration needs a majority of the old voters. If B and C were deleted when the move begins,
//! or on the late report of an earlier move, the group would lose its quorum permanently.
//!
//! Each membership names the revision of the plan that it follows, and a leader whose catalog is older changes nothing. Suppose that a move
//! to {A, D, E} is replaced by one back to {A, B, C}, which settles. Then A is elected while the catalogs of A, D and E still have the
//! first move. Without the rule, A would make D and E voters, and their nodes would delete them as soon as their catalogs catch up.

use std::sync::Arc;

use quorate_core::log::next_index;
use quorate_core::quorum::Quorum;
use quorate_core::{Membership, Mode, VoterAttributes};

use super::GroupReplica;
use crate::fleet::model::catalog::{CatalogCommand, CatalogMachine, GroupPlan};
use crate::fleet::model::entry::{EntryHeader, EntryKind, GroupMembership, LogId, ReplicaId};
use crate::fleet::runtime::context::DriverContext;
use crate::state::application::command::LogCommand;

/// Maximum entries by which a member may lag to count as ready for its vote.
const LAG_MAX: u64 = 1000;

impl GroupReplica {
    pub(crate) fn set_plan(&mut self, plan: Arc<GroupPlan>) {
        self.plan = Some(plan);
    }

    /// Gives the preferred voter a priority, but only in the leader's core. Followers that knew of it would wait longer before they
    /// campaign, even if that voter is dead.
    pub(super) fn set_preference(&mut self, context: &DriverContext) {
        let plan = self.plan.as_ref().filter(|_| self.core.leading().is_some());
        let preferred = plan.and_then(|plan| plan.replica_id(plan.placement.preferred?));
        let other = preferred
            .filter(|replica_id| replica_id != self.core.id() && context.links.can_lead(replica_id.node));
        self.core.set_voter_attributes(
            other.map(|replica_id| (replica_id, VoterAttributes { log_only: false, priority: 1 })),
        );
    }

    pub(super) fn note_followed(&mut self, members_at: Option<LogId>, plan: u64) {
        let committed = self.core.committed_membership().log_id;
        self.followed.retain(|(id, _)| *id >= committed);
        self.followed.push((members_at, plan));
    }

    /// Whether a leader has work in [`follow_plan`](Self::follow_plan), now or later.
    pub(super) fn has_plan_work(&self) -> bool {
        let is_leaving = !self.core.effective_membership().membership.is_voter(self.core.id());
        is_leaving || self.machine.is_sealed() || self.plan.as_ref().is_some_and(|plan| plan.is_moving)
    }

    pub(super) fn follow_plan(&mut self, context: &mut DriverContext) {
        if self.core.leading().is_none() {
            return;
        }
        if self.machine.is_sealed() {
            // The caller that sealed the group may be gone.
            return self
                .report(context, CatalogCommand::Remove { group: self.group, generation: self.generation });
        }
        // The core lets a leader that has become a learner go on leading.
        let learners = self.core.effective_membership().membership.learners();
        if learners.contains(self.core.id()) && !self.core.is_changing() {
            self.transfer_leadership(context);
        }
        let Some(plan) = self.plan.clone().filter(|plan| plan.is_moving) else { return };
        let effective = self.core.effective_membership().clone();
        let Some(&(_, followed)) = self.followed.iter().find(|(id, _)| *id == effective.log_id) else {
            return;
        };
        if followed > plan.revision || self.core.is_changing() || self.core.uncommitted_first().is_some() {
            return;
        }
        let (voters, learners) =
            (effective.membership.configs().to_vec(), effective.membership.learners().clone());
        let current = GroupMembership { voters, learners, plan: followed };
        let next = self.next_members(context, &plan, &current);
        if next != current {
            if let Ok(id) = self.core.propose_membership(context.now, next.membership(), None) {
                self.note_followed(Some(id), next.plan);
                self.unwritten.push_back(EntryHeader { id, kind: EntryKind::Members(next) }.entry(&[]));
            }
        } else if next.voters == [plan.replica_ids_of(&plan.placement.voters)] {
            self.report(context, CatalogCommand::Settle { group: self.group, revision: plan.revision });
        }
    }

    /// The next step towards the plan. The current members if there is none, or none yet.
    fn next_members(
        &self,
        context: &DriverContext,
        plan: &GroupPlan,
        current: &GroupMembership,
    ) -> GroupMembership {
        let wanted = plan.replica_ids_of(&plan.placement.voters);
        let with_voters = |voters: Vec<_>| {
            let all = wanted.iter().copied().chain(plan.replica_ids_of(&plan.placement.learners));
            let learners =
                all.filter(|replica_id| !voters.iter().flatten().any(|voter| voter == replica_id)).collect();
            GroupMembership { voters, learners, plan: plan.revision }
        };
        let voters = current.voters.last().cloned().unwrap_or_default();
        let uniform = with_voters(vec![voters.clone()]);
        let ready = |replica_id: &ReplicaId| self.is_ready(context, *replica_id);
        // A joint configuration takes effect when it is appended. Without a quorum of the new voters, the group could commit nothing
        // more, not even the way back.
        let may_change = wanted.difference(&voters).all(ready)
            && Membership::new(vec![wanted.clone()], []).is_quorum(Quorum::Write, ready);
        if uniform == *current && voters != wanted && may_change {
            return with_voters(vec![voters, wanted.clone()]);
        }
        uniform
    }

    /// Whether a member responds, and has almost all entries.
    ///
    /// It must have the last membership, which is newer than the plan. Otherwise a learner that died just before its promotion was
    /// ordered would count, and the joint configuration could wait for it permanently.
    fn is_ready(&self, context: &DriverContext, replica_id: ReplicaId) -> bool {
        let members_at = self.core.effective_membership().log_id;
        let mut peers = self.core.leading().into_iter().flat_map(|leader| leader.peers());
        replica_id == self.replica_id()
            || peers.any(|(peer, progress)| {
                *peer == replica_id
                    && !context.links.health(peer.node).hangs
                    && progress.mode() == Mode::Stream
                    && progress.matched().is_some_and(|matched| Some(*matched) >= members_at)
                    && next_index(progress.matched()).saturating_add(LAG_MAX) >= self.core.log().next_index()
                    && progress
                        .acked_time()
                        .is_some_and(|acked| context.now < acked + self.core.options().lease)
            })
    }

    /// Proposes a change to the catalog in the background, at most once in an election timeout.
    fn report(&mut self, context: &DriverContext, change: CatalogCommand) {
        if context.now < self.report_at {
            return;
        }
        let (within, inner) = (self.core.options().election_timeout_max, context.inner.clone());
        self.report_at = context.now + within;
        let Ok(command) = LogCommand::of::<CatalogMachine<()>>(&change, false) else { return };
        context.inner.local.lifecycle().spawn(async move {
            if let Err(error) = inner.propose(command, None, within).await {
                tracing::debug!(%error, ?change, "cannot report to the catalog; trying again");
            }
        });
    }

    /// Transfers the leadership to a ready voter, preferably a healthy one with the longest log. Returns whether a transfer is in
    /// progress.
    pub(crate) fn transfer_leadership(&mut self, context: &DriverContext) -> bool {
        self.transfer_except(context, &[]).is_some()
    }

    /// The same without some voters. Returns the target of the transfer in progress.
    pub(super) fn transfer_except(
        &mut self,
        context: &DriverContext,
        excluded: &[ReplicaId],
    ) -> Option<ReplicaId> {
        let leader = self.core.leading()?;
        if let Some(target) = leader.transferring_to() {
            return Some(*target);
        }
        let members = &self.core.effective_membership().membership;
        let ready = leader
            .peers()
            .filter(|(replica_id, _)| !excluded.contains(replica_id))
            .filter(|(replica_id, _)| members.is_voter(replica_id) && self.is_ready(context, **replica_id));
        // Among equals, the groups spread over the nodes.
        let spread =
            |replica_id: &ReplicaId| (replica_id.node ^ self.generation).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let best = ready.max_by_key(|(replica_id, progress)| {
            (context.links.can_lead(replica_id.node), next_index(progress.matched()), spread(replica_id))
        });
        let target = *best?.0;
        self.core.transfer(context.now, target);
        Some(target)
    }
}
