//! Log lines about elections and memberships. They are written outside the lock, because a subscriber is user code.

use std::sync::Arc;

use quorate_core::work::Event;
use quorate_core::{EventReasons, Membership, Replica, ServerState};
use tracing::{error, info, warn};

use crate::type_config::RaftTypeConfig;
use crate::type_config::alias::LogIdOf;
use crate::types::display::Opt;
use crate::vote::{RaftLeaderId, Vote};

/// What rarely changes in a replica. Without such a change, a node that does not lead has no requests for its peers.
#[derive(Clone)]
pub(crate) struct RoleSummary<C: RaftTypeConfig> {
    vote: Vote<C::LeaderId>,
    durable_vote: Vote<C::LeaderId>,
    committed_membership: Option<LogIdOf<C>>,
    pub(crate) effective_membership: Option<LogIdOf<C>>,
    members: Arc<Membership<C::NodeId>>,
    /// A candidate may give up without an event or a new vote.
    is_candidate: bool,
    is_leader: bool,
}

impl<C: RaftTypeConfig> RoleSummary<C> {
    pub(crate) fn of(replica: &Replica<C::LeaderId>) -> Self {
        Self {
            vote: replica.vote().clone(),
            durable_vote: replica.flush_point().vote.clone(),
            committed_membership: replica.committed_membership().log_id.clone(),
            effective_membership: replica.effective_membership().log_id.clone(),
            members: replica.effective_membership().membership.clone(),
            is_candidate: replica.server_state() == ServerState::Candidate,
            is_leader: replica.leading().is_some(),
        }
    }

    pub(crate) fn is_current(&self, replica: &Replica<C::LeaderId>) -> bool {
        self.vote == *replica.vote()
            && self.durable_vote == replica.flush_point().vote
            && self.committed_membership == replica.committed_membership().log_id
            && self.effective_membership == replica.effective_membership().log_id
            && (!self.is_candidate || replica.server_state() == ServerState::Candidate)
    }
}

/// The summaries before and after a step.
pub(crate) struct RoleChange<C: RaftTypeConfig> {
    pub(crate) before: RoleSummary<C>,
    pub(crate) after: RoleSummary<C>,
}

impl<C: RaftTypeConfig> RoleChange<C> {
    pub(crate) fn log(&self, id: &C::NodeId) {
        self.log_vote(id);
        self.log_membership(id);
    }

    fn log_vote(&self, id: &C::NodeId) {
        let Self { before, after } = self;
        let vote = &after.vote;
        if *vote == before.vote || vote.leader_id.node_id() == id {
            return;
        }
        if before.is_candidate {
            let reason = if vote.committed { "another node has won" } else { "it has seen a greater vote" };
            info!(%id, %vote, reason, "lost the election");
        }
        if vote.committed {
            info!(%id, %vote, leader = %vote.leader_id.node_id(), "following a new leader");
        }
    }

    fn log_membership(&self, id: &C::NodeId) {
        let Self { before, after } = self;
        if after.effective_membership != before.effective_membership {
            let reason = if after.effective_membership < before.effective_membership {
                "the entry of the later membership was truncated"
            } else if after.is_candidate {
                "the cluster was initialized"
            } else if !after.is_leader {
                "the leader sent it"
            } else if before.members.is_joint() && !after.members.is_joint() {
                "the joint membership is committed"
            } else {
                "it was requested"
            };
            let (voters, learners) = (after.members.configs(), after.members.learners());
            info!(%id, log_id = %Opt(&after.effective_membership), ?voters, ?learners, reason, "the membership changed");
        }
        if after.is_leader && after.committed_membership != before.committed_membership {
            info!(%id, log_id = %Opt(&after.committed_membership), "the membership is committed");
        }
    }
}

pub(crate) fn log_event<L: RaftLeaderId>(id: &L::NodeId, event: &Event<L>, reasons: EventReasons) {
    match event {
        Event::Campaign { vote, pre: true } => {
            info!(%id, %vote, reason = reasons.campaign, "requesting pre-votes")
        }
        Event::Campaign { vote, pre: false } => {
            info!(%id, %vote, reason = reasons.campaign, "starting an election")
        }
        Event::Leading(vote) => info!(%id, %vote, "became leader"),
        Event::SteppedDown(vote) => info!(%id, %vote, reason = reasons.step_down, "stepped down as leader"),
        Event::Truncated(index) => info!(%id, index, "removed conflicting entries"),
        Event::Installed(last) => info!(%id, %last, reason = "the leader sent it", "installed a snapshot"),
        Event::Reverted { peer, .. } => {
            error!(%id, %peer, "peer lost acknowledged entries; resending them; replace that node unless it is being repaired");
        }
        Event::TransferAbandoned(to) => warn!(%id, %to, "leadership transfer failed; this node still leads"),
        // The node stops with an error.
        Event::Contradiction(_) => {}
    }
}
