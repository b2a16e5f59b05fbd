//! The requests of the protocol: those that a replica sends, their answers, and those that it receives.

use std::time::Duration;

use bytes::Bytes;
use quorate_core::log::next_index;
use quorate_core::message::{
    Append, AppendReply, EntryIds, Reply, Ticket, Transfer, VoteReply, VoteRequest, WriteSeq,
};
use quorate_core::work::{self, SendAppend};

use super::GroupReplica;
use crate::fleet::context::{APPEND_BYTES_MAX, CallOrigin, DriverContext, JobResult};
use crate::fleet::entry::{EntryHeader, EntryKind, LeaderId, LogId, Placed, ReplicaId, Vote};
use crate::fleet::failure::ReplicaFailure;
use crate::fleet::links::{Asker, PendingRequest, SentRequest};
use crate::fleet::wire::{ReplicaRequest, ReplicaResponse};

/// Answers that may wait for the disk before further heartbeats and vote requests are refused. The leader's window limits the others.
const ANSWERS_WAITING_MAX: usize = 64;

impl GroupReplica {
    // --- Sending.

    /// Sends the requests that are ready, and of the entries one request for each peer.
    pub(super) fn send(&mut self, shared: &mut DriverContext) {
        self.campaign(shared);
        for at in 0..self.peers.len() {
            let Some((peer, is_paused)) =
                self.peers.get(at).map(|peer| (peer.seat, peer.paused_until.is_some()))
            else {
                break;
            };
            if shared.is_stalled || shared.links.to(peer.node).is_none() {
                continue;
            }
            let ready = self.core.peer_ready(&peer);
            if ready.ask {
                self.send_ask(shared, peer);
            }
            if ready.heartbeat {
                self.send_heartbeat(shared, peer);
            }
            if ready.append && !is_paused {
                self.send_append(shared, peer);
            }
            if !is_paused && self.core.peer_ready(&peer).snapshot {
                self.send_snapshot(shared, peer);
            }
        }
    }

    pub(super) fn ask(
        &self,
        shared: &mut DriverContext,
        peer: ReplicaId,
        ask: ReplicaRequest,
        request: SentRequest,
    ) -> Option<u64> {
        shared.links.ask(peer, ask, PendingRequest::Raft { key: self.key(), peer, request })
    }

    pub(super) fn send_ask(&mut self, shared: &mut DriverContext, peer: ReplicaId) {
        let (request, is_pre_vote) = match self.core.next_ask(&peer) {
            None => return,
            Some(work::Ask::PreVote(request)) => (request, true),
            Some(work::Ask::Vote(request)) => (request, false),
            Some(work::Ask::Transfer(Transfer { from, to, last })) => {
                self.ask(shared, peer, ReplicaRequest::Transfer { from, to, last }, SentRequest::Transfer);
                return;
            }
        };
        let VoteRequest { vote, last, transfer: is_transfer } = request;
        self.ask(
            shared,
            peer,
            ReplicaRequest::Vote { vote, last, is_pre_vote, is_transfer },
            SentRequest::Vote { vote, is_pre_vote },
        );
    }

    fn send_heartbeat(&mut self, shared: &mut DriverContext, seat: ReplicaId) {
        let (key, is_coalesced) =
            (self.key(), self.reads.is_empty() && self.peer(seat).is_some_and(|peer| peer.is_listed()));
        if !is_coalesced && !shared.links.to(seat.node).is_some_and(|link| link.heartbeats.has_room_for(key))
        {
            return;
        }
        let Some(heartbeat) = self.core.next_heartbeat(shared.now, &seat) else { return };
        if is_coalesced {
            self.core.heartbeats_lost(&seat, false);
            return;
        }
        shared.counters.heartbeats += 1;
        let ask = ReplicaRequest::Heartbeat {
            vote: heartbeat.vote,
            prev: heartbeat.prev,
            commit: heartbeat.commit,
        };
        let number = self.ask(shared, seat, ask, SentRequest::Heartbeat(heartbeat.ticket));
        if let Some(peer) = self.peer(seat) {
            peer.offered = peer.offered.or(number);
        }
    }

    fn send_append(&mut self, shared: &mut DriverContext, peer: ReplicaId) {
        let key = self.key();
        if !shared.links.to(peer.node).is_some_and(|link| link.entries.has_room_for(key)) {
            return;
        }
        let Some(append) = self.core.next_append(shared.now, &peer) else { return };
        let (range, log) = (append.first..append.end, &shared.setup.log);
        let read = if range.is_empty() {
            Ok(Some(Vec::new()))
        } else {
            log.read_memory(key, range.clone(), APPEND_BYTES_MAX)
        };
        match read {
            Ok(Some(entries)) => self.send_entries(shared, peer, &append, entries),
            Ok(None) => {
                let (log, append) = (log.clone(), Box::new(append));
                shared.run(key, move || {
                    let (ticket, first) = (append.ticket, Some(append.first));
                    Ok(match log.read(key, range, APPEND_BYTES_MAX) {
                        Ok(entries) => JobResult::Read { peer, append, entries },
                        Err(error) => JobResult::Unread { peer, ticket, first, failure: error.into() },
                    })
                });
            }
            Err(error) => self.fail(error),
        }
    }

