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

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_core::log::next_index;
use quorate_core::quorum::Quorum;
use quorate_core::{Membership, Mode};

use super::GroupReplica;
use crate::fleet::model::catalog::{CatalogCommand, CatalogMachine, GroupPlan};
use crate::fleet::model::entry::{EntryHeader, EntryKind, GroupMembership, LogId, ReplicaId};
use crate::fleet::runtime::context::DriverContext;
use crate::state::application::command::LogCommand;

/// Maximum entries by which a member may lag to count as ready for its vote.
const LAG_MAX: u64 = 1000;

/// The revision of the plan that a membership follows.
pub(super) struct FollowedPlan {
    /// The log id of the membership. `None` for the initial members.
    pub(super) members_at: Option<LogId>,
    pub(super) revision: u64,
}

impl GroupReplica {
    pub(crate) fn set_plan(&mut self, plan: Arc<GroupPlan>) {
        self.plan = Some(plan);
    }

    pub(super) fn note_followed(&mut self, members_at: Option<LogId>, revision: u64) {
        let committed = self.core.committed_membership().log_id;
        self.followed.retain(|followed| followed.members_at >= committed);
        self.followed.push(FollowedPlan { members_at, revision });
    }

    /// Whether a leader has work in [`follow_plan`](Self::follow_plan), now or later.
    pub(super) fn has_plan_work(&self) -> bool {
        let is_leaving = !self.core.effective_membership().membership.is_voter(self.core.id());
        is_leaving || self.machine.is_sealed() || self.plan.as_ref().is_some_and(|plan| plan.is_moving)
    }

    /// On a leader: takes the next step of a move, or of the removal of the group.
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
            self.step_down(context);
        }

        if let Some(plan) = self.plan.clone()
            && plan.is_moving
        {
            self.advance_move(context, &plan);
        }
    }

    /// Proposes the next membership, or reports that the move is complete.
    fn advance_move(&mut self, context: &DriverContext, plan: &GroupPlan) {
        let Some(current) = self.changeable_members() else { return };
        if current.plan > plan.revision {
            // The catalog of this node lags.
            return;
        }

        let next = self.next_members(context, plan, &current);
        if next != current {
            self.propose_members(context, next);
        } else if next.voters == [plan.replica_ids_of(&plan.placement.voters)] {
            self.report(context, CatalogCommand::Settle { group: self.group, revision: plan.revision });
        }
    }

    /// The current membership, once both it and an entry of this leader are committed.
    fn changeable_members(&self) -> Option<GroupMembership> {
        if self.core.is_changing() || self.core.uncommitted_first().is_some() {
            return None;
        }
        let effective = self.core.effective_membership();
        let followed = self.followed.iter().find(|followed| followed.members_at == effective.log_id);
        debug_assert!(
            followed.is_some() || self.failure.is_some(),
            "each membership in the log has its plan"
        );

        Some(GroupMembership {
            voters: effective.membership.configs().to_vec(),
            learners: effective.membership.learners().clone(),
            plan: followed?.revision,
        })
    }

    /// If the core refuses, a later turn tries again.
    fn propose_members(&mut self, context: &DriverContext, members: GroupMembership) {
        if let Ok(id) = self.core.propose_membership(context.now, members.membership(), None) {
            self.note_followed(Some(id), members.plan);
            self.unwritten.push_back(EntryHeader { id, kind: EntryKind::Members(members) }.entry(&[]));
        }
    }

    /// The next step towards the plan. The current members if there is none, or none yet.
    fn next_members(
        &self,
        context: &DriverContext,
        plan: &GroupPlan,
        current: &GroupMembership,
    ) -> GroupMembership {
        // First leave a joint configuration, and add the new members as learners.
        let voters = current.voters.last().cloned().unwrap_or_default();
        let uniform = with_voters(plan, vec![voters.clone()]);
        let wanted = plan.replica_ids_of(&plan.placement.voters);
        if uniform != *current || voters == wanted {
            return uniform;
        }

        let ready = |replica_id: &ReplicaId| self.is_ready(context, *replica_id);
        // A joint configuration takes effect when it is appended. Without a quorum of the new voters, the group could commit nothing
        // more, not even the way back.
        let may_change = wanted.difference(&voters).all(ready)
            && Membership::new(vec![wanted.clone()], []).is_quorum(Quorum::Write, ready);
        if may_change { with_voters(plan, vec![voters, wanted]) } else { uniform }
    }

    /// Whether a member responds, and has almost all entries.
    ///
    /// It must have the last membership, which is newer than the plan. Otherwise a learner that died just before its promotion was
    /// ordered would count, and the joint configuration could wait for it permanently.
    pub(super) fn is_ready(&self, context: &DriverContext, replica_id: ReplicaId) -> bool {
        if replica_id == self.replica_id() {
            return true;
        }
        let Some(leader) = self.core.leading() else { return false };
        let Some((_, progress)) = leader.peers().find(|(peer, _)| **peer == replica_id) else { return false };

        let members_at = self.core.effective_membership().log_id;
        let has_members = progress.matched().is_some_and(|matched| Some(*matched) >= members_at);
        let is_close = next_index(progress.matched()).saturating_add(LAG_MAX) >= self.core.log().next_index();
        let responds = self.is_recent(context.now, progress.acked_time());
        let hangs = context.links.health(replica_id.node).hangs;
        responds && !hangs && progress.mode() == Mode::Stream && has_members && is_close
    }

    /// Proposes a change to the catalog in the background, at most once in an election timeout.
    fn report(&mut self, context: &DriverContext, change: CatalogCommand) {
        if context.now < self.leading.report_at {
            return;
        }
        let within = self.core.options().election_timeout_max;
        let inner = context.inner.clone();
        self.leading.report_at = context.now + within;

        let Ok(command) = LogCommand::of::<CatalogMachine<()>>(&change, false) else { return };
        context.inner.local.lifecycle().spawn(async move {
            if let Err(error) = inner.propose(command, None, within).await {
                tracing::debug!(%error, ?change, "cannot report to the catalog; trying again");
            }
        });
    }
}

/// A membership with these sets of voters. All other replicas of the placement are its learners.
fn with_voters(plan: &GroupPlan, voters: Vec<BTreeSet<ReplicaId>>) -> GroupMembership {
    let mut learners = plan.replica_ids_of(&plan.placement.voters);
    learners.extend(plan.replica_ids_of(&plan.placement.learners));
    learners.retain(|replica_id| !voters.iter().any(|set| set.contains(replica_id)));
    GroupMembership { voters, learners, plan: plan.revision }
}
