//! The state that all handles, tasks and connections of one node share.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate::async_runtime::WatchReceiver as _;
use quorate::{Instant as _, RaftMetrics, ServerState, sessions};
use quorate_grpc::Transport;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::disk::identity::Identity;
use crate::disk::repair::Repair;
use crate::disk::space::Space;
use crate::peers::batches::Batches;
use crate::peers::clocks::Clocks;
use crate::peers::contact::Contact;
use crate::peers::fitness::Fitness;
use crate::peers::messages::Bootstrapping;
use crate::peers::roster::Strangers;
use crate::peers::rounds::ReadRounds;
use crate::site::security::Security;
use crate::state::apply::Raft;
use crate::state::limits::InFlight;
use crate::state::raft_types::NodeConfig;
use crate::state::replicated::Shared;
use crate::state::snapshots::Snapshots;
use crate::types::alarm::Checks;
use crate::types::builder::Builder;
use crate::types::error::{MembershipError, StopReason};
use crate::types::leadership::{Leader, stop, stopping};
use crate::types::member::{ClusterId, Member, NodeId};
use crate::types::metrics::Meters;
use crate::types::status::Role;

/// Why a leader rejects reads and membership changes while too few voters answer.
pub(crate) const UNCONFIRMED: &str = "no quorum of the voters confirmed in time that it leads";

/// How the application answers the questions of other members.
pub(crate) type Answers = Arc<dyn Fn(&[u8]) -> Vec<u8> + Send + Sync>;

/// One running node.
pub(crate) struct Inner {
    pub(crate) options: Builder,
    /// The uid of this node and the addresses that it advertises.
    pub(crate) member: Member,
    pub(crate) identity: Arc<Identity>,
    /// When this node began to accept connections of members.
    pub(crate) listening_since: Instant,
    pub(crate) shared: Arc<Shared>,
    pub(crate) raft: Raft,
    pub(crate) transport: Transport,
    pub(crate) strangers: Arc<Strangers>,
    pub(crate) security: Security,
    pub(crate) space: Arc<Space>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) repair: Arc<Repair>,
    pub(crate) fitness: Arc<Fitness>,
    pub(crate) clocks: Clocks,
    pub(crate) contact: Arc<Contact>,
    /// The proposals of local callers, until they are answered.
    pub(crate) in_flight: Arc<InFlight>,
    /// All proposals in this leader's log, until they are applied. Those of callers that gave up count too.
    pub(crate) proposed: Arc<InFlight>,
    /// The sessions for proposals of local callers.
    pub(crate) sessions: sessions::Client,
    pub(crate) reads: ReadRounds,
    pub(crate) batches: Batches,
    /// Held while this node bootstraps a cluster, or makes a membership change as the leader.
    pub(crate) changing: tokio::sync::Mutex<()>,
    /// Held while this node hands leadership over, so that two reasons do not name two successors.
    pub(crate) handing_over: tokio::sync::Mutex<()>,
    /// On a leader: why the voters do not have the quorum rule that the settings ask for.
    pub(crate) rule_refusal: Mutex<Option<MembershipError>>,
    /// On a node that joins: why the leader does not promote it.
    pub(crate) promotion_refusal: Mutex<Option<MembershipError>>,
    pub(crate) bootstrapping: Mutex<Bootstrapping>,
    /// Notified when this node lets another node bootstrap a cluster, which this node can then join.
    pub(crate) agreed_to_bootstrap: Notify,
    pub(crate) meters: Meters,
    pub(crate) checks: Checks,
    pub(crate) answers: Mutex<Option<Answers>>,
    pub(crate) leader: watch::Sender<Option<Leader>>,
    /// When that changed.
    pub(crate) leader_since: Mutex<Instant>,
    pub(crate) stopped: watch::Sender<Option<StopReason>>,
}

