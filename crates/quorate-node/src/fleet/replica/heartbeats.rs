//! One heartbeat for all groups of a pair of nodes.
//!
//! A follower that acknowledges a heartbeat puts its group on the list of that pipe. From then on, each beat on the pipe repeats the
//! heartbeat, and each response to a beat repeats the acknowledgement. The protocol does not know of this: a group hears its leader as
//! often as before, and never sleeps. A replica looks at the time of the last beat before each step, so a beat costs the same for any
//! number of groups.
//!
//! The list is nothing but a mark at each end of the group. Changes travel in order with the beats. These rules keep leases honest:
//!
//! 1. A follower hears all beats that it has acknowledged before it handles anything else.
//! 2. A follower leaves the list in the step in which its vote changes. So the leader learns that before the next response to a beat.
//! 3. A leader counts a beat from the time at which it was sent, and only for a follower that is listed for this leadership.
//! 4. A beat confirms no read that arrived after the heartbeat that it repeats.
//!
//! These let the others elect a new leader:
//!
//! 5. A leader leaves the list when it would send no heartbeat: it steps down, hands over, falls silent, fails, or its disk hangs.
//! 6. The list ends with its pipe, and a pipe ends when its node is silent for a lease. That is before any election is due.

use quorate_core::Time;
use quorate_core::message::{Append, AppendReply, EntryIds, Ticket};
use quorate_core::quorum::Quorum;

use super::GroupReplica;
use crate::api::member::NodeId;
use crate::fleet::context::DriverContext;
use crate::fleet::entry::{Key, ReplicaId, Vote};
use crate::fleet::links::{Links, StreamId};
use crate::fleet::wire::LinkResponse;

/// Another member, as its leader sees it.
pub(super) struct Follower {
    pub(super) seat: ReplicaId,
    /// The number of the first heartbeat that may have put the group on the list.
    pub(super) offered: Option<u64>,
    /// The heartbeat that beats repeat, with the time of the last one that was acknowledged.
    listed: Option<Ticket>,
    /// Its link has ended since the last step.
    has_lost_link: bool,
    /// The peer has refused entries or a snapshot. It gets none until the first heartbeat after this time.
    pub(super) paused_until: Option<Time>,
    /// The last thing that it was sent did not fit on its disk, and how often in a row that has happened.
    pub(super) lacks_space: bool,
    pub(super) refusals: u32,
}

/// A follower's place on a list.
pub(super) struct Listed {
    pipe: StreamId,
    vote: Vote,
    /// The last beat that the replica has heard.
    heard: Time,
    /// The last beat of the pipe, if that has ended.
    last_beat: Option<Time>,
}

impl Follower {
    pub(super) fn is_listed(&self) -> bool {
        self.listed.is_some()
    }

    /// Takes the group of the leader `key` off the list.
    pub(super) fn unlist(&mut self, shared: &mut DriverContext, key: Key) {
        self.listed = None;
        if self.offered.take().is_some() {
            shared.links.unlist(self.seat, key);
        }
    }
}

impl GroupReplica {
    /// Lets the protocol hear the last beat, or the last response to one, and then that their pipe has ended. Rules 1, 3, 4 and 6.
    pub(super) fn hear_beats(&mut self, shared: &mut DriverContext) {
        if let Some(listed) = &mut self.listed
            && let Some(heard) = listed.last_beat.or_else(|| shared.links.heard(listed.pipe))
            && heard > listed.heard
        {
            listed.heard = heard;
            let (entries, memberships) = (EntryIds::empty(0), Vec::new());
            self.core
                .append(heard, &Append { vote: listed.vote, prev: None, entries, memberships, commit: None });
        }
        self.listed.take_if(|listed| listed.last_beat.is_some());
        for peer in &mut self.peers {
            if std::mem::take(&mut peer.has_lost_link) {
                self.core.stream_lost(&peer.seat, self.core.peer_ready(&peer.seat).session);
                self.core.heartbeats_lost(&peer.seat, true);
            }
            if let Some(ticket) = &mut peer.listed
                && let Some(link) = shared.links.to(peer.seat.node)
                && link.acked > ticket.sent()
            {
                *ticket = ticket.repeated_at(link.acked);
                self.core.heartbeat_answer(shared.now, &peer.seat, ticket, Some(&AppendReply::Success(None)));
            }
        }
    }

    /// Leaves the lists on which this replica must not stay. Rules 2 and 5.
    pub(super) fn tend_lists(&mut self, shared: &mut DriverContext) {
        if self.listed.as_ref().is_some_and(|listed| listed.vote != *self.core.vote()) {
            self.leave_list(shared);
        }
        let (key, sends_heartbeats) = (self.key(), self.sends_heartbeats(shared));
        let Some(leader) = self.core.leading() else { return };
        self.peers.retain_mut(|peer| {
            let is_member = leader.peers().any(|(seat, _)| *seat == peer.seat);
            if !is_member || !sends_heartbeats {
                peer.unlist(shared, key);
            }
            is_member
        });
        for (&seat, _) in leader.peers() {
            if self.peer_at(seat).is_none() {
                self.peers.push(Follower {
                    seat,
                    offered: None,
                    listed: None,
                    has_lost_link: false,
                    paused_until: None,
                    lacks_space: false,
                    refusals: 0,
                });
            }
        }
    }

