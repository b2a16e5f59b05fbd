//! A fake Raft with configurable behaviour, and nodes that serve it on loopback.
#![allow(dead_code, unreachable_pub)]

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt, stream};
use quorate::base::BoxStream;
use quorate::errors::{Fatal, RPCError};
use quorate::impls::leader_id_adv::LeaderId;
use quorate::network::RPCOption;
use quorate::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use quorate::type_config::alias::{LogIdOf, SnapshotOf, VoteOf};
use quorate::{Entry, EntryPayload, LogId, RaftNetworkFactory, RaftNetworkV2, Vote, declare_raft_types};
use quorate_grpc::{
    CallHandler, CallRefusal, Caller, Connection, Connector, Duplex, FrameStream, GrpcNetwork,
    HandshakeError, Identity, Incoming, Lane, PeerAddress, PeerService, PeerStatus, Roster, SnapshotFiles,
    SnapshotSink, SnapshotSource, TcpConnector, Transport, TransportOptions, tcp_incoming,
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;

pub const CLUSTER: u128 = 0xc1;
/// Long enough for anything that works, even on a busy machine.
pub const WAIT_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub struct TestNode {
    pub address: String,
    /// 0 if it is not known.
    pub uid: u128,
}

impl fmt::Display for TestNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

impl PeerAddress for TestNode {
    fn peer_address(&self) -> String {
        self.address.clone()
    }

    fn uid(&self) -> Option<u128> {
        Some(self.uid).filter(|uid| *uid != 0)
    }
}

declare_raft_types!(
    pub Types:
        R = u64,
        Node = TestNode,
);

pub fn vote() -> VoteOf<Types> {
    Vote::new_committed(1, 1)
}

pub fn log_id(index: u64) -> LogIdOf<Types> {
    LogId::new(LeaderId { term: 1, node_id: 1 }, index)
}

/// The entries `from` to `to`, inclusive, each with `size` bytes of payload, following entry `from - 1`.
pub fn append(from: u64, to: u64, size: usize) -> AppendEntriesRequest<Types> {
    let entry = |index| Entry { log_id: log_id(index), payload: EntryPayload::Normal("x".repeat(size)) };
    AppendEntriesRequest {
        vote: vote(),
        prev_log_id: from.checked_sub(1).map(log_id),
        entries: (from..=to).map(entry).collect(),
        leader_commit: None,
    }
}

pub fn heartbeat() -> AppendEntriesRequest<Types> {
    AppendEntriesRequest { vote: vote(), prev_log_id: None, entries: Vec::new(), leader_commit: None }
}

/// A request as the fake Raft received it: index of the previous entry, and number of entries.
pub type Seen = (Option<u64>, usize);

pub struct FakeRaft {
    seen: mpsc::UnboundedSender<Seen>,
    /// Each permit lets a stream read one request.
    pub reads: Arc<Semaphore>,
    /// Each permit lets a stream answer one request.
    pub answers: Arc<Semaphore>,
    /// Streams answer a request that follows this entry with a conflict.
    pub conflict_at: Mutex<Option<u64>>,
    pub votes: AtomicUsize,
    pub is_hanging: std::sync::atomic::AtomicBool,
    pub hung: Notify,
    pub installing: Notify,
    pub installs: Semaphore,
    pub installed: Mutex<Vec<Vec<u8>>>,
}

impl FakeRaft {
    pub fn new() -> (Arc<Self>, mpsc::UnboundedReceiver<Seen>) {
        let (seen, receiver) = mpsc::unbounded_channel();
        let raft = Self {
            seen,
            reads: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)),
            answers: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)),
            conflict_at: Mutex::new(None),
            votes: AtomicUsize::new(0),
            is_hanging: false.into(),
            hung: Notify::new(),
            installing: Notify::new(),
            installs: Semaphore::new(Semaphore::MAX_PERMITS),
            installed: Mutex::default(),
        };
        (Arc::new(raft), receiver)
    }

    pub fn votes(&self) -> usize {
        self.votes.load(Ordering::SeqCst)
    }

    async fn maybe_hang(&self) {
        if self.is_hanging.load(Ordering::SeqCst) {
            self.hung.notify_one();
            std::future::pending().await
        }
    }
}

