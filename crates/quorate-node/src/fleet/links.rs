//! The pipes to and from the other nodes, which all groups share, and the beats on them.

use std::collections::{BTreeMap, VecDeque};
use std::iter::once;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, try_join};
use futures_util::stream::FuturesUnordered;
use quorate_core::Time;
use quorate_core::message::Ticket;
use quorate_grpc::{FrameStream, Lane};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use super::entry::{Key, LogId, ReplicaId, Vote};
use super::framed::Framed;
use super::scheduling::{LinkWindow, ReplicaQueue};
use super::wire::{CallOutcome, LinkRequest, LinkResponse, ReplicaRequest};
use crate::api::member::NodeId;
use crate::node::untyped::UntypedNode;

/// Maximum bytes of entries in flight to one node, for all groups. The last request may exceed it.
const IN_FLIGHT_BYTES_MAX: u64 = 8 << 20;
/// Maximum heartbeats of single groups in flight to one node. They share their pipe with the beats, which must not wait long.
const HEARTBEATS_IN_FLIGHT_MAX: u64 = 512;
/// Leases after which a link ends whose beats are missing, although other frames arrive.
const BEATS_LATE_LEASES_MAX: u32 = 4;
/// Bytes of responses that may wait for a pipe before its requests are left unread.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Names a pipe that another node has opened. Never reused.
pub(crate) type StreamId = u64;

pub(crate) struct Links {
    inner: UntypedNode,
    /// The removed nodes whose replicas run on a member, with that member.
    pub(crate) renamed: BTreeMap<NodeId, NodeId>,
    /// The nodes that this one sends requests to.
    outbound: BTreeMap<NodeId, OutboundStream>,
    inbound: BTreeMap<StreamId, InboundStream>,
    dialing: FuturesUnordered<BoxFuture<'static, NetworkEvent>>,
    accepted: mpsc::Receiver<(NodeId, Lane, FrameStream)>,
    /// The last number of a request or a pipe.
    numbers: u64,
    pub(crate) messages_sent: u64,
}

enum OutboundStream {
    Down,
    Dialing,
    Up(Box<Link>),
}

/// The two pipes to another node. They end together, and all requests in flight with them.
pub(crate) struct Link {
    /// Beats, and what must stay in order with them.
    control: Framed,
    /// All other requests.
    bulk: Framed,
    /// When the beats without a response were sent, oldest first.
    beats: VecDeque<Time>,
    /// When the newest beat with a response was sent.
    pub(crate) acked: Time,
    /// Beats sent since the last frame arrived.
    silent_beats: u32,
    /// Whether the node's disk was full at the last beat, and whether it has said so since.
    is_full: bool,
    is_told_full: bool,
    asked: BTreeMap<u64, PendingRequest>,
    /// Bytes of entries, and heartbeats of single groups.
    pub(crate) entries: LinkWindow,
    pub(crate) heartbeats: LinkWindow,
}

/// A pipe from another node.
struct InboundStream {
    node: NodeId,
    lane: Lane,
    pipe: Framed,
    /// When the last beat arrived, or the pipe.
    heard: Time,
    /// This node's own beats since then, and since the last frame.
    late_beats: u32,
    silent_beats: u32,
}

/// A request that waits for its answer.
pub(crate) enum PendingRequest {
    Call(oneshot::Sender<CallOutcome>),
    /// Of the replica `key`, to `peer`.
    Raft {
        key: Key,
        peer: ReplicaId,
        request: SentRequest,
    },
}

pub(crate) enum SentRequest {
    Vote { vote: Vote, is_pre_vote: bool },
    Transfer,
    Heartbeat(Ticket),
    Append { ticket: Ticket, prev: Option<LogId>, bytes: u64 },
    Snapshot(Box<OutgoingSnapshot>),
}

/// A snapshot on its way to a peer.
pub(crate) struct OutgoingSnapshot {
    pub(crate) ticket: Ticket,
    pub(crate) session: u64,
    pub(crate) vote: Vote,
    pub(crate) last: Option<LogId>,
    pub(crate) offset: u64,
    /// What is not sent yet.
    pub(crate) rest: Bytes,
    pub(crate) place: Option<OwnedSemaphorePermit>,
}

