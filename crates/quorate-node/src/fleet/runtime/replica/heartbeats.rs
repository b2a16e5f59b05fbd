//! Coalesced heartbeats: one heartbeat between two nodes stands for those of all their groups.
//!
//! With a heartbeat for each group, thousands of idle groups would keep their nodes busy. So a follower that accepts an ordinary
//! heartbeat at once joins the *coalesced set* of the frame stream on which it arrived. From then on, each coalesced heartbeat on it
//! repeats that heartbeat, and each acknowledgement repeats the follower's response. The links only record the times of these messages, and
//! a replica reads them before its next step. So a coalesced heartbeat costs the same for any number of groups.
//!
//! A replica that needs no timer is *quiesced*. The core does not know of this: it sees ordinary heartbeats, and leases stay valid.
//!
//! The set is never sent or stored as a whole. It is a mark at the leader ([`Follower`]) and one at the follower ([`Coalesced`]). Changes
//! travel on the control stream, in order with the coalesced heartbeats, so both ends agree on what an acknowledgement covers.
//!
//! # Safety
//!
//! An acknowledgement promises that the follower votes for no other candidate for a lease, and the leader serves reads on that promise.
//! Here the follower's node makes the promise without stepping the follower. Four rules keep it true.
//!
//! **Rule 1. Before a follower handles any input, it accounts for each coalesced heartbeat that its node has acknowledged.** Otherwise, the
//! core of a follower that was idle for a minute would take its leader for silent since then, and grant a vote. The new leader would commit
//! writes, while the old one still has a lease and serves stale reads.
//!
//! **Rule 2. A follower leaves the set in the step in which its vote changes.** Suppose that the stream stalls for more than a lease, the
//! follower helps to elect another leader, and the stream resumes. An ordinary heartbeat would be rejected for its term. A coalesced one
//! has no term, so its acknowledgement would renew the lease of the deposed leader. With the rule, [`LinkResponse::StopCoalescing`] reaches
//! that leader before the acknowledgement.
//!
//! **Rule 3. A leader counts a coalesced heartbeat from the time at which it was sent, once it is acknowledged, and only for a follower
//! that joined the set in this leadership.** The follower's promise begins when the heartbeat arrives. If the acknowledgement is delayed, a
//! lease that began with its arrival would outlast the promise by that delay. And a node acknowledges whether or not a given group is in
//! the set, so the acknowledgement proves nothing about a follower outside it.
//!
//! **Rule 4. A coalesced heartbeat confirms no read that arrived after the heartbeat that it repeats.** ReadIndex needs responses to
//! requests that were sent after the read arrived. Otherwise: an acknowledgement is delayed, another leader is elected and commits a write,
//! a read reaches the old leader, and the late acknowledgement confirms it. So [`Ticket::repeated_at`] changes only the time of the ticket
//! (the core's id of a request), and a leader with waiting reads sends ordinary heartbeats.
//!
//! # Liveness
//!
//! A coalesced follower has no election timer. Two rules start it again.
//!
//! **Rule 5. A leader leaves the set when it would send no heartbeat:** it steps down, transfers its leadership, falls silent for lack of a
//! quorum, or fails. Its node still sends coalesced heartbeats then. If the group stayed in the set, the followers would
//! take those for a working leader, and never elect another one.
//!
//! **Rule 6. The set ends with its stream, and a stream ends when its node is silent for a lease.** A node that loses power closes no
//! connection, so its followers would otherwise keep waiting. Their election timers count from the last heartbeat, not from the end of the
//! stream, so the detection does not add to the election timeout.

use quorate_core::Time;
use quorate_core::log::next_index;
use quorate_core::message::{Append, AppendReply, EntryIds, Ticket};
use quorate_core::quorum::Quorum;

use super::GroupReplica;
use super::snapshot_sending::SnapshotTransfer;
use crate::api::member::NodeId;
use crate::fleet::model::entry::{Key, LeaderId, LogId, ReplicaId, Vote};
use crate::fleet::model::wire::LinkResponse;
use crate::fleet::runtime::context::DriverContext;
use crate::fleet::runtime::links::{Links, StreamId};

/// Another member, as its leader sees it.
pub(super) struct Follower {
    pub(super) replica_id: ReplicaId,
    /// The request number of the first heartbeat that may have added the follower to the coalesced set.
    pub(super) offered: Option<u64>,
    /// The heartbeat that the coalesced ones repeat, with the send time of the last one that was acknowledged.
    coalesced: Option<Ticket>,
    /// Its link has ended since the last step.
    has_lost_link: bool,
    /// The peer has refused entries or a snapshot. It gets none until the first heartbeat after this time.
    pub(super) paused_until: Option<Time>,
    /// Whether the peer had no space for the last entries or snapshot, and how often in a row that or a failed snapshot has happened.
    pub(super) lacks_space: bool,
    pub(super) refusals: u32,
    /// When it has last declined a leadership transfer.
    pub(super) declined: Option<Time>,
    pub(super) snapshot_transfer: Option<Box<SnapshotTransfer>>,
}

