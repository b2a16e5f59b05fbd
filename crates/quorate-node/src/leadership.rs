//! Tracks the leader, for the routing of requests and for the status.
//!
//! The *known* leader is the last one that the library has reported, or none if that one is log-only; [`retry`] sends requests there. It is
//! *confirmed* while this node has had [`contact`] with it within an election timeout; the leader itself needs responses of a quorum.
//! A log-only leader can be confirmed too, although it is not the known one.
//! [`progress`] is a leader's view of its followers.
//!
//! One [`policy`] decides who should lead, and one task acts on it, in [`steering`]. The rest only supplies facts:
//!
//! | module | finds out |
//! |---|---|
//! | [`eligibility`] | the health of the disks, the state and the certificate |
//! | [`links`] | which links only half work |
//! | [`connection`] | that the leader has crashed |
//! | [`reports`] | how fit the other voters are |
//! | [`situation`] | what all that means in the terms of the policy |
//! | [`requests`] | that an operator, a stop or a removal needs another leader |

mod catch_up;
pub(crate) mod connection;
mod contact;
pub(crate) mod eligibility;
mod lasting;
pub(crate) mod links;
pub(crate) mod policy;
mod progress;
pub(crate) mod reports;
pub(crate) mod requests;
mod retry;
pub(crate) mod situation;
pub(crate) mod steering;

use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate::async_runtime::WatchReceiver as _;
use quorate::errors::{ForwardReason, ForwardToLeader};
use quorate::rt::nonpoison::Mutex;
use quorate::type_config::alias::LeaderIdOf;
use quorate::{Instant as _, RaftMetrics, ServerState, watch};
use tokio::time::Instant;

pub(crate) use self::catch_up::{CatchUpRounds, CatchUpSample};
use self::contact::Contact;
pub(crate) use self::lasting::Lasting;
pub(crate) use self::progress::{LagPosition, MemberProgress};
pub(crate) use self::retry::{RequestAttempts, RequestEffect};
use crate::api::leadership_watch::Leader;
use crate::api::member::{Member, NodeId};
use crate::api::status::Role;
use crate::cluster::local_member::LocalMember;
use crate::cluster::messages::Redirect;
use crate::cluster::peers::Peers;
use crate::state::records::raft_types::{NodeConfig, StoredMembership, Vote};

/// Why a leader rejects reads and membership changes while too few voters answer.
pub(crate) const UNCONFIRMED: &str = "no quorum of the voters confirmed in time that it leads";
/// Why a leader rejects requests while too few voters answer.
pub(crate) const LOST_QUORUM: &str = "it has lost contact with a quorum of the voters";

/// The leader that this node knows.
pub(crate) struct Leadership {
    local: Arc<LocalMember>,
    peers: Arc<Peers>,
    leader: watch::Sender<Option<Leader>>,
    /// When that changed.
    since: Mutex<Instant>,
    contact: Contact,
    /// On a leader: the members that lack entries, and since when each has had its position.
    lagging: Mutex<Lasting<LagPosition>>,
    catch_up: Mutex<CatchUpRounds<NodeId>>,
    /// The term of the first leader that this node knew.
    first_term: OnceLock<u64>,
    /// The term of the last leader that has announced a transfer to this node.
    transfer_term: AtomicU64,
    retries: AtomicU64,
    /// Maximum number of entries that a member may lack to count as caught up.
    lag_max: u64,
}

impl Leadership {
    pub(crate) fn new(local: Arc<LocalMember>, peers: Arc<Peers>, lag_max: u64) -> Self {
        Self {
            local,
            peers,
            lagging: Mutex::default(),
            catch_up: Mutex::default(),
            leader: watch::Sender::new(None),
            since: Mutex::new(Instant::now()),
            contact: Contact::default(),
            first_term: OnceLock::new(),
            transfer_term: AtomicU64::new(0),
            retries: AtomicU64::new(0),
            lag_max,
        }
    }

    /// Publishes each leader that the library reports.
    pub(crate) async fn follow(&self) -> Infallible {
        let mut server = self.local.raft().role_metrics();
        let mut leader = self.local.raft().watch_leader();
        loop {
            let membership = server.borrow_and_update().membership_config.clone();
            self.contact.know(&membership);
            self.publish(leader.borrow_and_update().as_ref(), &membership);
            tokio::select! {
                biased;
                Ok(()) = leader.changed() => {}
                Ok(()) = server.changed() => {}
                else => std::future::pending().await,
            }
        }
    }

    fn publish(&self, leader: Option<&LeaderIdOf<NodeConfig>>, members: &StoredMembership) {
        // Before cluster version 6, a log-only member may lead. It does so only until another one has caught up, and accepts nothing.
        let own = self.local.id();
        let settings = &self.local.state().members().settings;
        let leader = leader.filter(|leader_id| match leader_id.node_id == own {
            true => !self.local.is_log_only(),
            false => !settings.of(leader_id.node_id).log_only,
        });
        let leader = leader.map(|leader_id| Leader {
            term: leader_id.term,
            id: leader_id.node_id,
            member: members.get_node(&leader_id.node_id).cloned(),
            here: leader_id.node_id == own,
        });

        if self.leader.send_if_modified(|known| std::mem::replace(known, leader.clone()) != leader) {
            *self.since.lock() = Instant::now();
            match leader {
                Some(leader) => {
                    tracing::info!(leader = leader.id, term = leader.term, "a leader is known");
                    self.first_term.get_or_init(|| leader.term);
                }
                None => tracing::info!("no leader is known"),
            }
        }
    }