/// Where an answer goes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Asker {
    pub(crate) pipe: StreamId,
    pub(crate) number: u64,
}

/// What comes from the network. A frame of `None` is the end of its pipe.
pub(crate) enum NetworkEvent {
    Dialed(NodeId, Option<Box<Link>>),
    Accepted(NodeId, Lane, Box<Framed>),
    Requests(StreamId, Option<Bytes>),
    Responses(NodeId, Option<Bytes>),
}

impl Links {
    pub(crate) fn new(inner: UntypedNode) -> Self {
        Self {
            accepted: inner.peers.accept_pipes(),
            inner,
            renamed: BTreeMap::new(),
            outbound: BTreeMap::new(),
            inbound: BTreeMap::new(),
            dialing: FuturesUnordered::new(),
            numbers: 0,
            messages_sent: 0,
        }
    }

    /// Adds what has arrived, on bulk pipes only if `reads_bulk`. Frames come first: they belong to the pipes that are open now.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, reads_bulk: bool, arrivals: &mut Vec<NetworkEvent>) {
        for (&node, outbound) in &mut self.outbound {
            let OutboundStream::Up(link) = outbound else { continue };
            for pipe in once(&mut link.control).chain(reads_bulk.then_some(&mut link.bulk)) {
                if pipe.poll(cx, |frame| arrivals.push(NetworkEvent::Responses(node, frame))) {
                    link.silent_beats = 0;
                }
            }
        }
        for (&id, inbound) in &mut self.inbound {
            // A pipe that is left out is polled again at the next beat.
            if (reads_bulk || inbound.lane == Lane::Control)
                && inbound.pipe.queued_bytes() < RESPONSE_BYTES_MAX
                && inbound.pipe.poll(cx, |frame| arrivals.push(NetworkEvent::Requests(id, frame)))
            {
                inbound.silent_beats = 0;
            }
        }
        while let Poll::Ready(Some(dialed)) = self.dialing.poll_next_unpin(cx) {
            arrivals.push(dialed);
        }
        while let Poll::Ready(Some((node, lane, pipe))) = self.accepted.poll_recv(cx) {
            arrivals.push(NetworkEvent::Accepted(node, lane, Box::new(Framed::new(pipe))));
        }
    }

    /// Sends what the turn has written.
    pub(crate) fn flush(&mut self) {
        for outbound in self.outbound.values_mut() {
            if let OutboundStream::Up(link) = outbound {
                link.control.flush();
                link.bulk.flush();
            }
        }
        self.inbound.values_mut().for_each(|inbound| inbound.pipe.flush());
    }

    // --- To other nodes.

    /// The node that runs the replicas that were placed on `node`.
    pub(crate) fn host(&self, node: NodeId) -> NodeId {
        self.renamed.get(&node).copied().unwrap_or(node)
    }

    /// The link to the host of a node, if it is up. From the first call on, this node keeps trying to have one.
    pub(crate) fn to(&mut self, node: NodeId) -> Option<&mut Link> {
        let node = self.host(node);
        if !self.outbound.contains_key(&node) {
            self.dial(node);
        }
        match self.outbound.get_mut(&node) {
            Some(OutboundStream::Up(link)) => Some(link),
            _ => None,
        }
    }

    /// Whether the host of a node has said that its disk is full.
    pub(crate) fn is_full(&self, node: NodeId) -> bool {
        matches!(self.outbound.get(&self.host(node)), Some(OutboundStream::Up(link)) if link.is_full)
    }

    fn dial(&mut self, node: NodeId) {
        let Some(member) = self.inner.local.state().members().membership.get_node(&node).cloned() else {
            self.outbound.insert(node, OutboundStream::Down);
            return;
        };
        self.outbound.insert(node, OutboundStream::Dialing);
        if node == self.inner.local.id() {
            let ((control, control_end), (bulk, bulk_end)) = (Framed::local(), Framed::local());
            let arrivals = [
                NetworkEvent::Accepted(node, Lane::Control, Box::new(control_end)),
                NetworkEvent::Accepted(node, Lane::Bulk, Box::new(bulk_end)),
                NetworkEvent::Dialed(node, Some(Box::new(Link::new(control, bulk)))),
            ];
            return arrivals.into_iter().for_each(|arrival| self.dialing.push(Box::pin(async { arrival })));
        }
        let inner = self.inner.clone();
        self.dialing.push(Box::pin(async move {
            let open = |lane| inner.peers.open_frame_stream(node, &member, lane);
            let pipes = try_join(open(Lane::Control), open(Lane::Bulk)).await.ok();
            let link = pipes.map(|(control, bulk)| Link::new(Framed::new(control), Framed::new(bulk)));
            NetworkEvent::Dialed(node, link.map(Box::new))
        }));
    }

    pub(crate) fn dialed(&mut self, node: NodeId, link: Option<Box<Link>>) {
        self.outbound.insert(node, link.map_or(OutboundStream::Down, OutboundStream::Up));
    }

    /// Ends a link. Callers whose requests were in flight learn that these are lost.
    pub(crate) fn hang_up(&mut self, node: NodeId) {
        self.outbound.insert(node, OutboundStream::Down);
    }

    /// Ends the link of this node to itself, if there is one, until a replica asks for it again.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.outbound.remove(&node);
    }

    /// Sends a request, if the link is up. Returns its number.
    pub(crate) fn ask(&mut self, to: ReplicaId, ask: ReplicaRequest, asked: PendingRequest) -> Option<u64> {
        self.numbers += 1;
        let number = self.numbers;
        let link = self.to(to.node)?;
        if let Some((window, amount)) = link.window_of(&asked) {
            window.take(amount);
        }
        link.asked.insert(number, asked);
        // Vote requests come by the thousand when a node dies. A beat behind them would cost the surviving leaders their leases.
        let pipe =
            if matches!(ask, ReplicaRequest::Heartbeat { .. }) { &mut link.control } else { &mut link.bulk };
        pipe.write(&LinkRequest::Ask { number, to: to.since, ask });
        self.messages_sent += 1;
        Some(number)
    }

    /// Tells a follower that the leader `from` takes its group off the list.
    pub(crate) fn unlist(&mut self, to: ReplicaId, from: Key) {
        if let Some(link) = self.to(to.node) {
            link.control.write(&LinkRequest::Unlist { to: to.since, from });
            self.messages_sent += 1;
        }
    }

    /// Sends a beat on each link, and tries those that are down again. Returns the number of beats.
    pub(crate) fn beat(&mut self, now: Time) -> u64 {
        let (mut down, mut beats) = (Vec::new(), 0);
        for (&node, outbound) in &mut self.outbound {
            match outbound {
                OutboundStream::Down => down.push(node),
                OutboundStream::Dialing => {}
                OutboundStream::Up(link) => {
                    link.beats.push_back(now);
                    link.silent_beats = link.silent_beats.saturating_add(1);
                    link.control.write(&LinkRequest::Beat);
                    beats += 1;
                }
            }
        }
        for inbound in self.inbound.values_mut() {
            inbound.silent_beats = inbound.silent_beats.saturating_add(1);
            inbound.late_beats = inbound.late_beats.saturating_add(1);
        }
        down.into_iter().for_each(|node| self.dial(node));
        self.messages_sent += beats;
        beats
    }

    /// The links and the pipes from other nodes that have been silent for `beats_max` of this node's beats.
    ///
    /// When a link ends, each group that has its leader at one end needs a heartbeat of its own, or elects another leader. Under
    /// overload, that adds the most work at the worst time. So a link that is only slow must last: any frame shows that its node is
    /// alive. And silence is counted in beats, not in time, because this node may be the one that was not running. Leases are not
    /// affected: they count only beats, by their time.
    pub(crate) fn silent(&self, beats_max: u32) -> (Vec<NodeId>, Vec<StreamId>) {
        let is_dead = |silent: u32, late: u32| {
            silent >= beats_max || late >= beats_max.saturating_mul(BEATS_LATE_LEASES_MAX)
        };
        let links = self.outbound.iter().filter(|(_, outbound)| {
            matches!(outbound, OutboundStream::Up(link) if is_dead(link.silent_beats, link.beats.len().try_into().unwrap_or(u32::MAX)))
        });
        let silence_of =
            |node| self.inbound.values().filter(|pipe| pipe.node == node).map(|pipe| pipe.silent_beats).min();
        let pipes = self.inbound.iter().filter(|(_, pipe)| {
            pipe.lane == Lane::Control
                && pipe.late_beats >= beats_max
                && is_dead(silence_of(pipe.node).unwrap_or(0), pipe.late_beats)
        });
        (links.map(|(node, _)| *node).collect(), pipes.map(|(id, _)| *id).collect())
    }

    // --- From other nodes.

    /// Adds a pipe. Returns the one that it replaces, which the caller closes.
    pub(crate) fn accept(&mut self, now: Time, node: NodeId, lane: Lane, pipe: Framed) -> Option<StreamId> {
        let mut earlier = self.inbound.iter().rev();
        let replaced = earlier.find(|(_, pipe)| pipe.node == node && pipe.lane == lane).map(|(id, _)| *id);
        self.numbers += 1;
        self.inbound.insert(
            self.numbers,
            InboundStream { node, lane, pipe, heard: now, late_beats: 0, silent_beats: 0 },
        );
        replaced
    }

    pub(crate) fn close(&mut self, pipe: StreamId) {
        self.inbound.remove(&pipe);
    }

    /// When the last beat arrived on a pipe, if that is open.
    pub(crate) fn heard(&self, pipe: StreamId) -> Option<Time> {
        self.inbound.get(&pipe).map(|inbound| inbound.heard)
    }

    /// Notes a beat, and responds to it.
    pub(crate) fn hear_beat(&mut self, now: Time, pipe: StreamId, is_full: bool) {
        if let Some(inbound) = self.inbound.get_mut(&pipe) {
            (inbound.heard, inbound.late_beats) = (now, 0);
        }
        if is_full {
            self.respond(pipe, &LinkResponse::DISK_FULL);
        }
        self.respond(pipe, &LinkResponse::Beat);
    }

    /// Sends a response, unless the pipe has ended.
    pub(crate) fn respond(&mut self, pipe: StreamId, response: &LinkResponse) {
        if let Some(inbound) = self.inbound.get_mut(&pipe) {
            inbound.pipe.write(response);
            self.messages_sent += 1;
        }
    }
}