/// A follower's membership in the coalesced set of a stream, for the leader with this vote.
pub(super) struct Coalesced {
    stream: StreamId,
    pub(super) vote: Vote,
    /// The arrival time of the last heartbeat that was passed to the core.
    heard: Time,
    /// Set when the stream has ended: the arrival time of its last coalesced heartbeat.
    final_heartbeat: Option<Time>,
}

impl Follower {
    fn new(replica_id: ReplicaId) -> Self {
        Self {
            replica_id,
            offered: None,
            coalesced: None,
            has_lost_link: false,
            paused_until: None,
            lacks_space: false,
            refusals: 0,
            declined: None,
            snapshot_transfer: None,
        }
    }

    pub(super) fn is_coalesced(&self) -> bool {
        self.coalesced.is_some()
    }

    /// Removes this follower of the leader `key` from the coalesced set.
    pub(super) fn stop_coalescing(&mut self, context: &mut DriverContext, key: Key) {
        self.coalesced = None;
        if self.offered.take().is_some() {
            context.links.stop_coalescing(self.replica_id, key);
        }
    }
}

impl GroupReplica {
    /// Passes the newest coalesced heartbeat to the core, or on a leader the newest acknowledgements. Rules 1, 3, 4 and 6.
    pub(super) fn process_coalesced_heartbeats(&mut self, context: &mut DriverContext) {
        self.replay_heartbeat(context);
        self.replay_acknowledgements(context);
    }

    /// A follower handles the end of its stream only after the last heartbeat on it, because the leader may count that
    /// one for its lease.
    fn replay_heartbeat(&mut self, context: &DriverContext) {
        if let Some(coalesced) = &mut self.following.coalesced
            && let Some(heard) = coalesced.final_heartbeat.or_else(|| context.links.heard(coalesced.stream))
            && heard > coalesced.heard
        {
            coalesced.heard = heard;
            self.core.append(heard, &heartbeat(coalesced.vote, None, None));
        }
        self.following.coalesced.take_if(|coalesced| coalesced.final_heartbeat.is_some());
    }

    fn replay_acknowledgements(&mut self, context: &mut DriverContext) {
        for peer in &mut self.leading.peers {
            if std::mem::take(&mut peer.has_lost_link) {
                self.core.stream_lost(&peer.replica_id, self.core.peer_ready(&peer.replica_id).session);
                self.core.heartbeats_lost(&peer.replica_id, true);
            }
            if let Some(ticket) = &mut peer.coalesced
                && let Some(link) = context.links.to(peer.replica_id.node)
                && link.acked > ticket.sent()
            {
                *ticket = ticket.repeated_at(link.acked);
                self.core.heartbeat_answer(
                    context.now,
                    &peer.replica_id,
                    ticket,
                    Some(&AppendReply::Success(None)),
                );
            }
        }
    }

    /// Leaves the coalesced sets in which this replica must not stay (rules 2 and 5), and updates `peers` to the membership.
    pub(super) fn update_coalescing(&mut self, context: &mut DriverContext) {
        if self.following.coalesced.as_ref().is_some_and(|coalesced| coalesced.vote != *self.core.vote()) {
            self.leave_coalesced_set(context);
        }

        let key = self.key();
        let sends_heartbeats = self.sends_heartbeats();
        let Some(leader) = self.core.leading() else { return };
        self.leading.peers.retain_mut(|peer| {
            let is_member = leader.peers().any(|(replica_id, _)| *replica_id == peer.replica_id);
            if !is_member || !sends_heartbeats {
                peer.stop_coalescing(context, key);
            }
            is_member
        });

        for (&replica_id, _) in leader.peers() {
            if self.leading.peer(replica_id).is_none() {
                self.leading.peers.push(Follower::new(replica_id));
            }
        }
    }

    fn sends_heartbeats(&self) -> bool {
        self.core.leading().is_some_and(|leader| !leader.is_quiet() && leader.transferring_to().is_none())
    }

