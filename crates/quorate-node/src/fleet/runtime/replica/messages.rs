//! Translates between the core and the [wire](crate::fleet::model::wire): votes, leadership transfers, heartbeats and appends, in both directions.
//!
//! A response that depends on a write waits until that write is durable. Snapshots are in `snapshot_sending.rs` and
//! `snapshot_receiving.rs`.

use std::time::Duration;

use bytes::Bytes;
use quorate_core::log::next_index;
use quorate_core::message::{
    Append, AppendReply, EntryIds, Reply, Ticket, Transfer, VoteReply, VoteRequest, WriteSeq,
};
use quorate_core::work::{self, SendAppend};

use super::GroupReplica;
use super::heartbeats::heartbeat;
use super::moves::FollowedPlan;
use crate::fleet::model::entry::{EntryHeader, EntryKind, LeaderId, LogId, Placed, ReplicaId, Vote};
use crate::fleet::model::wire::{PASS_ON, ReplicaRequest, ReplicaResponse};
use crate::fleet::runtime::context::{APPEND_BYTES_MAX, CallOrigin, DriverContext, JobResult};
use crate::fleet::runtime::links::{PendingRequest, ResponseTarget, SentRequest};
use crate::state::application::error::StateError;

/// Responses that may wait for the disk before further ones are replaced by refusals, although the core has handled their requests.
/// Appends are exempt: the leader limits how many it has in flight.
const RESPONSES_WAITING_MAX: usize = 64;

/// A response that is sent once the write `after` is durable.
pub(super) struct WaitingResponse {
    after: WriteSeq,
    pub(super) requester: ResponseTarget,
    response: ReplicaResponse,
}

impl GroupReplica {
    // --- Sending.

    /// Sends the requests that are ready, with at most one append for each peer.
    pub(super) fn send_requests(&mut self, context: &mut DriverContext) {
        self.campaign(context);

        for at in 0..self.leading.peers.len() {
            let Some(follower) = self.leading.peers.get(at) else { break };
            let peer = follower.replica_id;
            let is_paused = follower.paused_until.is_some();
            if context.links.to(peer.node).is_none() {
                continue;
            }

            let ready = self.core.peer_ready(&peer);
            if let Some(peer) = self.leading.peers.get_mut(at) {
                peer.snapshot_transfer.take_if(|transfer| transfer.session != ready.session);
            }

            if ready.ask {
                self.send_election_request(context, peer);
            }
            if ready.heartbeat {
                self.send_heartbeat(context, peer);
            }
            if ready.append && !is_paused {
                self.send_append(context, peer);
            }
            if !is_paused && self.core.peer_ready(&peer).snapshot {
                self.send_snapshot(context, peer);
            }
        }
    }

    pub(super) fn send_request(
        &self,
        context: &mut DriverContext,
        peer: ReplicaId,
        request: ReplicaRequest,
        sent: SentRequest,
    ) -> Option<u64> {
        context.links.send_request(peer, request, PendingRequest::Raft { key: self.key(), peer, sent })
    }

    pub(super) fn send_election_request(&mut self, context: &mut DriverContext, peer: ReplicaId) {
        let (request, is_pre_vote) = match self.core.next_ask(&peer) {
            None => return,
            Some(work::Ask::PreVote(request)) => (request, true),
            Some(work::Ask::Vote(request)) => (request, false),
            Some(work::Ask::Transfer(Transfer { from, to, last })) => {
                self.send_request(
                    context,
                    peer,
                    ReplicaRequest::Transfer { from, to, last },
                    SentRequest::Transfer,
                );
                return;
            }
        };

        let VoteRequest { vote, last, transfer: is_transfer } = request;
        self.send_request(
            context,
            peer,
            ReplicaRequest::Vote { vote, last, is_pre_vote, is_transfer },
            SentRequest::Vote { vote, is_pre_vote },
        );
    }

    fn send_heartbeat(&mut self, context: &mut DriverContext, replica_id: ReplicaId) {
        // A coalesced heartbeat confirms no read (rule 4 in `heartbeats.rs`), so a waiting read needs an ordinary one.
        let is_coalesced = self.leading.reads.is_empty() && self.leading.is_coalesced(replica_id);
        let key = self.key();
        if !is_coalesced
            && !context.links.to(replica_id.node).is_some_and(|link| link.heartbeats.has_capacity_for(key))
        {
            return;
        }

        let Some(heartbeat) = self.core.next_heartbeat(context.now, &replica_id) else { return };
        if is_coalesced {
            // The coalesced heartbeat replaces this one. Tell the core that none is in flight, or it would wait for a response.
            self.core.heartbeats_lost(&replica_id, false);
            return;
        }

        context.counters.heartbeats += 1;
        let request = ReplicaRequest::Heartbeat {
            vote: heartbeat.vote,
            prev: heartbeat.prev,
            commit: heartbeat.commit,
        };
        let number =
            self.send_request(context, replica_id, request, SentRequest::Heartbeat(heartbeat.ticket));
        if let Some(peer) = self.leading.peer(replica_id) {
            // The follower may join the coalesced set on any heartbeat. Keep the request number of the first one.
            peer.offered = peer.offered.or(number);
        }
    }