    /// Handles entries from the index `first` on, or with `None` a snapshot, that could not be read for a peer.
    pub(super) fn unread(
        &mut self,
        shared: &DriverContext,
        (peer, ticket): (ReplicaId, Ticket),
        first: Option<u64>,
        failure: ReplicaFailure,
    ) {
        self.pause(shared, peer, &ticket, &ReplicaResponse::Refused);
        match failure {
            ReplicaFailure::Transient(cause) => {
                tracing::debug!(group = self.group, cause, "cannot read for a peer; trying again")
            }
            ReplicaFailure::Damage(cause) => self.repair(first, cause),
            fatal @ ReplicaFailure::Fatal(_) => self.fail(fatal),
        }
    }

    pub(super) fn send_entries(
        &mut self,
        shared: &mut DriverContext,
        peer: ReplicaId,
        append: &SendAppend<LeaderId>,
        entries: Vec<Bytes>,
    ) {
        let SendAppend { ticket, vote, prev, first, commit, .. } = *append;
        // A follower without space uses its reserve only for entries that it takes to be uncommitted. If the group waits for this one,
        // it needs all entries that it lacks.
        let commit = if self.is_blocked_by_space(shared) { commit.min(prev) } else { commit };
        let bytes = entries.iter().map(|entry| entry.len() as u64).sum();
        if !self.core.sent(&peer, &ticket, first + entries.len() as u64, bytes) {
            return;
        }
        self.ask(
            shared,
            peer,
            ReplicaRequest::Append { vote, prev, commit, entries },
            SentRequest::Append { ticket, prev, bytes },
        );
        if self.core.peer_ready(&peer).append {
            shared.ready.push(self.key());
        }
    }

    /// Takes the answer to the request with this number.
    pub(crate) fn answered(
        &mut self,
        shared: &mut DriverContext,
        (peer, number): (ReplicaId, u64),
        request: SentRequest,
        answer: ReplicaResponse,
    ) {
        let now = shared.now;
        match &request {
            SentRequest::Vote { .. } => self.stop_awaiting(|voter| *voter == peer),
            // A probe without entries, or a part of a snapshot, says nothing about the peer's space.
            SentRequest::Append { bytes: 1.., .. } if matches!(answer, ReplicaResponse::Matched(_)) => {
                self.note_stored(peer)
            }
            SentRequest::Snapshot(_) if matches!(answer, ReplicaResponse::Installed(_)) => {
                self.note_stored(peer)
            }
            _ => {}
        }
        match (request, answer) {
            (
                SentRequest::Vote { vote: asked, is_pre_vote },
                ReplicaResponse::Vote { vote, is_granted, last },
            ) => {
                let reply = VoteReply { vote, granted: is_granted, last };
                if is_pre_vote {
                    self.core.pre_vote_answer(now, shared.setup.host.random(), &peer, &asked, &reply);
                } else {
                    self.core.vote_answer(now, &peer, &asked, &reply);
                }
            }
            (SentRequest::Vote { .. } | SentRequest::Transfer, _) => {}
            (SentRequest::Heartbeat(ticket), answer) => {
                if answer == ReplicaResponse::Listed {
                    self.note_listed(peer, number, ticket);
                }
                self.core.heartbeat_answer(now, &peer, &ticket, answer.into_append_reply().as_ref());
            }
            (SentRequest::Append { ticket, prev, .. }, answer) => match answer.clone().into_append_reply() {
                Some(reply) => self.core.append_answer(now, &peer, &ticket, prev.as_ref(), &reply),
                None => self.pause(shared, peer, &ticket, &answer),
            },
            (SentRequest::Snapshot(sending), answer) => self.part_answered(shared, peer, sending, &answer),
        }
    }

    /// Gives up the requests in flight to a peer, and waits before the next one.
    ///
    /// Space does not come back soon, and each attempt may send a whole snapshot. So the wait for it doubles.
    pub(super) fn pause(
        &mut self,
        shared: &DriverContext,
        seat: ReplicaId,
        ticket: &Ticket,
        answer: &ReplicaResponse,
    ) {
        self.core.peer_lost(&seat, ticket);
        let Some(peer) = self.peer(seat).filter(|peer| peer.paused_until.is_none()) else { return };
        let mut wait = Duration::ZERO;
        if *answer == ReplicaResponse::NO_SPACE {
            wait = shared.setup.backoff(peer.refusals);
            (peer.lacks_space, peer.refusals) = (true, peer.refusals.saturating_add(1));
        }
        peer.paused_until = Some(shared.now + wait);
    }

