//! Dispatches the messages of other nodes to the replicas, and handles frame streams that open or end.
//!
//! Heartbeats and changes of a coalesced set are handled at once and in order, because leases depend on them. All other messages wait in
//! the backlog for the budget of a round.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::FleetDriver;
use crate::api::member::NodeId;
use crate::fleet::model::catalog::locations;
use crate::fleet::model::wire::{CallOutcome, LinkRequest, LinkResponse, ReplicaResponse, messages};
use crate::fleet::runtime::links::{NetworkEvent, PendingRequest, ResponseTarget, StreamId};

/// A message that heartbeats may overtake.
pub(super) enum Deferred {
    Request(StreamId, LinkRequest),
    Response(NodeId, LinkResponse),
}

impl FleetDriver {
    pub(super) fn take_network_event(&mut self, event: NetworkEvent) {
        match event {
            NetworkEvent::Dialed(node, link) => {
                let is_up = link.is_some();
                self.has_local_link |= node == self.context.setup.node;
                self.context.links.dialed(self.context.now, node, link);
                if is_up {
                    self.wake_all(|replica, links| replica.may_send_to(links, node));
                }
            }
            NetworkEvent::Accepted(node, lane, stream) => {
                let replaced = self.context.links.accept(self.context.now, node, lane, *stream);
                if let Some(replaced) = replaced {
                    self.end_stream(replaced);
                }
            }
            NetworkEvent::Requests(stream, frame) => self.take_request_frame(stream, frame),
            NetworkEvent::Responses(node, frame) => self.take_response_frame(node, frame),
            NetworkEvent::SnapshotBegun(snapshot) => self.begin_reception(*snapshot),
            NetworkEvent::SnapshotReceived(key, vote, file, response) => {
                let requester = self.context.links.register_install(response);
                self.complete_reception(requester, key, vote, file);
            }
            NetworkEvent::InstallPrepared(key, is_allowed) => {
                self.wake(key, |replica, context| replica.install_prepared(context, is_allowed));
            }
            NetworkEvent::SnapshotSent(node, response) => {
                self.backlog.push_back(Deferred::Response(node, response))
            }
            NetworkEvent::CopyBegun(key, length, transfer) => drop(transfer.send(self.admit(key, length))),
        }
    }

    fn take_request_frame(&mut self, stream: StreamId, frame: Option<Bytes>) {
        if self.context.links.heard(stream).is_none() {
            // An earlier frame of this round has ended the stream.
            return;
        }
        let Some(requests) = read::<LinkRequest>(frame) else { return self.end_stream(stream) };
        for request in requests {
            if request.is_heartbeat() {
                self.take_request(stream, request);
            } else {
                self.backlog.push_back(Deferred::Request(stream, request));
            }
        }
    }

    fn take_response_frame(&mut self, node: NodeId, frame: Option<Bytes>) {
        let Some(responses) = read::<LinkResponse>(frame) else { return self.end_link(node) };
        for response in responses {
            if response.is_heartbeat() {
                self.take_response(node, response);
            } else {
                self.backlog.push_back(Deferred::Response(node, response));
            }
        }
    }

    /// Handles as many of the waiting messages as the budget allows.
    pub(super) fn take_backlog(&mut self) {
        for _ in 0..self.budget.steps() {
            match self.backlog.pop_front() {
                Some(Deferred::Request(stream, _)) if self.context.links.heard(stream).is_none() => {}
                Some(Deferred::Request(stream, request)) => self.take_request(stream, request),
                // The link may have ended since. The response is then ignored, because request numbers are never reused.
                Some(Deferred::Response(node, response)) => self.take_response(node, response),
                None => break,
            }
        }
    }

    fn take_request(&mut self, stream: StreamId, request: LinkRequest) {
        match request {
            LinkRequest::CoalescedHeartbeat => self.context.links.acknowledge_heartbeat(
                self.context.now,
                stream,
                !self.context.setup.log.has_space(),
                self.context.loading.is_in_use() || self.context.is_leaving,
            ),
            LinkRequest::StopCoalescing { to, from } => {
                self.wake(to, |replica, _| replica.leader_stopped_coalescing(stream, from));
            }
            LinkRequest::Replica { number, to, request } => {
                let requester = ResponseTarget { stream, number };
                if self.wake(to, |replica, context| replica.receive(context, requester, request)).is_none() {
                    self.context.links.respond_to(requester, ReplicaResponse::Refused);
                }
            }
        }
    }