impl PeerService<Types> for FakeRaft {
    type SnapshotData = TestSnapshot;

    async fn append_entries(
        &self,
        rpc: AppendEntriesRequest<Types>,
    ) -> Result<AppendResult<Types>, Fatal<Types>> {
        let _ = self.seen.send((rpc.prev_log_id.map(|id| id.index), rpc.entries.len()));
        self.maybe_hang().await;
        Ok(Ok(rpc.last_log_id()))
    }

    fn stream_append<S>(
        &self,
        input: S,
    ) -> impl Stream<Item = Result<AppendResult<Types>, Fatal<Types>>> + Send + 'static
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + 'static,
    {
        let (seen, answers) = (self.seen.clone(), Arc::clone(&self.answers));
        let conflict_at = *self.conflict_at.lock().unwrap();
        let reads = Arc::clone(&self.reads);
        let input = input.then(move |rpc| {
            let reads = Arc::clone(&reads);
            async move {
                reads.acquire().await.unwrap().forget();
                rpc
            }
        });
        let answered = input.map(move |rpc| {
            let prev = rpc.prev_log_id.as_ref().map(|id| id.index);
            let last = rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id);
            let _ = seen.send((prev, rpc.entries.len()));
            let answers = Arc::clone(&answers);
            async move {
                answers.acquire().await.unwrap().forget();
                match rpc.prev_log_id {
                    Some(prev) if Some(prev.index) == conflict_at => Ok(Err(conflict(prev))),
                    _ => Ok(Ok(last)),
                }
            }
        });
        answered.buffered(64)
    }

    async fn current_vote(&self) -> Option<VoteOf<Types>> {
        Some(vote())
    }

    async fn vote(&self, rpc: VoteRequest<Types>) -> Result<VoteResponse<Types>, Fatal<Types>> {
        self.votes.fetch_add(1, Ordering::SeqCst);
        self.maybe_hang().await;
        Ok(VoteResponse::new(rpc.vote, rpc.last_log_id, true))
    }

    async fn pre_vote(&self, rpc: VoteRequest<Types>) -> Result<VoteResponse<Types>, Fatal<Types>> {
        Ok(VoteResponse::new(rpc.vote, rpc.last_log_id, false))
    }

    async fn handle_transfer_leader(
        &self,
        _req: TransferLeaderRequest<Types>,
    ) -> Result<TransferLeaderResponse<Types>, Fatal<Types>> {
        Err(Fatal::Stopped)
    }

    async fn install_full_snapshot(
        &self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, TestSnapshot>,
    ) -> Result<SnapshotResponse<Types>, Fatal<Types>> {
        self.installing.notify_one();
        self.installs.acquire().await.unwrap().forget();
        self.installed.lock().unwrap().push(snapshot.snapshot.content.to_vec());
        Ok(SnapshotResponse::new(vote))
    }
}

/// A snapshot in memory.
#[derive(Debug, Clone, Default)]
pub struct TestSnapshot {
    pub content: Arc<Vec<u8>>,
    /// The checksum that the source reports, if any.
    pub checksum: Option<u32>,
    /// Number of reads after which the disk returns damaged data.
    pub reads_left: Option<Arc<AtomicUsize>>,
}

#[derive(Default)]
pub struct TestSnapshots {
    /// Number of snapshots that began to arrive.
    pub created: AtomicUsize,
    /// Receives the stored size of the current snapshot after each chunk.
    pub stored: Mutex<Option<mpsc::UnboundedSender<usize>>>,
    /// The state of this node.
    pub own: Mutex<Option<TestSnapshot>>,
    /// Number of times that it was read.
    pub owned: AtomicUsize,
    /// The next reader waits until the sender of this channel is dropped.
    pub own_gate: Mutex<Option<std::sync::mpsc::Receiver<()>>>,
}