impl Link {
    fn new(control: Framed, bulk: Framed) -> Self {
        Self {
            control,
            bulk,
            beats: VecDeque::new(),
            acked: Time::ZERO,
            silent_beats: 0,
            is_full: false,
            is_told_full: false,
            asked: BTreeMap::new(),
            entries: LinkWindow::new(IN_FLIGHT_BYTES_MAX),
            heartbeats: LinkWindow::new(HEARTBEATS_IN_FLIGHT_MAX),
        }
    }

    /// Removes the request that has got its answer.
    pub(crate) fn answered(&mut self, number: u64, ready: &mut ReplicaQueue) -> Option<PendingRequest> {
        let asked = self.asked.remove(&number)?;
        if let Some((window, amount)) = self.window_of(&asked) {
            window.release(amount, ready);
        }
        Some(asked)
    }

    /// Notes a [`LinkResponse::DISK_FULL`]. It holds until a beat is answered without one before it.
    pub(crate) fn note_full(&mut self) {
        self.is_told_full = true;
    }

    pub(crate) fn beat_answered(&mut self) {
        self.acked = self.beats.pop_front().unwrap_or(self.acked);
        self.is_full = std::mem::take(&mut self.is_told_full);
    }

    /// The window in which a request counts, and for how much.
    fn window_of(&mut self, asked: &PendingRequest) -> Option<(&mut LinkWindow, u64)> {
        match asked {
            PendingRequest::Raft { request: SentRequest::Append { bytes, .. }, .. } => {
                Some((&mut self.entries, *bytes))
            }
            PendingRequest::Raft { request: SentRequest::Heartbeat(_), .. } => {
                Some((&mut self.heartbeats, 1))
            }
            _ => None,
        }
    }
}