    fn take_response(&mut self, node: NodeId, response: LinkResponse) {
        let Some(link) = self.context.links.to(node) else { return };
        match response {
            LinkResponse::CoalescedHeartbeat => link.heartbeat_acknowledged(),
            LinkResponse::StopCoalescing { to, from } => {
                self.wake(to, |replica, context| {
                    replica.follower_stopped_coalescing(&context.links, node, from)
                });
            }
            _ if response == LinkResponse::DISK_FULL => link.reported.is_full = true,
            _ if response == LinkResponse::DISK_HANGS => link.reported.hangs = true,
            _ if response == LinkResponse::LOG_HANGS => link.reported.log_hangs = true,
            _ if response == LinkResponse::MEMORY_FULL => link.reported.lacks_memory = true,
            _ if response == LinkResponse::KEYS_FULL => link.reported.are_keys_full = true,
            _ if response == LinkResponse::DECLINES_TRANSFERS => link.reported.declines_transfers = true,
            LinkResponse::Replica { number, response } => {
                if let Some(pending) = link.take_response(number, &mut self.context.ready) {
                    self.complete_request(pending, number, response);
                }
            }
        }
    }

    /// Brings a response to the replica, the caller or the node that waits for it.
    fn complete_request(&mut self, pending: PendingRequest, number: u64, response: ReplicaResponse) {
        match pending {
            PendingRequest::Raft { key, peer, sent } => {
                self.wake(key, |replica, context| {
                    replica.take_response(context, peer, number, sent, response)
                });
            }
            PendingRequest::Call { caller, .. } => {
                let outcome = match response {
                    ReplicaResponse::Call(outcome) => outcome,
                    ReplicaResponse::Refused => CallOutcome::NotLeader(None),
                    _ => CallOutcome::Lost,
                };
                // The caller may have given up.
                let _ = caller.send(outcome);
            }
            PendingRequest::PassedOn(requester) => self.context.links.respond_to(requester, response),
        }
    }

    /// Ends the links and frame streams that are silent or broken.
    pub(super) fn end_silent(&mut self, lease: Duration) {
        let ticks = lease.as_nanos().checked_div(self.context.setup.options.heartbeat_interval.as_nanos());
        let ticks = ticks.and_then(|ticks| ticks.try_into().ok()).unwrap_or(u32::MAX);
        let (mut links, mut streams) = self.context.links.silent(ticks);
        let (broken_links, broken_streams) = self.context.links.find_broken();
        links.extend(broken_links);
        streams.extend(broken_streams);

        for node in links {
            self.end_link(node);
        }
        for stream in streams {
            self.end_stream(stream);
        }
    }

    /// Learns which nodes have joined again under other ids, and drops the link of this node to itself when it has no use.
    pub(super) fn follow_renamed_nodes(&mut self) {
        let own = self.context.setup.node;
        let members = self.context.main.local.state().members();
        let groups = || self.keys_by_group.iter().map(|(group, _)| group);
        if self.has_local_link && groups().zip(groups().skip(1)).all(|(group, next)| group != next) {
            self.end_link(own);
            self.context.links.forget(own);
            self.has_local_link = false;
        }

        if Arc::ptr_eq(&members, &self.members) {
            return;
        }
        let renamed = locations::renamed(&members);
        self.members = members;
        if renamed != self.context.links.renamed {
            // The coalesced sets and the requests in flight belong to the links to the former node ids.
            let moved = self.context.links.renamed.keys().chain(renamed.keys()).copied();
            let moved: Vec<_> =
                moved.filter(|node| self.context.links.renamed.get(node) != renamed.get(node)).collect();
            for node in moved {
                self.end_link(self.context.links.hosting_node(node));
            }
            self.context.links.renamed = renamed;
            self.wake_all(|_, _| true);
        }
    }

    fn end_link(&mut self, node: NodeId) {
        if self.context.links.to(node).is_some() {
            self.wake_all(|replica, links| replica.lose_link(links, node));
            self.context.links.disconnect(node);
        }
    }

    fn end_stream(&mut self, stream: StreamId) {
        if let Some(heard) = self.context.links.heard(stream) {
            self.wake_all(|replica, _| replica.lose_stream(stream, heard));
        }
        self.context.links.close(stream);
    }
}

/// The messages of a frame. `None` if the stream has ended, or must end.
fn read<T: DeserializeOwned>(frame: Option<Bytes>) -> Option<Vec<T>> {
    let warn = |cause: &String| tracing::warn!(cause, "cannot read the messages of another node's groups");
    messages(&frame?).inspect_err(warn).ok()
}