impl SnapshotFiles for TestSnapshots {
    type Data = TestSnapshot;
    type Source = TestSnapshot;
    type Sink = TestSink;

    fn open(&self, data: &TestSnapshot) -> io::Result<TestSnapshot> {
        Ok(data.clone())
    }

    fn create(&self, _from: &str, _length: u64) -> io::Result<TestSink> {
        self.created.fetch_add(1, Ordering::SeqCst);
        Ok(TestSink { content: Vec::new(), stored: self.stored.lock().unwrap().clone() })
    }

    fn salvage(&self, unfinished: TestSink) -> io::Result<Option<TestSnapshot>> {
        unfinished.finish().map(Some)
    }

    fn own(&self, _length: u64) -> io::Result<Option<TestSnapshot>> {
        self.owned.fetch_add(1, Ordering::SeqCst);
        let gate = self.own_gate.lock().unwrap().take();
        gate.map(|gate| gate.recv());
        Ok(self.own.lock().unwrap().clone())
    }
}

impl SnapshotSource for TestSnapshot {
    fn length(&self) -> u64 {
        self.content.len() as u64
    }

    fn checksum(&self) -> Option<u32> {
        self.checksum
    }

    fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let offset = offset as usize;
        buffer.copy_from_slice(&self.content[offset..offset + buffer.len()]);
        let take = |left: &Arc<AtomicUsize>| {
            left.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)).is_err()
        };
        if self.reads_left.as_ref().is_some_and(take)
            && let Some(byte) = buffer.last_mut()
        {
            *byte ^= 1;
        }
        Ok(())
    }
}

pub struct TestSink {
    content: Vec<u8>,
    stored: Option<mpsc::UnboundedSender<usize>>,
}

impl SnapshotSink for TestSink {
    type Data = TestSnapshot;

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.content.extend_from_slice(bytes);
        if let Some(stored) = &self.stored {
            let _ = stored.send(self.content.len());
        }
        Ok(())
    }

    fn finish(self) -> io::Result<TestSnapshot> {
        Ok(TestSnapshot { content: Arc::new(self.content), ..TestSnapshot::default() })
    }
}

/// A fault in the connections to other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Meddling {
    Nothing,
    /// Breaks the connection after this many more sent bytes.
    CutAfter(usize),
    /// Changes one byte in the next long run of [`FILLER`], once.
    Flip,
    /// Stops sending and receiving without closing the connection.
    Freeze,
}

pub const FILLER: u8 = 0xab;

/// Connects over TCP, and applies a [`Meddling`] to the connections.
#[derive(Clone)]
pub struct Meddler(pub Arc<Mutex<Meddling>>);

impl Meddler {
    pub fn new() -> Self {
        Self(Arc::new(Mutex::new(Meddling::Nothing)))
    }

    pub fn set(&self, meddling: Meddling) {
        *self.0.lock().unwrap() = meddling;
    }
}

impl Connector for Meddler {
    fn connect(&self, address: String) -> BoxFuture<'static, io::Result<Connection>> {
        let meddling = Arc::clone(&self.0);
        Box::pin(async move {
            let stream = TcpStream::connect(&address).await?;
            stream.set_nodelay(true)?;
            Ok(Connection::unsecured(Meddled { stream: Box::new(stream), meddling, is_frozen: false }))
        })
    }
}

/// Connects to one node in memory, and applies a [`Meddling`] to the connections.
struct InMemory(Meddler, mpsc::UnboundedSender<io::Result<Incoming>>);

impl Connector for InMemory {
    fn connect(&self, address: String) -> BoxFuture<'static, io::Result<Connection>> {
        let (near, far) = tokio::io::duplex(64 * 1024);
        let connection = Box::pin(std::future::ready(Ok(Connection::unsecured(far))));
        self.1.send(Ok(Incoming { connection, address })).unwrap();
        let near = Meddled { stream: Box::new(near), meddling: Arc::clone(&self.0.0), is_frozen: false };
        Box::pin(std::future::ready(Ok(Connection::unsecured(near))))
    }
}

