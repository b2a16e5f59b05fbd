//! The pipes to and from the other nodes, which all groups share, and the beats on them.

use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, try_join};
use futures_util::stream::FuturesUnordered;
use quorate_core::Time;
use quorate_core::message::Ticket;
use quorate_grpc::{Lane, Pipe};
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use super::entry::{Key, LogId, Seat, Vote, extend};
use super::turns::Line;
use super::wire::{Ask, Outcome, PROTOCOL, Request, Response};
use crate::engine::Engine;
use crate::types::member::NodeId;

/// Maximum bytes of entries in flight to one node, for all groups. The last request may exceed it.
const IN_FLIGHT_BYTES_MAX: u64 = 8 << 20;
/// Size at which a frame is sent before the turn ends.
const FRAME_BYTES: usize = 256 << 10;
/// Maximum frames that are taken from one pipe in a turn.
const FRAMES_PER_TURN_MAX: usize = 4;
/// Bytes of responses that may wait for a pipe before its requests are left unread.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Names a pipe that another node has opened. Never reused.
pub(super) type PipeId = u64;

pub(super) struct Links {
    engine: Engine,
    /// The nodes that this one sends requests to.
    outbound: BTreeMap<NodeId, Outbound>,
    inbound: BTreeMap<PipeId, Inbound>,
    dialing: FuturesUnordered<BoxFuture<'static, Arrival>>,
    accepted: mpsc::Receiver<(NodeId, Lane, Pipe)>,
    /// The last number of a request or a pipe.
    numbers: u64,
    pub(super) messages_sent: u64,
}

enum Outbound {
    Down,
    Dialing,
    Up(Box<Link>),
}

/// The two pipes to another node. They end together, and all requests in flight with them.
pub(super) struct Link {
    control: Framed,
    bulk: Framed,
    /// When the beats without a response were sent, oldest first.
    beats: VecDeque<Time>,
    /// When the newest beat with a response was sent.
    pub(super) acked: Time,
    pub(super) asked: BTreeMap<u64, Asked>,
    in_flight_bytes: u64,
    /// Replicas that wait for room in flight.
    waiting: Line,
}

/// A pipe from another node.
struct Inbound {
    node: NodeId,
    lane: Lane,
    pipe: Framed,
    /// When the last beat arrived, or the pipe.
    heard: Time,
}

/// A pipe, and the frame that is being written.
struct Framed {
    pipe: Pipe,
    frame: Vec<u8>,
}

/// A request that waits for its answer.
pub(super) enum Asked {
    Call(oneshot::Sender<Outcome>),
    /// Of the replica `key`, to `peer`.
    Raft {
        key: Key,
        peer: Seat,
        request: Sent,
    },
}

pub(super) enum Sent {
    Vote { vote: Vote, is_pre_vote: bool },
    Transfer,
    Heartbeat(Ticket),
    Append { ticket: Ticket, prev: Option<LogId>, bytes: u64 },
    Snapshot(Box<Sending>),
}

/// A snapshot on its way to a peer.
pub(super) struct Sending {
    pub(super) ticket: Ticket,
    pub(super) session: u64,
    pub(super) vote: Vote,
    pub(super) last: Option<LogId>,
    pub(super) offset: u64,
    /// What is not sent yet.
    pub(super) rest: Bytes,
    pub(super) place: Option<OwnedSemaphorePermit>,
}

/// Where an answer goes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Asker {
    pub(super) pipe: PipeId,
    pub(super) number: u64,
}

/// What comes from the network. A frame of `None` is the end of its pipe.
pub(super) enum Arrival {
    Dialed(NodeId, Option<Box<(Pipe, Pipe)>>),
    Accepted(NodeId, Lane, Box<Pipe>),
    Requests(PipeId, Option<Bytes>),
    Responses(NodeId, Option<Bytes>),
}

impl Links {
    pub(super) fn new(engine: Engine) -> Self {
        Self {
            accepted: engine.peers().accept_pipes(),
            engine,
            outbound: BTreeMap::new(),
            inbound: BTreeMap::new(),
            dialing: FuturesUnordered::new(),
            numbers: 0,
            messages_sent: 0,
        }
    }

