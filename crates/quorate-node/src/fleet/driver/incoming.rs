//! What the driver does with messages of other nodes, and with pipes that begin or end.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::FleetDriver;
use crate::api::member::NodeId;
use crate::fleet::catalog::locations;
use crate::fleet::entry::{Key, Vote};
use crate::fleet::links::{Asker, NetworkEvent, PendingRequest, StreamId};
use crate::fleet::replica::Reception;
use crate::fleet::wire::{CallOutcome, LinkRequest, LinkResponse, ReplicaRequest, ReplicaResponse, messages};

/// Snapshots that may arrive at once, for each one that a node may send at once.
const RECEPTIONS_PER_SENDING: usize = 2;

/// Leases after which a snapshot is given up whose next part does not arrive. Its sender may have lost its leadership.
const RECEPTION_LEASES_MAX: u32 = 10;

/// A message that heartbeats may overtake.
pub(super) enum Deferred {
    Request(StreamId, LinkRequest),
    Response(NodeId, LinkResponse),
}

impl FleetDriver {
    pub(super) fn take_arrival(&mut self, arrival: NetworkEvent) {
        match arrival {
            NetworkEvent::Dialed(node, link) => {
                let is_up = link.is_some();
                self.has_local_link |= node == self.shared.setup.node;
                self.shared.links.dialed(node, link);
                if is_up {
                    self.wake_all(|replica, links| replica.may_ask(links, node));
                }
            }
            NetworkEvent::Accepted(node, lane, pipe) => {
                let replaced = self.shared.links.accept(self.shared.now, node, lane, *pipe);
                replaced.into_iter().for_each(|pipe| self.end_pipe(pipe));
            }
            // An earlier frame of this round has ended the pipe.
            NetworkEvent::Requests(pipe, _) if self.shared.links.heard(pipe).is_none() => {}
            NetworkEvent::Requests(pipe, frame) => match read::<LinkRequest>(frame) {
                Some(requests) => requests.into_iter().for_each(|request| match request.is_heartbeat() {
                    true => self.take_request(pipe, request),
                    false => self.backlog.push_back(Deferred::Request(pipe, request)),
                }),
                None => self.end_pipe(pipe),
            },
            NetworkEvent::Responses(node, frame) => match read::<LinkResponse>(frame) {
                Some(responses) => responses.into_iter().for_each(|response| match response.is_heartbeat() {
                    true => self.take_response(node, response),
                    false => self.backlog.push_back(Deferred::Response(node, response)),
                }),
                None => self.end_link(node),
            },
        }
    }

    /// Handles as many of the waiting messages as the budget allows.
    pub(super) fn take_backlog(&mut self) {
        for _ in 0..self.budget.steps() {
            match self.backlog.pop_front() {
                Some(Deferred::Request(pipe, _)) if self.shared.links.heard(pipe).is_none() => {}
                Some(Deferred::Request(pipe, request)) => self.take_request(pipe, request),
                // No request of a later link has the number of one whose link has ended.
                Some(Deferred::Response(node, response)) => self.take_response(node, response),
                None => break,
            }
        }
    }

    fn take_request(&mut self, pipe: StreamId, request: LinkRequest) {
        match request {
            LinkRequest::Beat => {
                self.shared.links.hear_beat(self.shared.now, pipe, !self.shared.setup.log.has_space())
            }
            LinkRequest::Unlist { to, from } => {
                self.wake(to, |replica, _| replica.lose_list(pipe, from));
            }
            LinkRequest::Ask { number, to, ask } => {
                let asker = Asker { pipe, number };
                match ask {
                    _ if !self.replicas.contains_key(&to) => {
                        self.shared.answer(asker, ReplicaResponse::Refused)
                    }
                    ReplicaRequest::Snapshot { vote, offset, bytes, is_last } => {
                        self.take_part(asker, to, (vote, offset), &bytes, is_last);
                    }
                    ask => drop(self.wake(to, |replica, shared| replica.receive(shared, asker, ask))),
                }
            }
        }
    }

    fn take_response(&mut self, node: NodeId, response: LinkResponse) {
        let Some(link) = self.shared.links.to(node) else { return };
        match response {
            LinkResponse::Beat => link.beat_answered(),
            LinkResponse::Unlist { to, from } => {
                self.wake(to, |replica, shared| replica.note_unlisted(&shared.links, node, from));
            }
            _ if response == LinkResponse::DISK_FULL => link.note_full(),
            LinkResponse::Answer { number, answer } => match link.answered(number, &mut self.shared.ready) {
                Some(PendingRequest::Raft { key, peer, request }) => {
                    self.wake(key, |replica, shared| {
                        replica.answered(shared, (peer, number), request, answer)
                    });
                }
                Some(PendingRequest::Call(caller)) => {
                    // The caller may have given up.
                    let _ = caller.send(match answer {
                        ReplicaResponse::Call(outcome) => outcome,
                        ReplicaResponse::Refused => CallOutcome::NotLeader(None),
                        _ => CallOutcome::Lost,
                    });
                }
                None => {}
            },
        }
    }