struct Meddled {
    stream: Box<dyn Duplex>,
    meddling: Arc<Mutex<Meddling>>,
    is_frozen: bool,
}

impl Meddled {
    /// A connection that was open during the freeze stays frozen.
    fn is_frozen(&mut self) -> bool {
        self.is_frozen |= *self.meddling.lock().unwrap() == Meddling::Freeze;
        self.is_frozen
    }
}

impl AsyncRead for Meddled {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_frozen() {
            return Poll::Pending;
        }
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Meddled {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_frozen() {
            return Poll::Pending;
        }
        let meddling = *self.meddling.lock().unwrap();
        match meddling {
            Meddling::CutAfter(0) => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
            Meddling::CutAfter(left) => {
                let some = buf.len().min(left);
                let written = std::task::ready!(Pin::new(&mut self.stream).poll_write(cx, &buf[..some]))?;
                *self.meddling.lock().unwrap() = Meddling::CutAfter(left - written);
                Poll::Ready(Ok(written))
            }
            Meddling::Flip => {
                let mut bytes = buf.to_vec();
                let run = bytes.windows(64).position(|window| window.iter().all(|byte| *byte == FILLER));
                if let Some(start) = run {
                    bytes[start + 8] ^= 1;
                }
                let written = std::task::ready!(Pin::new(&mut self.stream).poll_write(cx, &bytes))?;
                if run.is_some_and(|start| start + 8 < written) {
                    *self.meddling.lock().unwrap() = Meddling::Nothing;
                }
                Poll::Ready(Ok(written))
            }
            Meddling::Nothing | Meddling::Freeze => Pin::new(&mut self.stream).poll_write(cx, buf),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_frozen() {
            return Poll::Pending;
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[derive(Default)]
pub struct TestRoster {
    pub cluster: Mutex<Option<u128>>,
    pub refusals: Mutex<Vec<HandshakeError>>,
    pub removed: Mutex<Option<String>>,
}

impl Roster for TestRoster {
    fn cluster_id(&self) -> Option<u128> {
        *self.cluster.lock().unwrap()
    }

    fn standing(&self, node_id: &str) -> PeerStatus {
        match self.removed.lock().unwrap().as_deref() == Some(node_id) {
            true => PeerStatus::Removed { uid: None, index: 9 },
            false => PeerStatus::Unknown,
        }
    }

    fn adopt_cluster(&self, cluster_id: u128) -> BoxFuture<'_, io::Result<()>> {
        *self.cluster.lock().unwrap() = Some(cluster_id);
        Box::pin(std::future::ready(Ok(())))
    }

    fn refused(&self, _address: &str, error: &HandshakeError) {
        self.refusals.lock().unwrap().push(error.clone());
    }
}

/// Answers kind 1 with the body, 2 with the caller, 3 never, 4 with more than fits into a message, 5 with a refusal.
/// Accepts frame streams of kind 1.
pub struct Echo(mpsc::UnboundedSender<(Caller, Lane, FrameStream)>);

impl CallHandler for Echo {
    fn call(&self, caller: Caller, kind: u32, body: Bytes) -> BoxFuture<'_, Result<Bytes, CallRefusal>> {
        Box::pin(async move {
            match kind {
                1 => Ok(body),
                2 => Ok(format!("{} {}", caller.peer.node_id, caller.is_member).into()),
                3 => std::future::pending().await,
                4 => Ok(vec![0; 2 * 1024 * 1024].into()),
                5 => Err(CallRefusal::Overloaded { retry_after: Duration::from_millis(7) }),
                kind => Err(CallRefusal::UnknownKind { kind }),
            }
        })
    }

    fn accept_frame_stream(
        &self,
        caller: Caller,
        kind: u32,
        lane: Lane,
        frame_stream: FrameStream,
    ) -> Result<(), CallRefusal> {
        if kind != 1 {
            return quorate_grpc::NoCalls.accept_frame_stream(caller, kind, lane, frame_stream);
        }
        self.0.send((caller, lane, frame_stream)).unwrap();
        Ok(())
    }
}

pub struct Node {
    pub id: u64,
    pub member: TestNode,
    pub transport: Transport,
    pub raft: Arc<FakeRaft>,
    pub snapshots: Arc<TestSnapshots>,
    pub roster: Arc<TestRoster>,
    pub seen: mpsc::UnboundedReceiver<Seen>,
    pub frame_streams: mpsc::UnboundedReceiver<(Caller, Lane, FrameStream)>,
    shutdown: Option<oneshot::Sender<()>>,
    serving: JoinHandle<io::Result<()>>,
}

/// An address without a listener. On Linux, no other test gets it, and this one can still listen there.
pub fn unused_address() -> String {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    if cfg!(target_os = "linux") {
        Box::leak(Box::new(socket));
    }
    address
}

/// Yields to other tasks until `condition` holds.
pub async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::task::yield_now().await;
    }
}

