//! Translates between the core and the [wire](crate::fleet::model::wire), in both directions: votes, leadership transfers, heartbeats,
//! appends and snapshots. It passes each message, and the end of each link, to the parts that it concerns.

use bytes::Bytes;
use quorate_core::log::next_index;
use quorate_core::message::{Append, AppendReply, EntryIds, Reply, Transfer, VoteReply, VoteRequest};
use quorate_core::work::SendAppend;
use quorate_core::{Install, Time};

use super::GroupReplica;
use super::elections::send_election_request;
use super::heartbeats::heartbeat;
use super::moves::FollowedPlan;
use super::snapshot_receiving::ReceivedSnapshot;
use super::snapshot_sending::{Withholding, contains_mismatch, open_snapshot};
use crate::api::member::NodeId;
use crate::fleet::model::entry::{EntryHeader, EntryKind, Key, LeaderId, LogId, Placed, ReplicaId, Vote};
use crate::fleet::model::wire::{PASS_ON, ReplicaRequest, ReplicaResponse};
use crate::fleet::runtime::context::{APPEND_BYTES_MAX, CallOrigin, DriverContext, JobResult};
use crate::fleet::runtime::links::{Links, PendingRequest, ResponseTarget, SentRequest, StreamId};
use crate::fleet::runtime::scheduling::DropOnWorker;
use crate::fleet::runtime::snapshot_files::IncomingFile;
use crate::fleet::store::replica_state::SnapshotPosition;
use crate::state::checks::audit::Audited as _;

impl GroupReplica {
    // --- Sending.

