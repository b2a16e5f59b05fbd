//! Nodes on lines of 1 Mbit/s, in virtual time: large requests arrive, and small ones pass them.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use futures_util::{FutureExt, StreamExt as _, stream};
use quorate::network::RPCOption;
use quorate::raft::VoteRequest;
use quorate::{RaftNetworkV2, Snapshot, SnapshotMeta, StoredMembership, Vote};
use quorate_grpc::{Connection, Connector, Incoming, Lane, PacedSender, TcpConnector, TransportOptions};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::common::*;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// 1 Mbit/s.
const BYTES_PER_SECOND: u32 = 125_000;
/// In each direction.
const DELAY: Duration = Duration::from_millis(200);
/// Data in the buffers in front of a line.
const BUFFERS: usize = 4 * 1024 * 1024;
const MB: usize = 1_000_000;
/// A megabyte takes 8 s. The rest is for the connection, and for learning how fast the line is.
const LARGE_MAX: Duration = Duration::from_secs(11);

/// One direction of a line, which several connections share.
#[derive(Debug, Default)]
struct Line(Mutex<Option<Instant>>);

impl Line {
    /// When these bytes arrive, which wait for all those before them.
    fn carry(&self, bytes: usize) -> Instant {
        let mut free = self.0.lock().unwrap();
        let begin = free.unwrap_or_else(Instant::now).max(Instant::now());
        let end = begin + Duration::from_secs(1) * u32::try_from(bytes).unwrap() / BYTES_PER_SECOND;
        *free = Some(end);
        end + DELAY
    }
}