/// Options with short delays, which keep tests fast, and with timeouts that a busy machine does not reach.
pub fn options() -> TransportOptions {
    TransportOptions {
        message_size_max: 1024 * 1024,
        reconnect_delay_min: Duration::from_millis(1),
        reconnect_delay_max: Duration::from_millis(2),
        connect_timeout: WAIT_MAX,
        handshake_timeout: WAIT_MAX,
        append_stall_timeout: WAIT_MAX,
        snapshot_stall_timeout: WAIT_MAX,
        keep_alive_timeout: WAIT_MAX,
        ..Default::default()
    }
}

pub fn transport(
    id: u64,
    cluster: Option<u128>,
    address: &str,
    options: TransportOptions,
) -> (Transport, Arc<TestRoster>) {
    let roster = Arc::new(TestRoster { cluster: Mutex::new(cluster), ..TestRoster::default() });
    (Transport::new(identity(id, address), Arc::clone(&roster) as Arc<dyn Roster>, options), roster)
}

pub fn identity(id: u64, address: &str) -> Identity {
    Identity { node_id: id.to_string(), uid: uid(id), incarnation: 1, address: address.to_string() }
}

pub fn uid(id: u64) -> u128 {
    u128::from(id) + 0xa0
}

impl Node {
    pub async fn start(id: u64, options: TransportOptions) -> Self {
        Self::start_in(id, Some(CLUSTER), options, "127.0.0.1:0").await
    }

    pub async fn start_in(id: u64, cluster: Option<u128>, options: TransportOptions, listen: &str) -> Self {
        let listener = TcpListener::bind(listen).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (transport, roster) = transport(id, cluster, &address, options);
        Self::serve(id, address, transport, roster, tcp_incoming(listener))
    }

