//! The frame streams to and from the other nodes, which all groups share.
//!
//! A [`Link`] is a pair of streams that this node has opened to another one: a control stream for heartbeats, and a bulk stream for all
//! other requests. A response returns on the stream of its request. This module matches responses to requests, limits the entries and
//! heartbeats in flight, and detects dead streams. It also sends and acknowledges the coalesced heartbeats, and records their times.
//! `replica/heartbeats.rs` derives the leases of the groups from those times.
//!
//! A snapshot is a request too, with a stream of its own (`transfers.rs`). The link limits their number.

mod broken;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::iter::once;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, try_join};
use futures_util::stream::FuturesUnordered;
use quorate::rt::nonpoison::Mutex;
use quorate_core::Time;
use quorate_core::message::Ticket;
use quorate_grpc::{FrameStream, IncomingSnapshot, Lane};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;

use self::broken::LinkFaults;
use super::framed::Framed;
use super::scheduling::{DropOnWorker, LinkWindow, PermitQueue, ReplicaQueue, ReplicaSemaphore, semaphore};
use super::snapshot_files::{IncomingFile, ReplicaFiles};
use super::transfers::{OutgoingSnapshot, SnapshotSender};
use super::window::SharedWindow;
use crate::api::member::NodeId;
use crate::fleet::model::entry::{Key, LogId, ReplicaId, Vote};
use crate::fleet::model::wire::{
    CallOutcome, LinkRequest, LinkResponse, PASS_ON, ReplicaRequest, ReplicaResponse,
};
use crate::node::untyped::UntypedNode;

/// Maximum bytes of entries in flight to one node, for all groups. The last request may exceed it.
const IN_FLIGHT_BYTES_MAX: u64 = 8 << 20;
/// Maximum heartbeats of single groups in flight to one node. They share their stream with the coalesced heartbeats, which must not wait
/// long.
const HEARTBEATS_IN_FLIGHT_MAX: u64 = 512;
/// Maximum snapshots to one node that wait for a response. Each holds one of the connection's requests until it is installed.
const SNAPSHOTS_IN_FLIGHT_MAX: u64 = 128;
/// Maximum large snapshots whose data is in flight to one node. If its disk is slow, each takes a quarter of the connection's window,
/// which also carries the entries of all groups and the snapshot of the catalog.
const LARGE_SNAPSHOTS_MAX: usize = 2;
/// The same for small ones. They take turns chunk by chunk, so more would reach the transport's stall timeout on a slow link.
const SMALL_SNAPSHOTS_MAX: usize = 16;
/// Maximum time without coalesced heartbeats, in lease durations. A link then ends, even if other frames arrive.
const HEARTBEATS_LATE_LEASES_MAX: u32 = 4;
/// Bytes of responses that may wait for a frame stream before its requests are left unread.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Names a frame stream, or the stream of a snapshot, that another node has opened. Never reused.
pub(crate) type StreamId = u64;

/// The nodes to which this one has had no link for longer than a failover takes.
pub(crate) type UnreachableNodes = Mutex<BTreeSet<NodeId>>;

pub(crate) struct Links {
    inner: UntypedNode,
    /// Maps a removed node id to the member that has its data directory now, and runs its replicas
    /// (`fleet/model/catalog/locations.rs`).
    pub(crate) renamed: BTreeMap<NodeId, NodeId>,
    /// The nodes that this one sends requests to.
    outbound: BTreeMap<NodeId, OutboundStream>,
    inbound: BTreeMap<StreamId, InboundStream>,
    dialing: FuturesUnordered<BoxFuture<'static, NetworkEvent>>,
    accepted: mpsc::Receiver<(NodeId, Lane, FrameStream)>,
    snapshots: mpsc::Receiver<IncomingSnapshot>,
    /// The events of transfers. Each waits for the response to its event, which limits the queue.
    snapshot_events: (mpsc::UnboundedSender<NetworkEvent>, mpsc::UnboundedReceiver<NetworkEvent>),
    /// The streams of complete snapshots that wait for their response.
    installing: BTreeMap<StreamId, oneshot::Sender<ReplicaResponse>>,
    /// The last number of a request, a frame stream or a grant.
    numbers: u64,
    pub(crate) messages_sent: u64,
    pub(crate) own_disk_hangs: bool,
    pub(crate) own_log_hangs: bool,
    pub(crate) own_disk_is_slow: bool,
    pub(crate) own_memory_is_full: bool,
    pub(crate) own_keys_are_full: bool,
    faults: LinkFaults,
    unreachable: Arc<UnreachableNodes>,
}