    /// Sends the requests that are ready, with at most one append for each peer.
    pub(super) fn send_requests(&mut self, context: &mut DriverContext) {
        let now = context.now;
        let is_coalesced = self.coalescing.is_coalesced();
        self.elections.campaign(
            &mut self.core,
            &mut context.links,
            &mut context.campaigning,
            now,
            is_coalesced,
        );

        for at in 0..self.leading.peer_count() {
            let Some((peer, is_paused)) = self.leading.peer_at(at) else { break };
            if context.links.to(peer.node).is_none() {
                continue;
            }

            let ready = self.core.peer_ready(&peer);
            self.leading.end_outdated_transfer(peer, ready.session);

            if ready.ask {
                send_election_request(&mut self.core, &mut context.links, peer);
            }
            if ready.heartbeat {
                let DriverContext { links, counters, .. } = context;
                let has_reads = !self.reads.is_empty();
                self.leading.send_heartbeat(&mut self.core, links, counters, now, peer, has_reads);
            }
            if ready.append && !is_paused {
                self.send_append(context, peer);
            }
            if !is_paused && self.core.peer_ready(&peer).snapshot {
                self.send_snapshot(context, peer);
            }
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
        let commit = if self.space().is_blocked_by_space(context) { commit.min(prev) } else { commit };
        let bytes = entries.iter().map(|entry| entry.len() as u64).sum();
        if !self.core.sent(&peer, &ticket, first + entries.len() as u64, bytes) {
            return;
        }
        context.links.send_raft_request(
            self.key(),
            peer,
            ReplicaRequest::Append { vote, prev, commit, entries },
            SentRequest::Append { ticket, prev, bytes },
        );
        if self.core.peer_ready(&peer).append {
            context.ready.push(self.key());
        }
    }

    fn send_snapshot(&mut self, context: &mut DriverContext, peer: ReplicaId) {
        // Send only to a peer that acknowledges heartbeats. One that does not respond would hold a permit that other groups need.
        if !self.leading.is_coalesced(peer) {
            return;
        }
        if self.loading.is_pending() && self.machine.is_on_disk() {
            return;
        }
        // The peer would serve the state that this replica has stopped serving.
        if !context.serves(self.key()) {
            return;
        }
        if self.withholds_snapshot(context) {
            let until = context.now + self.core.options().election_timeout_max;
            self.leading.pause_until(peer, until);
            // The request of a leadership transfer leaves in the next step.
            context.ready.push(self.key());
            return;
        }
        open_snapshot(&mut self.core, &self.machine, &self.snapshots, context, peer);
    }

    /// Whether the snapshot contains a replay mismatch, and another voter may still send a better one. Offers that voter the leadership.
    ///
    /// Each voter takes over once. If all differ from their past, they would otherwise pass the leadership around forever, and the replica
    /// that lags would never catch up.
    fn withholds_snapshot(&mut self, context: &mut DriverContext) -> bool {
        if !contains_mismatch(&self.core, &self.machine, &self.snapshots) {
            return false;
        }

        let mut search = Withholding::resume(self.withholding.take(), &self.core, context.now);
        let term = self.core.vote().leader_id.term;
        let is_early = search.is_early(&self.core, context.now);

        let target = self.step_down_except(context, search.tried(), "its snapshot has a replay mismatch");
        search.note_offer(term, target);
        self.withholding = Some(search);
        is_early || target.is_some()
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
            SentRequest::Vote { .. } => self.elections.stop_awaiting(|voter| *voter == peer),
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
                    self.leading.note_coalesced(peer, number, ticket);
                }
                self.core.heartbeat_answer(now, &peer, &ticket, response.into_append_reply().as_ref());
            }
            (SentRequest::Append { ticket, prev, .. }, response) => {
                match response.clone().into_append_reply() {
                    Some(reply) => self.core.append_answer(now, &peer, &ticket, prev.as_ref(), &reply),
                    None => self.leading.pause(&mut self.core, &context.setup, now, peer, &ticket, &response),
                }
            }
            (SentRequest::Snapshot { ticket, last }, ReplicaResponse::Installed(vote)) => {
                self.core.snapshot_answer(now, &peer, &ticket, last.as_ref(), &vote);
            }
            (SentRequest::Snapshot { ticket, .. }, refusal) => {
                self.leading.snapshot_refused(&mut self.core, &context.setup, now, peer, &ticket, &refusal)
            }
        }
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
                context.links.respond_to(requester, ReplicaResponse::Refused)
            }
            ReplicaRequest::Vote { vote, last, is_pre_vote, is_transfer } => {
                let request = VoteRequest { vote, last, transfer: is_transfer };
                self.receive_vote_request(context, requester, &request, is_pre_vote);
            }
            ReplicaRequest::Transfer { from, to, last } => {
                let response = self.receive_transfer(context, Transfer { from, to, last });
                context.links.respond_to(requester, response);
            }
            ReplicaRequest::Heartbeat { vote, prev, commit } => {
                self.receive_heartbeat(context, requester, &heartbeat(vote, prev, commit));
            }
            ReplicaRequest::Append { vote, prev, commit, entries } => {
                match self.receive_entries(context, vote, prev, commit, entries) {
                    // Queue it even if it waits for no write: the leader expects the responses to appends in the order of its requests.
                    Ok(reply) => self.responses.queue(reply.after, requester, reply.message.into()),
                    // A refusal may overtake them: it acknowledges nothing, and the leader then gives up all appends in flight.
                    Err(refusal) => context.links.respond_to(requester, refusal),
                }
            }
            // Supported releases send snapshots as streams. The variant only keeps its number on the wire.
            ReplicaRequest::Snapshot { .. } => context.links.respond_to(requester, ReplicaResponse::Refused),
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
        self.responses.respond_after(&self.core, &mut context.links, reply.after, requester, response);
    }

    /// Returns the response. Only the target of a transfer can refuse it.
    fn receive_transfer(&mut self, context: &DriverContext, transfer: Transfer<LeaderId>) -> ReplicaResponse {
        let is_target = transfer.to == self.replica_id();
        if is_target && self.declines_transfer(context) {
            return ReplicaResponse::Refused;
        }

        self.core.transfer_request(&transfer);
        if is_target {
            self.takeover.accept(&self.core, context.now, transfer);
        }
        ReplicaResponse::Received
    }

    fn receive_heartbeat(
        &mut self,
        context: &mut DriverContext,
        requester: ResponseTarget,
        heartbeat: &Append<LeaderId>,
    ) {
        let reply = self.core.append(context.now, heartbeat).reply;
        if matches!(reply.message, AppendReply::Success(_)) && reply.after <= self.core.flushed_seq() {
            self.coalescing.join(&self.core, &mut context.links, context.now, requester.stream);
            self.elections.end_campaign();
            context.links.respond_to(requester, ReplicaResponse::Coalesced);
        } else {
            let response = reply.message.into();
            self.responses.respond_after(&self.core, &mut context.links, reply.after, requester, response);
        }
    }

    /// Sends the call of a node that cannot reach the leader to that leader.
    fn pass_on(&self, context: &mut DriverContext, requester: ResponseTarget, call: ReplicaRequest) {
        let leader = self.core.leader();
        let pending = PendingRequest::PassedOn(requester);
        if leader.and_then(|leader| context.links.send_request(*leader, call, pending)).is_none() {
            context.links.respond_to(requester, ReplicaResponse::Refused);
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
        if needs_space {
            let has_space = self.space().has_space(context);
            let log = &context.setup.log;
            let indexes = first..ids.end();
            if !self.reserve.has_space_for(&self.core, log, has_space, bytes, indexes, commit.as_ref()) {
                return Err(ReplicaResponse::NO_SPACE);
            }
        }

        let appended =
            self.core.append(context.now, &Append { vote, prev, entries: ids, memberships, commit });
        if let Some(new_from) = appended.new_from {
            // With a wrong count, `stage_writes` would stop the replica.
            debug_assert!(new_from >= first, "R6: the new entries are among those of the request");
            let known = usize::try_from(new_from.saturating_sub(first)).unwrap_or(usize::MAX);
            self.unwritten.extend(entries.into_iter().skip(known));
            for plan in followed {
                self.moves.note_followed(&self.core, plan.members_at, plan.revision);
            }
        }
        Ok(appended.reply)
    }

    /// A load counts too: only its end shows whether the state is disputed, and must be saved before a snapshot replaces it.
    pub(crate) fn refuses_snapshots(&self) -> bool {
        self.receiving.sender().is_some() || self.loading.is_pending()
    }

    /// Offers a complete snapshot to the core.
    pub(crate) fn offer(
        &mut self,
        context: &mut DriverContext,
        requester: ResponseTarget,
        vote: Vote,
        mut file: DropOnWorker<IncomingFile>,
    ) {
        let position = file.get_mut().and_then(|file| file.position().ok());
        let Some(SnapshotPosition { applied: Some(last), members_at, members }) = position else {
            return context.links.respond_to(requester, ReplicaResponse::Refused);
        };

        match self.core.install(context.now, &vote, &last, Placed::new(members_at, members.membership())) {
            Install::Accepted => {
                self.moves.note_followed(&self.core, members_at, members.plan);
                let snapshot = ReceivedSnapshot { file, sender: requester };
                let leader = vote.leader_id.node_id;
                self.receiving.accept(&self.core, &self.machine, context, self.group, leader, snapshot);
            }
            Install::Covered(reply) | Install::HigherVote(reply) => {
                let response = ReplicaResponse::Installed(reply.message);
                self.responses.respond_after(
                    &self.core,
                    &mut context.links,
                    reply.after,
                    requester,
                    response,
                );
            }
            Install::Busy | Install::Impossible(_) => {
                context.links.respond_to(requester, ReplicaResponse::Refused)
            }
        }
    }

    pub(crate) fn install_prepared(&mut self, context: &mut DriverContext, is_allowed: bool) {
        self.receiving.install_prepared(&mut self.core, &mut context.links, is_allowed);
    }

    // --- Links and coalesced sets.

    /// Whether this replica may have requests for a node.
    pub(crate) fn may_send_to(&self, links: &Links, node: NodeId) -> bool {
        let members = &self.core.effective_membership().membership;
        let mut replica_ids = members.configs().iter().flatten().chain(members.learners());
        !self.coalescing.is_coalesced()
            && replica_ids.any(|replica_id| links.hosting_node(replica_id.node) == node)
    }

    /// The link to a node ends, and with it the coalesced set and all requests in flight. Returns whether that concerns this replica; its
    /// next step then notifies the core.
    pub(crate) fn lose_link(&mut self, links: &Links, node: NodeId) -> bool {
        self.elections.stop_awaiting(|voter| links.hosting_node(voter.node) == node);
        self.leading.lose_link(links, node);
        self.may_send_to(links, node)
    }

    /// See [`FollowerEnd::lose_stream`](super::heartbeats::FollowerEnd::lose_stream).
    pub(crate) fn lose_stream(&mut self, stream: StreamId, heard: Time) -> bool {
        self.coalescing.lose_stream(stream, heard)
    }

    pub(crate) fn follower_stopped_coalescing(&mut self, links: &Links, host: NodeId, key: Key) {
        self.leading.follower_stopped_coalescing(links, host, key);
    }

    pub(crate) fn leader_stopped_coalescing(&mut self, stream: StreamId, leader: Key) {
        self.coalescing.leader_stopped_coalescing(stream, leader);
    }
}