    fn send_append(&mut self, context: &mut DriverContext, peer: ReplicaId) {
        let key = self.key();
        if !context.links.to(peer.node).is_some_and(|link| link.entries.has_capacity_for(key)) {
            return;
        }
        let Some(append) = self.core.next_append(context.now, &peer) else { return };

        let range = append.first..append.end;
        let log = &context.setup.log;
        let read = if range.is_empty() {
            Ok(Some(Vec::new()))
        } else {
            log.read_memory(key, range, APPEND_BYTES_MAX)
        };
        match read {
            Ok(Some(entries)) => self.send_entries(context, peer, &append, entries),
            Ok(None) => self.read_from_disk(context, peer, Box::new(append)),
            Err(error) => self.fail(error),
        }
    }

    /// Starts the job that reads the entries of an append. Its result goes to [`send_entries`](Self::send_entries).
    fn read_from_disk(
        &self,
        context: &mut DriverContext,
        peer: ReplicaId,
        append: Box<SendAppend<LeaderId>>,
    ) {
        let key = self.key();
        let log = context.setup.log.clone();
        let SendAppend { ticket, first, end, .. } = *append;
        context.run(key, move || match log.read(key, first..end, APPEND_BYTES_MAX) {
            Ok(entries) => Ok(JobResult::Read { peer, append, entries }),
            Err(error) => {
                Ok(JobResult::ReadFailed { peer, ticket, first: Some(first), failure: error.into() })
            }
        });
    }

    /// Handles entries from the index `first` on, or with `None` a snapshot, that could not be read for a peer.
    pub(super) fn read_failed(
        &mut self,
        context: &DriverContext,
        peer: ReplicaId,
        ticket: Ticket,
        first: Option<u64>,
        failure: StateError,
    ) {
        self.pause(context, peer, &ticket, &ReplicaResponse::Refused);
        let cause = failure.to_string();
        if failure.is_transient() {
            tracing::debug!(group = self.group, cause, "cannot read for a peer; trying again");
        } else if failure.is_damage() {
            self.repair(first, cause);
        } else {
            self.fail(failure);
        }
    }

    pub(super) fn send_entries(
        &mut self,
        context: &mut DriverContext,
        peer: ReplicaId,
        append: &SendAppend<LeaderId>,
        entries: Vec<Bytes>,
    ) {
        let SendAppend { ticket, vote, prev, first, commit, .. } = *append;
        // A follower without space uses its reserve only for entries that it takes to be uncommitted. If the group cannot commit without
        // such a follower, that follower needs the committed entries too. So send a commit index that covers none of these entries.
        // The follower's side is `has_space_for` in `space.rs`.
        let commit = if self.is_blocked_by_space(context) { commit.min(prev) } else { commit };
        let bytes = entries.iter().map(|entry| entry.len() as u64).sum();
        if !self.core.sent(&peer, &ticket, first + entries.len() as u64, bytes) {
            return;
        }
        self.send_request(
            context,
            peer,
            ReplicaRequest::Append { vote, prev, commit, entries },
            SentRequest::Append { ticket, prev, bytes },
        );
        if self.core.peer_ready(&peer).append {
            context.ready.push(self.key());
        }
    }