/// What a node has said about itself with its coalesced heartbeats.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct NodeHealth {
    pub(crate) is_full: bool,
    pub(crate) lacks_memory: bool,
    pub(crate) are_keys_full: bool,
    /// Any of its folders hangs.
    pub(crate) hangs: bool,
    pub(crate) log_hangs: bool,
    /// It loads states after its start, it is stopping, or its disk is too slow to win the election after a transfer.
    pub(crate) declines_transfers: bool,
}

/// The state of the [`Link`] to one node.
enum OutboundStream {
    Down,
    Dialing { was_down: bool },
    Up(Box<Link>),
}

impl OutboundStream {
    fn link(&mut self) -> Option<&mut Link> {
        if let Self::Up(link) = self { Some(link) } else { None }
    }
}

/// The two streams to another node. They end together, and all requests in flight with them.
pub(crate) struct Link {
    /// Coalesced heartbeats, and what must stay in order with them.
    control: Framed,
    /// All other requests.
    bulk: Framed,
    /// When the coalesced heartbeats without a response were sent, oldest first.
    unacked_heartbeats: VecDeque<Time>,
    /// When the newest coalesced heartbeat with a response was sent.
    pub(crate) acked: Time,
    /// When this link came up, if an earlier link or attempt had failed.
    pub(crate) reconnected: Option<Time>,
    /// Ticks of the driver since the last frame arrived.
    silent_ticks: u32,
    /// The node's health at the last coalesced heartbeat, and what the node has said since.
    health: NodeHealth,
    pub(crate) reported: NodeHealth,
    pending: BTreeMap<u64, PendingRequest>,
    /// The snapshots among them. Each has a stream of its own.
    transfers: JoinSet<LinkResponse>,
    large_snapshots: Arc<Semaphore>,
    /// Replicas that wait for one of those permits together with one that all links share, and the number of the last grant.
    large_senders: PermitQueue<Vec<OwnedSemaphorePermit>>,
    last_grant: u64,
    small_snapshots: ReplicaSemaphore,
    /// Bytes of entries, heartbeats of single groups, and snapshots.
    pub(crate) entries: LinkWindow,
    pub(crate) heartbeats: LinkWindow,
    snapshots: LinkWindow,
    /// The commands for the leaders on that node. `None` before the first one.
    pub(crate) forwarded: Option<SharedWindow>,
}

/// A frame stream from another node.
struct InboundStream {
    node: NodeId,
    lane: Lane,
    stream: Framed,
    /// When the last coalesced heartbeat arrived; before the first one, when the stream was accepted.
    heard: Time,
    /// Ticks of the driver since then, and since the last frame.
    ticks_since_heartbeat: u32,
    silent_ticks: u32,
}

/// A request that waits for its response.
pub(crate) enum PendingRequest {
    Call {
        caller: oneshot::Sender<CallOutcome>,
        is_relayed: bool,
        /// The number of a command in [`Link::forwarded`].
        in_window: Option<u64>,
    },
    /// The call of another node, which this one has passed on.
    PassedOn(ResponseTarget),
    /// Of the replica `key`, to `peer`.
    Raft { key: Key, peer: ReplicaId, sent: SentRequest },
}