    pub(super) fn sends_heartbeats(&self, shared: &DriverContext) -> bool {
        let leader = self.core.leading().filter(|_| !shared.is_stalled);
        leader.is_some_and(|leader| !leader.is_quiet() && leader.transferring_to().is_none())
    }

    /// Whether the beats and the state of the links tell this replica all that its timer would.
    pub(super) fn is_resting(&self, shared: &mut DriverContext) -> bool {
        if self.core.leading().is_none() {
            return self.listed.is_some();
        }
        let is_listed =
            |seat: &ReplicaId| self.peers.iter().any(|peer| peer.seat == *seat && peer.is_listed());
        let members = &self.core.effective_membership().membership;
        let preferred = self.plan.as_ref().and_then(|plan| plan.seat(plan.placement.preferred?));
        // A link that comes up gives all its groups a turn.
        let mut needs_no_heartbeat =
            |peer: &Follower| peer.is_listed() || shared.links.to(peer.seat.node).is_none();
        self.peers.iter().all(|peer| peer.paused_until.is_none() && needs_no_heartbeat(peer))
            && members.is_quorum(Quorum::Write, |seat| seat == self.core.id() || is_listed(seat))
            && self.sends_heartbeats(shared)
            && !preferred.is_some_and(|seat| is_listed(&seat))
            && !self.has_business()
            && !self.core.has_commit_to_pass_on()
            && self.reads.is_empty()
    }

    // --- The leader's end.

    fn peer_at(&self, seat: ReplicaId) -> Option<usize> {
        self.peers.iter().position(|peer| peer.seat == seat)
    }

    pub(super) fn peer(&mut self, seat: ReplicaId) -> Option<&mut Follower> {
        self.peers.iter_mut().find(|peer| peer.seat == seat)
    }

    /// The heartbeat with this number has put the group on the list, unless this leader has taken it off since.
    pub(super) fn note_listed(&mut self, seat: ReplicaId, number: u64, ticket: Ticket) {
        if let Some(peer) = self.peer(seat).filter(|peer| peer.offered.is_some_and(|first| first <= number)) {
            peer.listed = Some(ticket);
        }
    }

    /// The follower with this key on the node `host` has left the list.
    pub(crate) fn note_unlisted(&mut self, links: &Links, host: NodeId, key: Key) {
        let is_it = |peer: &&mut Follower| peer.seat.since == key && links.host(peer.seat.node) == host;
        if let Some(peer) = self.peers.iter_mut().find(is_it) {
            peer.listed = None;
        }
    }

    /// The link to a node ends, and with it the list and all requests in flight. Rule 6. Returns whether that concerns this replica;
    /// its next step then tells the protocol.
    pub(crate) fn lose_link(&mut self, links: &Links, node: NodeId) -> bool {
        self.stop_awaiting(|voter| links.host(voter.node) == node);
        for peer in self.peers.iter_mut().filter(|peer| links.host(peer.seat.node) == node) {
            (peer.offered, peer.listed, peer.has_lost_link) = (None, None, true);
        }
        self.may_ask(links, node)
    }

    /// Whether this replica may have requests for a node.
    pub(crate) fn may_ask(&self, links: &Links, node: NodeId) -> bool {
        let members = &self.core.effective_membership().membership;
        let mut seats = members.configs().iter().flatten().chain(members.learners());
        self.listed.is_none() && seats.any(|seat| links.host(seat.node) == node)
    }

    // --- The follower's end.

    /// Joins the list of the pipe on which a heartbeat of the current leader has just arrived.
    pub(super) fn join_list(&mut self, shared: &mut DriverContext, pipe: StreamId) {
        let vote = *self.core.vote();
        if self.listed.as_ref().is_some_and(|listed| (listed.pipe, listed.vote) != (pipe, vote)) {
            self.leave_list(shared);
        }
        self.listed = Some(Listed { pipe, vote, heard: shared.now, last_beat: None });
        self.end_campaign();
    }

    pub(super) fn leave_list(&mut self, shared: &mut DriverContext) {
        if let Some(Listed { pipe, vote, .. }) = self.listed.take() {
            shared
                .links
                .respond(pipe, &LinkResponse::Unlist { to: vote.leader_id.node_id.since, from: self.key() });
        }
    }

    /// The leader with this key has taken the group off the list of a pipe.
    pub(crate) fn lose_list(&mut self, pipe: StreamId, leader: Key) {
        self.listed.take_if(|listed| (listed.pipe, listed.vote.leader_id.node_id.since) == (pipe, leader));
    }

    /// A pipe ends, whose last beat arrived at `heard`. Returns whether this follower is on its list; its next step then leaves it.
    pub(crate) fn lose_pipe(&mut self, pipe: StreamId, heard: Time) -> bool {
        let listed = self.listed.as_mut().filter(|listed| listed.pipe == pipe);
        listed.map(|listed| listed.last_beat = Some(heard)).is_some()
    }
}