    /// Takes the response to the request with this number.
    pub(crate) fn take_response(
        &mut self,
        context: &mut DriverContext,
        peer: ReplicaId,
        number: u64,
        sent: SentRequest,
        response: ReplicaResponse,
    ) {
        let now = context.now;
        match &sent {
            SentRequest::Vote { .. } => self.stop_awaiting(|voter| *voter == peer),
            // A probe without entries says nothing about the peer's space.
            SentRequest::Append { bytes: 1.., .. } if matches!(response, ReplicaResponse::Matched(_)) => {
                self.leading.note_stored(peer)
            }
            SentRequest::Snapshot { .. } if matches!(response, ReplicaResponse::Installed(_)) => {
                self.leading.note_stored(peer)
            }
            _ => {}
        }

        match (sent, response) {
            (
                SentRequest::Vote { vote: requested, is_pre_vote },
                ReplicaResponse::Vote { vote, is_granted, last },
            ) => {
                let reply = VoteReply { vote, granted: is_granted, last };
                if is_pre_vote {
                    self.core.pre_vote_answer(now, context.setup.host.random(), &peer, &requested, &reply);
                } else {
                    self.core.vote_answer(now, &peer, &requested, &reply);
                }
            }
            (SentRequest::Transfer, ReplicaResponse::Refused) => self.note_declined(now, peer),
            (SentRequest::Vote { .. } | SentRequest::Transfer, _) => {}
            (SentRequest::Heartbeat(ticket), response) => {
                if response == ReplicaResponse::Coalesced {
                    self.note_coalesced(peer, number, ticket);
                }
                self.core.heartbeat_answer(now, &peer, &ticket, response.into_append_reply().as_ref());
            }
            (SentRequest::Append { ticket, prev, .. }, response) => {
                match response.clone().into_append_reply() {
                    Some(reply) => self.core.append_answer(now, &peer, &ticket, prev.as_ref(), &reply),
                    None => self.pause(context, peer, &ticket, &response),
                }
            }
            (SentRequest::Snapshot { ticket, last }, ReplicaResponse::Installed(vote)) => {
                self.core.snapshot_answer(now, &peer, &ticket, last.as_ref(), &vote);
            }
            (SentRequest::Snapshot { ticket, .. }, refusal) => {
                self.snapshot_refused(context, peer, &ticket, &refusal)
            }
        }
    }

    /// Gives up the requests in flight to a peer, and sends it no entries or snapshots until the replica's timer fires.
    ///
    /// If the peer lacks disk space, the pause doubles with each refusal: space returns slowly, and each attempt may send a whole snapshot.
    pub(super) fn pause(
        &mut self,
        context: &DriverContext,
        replica_id: ReplicaId,
        ticket: &Ticket,
        response: &ReplicaResponse,
    ) {
        self.core.peer_lost(&replica_id, ticket);
        let Some(peer) = self.leading.peer(replica_id).filter(|peer| peer.paused_until.is_none()) else {
            return;
        };

        // A zero wait still pauses: `run_timers` clears `paused_until` only when the timer fires.
        let mut wait = Duration::ZERO;
        if *response == ReplicaResponse::NO_SPACE {
            wait = context.setup.backoff(peer.refusals);
            peer.lacks_space = true;
            peer.refusals = peer.refusals.saturating_add(1);
        }
        peer.paused_until = Some(context.now + wait);
    }

    // --- Receiving.

    /// Handles a request of another node. Snapshots arrive through `driver/receptions.rs`.
    pub(crate) fn receive(
        &mut self,
        context: &mut DriverContext,
        requester: ResponseTarget,
        request: ReplicaRequest,
    ) {
        match request {
            // The vote would never become durable. Its candidate would wait for it, and keep other groups from campaigning.
            ReplicaRequest::Vote { .. } if self.is_dispensable_while_hanging(context) => {
                context.respond(requester, ReplicaResponse::Refused)
            }
            ReplicaRequest::Vote { vote, last, is_pre_vote, is_transfer } => {
                let request = VoteRequest { vote, last, transfer: is_transfer };
                self.receive_vote_request(context, requester, &request, is_pre_vote);
            }
            ReplicaRequest::Transfer { from, to, last } => {
                let response = self.receive_transfer(context, Transfer { from, to, last });
                context.respond(requester, response);
            }
            ReplicaRequest::Heartbeat { vote, prev, commit } => {
                self.receive_heartbeat(context, requester, &heartbeat(vote, prev, commit));
            }
            ReplicaRequest::Append { vote, prev, commit, entries } => {
                match self.receive_entries(context, vote, prev, commit, entries) {
                    // Queue it even if it waits for no write: the leader expects the responses to appends in the order of its requests.
                    Ok(reply) => self.queue_response(reply.after, requester, reply.message.into()),
                    // A refusal may overtake them: it acknowledges nothing, and the leader then gives up all appends in flight.
                    Err(refusal) => context.respond(requester, refusal),
                }
            }
            // Supported releases send snapshots as streams. The variant only keeps its number on the wire.
            ReplicaRequest::Snapshot { .. } => context.respond(requester, ReplicaResponse::Refused),
            ReplicaRequest::Call(_) if requester.number & PASS_ON != 0 && !self.leads() => {
                self.pass_on(context, requester, request)
            }
            ReplicaRequest::Call(call) => self.call(context, call, CallOrigin::There(requester)),
        }
    }