    fn note_stored(&mut self, seat: ReplicaId) {
        if let Some(peer) = self.peer(seat) {
            (peer.lacks_space, peer.refusals) = (false, 0);
        }
    }

    // --- Receiving.

    /// Handles a request of another node. The driver collects the parts of snapshots.
    pub(crate) fn receive(&mut self, shared: &mut DriverContext, asker: Asker, ask: ReplicaRequest) {
        let now = shared.now;
        match ask {
            // The vote would never become durable. Its candidate would wait for it, and keep other groups from campaigning.
            ReplicaRequest::Vote { .. } if shared.is_stalled => {
                shared.answer(asker, ReplicaResponse::Refused)
            }
            ReplicaRequest::Vote { vote, last, is_pre_vote, is_transfer } => {
                let request = VoteRequest { vote, last, transfer: is_transfer };
                let Reply { message: VoteReply { vote, granted, last }, after } = match is_pre_vote {
                    true => Reply { message: self.core.pre_vote(now, &request), after: 0 },
                    false => self.core.vote_request(now, &request),
                };
                self.answer_after(
                    shared,
                    after,
                    asker,
                    ReplicaResponse::Vote { vote, is_granted: granted, last },
                );
            }
            ReplicaRequest::Transfer { from, to, last } => {
                let transfer = Transfer { from, to, last };
                self.core.transfer_request(&transfer);
                if to == self.seat() && !shared.is_leaving {
                    self.taking_over =
                        Some(Box::new((transfer, now + self.core.options().election_timeout_min)));
                }
                shared.answer(asker, ReplicaResponse::Received);
            }
            ReplicaRequest::Heartbeat { vote, prev, commit } => {
                let (entries, memberships) = (EntryIds::empty(next_index(prev.as_ref())), Vec::new());
                let reply = self.core.append(now, &Append { vote, prev, entries, memberships, commit }).reply;
                if matches!(reply.message, AppendReply::Success(_)) && reply.after <= self.core.flushed_seq()
                {
                    self.join_list(shared, asker.pipe);
                    shared.answer(asker, ReplicaResponse::Listed);
                } else {
                    self.answer_after(shared, reply.after, asker, reply.message.into());
                }
            }
            ReplicaRequest::Append { vote, prev, commit, entries } => {
                match self.append(shared, vote, prev, commit, entries) {
                    // The leader matches answers to its requests by their order.
                    Ok(reply) => self.answers.push_back((reply.after, asker, reply.message.into())),
                    Err(refusal) => shared.answer(asker, refusal),
                }
            }
            ReplicaRequest::Snapshot { .. } => shared.answer(asker, ReplicaResponse::Refused),
            ReplicaRequest::Call(call) => self.call(shared, call, CallOrigin::There(asker)),
        }
    }

    /// Answers once a write is durable.
    pub(super) fn answer_after(
        &mut self,
        shared: &mut DriverContext,
        after: WriteSeq,
        asker: Asker,
        answer: ReplicaResponse,
    ) {
        if after <= self.core.flushed_seq() {
            shared.answer(asker, answer);
        } else if self.answers.len() < ANSWERS_WAITING_MAX {
            self.answers.push_back((after, asker, answer));
        } else {
            shared.answer(asker, ReplicaResponse::Refused);
        }
    }

    /// Takes a leader's entries. Refuses them if they cannot be read, or if there is no space for them.
    fn append(
        &mut self,
        shared: &DriverContext,
        vote: Vote,
        prev: Option<LogId>,
        commit: Option<LogId>,
        entries: Vec<Bytes>,
    ) -> Result<Reply<AppendReply<LeaderId>>, ReplicaResponse> {
        let first = next_index(prev.as_ref());
        let (mut ids, mut memberships, mut followed) = (EntryIds::empty(first), Vec::new(), Vec::new());
        let mut needs_space = false;
        for entry in &entries {
            let (EntryHeader { id, kind }, _) =
                EntryHeader::of(entry).map_err(|_| ReplicaResponse::Refused)?;
            ids.push(id).map_err(|_| ReplicaResponse::Refused)?;
            needs_space |= kind == EntryKind::Command { frees_space: false };
            if let EntryKind::Members(members) = kind {
                memberships.push(Placed::new(Some(id), members.membership()));
                followed.push((Some(id), members.plan));
            }
        }
        let bytes = entries.iter().map(|entry| entry.len() as u64).sum();
        if needs_space && !self.has_space_for(shared, bytes, first..ids.end(), commit.as_ref()) {
            return Err(ReplicaResponse::NO_SPACE);
        }
        let appended =
            self.core.append(shared.now, &Append { vote, prev, entries: ids, memberships, commit });
        if let Some(new_from) = appended.new_from {
            let known = usize::try_from(new_from.saturating_sub(first)).unwrap_or(usize::MAX);
            self.unwritten.extend(entries.into_iter().skip(known));
            followed.into_iter().for_each(|(id, plan)| self.note_followed(id, plan));
        }
        Ok(appended.reply)
    }
}