pub(crate) enum SentRequest {
    Vote { vote: Vote, is_pre_vote: bool },
    Transfer,
    Heartbeat(Ticket),
    Append { ticket: Ticket, prev: Option<LogId>, bytes: u64 },
    Snapshot { ticket: Ticket, last: Option<LogId> },
}

/// The stream and the number of a received request, for its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ResponseTarget {
    pub(crate) stream: StreamId,
    pub(crate) number: u64,
}

/// What comes from the network. A frame of `None` is the end of its stream.
pub(crate) enum NetworkEvent {
    Dialed(NodeId, Option<Box<Link>>),
    Accepted(NodeId, Lane, Box<Framed>),
    Requests(StreamId, Option<Bytes>),
    Responses(NodeId, Option<Bytes>),
    /// Another node begins to send a snapshot.
    SnapshotBegun(Box<IncomingSnapshot>),
    /// All its data has arrived.
    SnapshotReceived(Key, Vote, DropOnWorker<IncomingFile>, oneshot::Sender<ReplicaResponse>),
    /// Whether it may replace the state of the replica, which is saved if it is disputed.
    InstallPrepared(Key, bool),
    /// A transfer of this node has ended.
    SnapshotSent(NodeId, LinkResponse),
    /// This node begins to copy a snapshot of this size to one of its own replicas.
    CopyBegun(Key, u64, oneshot::Sender<Result<ReplicaFiles, ReplicaResponse>>),
}

impl Links {
    pub(crate) fn new(inner: UntypedNode, unreachable: Arc<UnreachableNodes>) -> Self {
        Self {
            snapshots: inner.peers.accept_snapshots(),
            snapshot_events: mpsc::unbounded_channel(),
            installing: BTreeMap::new(),
            accepted: inner.peers.accept_frame_streams(),
            inner,
            renamed: BTreeMap::new(),
            outbound: BTreeMap::new(),
            inbound: BTreeMap::new(),
            dialing: FuturesUnordered::new(),
            numbers: 0,
            messages_sent: 0,
            own_disk_hangs: false,
            own_log_hangs: false,
            own_disk_is_slow: false,
            own_memory_is_full: false,
            own_keys_are_full: false,
            faults: LinkFaults::default(),
            unreachable,
        }
    }