    /// Adds what has arrived. Frames come first: they belong to the pipes that are open now.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, arrivals: &mut Vec<Arrival>) {
        for (&node, outbound) in &mut self.outbound {
            let Outbound::Up(link) = outbound else { continue };
            for pipe in [&mut link.control, &mut link.bulk] {
                pipe.poll(cx, |frame| arrivals.push(Arrival::Responses(node, frame)));
            }
        }
        for (&id, inbound) in &mut self.inbound {
            // A pipe that is left out is polled again at the next beat.
            if inbound.pipe.pipe.sender.queued_bytes() < RESPONSE_BYTES_MAX {
                inbound.pipe.poll(cx, |frame| arrivals.push(Arrival::Requests(id, frame)));
            }
        }
        while let Poll::Ready(Some(dialed)) = self.dialing.poll_next_unpin(cx) {
            arrivals.push(dialed);
        }
        while let Poll::Ready(Some((node, lane, pipe))) = self.accepted.poll_recv(cx) {
            arrivals.push(Arrival::Accepted(node, lane, Box::new(pipe)));
        }
    }

    /// Sends what the turn has written.
    pub(super) fn flush(&mut self) {
        for outbound in self.outbound.values_mut() {
            if let Outbound::Up(link) = outbound {
                link.control.flush();
                link.bulk.flush();
            }
        }
        self.inbound.values_mut().for_each(|inbound| inbound.pipe.flush());
    }

    // --- To other nodes.

    /// The link to a node, if it is up. From the first call on, this node keeps trying to have one.
    pub(super) fn to(&mut self, node: NodeId) -> Option<&mut Link> {
        if !self.outbound.contains_key(&node) {
            self.dial(node);
        }
        match self.outbound.get_mut(&node) {
            Some(Outbound::Up(link)) => Some(link),
            _ => None,
        }
    }

    fn dial(&mut self, node: NodeId) {
        let Some(member) = self.engine.replica().state().members().membership.get_node(&node).cloned() else {
            self.outbound.insert(node, Outbound::Down);
            return;
        };
        self.outbound.insert(node, Outbound::Dialing);
        let engine = self.engine.clone();
        self.dialing.push(Box::pin(async move {
            let open = |lane| engine.peers().open_pipe(node, &member, lane);
            Arrival::Dialed(node, try_join(open(Lane::Control), open(Lane::Bulk)).await.ok().map(Box::new))
        }));
    }

    pub(super) fn dialed(&mut self, node: NodeId, pipes: Option<Box<(Pipe, Pipe)>>) {
        let link = pipes.map(|pipes| Link {
            control: Framed::new(pipes.0),
            bulk: Framed::new(pipes.1),
            beats: VecDeque::new(),
            acked: Time::ZERO,
            asked: BTreeMap::new(),
            in_flight_bytes: 0,
            waiting: Line::default(),
        });
        self.outbound.insert(node, link.map_or(Outbound::Down, |link| Outbound::Up(Box::new(link))));
    }

    /// Ends a link. Callers whose requests were in flight learn that these are lost.
    pub(super) fn hang_up(&mut self, node: NodeId) {
        self.outbound.insert(node, Outbound::Down);
    }

    /// Sends a request, if the link is up. Returns its number.
    pub(super) fn ask(&mut self, to: Seat, ask: Ask, asked: Asked) -> Option<u64> {
        self.numbers += 1;
        let number = self.numbers;
        let link = self.to(to.node)?;
        if let Asked::Raft { request: Sent::Append { bytes, .. }, .. } = &asked {
            link.in_flight_bytes += bytes;
        }
        link.asked.insert(number, asked);
        let is_long = matches!(ask, Ask::Append { .. } | Ask::Snapshot { .. } | Ask::Call(_));
        let pipe = if is_long { &mut link.bulk } else { &mut link.control };
        pipe.write(&Request::Ask { number, to: to.since, ask });
        self.messages_sent += 1;
        Some(number)
    }

    /// Tells a follower that the leader `from` takes its group off the list.
    pub(super) fn unlist(&mut self, to: Seat, from: Key) {
        if let Some(link) = self.to(to.node) {
            link.control.write(&Request::Unlist { to: to.since, from });
            self.messages_sent += 1;
        }
    }

    /// Sends a beat on each link, and tries those that are down again. Returns the number of beats.
    pub(super) fn beat(&mut self, now: Time) -> u64 {
        let (mut down, mut beats) = (Vec::new(), 0);
        for (&node, outbound) in &mut self.outbound {
            match outbound {
                Outbound::Down => down.push(node),
                Outbound::Dialing => {}
                Outbound::Up(link) => {
                    link.beats.push_back(now);
                    link.control.write(&Request::Beat);
                    beats += 1;
                }
            }
        }
        down.into_iter().for_each(|node| self.dial(node));
        self.messages_sent += beats;
        beats
    }

    /// The links and the pipes from other nodes on which beats have been missing for `patience`.
    pub(super) fn silent(&self, now: Time, patience: Duration) -> (Vec<NodeId>, Vec<PipeId>) {
        let is_late = |since: Time| now >= since + patience;
        let links = self.outbound.iter().filter(|(_, outbound)| {
            matches!(outbound, Outbound::Up(link) if link.beats.front().is_some_and(|sent| is_late(*sent)))
        });
        let pipes = self.inbound.iter().filter(|(_, pipe)| pipe.lane == Lane::Control && is_late(pipe.heard));
        (links.map(|(node, _)| *node).collect(), pipes.map(|(id, _)| *id).collect())
    }

    // --- From other nodes.

    /// Adds a pipe. Returns the one that it replaces, which the caller closes.
    pub(super) fn accept(&mut self, now: Time, node: NodeId, lane: Lane, pipe: Pipe) -> Option<PipeId> {
        let mut earlier = self.inbound.iter().rev();
        let replaced = earlier.find(|(_, pipe)| pipe.node == node && pipe.lane == lane).map(|(id, _)| *id);
        self.numbers += 1;
        self.inbound.insert(self.numbers, Inbound { node, lane, pipe: Framed::new(pipe), heard: now });
        replaced
    }

    pub(super) fn close(&mut self, pipe: PipeId) {
        self.inbound.remove(&pipe);
    }

    /// When the last beat arrived on a pipe, if that is open.
    pub(super) fn heard(&self, pipe: PipeId) -> Option<Time> {
        self.inbound.get(&pipe).map(|inbound| inbound.heard)
    }

    /// Notes a beat, and responds to it.
    pub(super) fn hear_beat(&mut self, now: Time, pipe: PipeId) {
        if let Some(inbound) = self.inbound.get_mut(&pipe) {
            inbound.heard = now;
        }
        self.respond(pipe, &Response::Beat);
    }

    /// Sends a response, unless the pipe has ended.
    pub(super) fn respond(&mut self, pipe: PipeId, response: &Response) {
        if let Some(inbound) = self.inbound.get_mut(&pipe) {
            inbound.pipe.write(response);
            self.messages_sent += 1;
        }
    }
}

