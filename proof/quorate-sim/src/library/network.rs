//! The library's network traits on the simulated network, with the real codec.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use quorate::base::{BoxFuture, BoxStream};
use quorate::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use quorate::network::RPCOption;
use quorate::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, SnapshotResponse, StreamAppendError,
    StreamAppendResult, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use quorate::type_config::alias::SnapshotOf;
use quorate::{RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use quorate_grpc::testing::{AppendPart, SnapshotAnswer};
use quorate_grpc::{SnapshotFiles, SnapshotSource, testing as codec};
use quorate_node::membership::Member;
use quorate_rt::{AsyncRuntime, Select2};
use serde::Serialize;
use serde::de::DeserializeOwned;

use quorate::type_config::alias::LogIdOf;

use crate::library::frames::Kind;
use crate::library::net::{Broken, Channel, FrameRx, Net};
use crate::library::observer::{Watch, hash_of};
use crate::library::runtime::SimRuntime;
use crate::library::types::{SnapshotFile, Snapshots, Types, Vote};
use crate::library::{frames, world};

/// Maximum append requests of a stream in flight.
const WINDOW_MAX: usize = 16;
/// A snapshot transfer is aborted after this time without progress.
pub const SNAPSHOT_STALL: Duration = Duration::from_secs(3);

/// Maximum delay before a snapshot is opened.
const OPENING_NS_MAX: u64 = 50_000_000;

/// Creates the clients of one node.
pub struct Factory<C: Types> {
    pub id: u64,
    pub net: Net<C>,
    pub snapshots: Arc<Snapshots<C>>,
    pub watch: Watch<C>,
}

impl<C: Types> RaftNetworkFactory<C> for Factory<C> {
    type Network = Client<C>;

    async fn new_client(&mut self, target: u64, node: &Member) -> Client<C> {
        let (net, snapshots, watch) = (self.net.clone(), self.snapshots.clone(), self.watch.clone());
        Client { id: self.id, target, address: node.peer_addr.clone(), net, snapshots, watch }
    }
}

/// A client to one node.
pub struct Client<C: Types> {
    id: u64,
    target: u64,
    /// The simulated network finds a node by its id. The address is compared with that of the member.
    address: String,
    net: Net<C>,
    snapshots: Arc<Snapshots<C>>,
    watch: Watch<C>,
}

impl<C: Types> Client<C> {
    async fn ask<Q: Serialize, A: DeserializeOwned>(
        &self,
        kind: Kind,
        question: &Q,
        option: &RPCOption,
    ) -> Result<A, RPCError<C>> {
        let message = codec::write_value(question).map_err(|error| unreadable(&error))?;
        self.exchange(kind, &message, option).await
    }

    async fn exchange<A: DeserializeOwned>(
        &self,
        kind: Kind,
        message: &[u8],
        option: &RPCOption,
    ) -> Result<A, RPCError<C>> {
        self.watch.calls(self.id, self.target, &self.address);
        let frame = frames::seal(kind, message);
        let answer = self.net.call(self.id, self.target, frame, option.hard_ttl()).await;
        let answer = answer.map_err(|broken| self.failed(broken, kind, option.hard_ttl()))?;
        match frames::open(&answer) {
            Some((Kind::Answer, message)) => codec::read_value(&message).map_err(|error| unreadable(&error)),
            _ => Err(self.failed(Broken::Reset, kind, option.hard_ttl())),
        }
    }

    fn failed(&self, broken: Broken, kind: Kind, timeout: Duration) -> RPCError<C> {
        let action = match kind {
            Kind::Vote | Kind::PreVote => RPCTypes::Vote,
            Kind::Snapshot => RPCTypes::InstallSnapshot,
            Kind::Transfer => RPCTypes::TransferLeader,
            Kind::Append | Kind::Client | Kind::Answer | Kind::Watermark => RPCTypes::AppendEntries,
        };
        match broken {
            Broken::Refused => Unreachable::from_string("connection refused").into(),
            Broken::Reset => NetworkError::from_string("connection reset").into(),
            Broken::Silent => Timeout { action, id: self.id, target: self.target, timeout }.into(),
        }
    }
}

fn unreadable<C: Types>(error: &quorate_grpc::TransportError) -> RPCError<C> {
    NetworkError::new(error).into()
}

impl<C: Types> RaftNetworkV2<C> for Client<C> {
    type SnapshotData = SnapshotFile<C>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<C>,
        option: RPCOption,
    ) -> Result<AppendResult<C>, RPCError<C>> {
        let mut parts = codec::write_append(rpc, usize::MAX).map_err(|error| unreadable(&error))?;
        let part = parts.pop().map(|part| part.bytes).unwrap_or_default();
        self.exchange(Kind::Append, &part, &option).await.map(from_wire)
    }

    async fn vote(&mut self, rpc: VoteRequest<C>, option: RPCOption) -> Result<VoteResponse<C>, RPCError<C>> {
        // The vote request contains the candidate's own vote.
        self.watch.granted(self.id, &rpc.vote);
        self.ask(Kind::Vote, &rpc, &option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<C>,
        option: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        self.ask(Kind::PreVote, &rpc, &option).await
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<C>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<C>, RPCError<C>> {
        self.ask(Kind::Transfer, &req, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote<C>,
        snapshot: SnapshotOf<C, SnapshotFile<C>>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let piece_bytes = option.snapshot_chunk_size().unwrap_or(1 << 20).max(1);
        let (up, down) = self.net.open(self.id, self.target);
        let up = Open(up);
        let sending = self.send_snapshot(&vote, &snapshot, &up, down, piece_bytes);
        match SimRuntime::select2(sending, cancel).await {
            Select2::First(sent) => sent,
            Select2::Second(closed) => Err(closed.into()),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<C>, RPCError<C>>>, RPCError<C>>>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + Send + Unpin + 'static,
    {
        let (up, down) = self.net.open(self.id, self.target);
        let answers = Answers {
            client: self,
            ttl: option.hard_ttl(),
            input: Some(input),
            parts: VecDeque::new(),
            sent: VecDeque::new(),
            up: Open(up),
            down,
            is_over: false,
        };
        Box::pin(async move { Ok(Box::pin(answers) as BoxStream<'s, _>) })
    }
}

impl<C: Types> Client<C> {
    async fn send_snapshot(
        &self,
        vote: &Vote<C>,
        snapshot: &SnapshotOf<C, SnapshotFile<C>>,
        up: &Open,
        mut down: FrameRx,
        piece_bytes: usize,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let read = |error: std::io::Error| -> StreamingError<C> { NetworkError::new(&error).into() };
        // The transport opens it on another thread, and commands are applied in the meantime.
        SimRuntime::sleep(Duration::from_nanos(world::below(OPENING_NS_MAX))).await;
        let mut source = self.snapshots.open(&snapshot.snapshot).map_err(read)?;
        let length = source.length();
        let mut content = vec![0; length as usize];
        source.read_at(0, &mut content).map_err(read)?;
        let checksum = source.checksum().unwrap_or_else(|| crc32c::crc32c(&content));
        let head = codec::write_snapshot_head::<C>(vote, &snapshot.meta, length, checksum);
        let head = head.map_err(|error| unreadable(&error))?;
        self.net.send(&up.0, frames::seal(Kind::Snapshot, &head));
        let mut pieces = content.chunks(piece_bytes).zip((0_u64..).step_by(piece_bytes));
        loop {
            // The next chunk is sent after the previous one has arrived; the receiver confirms each.
            let answer = SimRuntime::timeout(SNAPSHOT_STALL, down.recv()).await;
            let broken = |broken| self.failed(broken, Kind::Snapshot, SNAPSHOT_STALL);
            let frame = match answer {
                Err(_) => return Err(broken(Broken::Silent).into()),
                Ok(None) => return Err(broken(Broken::Reset).into()),
                Ok(Some(frame)) => frame.map_err(broken)?,
            };
            let Some((Kind::Answer, message)) = frames::open(&frame) else {
                return Err(broken(Broken::Reset).into());
            };
            match codec::read_snapshot_answer::<C>(&message).map_err(|error| unreadable(&error))? {
                SnapshotAnswer::Done(response) => return Ok(response),
                SnapshotAnswer::Installing => {}
                SnapshotAnswer::Received(_) => {
                    if let Some((piece, offset)) = pieces.next() {
                        let piece = codec::write_snapshot_piece(offset, Bytes::copy_from_slice(piece));
                        self.net.send(&up.0, frames::seal(Kind::Snapshot, &piece));
                    }
                }
            }
        }
    }
}

/// One end of a connection, closed on drop.
struct Open(Arc<Channel>);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// The responses to a stream of append requests. Requests are sent while the window has capacity.
struct Answers<'s, C: Types, S> {
    client: &'s Client<C>,
    ttl: Duration,
    input: Option<S>,
    /// The remaining parts of the current request.
    parts: VecDeque<AppendPart<C>>,
    /// Parts that were sent but not answered.
    sent: VecDeque<AppendPart<C>>,
    up: Open,
    down: FrameRx,
    is_over: bool,
}

impl<C: Types, S> Unpin for Answers<'_, C, S> {}

impl<C, S> Answers<'_, C, S>
where
    C: Types,
    S: Stream<Item = AppendEntriesRequest<C>> + Unpin,
{
    /// Sends requests while the window has capacity.
    fn feed(&mut self, cx: &mut Context<'_>) -> Result<(), RPCError<C>> {
        while self.sent.len() < WINDOW_MAX {
            if let Some(mut part) = self.parts.pop_front() {
                let frame = frames::seal(Kind::Append, &part.bytes);
                self.client.net.send(&self.up.0, frame);
                part.bytes = Bytes::new();
                self.sent.push_back(part);
                continue;
            }
            let Some(input) = &mut self.input else { return Ok(()) };
            match Pin::new(input).poll_next(cx) {
                Poll::Pending => return Ok(()),
                Poll::Ready(None) => {
                    self.input = None;
                    self.up.0.close();
                }
                Poll::Ready(Some(request)) => {
                    let watch = &self.client.watch;
                    watch.leads(self.client.id, &request.vote);
                    watch.calls(self.client.id, self.client.target, &self.client.address);
                    watch.sends(self.client.id, &request);
                    let ids = request.entries.iter().map(|entry| (entry.log_id.clone(), hash_of::<C>(entry)));
                    watch.published(self.client.id, ids);
                    let parts = codec::write_append(request, self.client.net.parts_bytes());
                    self.parts = parts.map_err(|error| unreadable(&error))?.into();
                }
            }
        }
        Ok(())
    }

    /// Reads the response in a frame. Returns `None` for a success of any part but the last of a request.
    fn read(&mut self, frame: Result<Bytes, Broken>) -> Result<Option<AppendResult<C>>, RPCError<C>> {
        let failed = |broken| self.client.failed(broken, Kind::Append, self.ttl);
        let frame = frame.map_err(failed)?;
        let Some((Kind::Answer, message)) = frames::open(&frame) else { return Err(failed(Broken::Reset)) };
        let answer = from_wire::<C>(codec::read_value(&message).map_err(|error| unreadable(&error))?);
        let part =
            self.sent.pop_front().ok_or_else(|| self.client.failed(Broken::Reset, Kind::Append, self.ttl))?;
        let goes_on = !part.is_final && matches!(&answer, Ok(log_id) if *log_id == part.last_log_id);
        Ok((!goes_on).then_some(answer))
    }
}

impl<C, S> Stream for Answers<'_, C, S>
where
    C: Types,
    S: Stream<Item = AppendEntriesRequest<C>> + Unpin,
{
    type Item = Result<AppendResult<C>, RPCError<C>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        loop {
            if this.is_over {
                return Poll::Ready(None);
            }
            if let Err(error) = this.feed(cx) {
                this.is_over = true;
                return Poll::Ready(Some(Err(error)));
            }
            let frame = match std::task::ready!(this.down.poll_recv(cx)) {
                Some(frame) => frame,
                None => {
                    this.is_over = true;
                    return Poll::Ready(None);
                }
            };
            match this.read(frame) {
                Ok(None) => {}
                Ok(Some(answer)) => {
                    this.is_over = answer.is_err();
                    return Poll::Ready(Some(Ok(answer)));
                }
                Err(error) => {
                    this.is_over = true;
                    return Poll::Ready(Some(Err(error)));
                }
            }
        }
    }
}

/// An append result in a form that can be serialized, and the ids in its hint.
type WireResult<C> = (StreamAppendResult<C>, Option<Vec<LogIdOf<C>>>);

pub(super) fn to_wire<C: Types>(result: AppendResult<C>) -> WireResult<C> {
    match result {
        Err(AppendError::Conflict { log_id, hint }) => {
            (Err(StreamAppendError::Conflict(log_id)), hint.map(|hint| hint.log_ids))
        }
        result => (result.map_err(StreamAppendError::from), None),
    }
}

fn from_wire<C: Types>((result, hinted): WireResult<C>) -> AppendResult<C> {
    match result {
        Err(StreamAppendError::Conflict(log_id)) => {
            Err(AppendError::Conflict { log_id, hint: hinted.map(ConflictHint::new) })
        }
        result => result.map_err(AppendError::from),
    }
}
