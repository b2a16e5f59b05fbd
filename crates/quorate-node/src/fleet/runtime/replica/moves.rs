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

use quorate_core::log::next_index;
use quorate_core::quorum::Quorum;
use quorate_core::{Membership, Mode, Time};

use super::writes::Unwritten;
use super::{Core, is_recent};
use crate::fleet::model::catalog::{CatalogCommand, CatalogMachine, GroupPlan};
use crate::fleet::model::entry::{EntryHeader, EntryKind, GroupMembership, LogId, ReplicaId};
use crate::fleet::model::types::GroupId;
use crate::fleet::runtime::context::DriverContext;
use crate::fleet::runtime::links::Links;
use crate::state::application::command::LogCommand;

/// Maximum entries by which a member may lag to count as ready for its vote.
const LAG_MAX: u64 = 1000;

/// What a replica remembers for the moves of its group.
pub(super) struct Moves {
    /// One for each recent membership. A leader with an older plan must not move the group back.
    followed: Vec<FollowedPlan>,
    /// When the leader may next report a completed move or a sealed group to the catalog. It outlasts a leadership.
    report_at: Time,
}

/// The revision of the plan that a membership follows.
pub(super) struct FollowedPlan {
    /// The log id of the membership. `None` for the initial members.
    pub(super) members_at: Option<LogId>,
    pub(super) revision: u64,
}

impl Moves {
    pub(super) fn new(followed: Vec<FollowedPlan>) -> Self {
        Self { followed, report_at: Time::ZERO }
    }

    pub(super) fn report_at(&self) -> Time {
        self.report_at
    }

    pub(super) fn note_followed(&mut self, core: &Core, members_at: Option<LogId>, revision: u64) {
        let committed = core.committed_membership().log_id;
        self.followed.retain(|followed| followed.members_at >= committed);
        self.followed.push(FollowedPlan { members_at, revision });
    }

    /// The current membership, once both it and an entry of this leader are committed.
    pub(super) fn changeable_members(&self, core: &Core, has_failed: bool) -> Option<GroupMembership> {
        if core.is_changing() || core.uncommitted_first().is_some() {
            return None;
        }
        let effective = core.effective_membership();
        let followed = self.followed.iter().find(|followed| followed.members_at == effective.log_id);
        debug_assert!(followed.is_some() || has_failed, "each membership in the log has its plan");

        Some(GroupMembership {
            voters: effective.membership.configs().to_vec(),
            learners: effective.membership.learners().clone(),
            plan: followed?.revision,
        })
    }

    /// Proposes the membership after the [`current`](Self::changeable_members) one, or reports that the move is complete.
    pub(super) fn advance(
        &mut self,
        core: &mut Core,
        unwritten: &mut Unwritten,
        context: &DriverContext,
        group: GroupId,
        plan: &GroupPlan,
        current: &GroupMembership,
    ) {
        if current.plan > plan.revision {
            // The catalog of this node lags.
            return;
        }

        let next = next_members(core, &context.links, context.now, plan, current);
        if next != *current {
            self.propose_members(core, unwritten, context.now, next);
        } else if next.voters == [plan.replica_ids_of(&plan.placement.voters)] {
            self.report(core, context, CatalogCommand::Settle { group, revision: plan.revision });
        }
    }

    /// Proposes a change to the catalog in the background, at most once in an election timeout.
    pub(super) fn report(&mut self, core: &Core, context: &DriverContext, change: CatalogCommand) {
        if context.now < self.report_at {
            return;
        }
        let within = core.options().election_timeout_max;
        let proposals = context.main.proposals.clone();
        self.report_at = context.now + within;

        let Ok(command) = LogCommand::of::<CatalogMachine<()>>(&change, false) else { return };
        context.main.local.lifecycle().spawn(async move {
            if let Err(error) = proposals.propose(command, None, within).await {
                tracing::debug!(%error, ?change, "cannot report to the catalog; trying again");
            }
        });
    }

    /// If the core refuses, a later turn tries again.
    fn propose_members(
        &mut self,
        core: &mut Core,
        unwritten: &mut Unwritten,
        now: Time,
        members: GroupMembership,
    ) {
        if let Ok(id) = core.propose_membership(now, members.membership(), None) {
            self.note_followed(core, Some(id), members.plan);
            unwritten.push(EntryHeader { id, kind: EntryKind::Members(members) }.entry(&[]));
        }
    }
}

/// The next step towards the plan. The current members if there is none, or none yet.
fn next_members(
    core: &Core,
    links: &Links,
    now: Time,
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

    let ready = |replica_id: &ReplicaId| is_ready(core, links, now, *replica_id);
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
pub(super) fn is_ready(core: &Core, links: &Links, now: Time, replica_id: ReplicaId) -> bool {
    if replica_id == *core.id() {
        return true;
    }
    let Some(leader) = core.leading() else { return false };
    let Some((_, progress)) = leader.peers().find(|(peer, _)| **peer == replica_id) else { return false };

    let members_at = core.effective_membership().log_id;
    let has_members = progress.matched().is_some_and(|matched| Some(*matched) >= members_at);
    let is_close = next_index(progress.matched()).saturating_add(LAG_MAX) >= core.log().next_index();
    let responds = is_recent(core, now, progress.acked_time());
    let hangs = links.health(replica_id.node).hangs;
    responds && !hangs && progress.mode() == Mode::Stream && has_members && is_close
}

/// A membership with these sets of voters. All other replicas of the placement are its learners.
fn with_voters(plan: &GroupPlan, voters: Vec<BTreeSet<ReplicaId>>) -> GroupMembership {
    let mut learners = plan.replica_ids_of(&plan.placement.voters);
    learners.extend(plan.replica_ids_of(&plan.placement.learners));
    learners.retain(|replica_id| !voters.iter().any(|set| set.contains(replica_id)));
    GroupMembership { voters, learners, plan: plan.revision }
}