/// Bytes on their way, in one direction of one connection.
#[derive(Default)]
struct SocketBuffer {
    pieces: VecDeque<(Instant, Vec<u8>)>,
    bytes: usize,
    is_closed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

/// One end of a connection.
struct End {
    line: Arc<Line>,
    out: Arc<Mutex<SocketBuffer>>,
    incoming: Arc<Mutex<SocketBuffer>>,
    /// Completes when the first piece arrives.
    arrival: Option<BoxFuture<'static, ()>>,
}

impl AsyncRead for End {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let incoming = Arc::clone(&self.incoming);
        let mut socket = incoming.lock().unwrap();
        let Some(at) = socket.pieces.front().map(|(at, _)| *at) else {
            socket.reader = Some(cx.waker().clone());
            return if socket.is_closed { Poll::Ready(Ok(())) } else { Poll::Pending };
        };
        if at > Instant::now() {
            ready!(self.arrival.get_or_insert_with(|| Box::pin(sleep_until(at))).poll_unpin(cx));
        }
        self.arrival = None;
        let (at, mut piece) = socket.pieces.pop_front().unwrap();
        let rest = piece.split_off(piece.len().min(buf.remaining()));
        buf.put_slice(&piece);
        socket.bytes -= piece.len();
        if !rest.is_empty() {
            socket.pieces.push_front((at, rest));
        }
        socket.writer.take().into_iter().for_each(Waker::wake);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for End {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let mut socket = self.out.lock().unwrap();
        if socket.bytes >= BUFFERS {
            socket.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let piece = &buf[..buf.len().min(1400)];
        socket.bytes += piece.len();
        socket.pieces.push_back((self.line.carry(piece.len()), piece.to_vec()));
        socket.reader.take().into_iter().for_each(Waker::wake);
        Poll::Ready(Ok(piece.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut socket = self.out.lock().unwrap();
        socket.is_closed = true;
        socket.reader.take().into_iter().for_each(Waker::wake);
        Poll::Ready(Ok(()))
    }
}

impl Drop for End {
    fn drop(&mut self) {
        for socket in [&self.out, &self.incoming] {
            let mut socket = socket.lock().unwrap();
            socket.is_closed = true;
            socket.reader.take().into_iter().for_each(Waker::wake);
        }
    }
}

/// Connects to one other node, over a line in each direction.
struct Lines {
    up: Arc<Line>,
    down: Arc<Line>,
    accepted: mpsc::UnboundedSender<Incoming>,
}

impl Connector for Lines {
    fn connect(&self, _address: String) -> BoxFuture<'static, io::Result<Connection>> {
        let (forth, back) = (Arc::<Mutex<SocketBuffer>>::default(), Arc::<Mutex<SocketBuffer>>::default());
        let near = End {
            line: Arc::clone(&self.up),
            out: Arc::clone(&forth),
            incoming: Arc::clone(&back),
            arrival: None,
        };
        let far = End { line: Arc::clone(&self.down), out: back, incoming: forth, arrival: None };
        let connection = Box::pin(std::future::ready(Ok(Connection::unsecured(far))));
        let accepted = self.accepted.clone();
        Box::pin(async move {
            sleep(2 * DELAY).await;
            accepted.send(Incoming { connection, address: "a".into() }).unwrap();
            Ok(Connection::unsecured(near))
        })
    }
}

/// Two nodes: the first connects to the second over slow lines.
fn slow_nodes() -> (Node, Node) {
    let (accepted, mut waiting) = mpsc::unbounded_channel();
    let lines = Lines { up: Arc::default(), down: Arc::default(), accepted };
    let incoming = stream::poll_fn(move |cx| waiting.poll_recv(cx).map(|new| new.map(Ok)));
    let near = Node::start_over(1, "a", TransportOptions::default(), lines, stream::pending());
    let far = Node::start_over(2, "b", TransportOptions::default(), TcpConnector, incoming);
    (near, far)
}

/// Sends a small request again and again until `large` ends. Returns the result, how long that took, and how long the
/// slowest small request took.
async fn beside<T>(large: impl Future<Output = T>, small: impl AsyncFn()) -> (T, Duration, Duration) {
    // The connection exists before the large request.
    small().await;
    let (begun, mut slowest) = (Instant::now(), Duration::ZERO);
    let repeated = async {
        loop {
            let begun = Instant::now();
            small().await;
            slowest = slowest.max(begun.elapsed());
        }
    };
    let result = tokio::select! {
        result = large => result,
        () = repeated => unreachable!(),
    };
    (result, begun.elapsed(), slowest)
}

/// The election timeout is 500 ms, as the library's TTL says.
#[tokio::test(start_paused = true)]
async fn an_entry_may_take_longer_than_an_election_and_votes_do_not_wait_for_it() {
    for (before, raw_switches) in [(0, 0), (BUSY, 1)] {
        assert_eq!(send_large_entry(before).await, raw_switches);
    }
}

/// Sends a large entry after some small ones. Returns the number of raw connections that were taken.
async fn send_large_entry(before: usize) -> u64 {
    let (near, far) = slow_nodes();
    let mut network = near.network_to(&far).await;
    let mut appends = Appends::open(&mut network, Duration::from_millis(500)).await;
    appends.one_by_one(before).await;
    let sent = async {
        appends.send(MB);
        appends.settle().await;
    };
    let vote = async || {
        let request = VoteRequest::new(Vote::new(2, 1), None);
        near.network_to(&far).await.vote(request, RPCOption::new(WAIT_MAX)).await.unwrap();
    };
    let ((), time, slowest) = beside(sent, vote).await;
    assert!(time < LARGE_MAX && slowest < Duration::from_millis(700), "{time:?}, votes {slowest:?}");
    near.transport.metrics().shortcuts.get()
}

#[tokio::test(start_paused = true)]
async fn small_calls_pass_large_ones() {
    let (near, far) = slow_nodes();
    let call = async |bytes| {
        let call = near.transport.call::<Types>(&far.id, &far.member, 5, vec![0; bytes].into(), WAIT_MAX);
        call.await.unwrap_err()
    };
    let (_, time, slowest) = beside(call(MB), async || drop(call(1).await)).await;
    assert!(time < LARGE_MAX && slowest < Duration::from_millis(1200), "{time:?}, small calls {slowest:?}");
}

#[tokio::test(start_paused = true)]
async fn small_responses_pass_paced_senders_and_a_stalled_one_stops_no_other() {
    let (near, mut far) = slow_nodes();
    let (data, mut transfers) = (Vec::from_iter((0..251).cycle().take(MB)), Vec::new());
    for _ in 0..5 {
        let opened = near.transport.open_frame_stream::<Types>(&far.id, &far.member, 1, Lane::Bulk, WAIT_MAX);
        let mut stream = opened.await.unwrap();
        let (mut sender, sent) = (PacedSender::new(far.frame_streams.try_recv().unwrap().2), data.clone());
        tokio::spawn(async move {
            _ = sender.send(sent.into()).await;
            sender.finish().await;
        });
        transfers.push(async move {
            let mut received = Vec::new();
            while let Some(frame) = stream.receiver.next().await {
                received.extend(frame);
                stream.sender.send(Vec::new().into());
            }
            received
        });
    }
    let _stalled = transfers.remove(0);
    let call =
        async || drop(near.transport.call::<Types>(&far.id, &far.member, 5, vec![0].into(), WAIT_MAX).await);
    let (received, _, slowest) = beside(timeout(4 * LARGE_MAX, join_all(transfers)), call).await;
    assert!(received.unwrap().iter().all(|received| *received == data));
    // The window overshoots each time that it doubles. Without pacing, a call would wait for 40 s.
    assert!(slowest < Duration::from_millis(1500), "{slowest:?}");
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_arrives() {
    let (near, far) = slow_nodes();
    let content: Arc<Vec<u8>> = Arc::new((0..MB).map(|at| (at % 251) as u8).collect());
    let meta = SnapshotMeta { last_log_id: Some(log_id(1)), last_membership: StoredMembership::default() };
    let snapshot = Snapshot {
        meta,
        snapshot: TestSnapshot { content: Arc::clone(&content), ..TestSnapshot::default() },
    };
    let mut network = near.network_to(&far).await;
    let begun = Instant::now();
    let ttl = RPCOption::new(Duration::from_millis(200));
    network.full_snapshot(vote(), snapshot, std::future::pending(), ttl).await.unwrap();
    assert!(begun.elapsed() < LARGE_MAX, "{:?}", begun.elapsed());
    assert_eq!(*far.raft.installed.lock().unwrap(), [content.to_vec()]);
}