    /// Adds a part to the snapshot for a replica, if it continues what the same leader has sent on the same pipe.
    fn take_part(&mut self, asker: Asker, key: Key, (vote, offset): (Vote, u64), part: &[u8], is_last: bool) {
        let (pipe, heard) = (asker.pipe, self.shared.now);
        let most = self.shared.setup.limits.snapshots.max(1).saturating_mul(RECEPTIONS_PER_SENDING);
        let reception = match self.receptions.remove(&key) {
            _ if offset == 0 && (is_last || self.receptions.len() < most) => {
                Some(Reception { pipe, vote, bytes: Vec::new(), heard })
            }
            earlier => earlier.filter(|it| (it.pipe, it.vote, it.bytes.len() as u64) == (pipe, vote, offset)),
        };
        let Some(mut reception) = reception else {
            return self.shared.answer(asker, ReplicaResponse::Refused);
        };
        // The size is known only at the end. Give up as soon as the parts so far do not fit.
        let bytes = offset.saturating_add(part.len() as u64);
        if !self.has_space_for_snapshot(key, bytes) {
            self.shared.dispose(key, reception);
            return self.shared.answer(asker, ReplicaResponse::NO_SPACE);
        }
        reception.bytes.extend_from_slice(part);
        if is_last {
            self.wake(key, |replica, shared| replica.offer(shared, asker, reception));
        } else {
            self.receptions.insert(key, Reception { heard, ..reception });
            self.shared.answer(asker, ReplicaResponse::Received);
        }
    }

    /// Ends the links and pipes that are silent, and the snapshots whose parts are missing.
    pub(super) fn end_silent(&mut self, lease: Duration) {
        let now = self.shared.now;
        let beats = lease.as_nanos().checked_div(self.shared.setup.options.heartbeat_interval.as_nanos());
        let (links, pipes) =
            self.shared.links.silent(beats.and_then(|beats| beats.try_into().ok()).unwrap_or(u32::MAX));
        links.into_iter().for_each(|node| self.end_link(node));
        pipes.into_iter().for_each(|pipe| self.end_pipe(pipe));
        self.receptions
            .retain(|_, reception| now < reception.heard + lease.saturating_mul(RECEPTION_LEASES_MAX));
    }

    /// Learns which nodes have joined again under other ids, and drops the link of this node to itself when it has no use.
    pub(super) fn follow_hosts(&mut self) {
        let (own, members) = (self.shared.setup.node, self.shared.inner.local.state().members());
        let groups = || self.seats.iter().map(|(group, _)| group);
        if self.has_local_link && groups().zip(groups().skip(1)).all(|(group, next)| group != next) {
            self.end_link(own);
            self.shared.links.forget(own);
            self.has_local_link = false;
        }
        if Arc::ptr_eq(&members, &self.members) {
            return;
        }
        let renamed = locations::renamed(&members);
        self.members = members;
        if renamed != self.shared.links.renamed {
            // The lists and the requests in flight belong to the old hosts.
            let moved = self.shared.links.renamed.keys().chain(renamed.keys()).copied();
            let moved: Vec<_> =
                moved.filter(|node| self.shared.links.renamed.get(node) != renamed.get(node)).collect();
            moved.into_iter().for_each(|node| self.end_link(self.shared.links.host(node)));
            self.shared.links.renamed = renamed;
            self.wake_all(|_, _| true);
        }
    }

    fn end_link(&mut self, node: NodeId) {
        if self.shared.links.to(node).is_some() {
            self.wake_all(|replica, links| replica.lose_link(links, node));
            self.shared.links.hang_up(node);
        }
    }

    fn end_pipe(&mut self, pipe: StreamId) {
        if let Some(heard) = self.shared.links.heard(pipe) {
            self.wake_all(|replica, _| replica.lose_pipe(pipe, heard));
        }
        self.receptions.retain(|_, reception| reception.pipe != pipe);
        self.shared.links.close(pipe);
    }
}

/// The messages of a frame. `None` if the pipe has ended, or must end.
fn read<T: DeserializeOwned>(frame: Option<Bytes>) -> Option<Vec<T>> {
    let warn = |cause: &String| tracing::warn!(cause, "cannot read the messages of another node's groups");
    messages(&frame?).inspect_err(warn).ok()
}