    /// Forgets the leader, when the node has stopped.
    pub(crate) fn close(&self) {
        self.leader.send_replace(None);
    }

    /// Records a request of the leader with this vote.
    pub(crate) fn heard(&self, vote: &Vote) {
        self.contact.heard(vote);
    }

    /// Records that the leader with this vote transfers its leadership.
    pub(crate) fn heard_transfer(&self, vote: &Vote) {
        self.transfer_term.fetch_max(vote.leader_id.term, Ordering::Relaxed);
    }

    /// Whether this node has heard of a transfer in the term before this one.
    pub(crate) fn follows_transfer(&self, term: u64) -> bool {
        term > 1 && self.transfer_term.load(Ordering::Relaxed) == term - 1
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Option<Leader>> {
        self.leader.subscribe()
    }

    /// Waits until a wanted leader is known.
    pub(crate) async fn until(&self, is_wanted: impl Fn(&Leader) -> bool) {
        // `self` owns the sender, so the channel stays open.
        drop(self.watch().wait_for(|leader| leader.as_ref().is_some_and(&is_wanted)).await);
    }

    /// On a new leader: the previous one, if that has fallen silent.
    pub(crate) fn silent_predecessor(&self) -> Option<NodeId> {
        let (id, silence) = self.contact.last_leader()?;
        (silence >= self.local.timeouts().election_min).then_some(id)
    }

    /// How long the known leader has been the same.
    pub(crate) fn leader_age(&self) -> Duration {
        self.since.lock().elapsed()
    }

    /// The known leader, if its address is known.
    pub(crate) fn known(&self) -> Option<(NodeId, Member)> {
        let leader = self.leader.borrow();
        leader.as_ref().and_then(|leader| Some((leader.id, leader.member.clone()?)))
    }

    /// The known leader, if this node has had contact with it within an election timeout. If this node leads itself, a
    /// quorum must have responded.
    pub(crate) fn confirmed(&self, metrics: &RaftMetrics<NodeConfig>) -> Option<NodeId> {
        let leader = metrics.current_leader?;
        let silence = if metrics.state.is_leader() {
            // A new leader has just been elected by a quorum.
            Some(metrics.last_quorum_acked.map_or_else(|| self.leader_age(), |acked| acked.elapsed()))
        } else {
            self.contact.last_request_of(metrics.current_term, leader).map(|heard| heard.elapsed())
        };
        let is_confirmed = silence.is_some_and(|silence| silence <= self.local.timeouts().election_max);
        (is_confirmed && self.local.lifecycle().stop_reason().is_none()).then_some(leader)
    }

    /// The present role of this node.
    pub(crate) fn role(&self, metrics: &RaftMetrics<NodeConfig>) -> Role {
        let has_leader = self.confirmed(metrics).is_some();
        match metrics.state {
            _ if self.local.lifecycle().stop_reason().is_some() => Role::Stopped,
            _ if self.local.cluster_id().is_none() => Role::Uninitialized,
            ServerState::Shutdown => Role::Stopped,
            ServerState::Learner => Role::Learner,
            ServerState::Leader if has_leader => Role::Leader,
            ServerState::Follower if has_leader => Role::Follower,
            ServerState::Leader | ServerState::Follower | ServerState::Candidate => Role::Candidate,
        }
    }

    /// Rejects a request for the leader, with a hint at the known leader if that is another node.
    pub(crate) fn redirect(&self, cause: impl Into<String>) -> Redirect {
        let leader = self.known().filter(|(id, _)| *id != self.local.id());
        Redirect { leader: leader.map(Box::new), cause: cause.into() }
    }

    /// Number of elections after the first one that this node knows of.
    pub(crate) fn elections(&self) -> u64 {
        self.first_term.get().map_or(0, |first| self.local.metrics().current_term.saturating_sub(*first))
    }

    pub(crate) fn count_retry(&self) {
        self.retries.fetch_add(1, Ordering::Relaxed);
    }

    /// Number of requests to a leader that were repeated.
    pub(crate) fn retries(&self) -> u64 {
        self.retries.load(Ordering::Relaxed)
    }

    /// Maximum number of entries that a member may lack to count as caught up.
    pub(crate) fn lag_max(&self) -> u64 {
        self.lag_max
    }
}

/// Converts the library's rejection into a redirect.
pub(crate) fn forward_to(forward: ForwardToLeader<NodeConfig>) -> Redirect {
    let cause = match forward.reason {
        ForwardReason::NotLeader => "it does not lead",
        ForwardReason::LeadershipTransfer => "it is transferring leadership",
        ForwardReason::LeaseExpired => LOST_QUORUM,
    };
    let leader = forward.leader_id.zip(forward.leader_node).map(Box::new);
    Redirect { leader, cause: cause.to_owned() }
}