    /// Adds what has arrived, on bulk streams only if `reads_bulk`. Frames come first: they belong to the streams that are open now.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, reads_bulk: bool, events: &mut Vec<NetworkEvent>) {
        for (&node, outbound) in &mut self.outbound {
            let OutboundStream::Up(link) = outbound else { continue };
            for stream in once(&mut link.control).chain(reads_bulk.then_some(&mut link.bulk)) {
                if stream.poll(cx, |frame| events.push(NetworkEvent::Responses(node, frame))) {
                    link.silent_ticks = 0;
                }
            }
            while !link.transfers.is_empty()
                && let Poll::Ready(Some(response)) = link.transfers.poll_join_next(cx)
            {
                // A task ends without a response only with its runtime.
                events.extend(response.map(|response| NetworkEvent::SnapshotSent(node, response)));
            }
        }
        for (&id, inbound) in &mut self.inbound {
            // A stream that is skipped registers no waker. It is polled again at the next tick, at the latest.
            if (reads_bulk || inbound.lane == Lane::Control)
                && inbound.stream.is_readable()
                && inbound.stream.queued_bytes() < RESPONSE_BYTES_MAX
                && inbound.stream.poll(cx, |frame| events.push(NetworkEvent::Requests(id, frame)))
            {
                inbound.silent_ticks = 0;
            }
        }
        while let Poll::Ready(Some(dialed)) = self.dialing.poll_next_unpin(cx) {
            events.push(dialed);
        }
        while let Poll::Ready(Some((node, lane, stream))) = self.accepted.poll_recv(cx) {
            if !self.faults.broken.contains(&node) {
                events.push(NetworkEvent::Accepted(node, lane, Box::new(Framed::new(stream))));
            }
        }
        while let Poll::Ready(Some(snapshot)) = self.snapshots.poll_recv(cx) {
            events.push(NetworkEvent::SnapshotBegun(Box::new(snapshot)));
        }
        while let Poll::Ready(Some(event)) = self.snapshot_events.1.poll_recv(cx) {
            events.push(event);
        }
    }

    pub(crate) fn snapshot_events(&self) -> mpsc::UnboundedSender<NetworkEvent> {
        self.snapshot_events.0.clone()
    }

    /// Gives a turn to the replicas that can send a snapshot now. The links take turns at the permits of `sending`.
    pub(crate) fn pass_permits(&mut self, now: Time, sending: &Arc<Semaphore>, ready: &mut ReplicaQueue) {
        for link in self.outbound.values_mut().filter_map(OutboundStream::link) {
            link.large_senders.revoke_unused(now, ready);
            if link.small_snapshots.waiting() > 0 {
                link.small_snapshots.wake_waiting(ready);
            }
        }
        loop {
            let links = self.outbound.values_mut().filter_map(OutboundStream::link);
            let waiting = links.filter(|link| link.large_senders.waiting() > 0);
            let Some(link) = waiting.min_by_key(|link| (link.large_in_flight(), link.last_grant)) else {
                return;
            };
            // The receiver may be slow, so leave the last shared permit to a link that has none.
            if link.large_in_flight() > 0 && sending.available_permits() <= 1 {
                return;
            }
            let both = [&link.large_snapshots, sending].into_iter();
            if !link
                .large_senders
                .grant(ready, || both.map(|it| it.clone().try_acquire_owned().ok()).collect())
            {
                return;
            }
            self.numbers += 1;
            link.last_grant = self.numbers;
        }
    }

    /// Snapshots that wait for their turn on a link.
    pub(crate) fn snapshots_waiting(&mut self) -> usize {
        let links = self.outbound.values_mut().filter_map(OutboundStream::link);
        links
            .map(|link| {
                link.large_senders.waiting() + link.small_snapshots.waiting() + link.snapshots.waiting()
            })
            .sum()
    }

    /// Sends the messages of this round.
    pub(crate) fn flush(&mut self) {
        for link in self.outbound.values_mut().filter_map(OutboundStream::link) {
            link.control.flush();
            link.bulk.flush();
        }
        for inbound in self.inbound.values_mut() {
            inbound.stream.flush();
        }
    }

    /// D7 of the [driver](super::driver::FleetDriver), for the links with few requests in flight.
    pub(crate) fn check(&self, scan_max: usize) {
        for outbound in self.outbound.values().take(scan_max) {
            if let OutboundStream::Up(link) = outbound
                && link.pending.len() <= scan_max
            {
                link.check();
            }
        }
    }

    // --- To other nodes.

    /// The node that runs the replicas that were placed on `node`.
    pub(crate) fn hosting_node(&self, node: NodeId) -> NodeId {
        self.renamed.get(&node).copied().unwrap_or(node)
    }

    /// The link to the [hosting node](Self::hosting_node), if it is up. From the first call on, this node keeps trying to have one.
    pub(crate) fn to(&mut self, node: NodeId) -> Option<&mut Link> {
        let node = self.hosting_node(node);
        if !self.outbound.contains_key(&node) {
            self.dial(node);
        }
        self.outbound.get_mut(&node)?.link()
    }

    /// What the [hosting node](Self::hosting_node) has said about itself.
    pub(crate) fn health(&self, node: NodeId) -> NodeHealth {
        match self.outbound.get(&self.hosting_node(node)) {
            Some(OutboundStream::Up(link)) => link.health,
            _ => NodeHealth::default(),
        }
    }

    /// Whether a leader should hand over to a node. Each attempt that fails stops the group for an election timeout.
    pub(crate) fn can_lead(&self, node: NodeId) -> bool {
        self.health(node) == NodeHealth::default()
    }

    /// Whether the [hosting node](Self::hosting_node) is among the [`UnreachableNodes`].
    pub(crate) fn is_unreachable(&self, node: NodeId) -> bool {
        self.unreachable.lock().contains(&self.hosting_node(node))
    }

    fn dial(&mut self, node: NodeId) {
        let Some(member) = self.inner.local.state().members().membership.get_node(&node).cloned() else {
            self.outbound.insert(node, OutboundStream::Down);
            return;
        };
        let was_down = self.outbound.contains_key(&node);
        self.outbound.insert(node, OutboundStream::Dialing { was_down });
        // A node that joined again under a new id also runs the replicas of its old id. While a group moves from one id to the other,
        // two of its replicas are on this node, and exchange the usual messages.
        if node == self.inner.local.id() {
            let (control, control_end) = Framed::local();
            let (bulk, bulk_end) = Framed::local();
            let events = [
                NetworkEvent::Accepted(node, Lane::Control, Box::new(control_end)),
                NetworkEvent::Accepted(node, Lane::Bulk, Box::new(bulk_end)),
                NetworkEvent::Dialed(node, Some(Box::new(Link::new(control, bulk)))),
            ];
            for event in events {
                self.dialing.push(Box::pin(async { event }));
            }
            return;
        }
        let inner = self.inner.clone();
        self.dialing.push(Box::pin(async move {
            let open = |lane| inner.peers.open_frame_stream(node, &member, lane);
            let streams = try_join(open(Lane::Control), open(Lane::Bulk)).await.ok();
            let link = streams.map(|(control, bulk)| Link::new(Framed::new(control), Framed::new(bulk)));
            NetworkEvent::Dialed(node, link.map(Box::new))
        }));
    }

    pub(crate) fn dialed(&mut self, now: Time, node: NodeId, mut link: Option<Box<Link>>) {
        if let Some((link, OutboundStream::Dialing { was_down: true })) =
            link.as_mut().zip(self.outbound.get(&node))
        {
            link.reconnected = Some(now);
        }
        self.outbound.insert(node, link.map_or(OutboundStream::Down, OutboundStream::Up));
    }

    /// Ends a link. Callers whose requests were in flight learn that these are lost.
    pub(crate) fn disconnect(&mut self, node: NodeId) {
        if let Some(OutboundStream::Up(link)) = self.outbound.insert(node, OutboundStream::Down)
            && (link.acked == Time::ZERO || !link.pending.is_empty())
        {
            self.faults.interrupted.insert(node);
        }
    }

    /// Drops a link, and does not dial it again until a replica asks for it. The driver does this with the link of this node to itself,
    /// once no group has two replicas here.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.outbound.remove(&node);
    }

    /// Sends a request, if the link is up. Returns its number.
    ///
    /// An append or a heartbeat counts in its window even if that is full, so the caller checks [`LinkWindow::has_capacity_for`] first.
    pub(crate) fn send_request(
        &mut self,
        to: ReplicaId,
        request: ReplicaRequest,
        pending: PendingRequest,
    ) -> Option<u64> {
        let (link, number) = self.begin_request(to.node, pending)?;
        // Vote requests come by the thousand when a node dies. A coalesced heartbeat behind them would cost the surviving leaders their
        // leases.
        let stream = if matches!(request, ReplicaRequest::Heartbeat { .. }) {
            &mut link.control
        } else {
            &mut link.bulk
        };
        stream.write(&LinkRequest::Replica { number, to: to.since, request });
        self.messages_sent += 1;
        Some(number)
    }

    /// [Sends a request](Self::send_request) whose response goes to the replica `key`.
    pub(crate) fn send_raft_request(
        &mut self,
        key: Key,
        peer: ReplicaId,
        request: ReplicaRequest,
        sent: SentRequest,
    ) -> Option<u64> {
        self.send_request(peer, request, PendingRequest::Raft { key, peer, sent })
    }

    /// Sends a snapshot as a request, if the link is up. Dropping the result ends the transfer with a refusal.
    pub(crate) fn send_snapshot(
        &mut self,
        snapshot: OutgoingSnapshot,
        pending: PendingRequest,
    ) -> Option<oneshot::Sender<()>> {
        let inner = self.inner.clone();
        let node = self.hosting_node(snapshot.to.node);
        let events = self.snapshot_events();
        let (link, number) = self.begin_request(snapshot.to.node, pending)?;
        let sender = SnapshotSender { inner, node, events };
        let (cancel, cancelled) = oneshot::channel();
        link.transfers.spawn(async move {
            let response = tokio::select! {
                biased;
                _ = cancelled => ReplicaResponse::Refused,
                response = sender.send(snapshot) => response,
            };
            LinkResponse::Replica { number, response }
        });
        Some(cancel)
    }

    fn begin_request(&mut self, node: NodeId, pending: PendingRequest) -> Option<(&mut Link, u64)> {
        self.numbers += 1;
        let is_relayed = matches!(pending, PendingRequest::Call { is_relayed: true, .. });
        let number = self.numbers | if is_relayed { PASS_ON } else { 0 };
        let link = self.to(node)?;
        if let Some((window, amount)) = link.window_of(&pending) {
            window.take(amount);
        }
        link.pending.insert(number, pending);
        Some((link, number))
    }

    /// Notifies a follower that the leader `from` removes its group from the coalesced set.
    pub(crate) fn stop_coalescing(&mut self, to: ReplicaId, from: Key) {
        if let Some(link) = self.to(to.node) {
            link.control.write(&LinkRequest::StopCoalescing { to: to.since, from });
            self.messages_sent += 1;
        }
    }

    /// Sends a coalesced heartbeat on each link, and dials the links that are down. Returns the number of heartbeats.
    pub(crate) fn tick(&mut self, now: Time) -> u64 {
        let mut down = Vec::new();
        let mut sent = 0;
        for (&node, outbound) in &mut self.outbound {
            match outbound {
                OutboundStream::Down => down.push(node),
                OutboundStream::Dialing { .. } => {}
                OutboundStream::Up(link) => {
                    link.unacked_heartbeats.push_back(now);
                    link.silent_ticks = link.silent_ticks.saturating_add(1);
                    link.control.write(&LinkRequest::CoalescedHeartbeat);
                    sent += 1;
                }
            }
        }
        for inbound in self.inbound.values_mut() {
            inbound.silent_ticks = inbound.silent_ticks.saturating_add(1);
            inbound.ticks_since_heartbeat = inbound.ticks_since_heartbeat.saturating_add(1);
        }
        down.retain(|node| !self.faults.broken.contains(node));
        for node in down {
            self.dial(node);
        }
        self.messages_sent += sent;
        sent
    }

    /// The links, and the streams from other nodes, that have been silent for `ticks_max` ticks of this node, which is one lease.
    ///
    /// When a link ends, each group that has its leader at one end needs a heartbeat of its own, or elects another leader. Under overload,
    /// that adds the most work at the worst time. So a link that is only slow must last: any frame shows that its node is alive. Silence is
    /// counted in ticks, not in time, because this node may be the one that was not running. Leases are not affected: they depend on the
    /// times of the heartbeats.
    ///
    /// A link or a stream also ends, despite other frames, when its heartbeats are late by [`HEARTBEATS_LATE_LEASES_MAX`] leases.
    /// The control stream can stall while the bulk stream works. Leaders then lose their leases, but quiesced followers have no timer, and
    /// would wait for the end of the stream. The factor does not affect safety: it weighs that outage against ending a link that is slow.
    pub(crate) fn silent(&self, ticks_max: u32) -> (Vec<NodeId>, Vec<StreamId>) {
        let is_dead = |silent: u32, late: u32| {
            silent >= ticks_max || late >= ticks_max.saturating_mul(HEARTBEATS_LATE_LEASES_MAX)
        };
        let links = self.outbound.iter().filter(|(_, outbound)| {
            let OutboundStream::Up(link) = outbound else { return false };
            is_dead(link.silent_ticks, link.unacked_heartbeats.len().try_into().unwrap_or(u32::MAX))
        });
        let silence_of = |node| {
            self.inbound.values().filter(|stream| stream.node == node).map(|stream| stream.silent_ticks).min()
        };
        let streams = self.inbound.iter().filter(|(_, stream)| {
            stream.lane == Lane::Control
                && stream.ticks_since_heartbeat >= ticks_max
                && is_dead(silence_of(stream.node).unwrap_or(0), stream.ticks_since_heartbeat)
        });
        (links.map(|(node, _)| *node).collect(), streams.map(|(id, _)| *id).collect())
    }

    // --- From other nodes.

    /// Adds a frame stream. Returns the one that it replaces, which the caller closes.
    pub(crate) fn accept(&mut self, now: Time, node: NodeId, lane: Lane, stream: Framed) -> Option<StreamId> {
        let mut earlier = self.inbound.iter().rev();
        let replaced =
            earlier.find(|(_, stream)| stream.node == node && stream.lane == lane).map(|(id, _)| *id);
        self.numbers += 1;
        self.inbound.insert(
            self.numbers,
            InboundStream { node, lane, stream, heard: now, ticks_since_heartbeat: 0, silent_ticks: 0 },
        );
        replaced
    }

    pub(crate) fn close(&mut self, stream: StreamId) {
        self.inbound.remove(&stream);
    }

    /// When the last coalesced heartbeat arrived on a frame stream, if that is open.
    pub(crate) fn heard(&self, stream: StreamId) -> Option<Time> {
        self.inbound.get(&stream).map(|inbound| inbound.heard)
    }

    /// Records the arrival of a coalesced heartbeat, and acknowledges it.
    pub(crate) fn acknowledge_heartbeat(
        &mut self,
        now: Time,
        stream: StreamId,
        is_full: bool,
        declines_transfers: bool,
    ) {
        if let Some(inbound) = self.inbound.get_mut(&stream) {
            inbound.heard = now;
            inbound.ticks_since_heartbeat = 0;
        }
        if self.own_disk_hangs {
            self.respond(stream, &LinkResponse::DISK_HANGS);
        }
        if self.own_log_hangs {
            self.respond(stream, &LinkResponse::LOG_HANGS);
        }
        if self.own_memory_is_full {
            self.respond(stream, &LinkResponse::MEMORY_FULL);
        }
        if self.own_keys_are_full {
            self.respond(stream, &LinkResponse::KEYS_FULL);
        }
        if declines_transfers || self.own_disk_is_slow {
            self.respond(stream, &LinkResponse::DECLINES_TRANSFERS);
        }
        if is_full {
            self.respond(stream, &LinkResponse::DISK_FULL);
        }
        self.respond(stream, &LinkResponse::CoalescedHeartbeat);
    }

    /// Names the stream of a complete snapshot, so that a replica responds to it as to any other request.
    pub(crate) fn register_install(&mut self, response: oneshot::Sender<ReplicaResponse>) -> ResponseTarget {
        self.numbers += 1;
        self.installing.insert(self.numbers, response);
        ResponseTarget { stream: self.numbers, number: 0 }
    }

    /// Sends a response, unless the stream has ended.
    pub(crate) fn respond(&mut self, stream: StreamId, response: &LinkResponse) {
        if let Some(inbound) = self.inbound.get_mut(&stream) {
            inbound.stream.write(response);
            self.messages_sent += 1;
        } else if let (Some(transfer), LinkResponse::Replica { response, .. }) =
            (self.installing.remove(&stream), response)
        {
            let _ = transfer.send(response.clone());
        }
    }

    /// Responds to the request for a replica.
    pub(crate) fn respond_to(&mut self, requester: ResponseTarget, response: ReplicaResponse) {
        self.respond(requester.stream, &LinkResponse::Replica { number: requester.number, response });
    }
}

