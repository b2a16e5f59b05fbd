//! Coalesced heartbeats: one heartbeat between two nodes stands for those of all their groups.
//!
//! With a heartbeat for each group, thousands of idle groups would keep their nodes busy. So a follower that accepts an ordinary
//! heartbeat at once joins the *coalesced set* of the frame stream on which it arrived. From then on, each coalesced heartbeat on it
//! repeats that heartbeat, and each acknowledgement repeats the follower's response. The links only record the times of these messages, and
//! a replica reads them before its next step. So a coalesced heartbeat costs the same for any number of groups.
//!
//! A replica that needs no timer is *quiesced*. The core does not know of this: it sees ordinary heartbeats, and leases stay valid.
//!
//! The set is never sent or stored as a whole. It is a mark at the leader ([`LeaderEnd`]) and one at the follower ([`FollowerEnd`]). Changes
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

use super::Core;
use crate::fleet::model::entry::{Key, LeaderId, LogId, ReplicaId, Vote};
use crate::fleet::model::wire::LinkResponse;
use crate::fleet::runtime::links::{Links, StreamId};

/// The leader's record of whether one follower is in a coalesced set.
#[derive(Default)]
pub(super) struct LeaderEnd {
    /// The request number of the first heartbeat that may have added the follower to the coalesced set.
    offered: Option<u64>,
    /// The heartbeat that the coalesced ones repeat, with the send time of the last one that was acknowledged.
    coalesced: Option<Ticket>,
}

impl LeaderEnd {
    pub(super) fn is_coalesced(&self) -> bool {
        self.coalesced.is_some()
    }

    /// The follower may join the coalesced set on any heartbeat. Keeps the request number of the first one.
    pub(super) fn note_sent(&mut self, number: Option<u64>) {
        self.offered = self.offered.or(number);
    }

    /// Records that the heartbeat with this request number has added the follower to the coalesced set.
    ///
    /// The response may be outdated: the leader sends a heartbeat, then stops coalescing, and then receives the response. The follower has
    /// joined the set and left it again, so to count it would break rule 3. `offered` excludes the heartbeats from before the stop.
    pub(super) fn note_coalesced(&mut self, number: u64, ticket: Ticket) {
        if self.offered.is_some_and(|first| first <= number) {
            self.coalesced = Some(ticket);
        }
    }

    /// Passes the newest acknowledgement of the follower's node to the core. Rules 3 and 4.
    pub(super) fn replay_acknowledgement(
        &mut self,
        core: &mut Core,
        links: &mut Links,
        now: Time,
        follower: ReplicaId,
    ) {
        if let Some(ticket) = &mut self.coalesced
            && let Some(link) = links.to(follower.node)
            && link.acked > ticket.sent()
        {
            *ticket = ticket.repeated_at(link.acked);
            core.heartbeat_answer(now, &follower, ticket, Some(&AppendReply::Success(None)));
        }
    }

    /// Removes the follower of the leader `key` from the coalesced set. Rule 5.
    pub(super) fn stop_coalescing(&mut self, links: &mut Links, key: Key, follower: ReplicaId) {
        self.coalesced = None;
        if self.offered.take().is_some() {
            links.stop_coalescing(follower, key);
        }
    }

    /// The follower has left the coalesced set.
    pub(super) fn note_left(&mut self) {
        self.coalesced = None;
    }

    pub(super) fn check(&self) {
        assert!(!self.is_coalesced() || self.offered.is_some(), "R3: a heartbeat begins coalescing");
    }
}

/// A follower's record of whether it is in the coalesced set of a stream from its leader.
#[derive(Default)]
pub(super) struct FollowerEnd {
    coalesced: Option<Coalesced>,
}

/// A follower's membership in the coalesced set of a stream, for the leader with this vote.
struct Coalesced {
    stream: StreamId,
    vote: Vote,
    /// The arrival time of the last heartbeat that was passed to the core.
    heard: Time,
    /// Set when the stream has ended: the arrival time of its last coalesced heartbeat.
    final_heartbeat: Option<Time>,
}

impl FollowerEnd {
    pub(super) fn is_coalesced(&self) -> bool {
        self.coalesced.is_some()
    }

    /// Passes the newest coalesced heartbeat to the core. Rules 1 and 6.
    ///
    /// A follower handles the end of its stream only after the last heartbeat on it, because the leader may count that
    /// one for its lease.
    pub(super) fn replay_heartbeat(&mut self, core: &mut Core, links: &Links) {
        if let Some(coalesced) = &mut self.coalesced
            && let Some(heard) = coalesced.final_heartbeat.or_else(|| links.heard(coalesced.stream))
            && heard > coalesced.heard
        {
            coalesced.heard = heard;
            core.append(heard, &heartbeat(coalesced.vote, None, None));
        }
        self.coalesced.take_if(|coalesced| coalesced.final_heartbeat.is_some());
    }

    /// Joins the coalesced set of the stream on which a heartbeat of the current leader has just arrived.
    pub(super) fn join(&mut self, core: &Core, links: &mut Links, now: Time, stream: StreamId) {
        let vote = *core.vote();
        if self
            .coalesced
            .as_ref()
            .is_some_and(|coalesced| (coalesced.stream, coalesced.vote) != (stream, vote))
        {
            self.leave(links, core.id().since);
        }
        self.coalesced = Some(Coalesced { stream, vote, heard: now, final_heartbeat: None });
    }

    /// Rule 2.
    pub(super) fn leave_if_vote_changed(&mut self, core: &Core, links: &mut Links) {
        if self.coalesced.as_ref().is_some_and(|coalesced| coalesced.vote != *core.vote()) {
            self.leave(links, core.id().since);
        }
    }

    pub(super) fn leave(&mut self, links: &mut Links, key: Key) {
        if let Some(Coalesced { stream, vote, .. }) = self.coalesced.take() {
            links.respond(
                stream,
                &LinkResponse::StopCoalescing { to: vote.leader_id.node_id.since, from: key },
            );
        }
    }

    /// The leader with this key has removed the group from the coalesced set of a stream.
    pub(super) fn leader_stopped_coalescing(&mut self, stream: StreamId, leader: Key) {
        self.coalesced.take_if(|coalesced| {
            (coalesced.stream, coalesced.vote.leader_id.node_id.since) == (stream, leader)
        });
    }

    /// A stream ends, whose last coalesced heartbeat arrived at `heard`. Returns whether this follower is in its coalesced set; its next
    /// step then leaves the set.
    pub(super) fn lose_stream(&mut self, stream: StreamId, heard: Time) -> bool {
        match &mut self.coalesced {
            Some(coalesced) if coalesced.stream == stream => {
                coalesced.final_heartbeat = Some(heard);
                true
            }
            _ => false,
        }
    }

    pub(super) fn check(&self, core: &Core) {
        if let Some(coalesced) = &self.coalesced {
            assert!(coalesced.vote == *core.vote(), "R5: coalesced only for the current vote");
        }
    }
}

/// Whether the core leads and sends heartbeats. Otherwise rule 5 applies.
pub(super) fn sends_heartbeats(core: &Core) -> bool {
    core.leading().is_some_and(|leader| !leader.is_quiet() && leader.transferring_to().is_none())
}

/// A heartbeat as the core takes it: an append without entries.
pub(super) fn heartbeat(vote: Vote, prev: Option<LogId>, commit: Option<LogId>) -> Append<LeaderId> {
    let entries = EntryIds::empty(next_index(prev.as_ref()));
    Append { vote, prev, entries, memberships: Vec::new(), commit }
}