    /// Starts a node whose connections to others go through `meddler`.
    pub async fn start_meddled(id: u64, options: TransportOptions, meddler: Meddler) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        Self::start_over(id, &address, options, meddler, tcp_incoming(listener))
    }

    /// Starts the nodes 1 and 2 without sockets, for a paused clock. The first connects to the second through `meddler`.
    pub fn pair([first, second]: [TransportOptions; 2], meddler: Meddler) -> (Self, Self) {
        let (accepted, mut waiting) = mpsc::unbounded_channel();
        let incoming = stream::poll_fn(move |cx| waiting.poll_recv(cx));
        let near = Self::start_over(1, "a", first, InMemory(meddler, accepted), stream::pending());
        (near, Self::start_over(2, "b", second, TcpConnector, incoming))
    }

    /// Starts a node that connects to others and accepts connections in any way.
    pub fn start_over(
        id: u64,
        address: &str,
        options: TransportOptions,
        connector: impl Connector,
        incoming: impl Stream<Item = io::Result<Incoming>> + Send + 'static,
    ) -> Self {
        let roster = Arc::new(TestRoster { cluster: Mutex::new(Some(CLUSTER)), ..TestRoster::default() });
        let members = Arc::clone(&roster) as Arc<dyn Roster>;
        let transport =
            Transport::with_connector(identity(id, address), members, options, Arc::new(connector));
        Self::serve(id, address.to_owned(), transport, roster, incoming)
    }

    fn serve(
        id: u64,
        address: String,
        transport: Transport,
        roster: Arc<TestRoster>,
        incoming: impl Stream<Item = io::Result<Incoming>> + Send + 'static,
    ) -> Self {
        let (raft, seen) = FakeRaft::new();
        let snapshots = Arc::new(TestSnapshots::default());
        let (shutdown, ended) = oneshot::channel::<()>();
        let (accepted, frame_streams) = mpsc::unbounded_channel();
        let serving = {
            let (transport, raft, snapshots) = (transport.clone(), Arc::clone(&raft), Arc::clone(&snapshots));
            tokio::spawn(async move {
                let shutdown = async { drop(ended.await) };
                transport
                    .serve::<Types, _, _, _>(incoming, raft, snapshots, Arc::new(Echo(accepted)), shutdown)
                    .await
            })
        };
        let member = TestNode { address, uid: uid(id) };
        Self {
            id,
            member,
            transport,
            raft,
            snapshots,
            roster,
            seen,
            frame_streams,
            shutdown: Some(shutdown),
            serving,
        }
    }

    pub async fn network_to(&self, other: &Node) -> GrpcNetwork<Types, TestSnapshots> {
        self.network_to_member(other.id, &other.member).await
    }

    pub async fn network_to_member(&self, id: u64, member: &TestNode) -> GrpcNetwork<Types, TestSnapshots> {
        let mut factory = self.transport.network::<Types, _>(self.id, Arc::clone(&self.snapshots));
        factory.new_client(id, member).await
    }

    /// A client that the library would use for heartbeats.
    pub async fn heartbeats_to(&self, other: &Node) -> GrpcNetwork<Types, TestSnapshots> {
        let mut factory = self.transport.network::<Types, _>(self.id, Arc::clone(&self.snapshots));
        factory.new_heartbeat_client(other.id, &other.member).await
    }

    pub async fn shutdown(mut self) {
        drop(self.shutdown.take());
        (&mut self.serving).await.unwrap().unwrap();
    }
}

/// An append stream whose requests the test sends one by one.
pub struct Appends<'a> {
    requests: mpsc::UnboundedSender<AppendEntriesRequest<Types>>,
    pub answers: BoxStream<'a, Result<AppendResult<Types>, RPCError<Types>>>,
    sent: u64,
    answered: u64,
}

impl<'a> Appends<'a> {
    pub async fn open(network: &'a mut GrpcNetwork<Types, TestSnapshots>, ttl: Duration) -> Self {
        let (requests, mut waiting) = mpsc::unbounded_channel();
        let input = stream::poll_fn(move |cx| waiting.poll_recv(cx));
        let answers = network.stream_append(input, RPCOption::new(ttl)).await.unwrap();
        Self { requests, answers, sent: 0, answered: 0 }
    }

    /// Sends the next entry, with `size` bytes of payload. Returns its index.
    pub fn send(&mut self, size: usize) -> u64 {
        self.sent += 1;
        self.requests.send(append(self.sent, self.sent, size)).unwrap();
        self.sent
    }

    /// Expects the responses to all requests, in order.
    pub async fn settle(&mut self) {
        while self.answered < self.sent {
            self.answered += 1;
            assert_eq!(self.answers.next().await.unwrap().unwrap(), Ok(Some(log_id(self.answered))));
        }
    }

    /// Sends small entries, each after the response to the one before.
    pub async fn one_by_one(&mut self, count: usize) {
        for _ in 0..count {
            self.send(1);
            self.settle().await;
        }
    }

    /// Ends the requests.
    pub fn end(&mut self) {
        self.requests = mpsc::unbounded_channel().0;
    }
}

/// Number of requests after which a stream has taken its raw connection.
pub const BUSY: usize = 50;

/// The fake's rejection of entries after `prev`. Its hint must reach the sender.
pub fn conflict(prev: LogIdOf<Types>) -> AppendError<Types> {
    AppendError::Conflict { log_id: prev, hint: Some(ConflictHint::new(vec![log_id(0)])) }
}