impl Link {
    /// Whether a replica may send entries. If not, it gets a turn when there is room.
    pub(super) fn has_room_for(&mut self, key: Key) -> bool {
        let has_room = self.in_flight_bytes < IN_FLIGHT_BYTES_MAX;
        if !has_room {
            self.waiting.push(key);
        }
        has_room
    }

    /// Removes the request that has got its answer.
    pub(super) fn answered(&mut self, number: u64, ready: &mut Line) -> Option<Asked> {
        let asked = self.asked.remove(&number)?;
        if let Asked::Raft { request: Sent::Append { bytes, .. }, .. } = &asked {
            self.in_flight_bytes -= bytes;
            if self.in_flight_bytes <= IN_FLIGHT_BYTES_MAX / 2 {
                self.waiting.pass(usize::MAX, ready);
            }
        }
        Some(asked)
    }

    pub(super) fn beat_answered(&mut self) {
        self.acked = self.beats.pop_front().unwrap_or(self.acked);
    }
}

impl Framed {
    fn new(pipe: Pipe) -> Self {
        Self { pipe, frame: Vec::new() }
    }

    fn write(&mut self, message: &impl Serialize) {
        if self.frame.is_empty() {
            self.frame.reserve(256);
            self.frame.push(PROTOCOL);
        }
        self.frame = extend(take(&mut self.frame), message);
        if self.frame.len() >= FRAME_BYTES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        if !self.frame.is_empty() {
            self.pipe.sender.send(take(&mut self.frame).into());
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>, mut take: impl FnMut(Option<Bytes>)) {
        for _ in 0..FRAMES_PER_TURN_MAX {
            match self.pipe.receiver.poll_next_unpin(cx) {
                Poll::Ready(Some(frame)) => take(Some(frame)),
                Poll::Ready(None) => return take(None),
                Poll::Pending => return,
            }
        }
    }
}
