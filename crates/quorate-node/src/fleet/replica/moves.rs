//! A leader brings its group to the placement in the catalog, and tells the catalog when that is committed.
//!
//! New members first catch up as learners. Then the voters change through a joint configuration. The catalog deletes the replicas that
//! have left only after the report, so a move can be interrupted anywhere, or be replaced by another one.
//!
//! Each membership names the revision of the plan that it follows, and a leader whose catalog is older changes nothing. Otherwise it
//! could go back to an earlier placement, whose replicas are deleted.

use std::sync::Arc;

use quorate_core::log::next_index;
use quorate_core::{Mode, VoterAttributes};

use super::GroupReplica;
use crate::fleet::catalog::{CatalogCommand, CatalogMachine, GroupPlan};
use crate::fleet::context::DriverContext;
use crate::fleet::entry::{EntryHeader, EntryKind, GroupMembership, LogId, ReplicaId};
use crate::state::command::LogCommand;

/// Maximum entries by which a member may lag to count as ready for its vote.
const LAG_MAX: u64 = 1000;

impl GroupReplica {
    pub(crate) fn set_plan(&mut self, plan: Arc<GroupPlan>) {
        self.plan = Some(plan);
        self.set_preference();
    }

    /// Only the leader knows whom the plan prefers. Followers would wait longer before they campaign, also if that voter is dead.
    pub(super) fn set_preference(&mut self) {
        let plan = self.plan.as_ref().filter(|_| self.core.leading().is_some());
        let preferred = plan.and_then(|plan| plan.seat(plan.placement.preferred?));
        let other = preferred.filter(|seat| seat != self.core.id());
        self.core
            .set_voter_attributes(other.map(|seat| (seat, VoterAttributes { log_only: false, priority: 1 })));
    }

    pub(super) fn note_followed(&mut self, members_at: Option<LogId>, plan: u64) {
        let committed = self.core.committed_membership().log_id;
        self.followed.retain(|(id, _)| *id >= committed);
        self.followed.push((members_at, plan));
    }

    /// Whether a leader has work in [`follow_plan`](Self::follow_plan), now or later.
    pub(super) fn has_business(&self) -> bool {
        let is_leaving = !self.core.effective_membership().membership.is_voter(self.core.id());
        is_leaving || self.machine.is_sealed() || self.plan.as_ref().is_some_and(|plan| plan.is_moving)
    }

    pub(super) fn follow_plan(&mut self, shared: &mut DriverContext) {
        if self.core.leading().is_none() {
            return;
        }
        if self.machine.is_sealed() {
            // The caller that sealed the group may be gone.
            return self
                .report(shared, CatalogCommand::Remove { group: self.group, generation: self.generation });
        }
        // The core lets a leader that has become a learner go on leading.
        let learners = self.core.effective_membership().membership.learners();
        if learners.contains(self.core.id()) && !self.core.is_changing() {
            self.hand_over(shared);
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
        let next = self.next_members(shared, &plan, &current);
        if next != current {
            if let Ok(id) = self.core.propose_membership(shared.now, next.membership(), None) {
                self.note_followed(Some(id), next.plan);
                self.unwritten.push_back(EntryHeader { id, kind: EntryKind::Members(next) }.entry(&[]));
            }
        } else if next.voters == [plan.seats_of(&plan.placement.voters)] {
            self.report(shared, CatalogCommand::Settle { group: self.group, revision: plan.revision });
        }
    }

    /// The next step towards the plan. The current members if there is none, or none yet.
    fn next_members(
        &self,
        shared: &DriverContext,
        plan: &GroupPlan,
        current: &GroupMembership,
    ) -> GroupMembership {
        let wanted = plan.seats_of(&plan.placement.voters);
        let with_voters = |voters: Vec<_>| {
            let all = wanted.iter().copied().chain(plan.seats_of(&plan.placement.learners));
            let learners = all.filter(|seat| !voters.iter().flatten().any(|voter| voter == seat)).collect();
            GroupMembership { voters, learners, plan: plan.revision }
        };
        let voters = current.voters.last().cloned().unwrap_or_default();
        let uniform = with_voters(vec![voters.clone()]);
        let ready = |seat: &&ReplicaId| self.is_ready(shared, **seat);
        let may_change = wanted.difference(&voters).all(|seat| ready(&seat))
            && wanted.iter().filter(ready).count() > wanted.len() / 2;
        if uniform == *current && voters != wanted && may_change {
            return with_voters(vec![voters, wanted.clone()]);
        }
        uniform
    }

    /// Whether a member responds, and has almost all entries.
    ///
    /// It must have the last membership, which is newer than the plan. Otherwise a learner that died just before its promotion was
    /// ordered would count, and the joint configuration could wait for it permanently.
    fn is_ready(&self, shared: &DriverContext, seat: ReplicaId) -> bool {
        let members_at = self.core.effective_membership().log_id;
        let mut peers = self.core.leading().into_iter().flat_map(|leader| leader.peers());
        seat == self.seat()
            || peers.any(|(peer, progress)| {
                *peer == seat
                    && progress.mode() == Mode::Stream
                    && progress.matched().is_some_and(|matched| Some(*matched) >= members_at)
                    && next_index(progress.matched()).saturating_add(LAG_MAX) >= self.core.log().next_index()
                    && progress
                        .acked_time()
                        .is_some_and(|acked| shared.now < acked + self.core.options().lease)
            })
    }

    /// Proposes a change to the catalog in the background, at most once in an election timeout.
    fn report(&mut self, shared: &DriverContext, change: CatalogCommand) {
        if shared.now < self.report_at {
            return;
        }
        let (within, inner) = (self.core.options().election_timeout_max, shared.inner.clone());
        self.report_at = shared.now + within;
        let Ok(command) = LogCommand::of::<CatalogMachine<()>>(&change, false) else { return };
        shared.inner.local.lifecycle().spawn(async move {
            if let Err(error) = inner.propose(command, None, within).await {
                tracing::debug!(%error, ?change, "cannot report to the catalog; trying again");
            }
        });
    }

    /// Hands leadership to the best voter. Returns whether a handover is in progress.
    pub(crate) fn hand_over(&mut self, shared: &DriverContext) -> bool {
        let Some(leader) = self.core.leading() else { return false };
        if leader.transferring_to().is_some() {
            return true;
        }
        let members = &self.core.effective_membership().membership;
        let ready =
            leader.peers().filter(|(seat, _)| members.is_voter(seat) && self.is_ready(shared, **seat));
        // Among equals, the groups spread over the nodes.
        let spread = |seat: &ReplicaId| (seat.node ^ self.generation).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let best = ready.max_by_key(|(seat, progress)| {
            (!shared.links.is_full(seat.node), next_index(progress.matched()), spread(seat))
        });
        let Some((&heir, _)) = best else { return false };
        self.core.transfer(shared.now, heir);
        true
    }
}