    fn receive_vote_request(
        &mut self,
        context: &mut DriverContext,
        requester: ResponseTarget,
        request: &VoteRequest<LeaderId>,
        is_pre_vote: bool,
    ) {
        // A voter that stands aside does not refuse a pre-vote in order to go first.
        self.steer_follower(context);

        let reply = if is_pre_vote {
            // A pre-vote stores nothing, so it waits for no write.
            Reply { message: self.core.pre_vote(context.now, request), after: 0 }
        } else {
            self.core.vote_request(context.now, request)
        };

        let VoteReply { vote, granted, last } = reply.message;
        let response = ReplicaResponse::Vote { vote, is_granted: granted, last };
        self.respond_after(context, reply.after, requester, response);
    }

    fn receive_heartbeat(
        &mut self,
        context: &mut DriverContext,
        requester: ResponseTarget,
        heartbeat: &Append<LeaderId>,
    ) {
        let reply = self.core.append(context.now, heartbeat).reply;
        if matches!(reply.message, AppendReply::Success(_)) && reply.after <= self.core.flushed_seq() {
            self.join_coalesced_set(context, requester.stream);
            context.respond(requester, ReplicaResponse::Coalesced);
        } else {
            self.respond_after(context, reply.after, requester, reply.message.into());
        }
    }

    /// Sends the call of a node that cannot reach the leader to that leader.
    fn pass_on(&self, context: &mut DriverContext, requester: ResponseTarget, call: ReplicaRequest) {
        let leader = self.core.leader();
        let pending = PendingRequest::PassedOn(requester);
        if leader.and_then(|leader| context.links.send_request(*leader, call, pending)).is_none() {
            context.respond(requester, ReplicaResponse::Refused);
        }
    }

    /// Responds once a write is durable. [`Self::turn`] sends the queued responses.
    pub(super) fn respond_after(
        &mut self,
        context: &mut DriverContext,
        after: WriteSeq,
        requester: ResponseTarget,
        response: ReplicaResponse,
    ) {
        if after <= self.core.flushed_seq() {
            context.respond(requester, response);
        } else if self.responses.len() < RESPONSES_WAITING_MAX {
            self.queue_response(after, requester, response);
        } else {
            context.respond(requester, ReplicaResponse::Refused);
        }
    }

    fn queue_response(&mut self, after: WriteSeq, requester: ResponseTarget, response: ReplicaResponse) {
        self.responses.push_back(WaitingResponse { after, requester, response });
    }

    pub(super) fn send_durable_responses(&mut self, context: &mut DriverContext) {
        while self.responses.front().is_some_and(|waiting| waiting.after <= self.core.flushed_seq())
            && let Some(waiting) = self.responses.pop_front()
        {
            context.respond(waiting.requester, waiting.response);
        }
    }

    /// Takes a leader's entries. Refuses them if they cannot be read, or if there is no space for them.
    fn receive_entries(
        &mut self,
        context: &DriverContext,
        vote: Vote,
        prev: Option<LogId>,
        commit: Option<LogId>,
        entries: Vec<Bytes>,
    ) -> Result<Reply<AppendReply<LeaderId>>, ReplicaResponse> {
        let first = next_index(prev.as_ref());
        let mut ids = EntryIds::empty(first);
        let mut memberships = Vec::new();
        let mut followed = Vec::new();
        let mut needs_space = false;
        for entry in &entries {
            let (EntryHeader { id, kind }, _) =
                EntryHeader::of(entry).map_err(|_| ReplicaResponse::Refused)?;
            ids.push(id).map_err(|_| ReplicaResponse::Refused)?;
            // The refusal of a later request may overtake the acknowledgement, so that the leader sends stored entries again. If these
            // were refused too, the two requests would reset each other's claim to the reserve forever.
            needs_space |= kind == EntryKind::Command { frees_space: false } && !self.core.log().has(&id);
            if let EntryKind::Members(members) = kind {
                memberships.push(Placed::new(Some(id), members.membership()));
                // The revision of the plan that this membership follows. A leader with an older plan must not move the group back.
                followed.push(FollowedPlan { members_at: Some(id), revision: members.plan });
            }
        }

        let bytes = entries.iter().map(|entry| entry.len() as u64).sum();
        if needs_space && !self.has_space_for(context, bytes, first..ids.end(), commit.as_ref()) {
            return Err(ReplicaResponse::NO_SPACE);
        }

        let appended =
            self.core.append(context.now, &Append { vote, prev, entries: ids, memberships, commit });
        if let Some(new_from) = appended.new_from {
            // With a wrong count, `stage_writes` would stop the replica.
            debug_assert!(new_from >= first, "R6: the new entries are among those of the request");
            let known = usize::try_from(new_from.saturating_sub(first)).unwrap_or(usize::MAX);
            self.unwritten.extend(entries.into_iter().skip(known));
            for plan in followed {
                self.note_followed(plan.members_at, plan.revision);
            }
        }
        Ok(appended.reply)
    }
}