impl Inner {
    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.identity.cluster_id()
    }

    pub(crate) fn stop_reason(&self) -> Option<StopReason> {
        self.stopped.borrow().clone()
    }

    /// Why the node has stopped, or is stopping.
    pub(crate) fn cause_of_stop(&self, cause: &str) -> StopReason {
        let reason = self.stop_reason().or_else(|| self.shared.failure().cloned());
        reason.unwrap_or_else(|| StopReason::Fatal { cause: cause.to_owned() })
    }

    /// How long the known leader has been the same.
    pub(crate) fn led(&self) -> Duration {
        self.leader_since.lock().unwrap_or_else(PoisonError::into_inner).elapsed()
    }

    /// The known leader, if its address is known.
    pub(crate) fn known_leader(&self) -> Option<(NodeId, Member)> {
        let leader = self.leader.borrow();
        leader.as_ref().and_then(|leader| Some((leader.id, leader.member.clone()?)))
    }

    /// The known leader, if this node has had contact with it within an election timeout. If this node leads itself, a
    /// quorum must have responded.
    pub(crate) fn confirmed_leader(&self, metrics: &RaftMetrics<NodeConfig>) -> Option<NodeId> {
        let leader = metrics.current_leader?;
        let silence = if metrics.state.is_leader() {
            // A new leader has just been elected by a quorum.
            Some(metrics.last_quorum_acked.map_or_else(|| self.led(), |acked| acked.elapsed()))
        } else {
            self.contact.last_request_of(metrics.current_term, leader).map(|heard| heard.elapsed())
        };
        let is_confirmed = silence.is_some_and(|silence| silence <= self.options.election_max);
        (is_confirmed && self.stop_reason().is_none()).then_some(leader)
    }

    /// The present role of this node.
    pub(crate) fn role(&self, metrics: &RaftMetrics<NodeConfig>) -> Role {
        let has_leader = self.confirmed_leader(metrics).is_some();
        match metrics.state {
            _ if self.stop_reason().is_some() => Role::Stopped,
            _ if self.cluster_id().is_none() => Role::Uninitialized,
            ServerState::Shutdown => Role::Stopped,
            ServerState::Learner => Role::Learner,
            ServerState::Leader if has_leader => Role::Leader,
            ServerState::Follower if has_leader => Role::Follower,
            ServerState::Leader | ServerState::Follower | ServerState::Candidate => Role::Candidate,
        }
    }

    pub(crate) fn metrics(&self) -> RaftMetrics<NodeConfig> {
        // Clone at once: a borrowed value blocks the task that publishes the metrics.
        self.raft.metrics().borrow_watched().clone()
    }

    /// Stops the node with this reason, unless it is stopping already.
    pub(crate) fn stop(&self, reason: StopReason) {
        stop(&self.stopped, reason);
    }

    /// Waits until the node is told to stop, and returns the reason.
    pub(crate) async fn stopping(&self) -> StopReason {
        stopping(&mut self.stopped.subscribe()).await
    }

    /// The configured addresses of members, without this node's own.
    pub(crate) fn other_members(&self) -> Vec<String> {
        self.without_own_address(&self.options.members)
    }

    pub(crate) fn without_own_address(&self, members: &[String]) -> Vec<String> {
        members.iter().filter(|addr| **addr != self.member.peer_addr).cloned().collect()
    }

    /// The addresses of voters at which nodes of other clusters answer. Does not count voters that are connected.
    pub(crate) fn strangers_at_members(&self) -> Vec<(String, ClusterId)> {
        let membership = &self.shared.members().membership;
        let mut voters = membership.voter_ids().peekable();
        let addresses: Vec<String> = if voters.peek().is_some() {
            let others = voters.filter(|id| *id != self.options.id).filter_map(|id| membership.get_node(&id));
            let silent = others.filter(|member| !self.transport.is_connected(Some(member.uid.0)));
            silent.map(|member| member.peer_addr.clone()).collect()
        } else if self.cluster_id().is_none() || self.transport.is_connected(None) {
            Vec::new()
        } else {
            // A node that has not received the membership knows only the members that it was given.
            self.other_members()
        };
        let stranger = |addr: String| self.strangers.cluster_at(&addr).map(|cluster| (addr, cluster));
        addresses.into_iter().filter_map(stranger).collect()
    }
}