impl Link {
    fn new(control: Framed, bulk: Framed) -> Self {
        Self {
            control,
            bulk,
            unacked_heartbeats: VecDeque::new(),
            acked: Time::ZERO,
            reconnected: None,
            silent_ticks: 0,
            // It may have restarted.
            health: NodeHealth { declines_transfers: true, ..NodeHealth::default() },
            reported: NodeHealth::default(),
            pending: BTreeMap::new(),
            forwarded: None,
            transfers: JoinSet::new(),
            large_snapshots: semaphore(LARGE_SNAPSHOTS_MAX),
            large_senders: PermitQueue::new(),
            last_grant: 0,
            small_snapshots: ReplicaSemaphore::new(SMALL_SNAPSHOTS_MAX),
            entries: LinkWindow::new(IN_FLIGHT_BYTES_MAX),
            heartbeats: LinkWindow::new(HEARTBEATS_IN_FLIGHT_MAX),
            snapshots: LinkWindow::new(SNAPSHOTS_IN_FLIGHT_MAX),
        }
    }

    /// Takes the permits to send a snapshot. Those for a large one come only from [`Links::pass_permits`].
    pub(crate) fn acquire_for_snapshot(
        &mut self,
        key: Key,
        is_small: bool,
    ) -> Option<Vec<OwnedSemaphorePermit>> {
        if !self.snapshots.has_capacity_for(key) {
            return None;
        }
        if is_small {
            return Some(vec![self.small_snapshots.try_acquire(key)?]);
        }
        self.large_senders.take(key, || None)
    }