    /// Whether this replica needs no timer: coalesced heartbeats maintain the lease, and no other work depends on the time.
    pub(super) fn is_quiesced(&self, context: &mut DriverContext) -> bool {
        if self.core.leading().is_none() {
            return self.following.coalesced.is_some();
        }

        let members = &self.core.effective_membership().membership;
        // A link that comes up gives all its groups a turn.
        let mut needs_no_heartbeat =
            |peer: &Follower| peer.is_coalesced() || context.links.to(peer.replica_id.node).is_none();
        self.leading.peers.iter().all(|peer| peer.paused_until.is_none() && needs_no_heartbeat(peer))
            && members.is_quorum(Quorum::Write, |replica_id| {
                replica_id == self.core.id() || self.leading.is_coalesced(*replica_id)
            })
            && self.sends_heartbeats()
            && !self.preferred().is_some_and(|replica_id| self.leading.is_coalesced(replica_id))
            && !self.has_plan_work()
            && !self.is_steering()
            && !self.core.has_commit_to_pass_on()
            && self.leading.reads.is_empty()
    }

    // --- The leader's end.

    /// Records that the heartbeat with this request number has added a follower to the coalesced set.
    ///
    /// The response may be outdated: the leader sends a heartbeat, then stops coalescing, and then receives the response. The follower has
    /// joined the set and left it again, so to count it would break rule 3. `offered` excludes the heartbeats from before the stop.
    pub(super) fn note_coalesced(&mut self, replica_id: ReplicaId, number: u64, ticket: Ticket) {
        if let Some(peer) =
            self.leading.peer(replica_id).filter(|peer| peer.offered.is_some_and(|first| first <= number))
        {
            peer.coalesced = Some(ticket);
        }
    }

    /// The follower with this key on the node `host` has left the coalesced set.
    pub(crate) fn follower_stopped_coalescing(&mut self, links: &Links, host: NodeId, key: Key) {
        let is_it = |peer: &&mut Follower| {
            peer.replica_id.since == key && links.hosting_node(peer.replica_id.node) == host
        };
        if let Some(peer) = self.leading.peers.iter_mut().find(is_it) {
            peer.coalesced = None;
        }
    }

    /// The link to a node ends, and with it the coalesced set and all requests in flight. Rule 6. Returns whether that concerns this
    /// replica; its next step then notifies the core.
    pub(crate) fn lose_link(&mut self, links: &Links, node: NodeId) -> bool {
        self.stop_awaiting(|voter| links.hosting_node(voter.node) == node);
        for peer in
            self.leading.peers.iter_mut().filter(|peer| links.hosting_node(peer.replica_id.node) == node)
        {
            peer.offered = None;
            peer.coalesced = None;
            peer.has_lost_link = true;
        }
        self.may_send_to(links, node)
    }

    /// Whether this replica may have requests for a node.
    pub(crate) fn may_send_to(&self, links: &Links, node: NodeId) -> bool {
        let members = &self.core.effective_membership().membership;
        let mut replica_ids = members.configs().iter().flatten().chain(members.learners());
        self.following.coalesced.is_none()
            && replica_ids.any(|replica_id| links.hosting_node(replica_id.node) == node)
    }

    // --- The follower's end.

    /// Joins the coalesced set of the stream on which a heartbeat of the current leader has just arrived.
    pub(super) fn join_coalesced_set(&mut self, context: &mut DriverContext, stream: StreamId) {
        let vote = *self.core.vote();
        if self
            .following
            .coalesced
            .as_ref()
            .is_some_and(|coalesced| (coalesced.stream, coalesced.vote) != (stream, vote))
        {
            self.leave_coalesced_set(context);
        }
        self.following.coalesced =
            Some(Coalesced { stream, vote, heard: context.now, final_heartbeat: None });
        self.end_campaign();
    }

    pub(super) fn leave_coalesced_set(&mut self, context: &mut DriverContext) {
        if let Some(Coalesced { stream, vote, .. }) = self.following.coalesced.take() {
            context.links.respond(
                stream,
                &LinkResponse::StopCoalescing { to: vote.leader_id.node_id.since, from: self.key() },
            );
        }
    }

    /// The leader with this key has removed the group from the coalesced set of a stream.
    pub(crate) fn leader_stopped_coalescing(&mut self, stream: StreamId, leader: Key) {
        self.following.coalesced.take_if(|coalesced| {
            (coalesced.stream, coalesced.vote.leader_id.node_id.since) == (stream, leader)
        });
    }

    /// A stream ends, whose last coalesced heartbeat arrived at `heard`. Returns whether this follower is in its coalesced set; its next
    /// step then leaves the set.
    pub(crate) fn lose_stream(&mut self, stream: StreamId, heard: Time) -> bool {
        match &mut self.following.coalesced {
            Some(coalesced) if coalesced.stream == stream => {
                coalesced.final_heartbeat = Some(heard);
                true
            }
            _ => false,
        }
    }
}

/// A heartbeat as the core takes it: an append without entries.
pub(super) fn heartbeat(vote: Vote, prev: Option<LogId>, commit: Option<LogId>) -> Append<LeaderId> {
    let entries = EntryIds::empty(next_index(prev.as_ref()));
    Append { vote, prev, entries, memberships: Vec::new(), commit }
}