    fn large_in_flight(&self) -> usize {
        LARGE_SNAPSHOTS_MAX - self.large_snapshots.available_permits()
    }

    /// Removes the request that has got its response.
    pub(crate) fn take_response(&mut self, number: u64, ready: &mut ReplicaQueue) -> Option<PendingRequest> {
        let pending = self.pending.remove(&number)?;
        if let Some((window, amount)) = self.window_of(&pending) {
            window.release(amount, ready);
        }
        if let (PendingRequest::Call { in_window: Some(number), .. }, Some(window)) =
            (&pending, &mut self.forwarded)
        {
            window.leave(*number);
        }
        Some(pending)
    }

    pub(crate) fn heartbeat_acknowledged(&mut self) {
        self.acked = self.unacked_heartbeats.pop_front().unwrap_or(self.acked);
        self.health = std::mem::take(&mut self.reported);
    }

    fn check(&self) {
        let mut entry_bytes = 0;
        let mut heartbeats = 0;
        let mut snapshots = 0;
        for pending in self.pending.values() {
            let PendingRequest::Raft { sent, .. } = pending else { continue };
            match sent {
                SentRequest::Append { bytes, .. } => entry_bytes += bytes,
                SentRequest::Heartbeat(_) => heartbeats += 1,
                SentRequest::Snapshot { .. } => snapshots += 1,
                SentRequest::Vote { .. } | SentRequest::Transfer => {}
            }
        }

        assert_eq!(self.entries.in_flight(), entry_bytes, "D7: the window counts the entries in flight");
        assert_eq!(self.heartbeats.in_flight(), heartbeats, "D7: the window counts the heartbeats in flight");
        assert_eq!(self.snapshots.in_flight(), snapshots, "D7: the window counts the snapshots in flight");
    }

    /// The window in which a request counts, and for how much.
    fn window_of(&mut self, pending: &PendingRequest) -> Option<(&mut LinkWindow, u64)> {
        match pending {
            PendingRequest::Raft { sent: SentRequest::Append { bytes, .. }, .. } => {
                Some((&mut self.entries, *bytes))
            }
            PendingRequest::Raft { sent: SentRequest::Heartbeat(_), .. } => Some((&mut self.heartbeats, 1)),
            PendingRequest::Raft { sent: SentRequest::Snapshot { .. }, .. } => Some((&mut self.snapshots, 1)),
            _ => None,
        }
    }
}
