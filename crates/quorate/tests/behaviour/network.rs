//! A network of function calls, which a test can cut, delay, hang and observe.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::stream::unfold;
use futures_util::{Stream, StreamExt};
use quorate::base::{BoxFuture, BoxStream};
use quorate::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use quorate::network::{RPCOption, stream_append_sequential};
use quorate::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use quorate::type_config::alias::{SnapshotOf, VoteOf};
use quorate::{BasicNode, RPCTypes, Raft, RaftNetworkFactory, RaftNetworkV2};

use super::cluster::{elapse, spawn};
use super::stores::{Machine, Types};

pub type Node = Raft<Types, Machine>;

/// The kind of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Append,
    Heartbeat,
    Vote,
    PreVote,
    Transfer,
    Snapshot,
}

/// How calls to a node fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The call is lost.
    Network,
    /// The call times out.
    Timeout,
    /// The call panics.
    Panic,
    /// Only snapshots fail.
    TooLarge,
}

/// The purpose for which a client was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    Any,
    Heartbeats,
    Snapshot,
}

type Hook = Box<dyn Fn(u64, u64, &AppendEntriesRequest<Types>) + Send>;

#[derive(Default)]
struct RouterInner {
    nodes: BTreeMap<u64, Node>,
    isolated: BTreeSet<u64>,
    cut: BTreeSet<(u64, u64)>,
    hung: BTreeSet<(u64, Option<Kind>)>,
    /// Calls to the first node arrive at the second.
    misrouted: BTreeMap<u64, u64>,
    delay: Duration,
    /// Additional delay of a request for each of its entries.
    delay_of_entry: Duration,
    /// Whether requests report progress during this delay.
    reporting: bool,
    /// How many streams end at once, without a response.
    closing: u64,
    /// One of this many calls is lost, in turn the request and the response.
    lose_every: u64,
    calls: u64,
    counts: BTreeMap<(u64, Kind), u64>,
    sent: BTreeMap<(u64, Kind), u64>,
    failing: BTreeMap<u64, Failure>,
    /// Maximum number of entries that a node accepts of a request, if limited.
    partial: Option<usize>,
    /// The options of the last call of each kind.
    options: BTreeMap<Kind, RPCOption>,
    /// The kinds of calls that were made with clients of each purpose.
    over: BTreeSet<(Purpose, Kind)>,
    clients: BTreeMap<(u64, Purpose), u64>,
    /// Each client holds a clone of the value for the node that created it.
    owners: BTreeMap<u64, Arc<()>>,
    /// The time that the factory takes for a client to each node.
    client_delays: BTreeMap<u64, Duration>,
    votes: Vec<VoteRequest<Types>>,
    pipelined: bool,
    pumped: bool,
    hook: Option<Hook>,
}

/// Carries calls between the nodes of a test.
#[derive(Clone, Default)]
pub struct Router {
    inner: Arc<Mutex<RouterInner>>,
}

impl Router {
    fn change<T>(&self, change: impl FnOnce(&mut RouterInner) -> T) -> T {
        change(&mut self.inner.lock().unwrap())
    }

    pub fn add(&self, id: u64, node: Node) {
        self.change(|inner| inner.nodes.insert(id, node));
    }

    pub fn remove(&self, id: u64) {
        self.change(|inner| inner.nodes.remove(&id));
    }

    pub fn delay_clients(&self, to: u64, delay: Duration) {
        self.change(|inner| inner.client_delays.insert(to, delay));
    }

    /// Loses all calls to and from the node.
    pub fn isolate(&self, id: u64) {
        self.change(|inner| inner.isolated.insert(id));
    }

    /// Loses calls from one node to another, but not in the other direction.
    pub fn cut(&self, from: u64, to: u64) {
        self.change(|inner| inner.cut.insert((from, to)));
    }

    /// Restores calls from one node to another.
    pub fn mend(&self, from: u64, to: u64) {
        self.change(|inner| inner.cut.remove(&(from, to)));
    }

    /// Calls to the node never return. Those in flight do not even return when the node is restored.
    pub fn hang(&self, id: u64) {
        self.change(|inner| inner.hung.insert((id, None)));
    }

    /// Calls of this kind to the node never return.
    pub fn hang_kind(&self, id: u64, kind: Kind) {
        self.change(|inner| inner.hung.insert((id, Some(kind))));
    }

    /// Makes calls to `id` arrive at `at`.
    pub fn misroute(&self, id: u64, at: u64) {
        self.change(|inner| inner.misrouted.insert(id, at));
    }

    /// Delays every call by this time.
    pub fn delay(&self, delay: Duration) {
        self.change(|inner| inner.delay = delay);
    }

    /// Delays each request by this time for every entry in it.
    pub fn delay_entries(&self, delay: Duration) {
        self.change(|inner| inner.delay_of_entry = delay);
    }

    /// Lets requests report progress while they are delayed for their entries.
    pub fn report_progress(&self) {
        self.change(|inner| inner.reporting = true);
    }

    /// Ends this many streams of requests at once, without an error and without a response.
    pub fn close_streams(&self, count: u64) {
        self.change(|inner| inner.closing = count);
    }

    /// How many streams are still to end at once.
    pub fn closing(&self) -> u64 {
        self.change(|inner| inner.closing)
    }

    /// Loses one of this many calls, in turn the request and the response.
    pub fn lose_every(&self, calls: u64) {
        self.change(|inner| inner.lose_every = calls);
    }

    /// Sends several append requests at a time.
    pub fn pipeline(&self) {
        self.change(|inner| inner.pipelined = true);
    }

    /// As [`pipeline`](Self::pipeline), but a separate task of the network pulls the requests. It keeps polling for
    /// more, even after the caller has dropped the stream.
    pub fn pump(&self) {
        self.change(|inner| (inner.pipelined, inner.pumped) = (true, true));
    }

    /// Calls `hook` for every delivered append request.
    pub fn listen(&self, hook: impl Fn(u64, u64, &AppendEntriesRequest<Types>) + Send + 'static) {
        self.change(|inner| inner.hook = Some(Box::new(hook)));
    }

    /// The number of calls of this kind to the node.
    pub fn count(&self, to: u64, kind: Kind) -> u64 {
        self.change(|inner| inner.counts.get(&(to, kind)).copied().unwrap_or(0))
    }

    /// The number of calls of this kind from the node.
    pub fn sent(&self, from: u64, kind: Kind) -> u64 {
        self.change(|inner| inner.sent.get(&(from, kind)).copied().unwrap_or(0))
    }

    /// Makes calls to the node fail in this way.
    pub fn fail(&self, id: u64, failure: Failure) {
        self.change(|inner| inner.failing.insert(id, failure));
    }

    /// Makes nodes accept at most this many entries of a request.
    pub fn partial(&self, entries: usize) {
        self.change(|inner| inner.partial = Some(entries));
    }

    /// The options of the last call of this kind.
    pub fn option(&self, kind: Kind) -> RPCOption {
        self.change(|inner| inner.options[&kind].clone())
    }

    /// The kinds of calls that were made with clients for `purpose`.
    pub fn over(&self, purpose: Purpose) -> Vec<Kind> {
        let of = |(made_for, kind): &(Purpose, Kind)| (*made_for == purpose).then_some(*kind);
        self.change(|inner| inner.over.iter().filter_map(of).collect())
    }

    /// The number of clients to the node that were created for `purpose`.
    pub fn clients(&self, to: u64, purpose: Purpose) -> u64 {
        self.change(|inner| inner.clients.get(&(to, purpose)).copied().unwrap_or(0))
    }

    /// The number of clients that the node holds now.
    pub fn clients_of(&self, from: u64) -> usize {
        self.change(|inner| inner.owners.get(&from).map_or(0, |owner| Arc::strong_count(owner) - 1))
    }

    /// All requests for votes and pre-votes so far.
    pub fn votes(&self) -> Vec<VoteRequest<Types>> {
        self.change(|inner| inner.votes.clone())
    }

    /// Restores all calls to and from the node.
    pub fn restore(&self, id: u64) {
        self.change(|inner| {
            inner.isolated.remove(&id);
            inner.hung.retain(|(hung, _)| *hung != id);
            inner.cut.retain(|(from, to)| *from != id && *to != id);
            inner.misrouted.remove(&id);
            inner.failing.remove(&id);
        });
    }

    async fn call<T>(
        &self,
        (from, to): (u64, u64),
        kind: Kind,
        deliver: impl AsyncFnOnce(Node) -> Result<T, Unreachable<Types>>,
    ) -> Result<T, RPCError<Types>> {
        tracing::debug!(?kind, "the application calls");
        let (hung, delay, lost, failing) = self.change(|inner| {
            *inner.counts.entry((to, kind)).or_default() += 1;
            *inner.sent.entry((from, kind)).or_default() += 1;
            inner.calls += 1;
            let lost = inner.lose_every > 0 && inner.calls.is_multiple_of(inner.lose_every);
            let back = lost && (inner.calls / inner.lose_every).is_multiple_of(2);
            let hung = inner.hung.contains(&(to, None)) || inner.hung.contains(&(to, Some(kind)));
            (hung, inner.delay, (lost && !back, back), inner.failing.get(&to).copied())
        });
        if hung {
            std::future::pending::<()>().await;
        }
        elapse(delay).await;
        match failing {
            Some(Failure::Network) => return Err(NetworkError::from_string("lost on its way").into()),
            Some(Failure::Timeout) => {
                let (action, timeout) = (RPCTypes::AppendEntries, Duration::from_millis(1));
                return Err(Timeout { action, id: from, target: to, timeout }.into());
            }
            // Unlike `panic!`, this prints nothing.
            Some(Failure::Panic) => std::panic::resume_unwind(Box::new("no connection")),
            Some(Failure::TooLarge) if kind == Kind::Snapshot => {
                return Err(Unreachable::from_string("413: the body is too large").into());
            }
            Some(Failure::TooLarge) | None => {}
        }
        let node = self.node(from, to).filter(|_| !lost.0);
        let unreachable = || Unreachable::from_string(format!("{from} does not reach {to}"));
        let answer = deliver(node.ok_or_else(unreachable)?).await?;
        // The way back may have been cut since.
        Ok(self.node(to, from).filter(|_| !lost.1).map(|_| answer).ok_or_else(unreachable)?)
    }

    fn node(&self, from: u64, to: u64) -> Option<Node> {
        self.change(|inner| {
            let cut = inner.isolated.contains(&from)
                || inner.isolated.contains(&to)
                || inner.cut.contains(&(from, to));
            let at = inner.misrouted.get(&to).copied().unwrap_or(to);
            inner.nodes.get(&at).filter(|_| !cut).cloned()
        })
    }

    fn tell(&self, from: u64, to: u64, rpc: &AppendEntriesRequest<Types>) {
        self.change(|inner| {
            if let Some(hook) = &inner.hook {
                hook(from, to, rpc);
            }
        });
    }
}

#[derive(Clone)]
pub struct Network {
    pub from: u64,
    pub router: Router,
}

pub struct Link {
    way: (u64, u64),
    purpose: Purpose,
    router: Router,
    _owner: Arc<()>,
}

impl Link {
    fn note(&self, kind: Kind, option: &RPCOption) {
        self.router.change(|inner| {
            inner.options.insert(kind, option.clone());
            inner.over.insert((self.purpose, kind));
        });
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Link;

    async fn new_client(&mut self, target: u64, _node: &BasicNode) -> Link {
        self.link(target, Purpose::Any).await
    }

    async fn new_heartbeat_client(&mut self, target: u64, _node: &BasicNode) -> Link {
        self.link(target, Purpose::Heartbeats).await
    }

    async fn new_snapshot_client(&mut self, target: u64, _node: &BasicNode) -> Link {
        self.link(target, Purpose::Snapshot).await
    }
}

impl Network {
    async fn link(&self, to: u64, purpose: Purpose) -> Link {
        if let Some(delay) = self.router.change(|inner| inner.client_delays.get(&to).copied()) {
            elapse(delay).await;
        }
        self.router.change(|inner| *inner.clients.entry((to, purpose)).or_default() += 1);
        let owner = self.router.change(|inner| inner.owners.entry(self.from).or_default().clone());
        Link { way: (self.from, to), purpose, router: self.router.clone(), _owner: owner }
    }
}

fn failed(error: impl std::error::Error + 'static) -> Unreachable<Types> {
    Unreachable::new(&error)
}

fn kind_of(rpc: &AppendEntriesRequest<Types>) -> Kind {
    if rpc.entries.is_empty() { Kind::Heartbeat } else { Kind::Append }
}

async fn append(
    router: &Router,
    way: (u64, u64),
    mut rpc: AppendEntriesRequest<Types>,
    option: &RPCOption,
) -> Result<AppendResult<Types>, RPCError<Types>> {
    let most = router.change(|inner| inner.partial).unwrap_or(usize::MAX);
    let partial = (rpc.entries.len() > most).then(|| rpc.entries[most - 1].log_id);
    let kind = kind_of(&rpc);
    rpc.entries.truncate(most);
    let delay = router.change(|inner| inner.delay_of_entry) * rpc.entries.len() as u32;
    let is_reporting = router.change(|inner| inner.reporting);
    let deliver = async |node: Node| {
        for _ in 0..100 {
            elapse(delay / 100).await;
            if is_reporting {
                option.progress().note();
            }
        }
        router.tell(way.0, way.1, &rpc);
        let answer = node.append_entries(rpc).await.map_err(failed)?;
        Ok(match partial {
            Some(last) => answer.map(|_| Some(last)),
            None => answer,
        })
    };
    router.call(way, kind, deliver).await
}

/// Pulls `input` from a separate task, which runs only some time after it was woken. If the connection is cut, the
/// stream ends for the receiver, but the task continues.
fn pump<S>(
    router: Router,
    (from, to): (u64, u64),
    mut input: S,
) -> BoxStream<'static, AppendEntriesRequest<Types>>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
{
    let (tx, rx) = tokio::sync::mpsc::unbounded_channel();
    let mut open = Some(tx);
    let bell = Arc::new(Bell::default());
    let waker = Waker::from(bell.clone());
    spawn(async move {
        loop {
            open = open.filter(|_| router.node(from, to).is_some());
            let polled = input.poll_next_unpin(&mut Context::from_waker(&waker));
            match polled {
                Poll::Ready(Some(request)) => open = open.filter(|open| open.send(request).is_ok()),
                Poll::Ready(None) => return,
                Poll::Pending => {
                    bell.rung.notified().await;
                    elapse(Duration::from_millis(1)).await;
                }
            }
        }
    });
    Box::pin(unfold(rx, |mut rx| async move { rx.recv().await.map(|request| (request, rx)) }))
}

#[derive(Default)]
struct Bell {
    rung: tokio::sync::Notify,
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.rung.notify_one();
    }
}

impl RaftNetworkV2<Types> for Link {
    type SnapshotData = u64;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        self.note(kind_of(&rpc), &option);
        append(&self.router, self.way, rpc, &option).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let closes = self.router.change(|inner| {
            let closes = inner.closing > 0;
            inner.closing -= u64::from(closes);
            closes
        });
        if closes {
            let nothing: BoxStream<'s, _> = Box::pin(futures_util::stream::empty());
            return Box::pin(async { Ok(nothing) });
        }
        if !self.router.change(|inner| inner.pipelined) {
            return stream_append_sequential(self, input, option);
        }
        let (router, way) = (self.router.clone(), self.way);
        let pumped = router.change(|inner| inner.pumped);
        Box::pin(async move {
            let input: BoxStream<'static, _> =
                if pumped { pump(router.clone(), way, input) } else { Box::pin(input) };
            let open = async |node: Node| Ok(node);
            let node = router.call(way, Kind::Append, open).await?;
            let teller = router.clone();
            let requests = input.inspect(move |rpc| teller.tell(way.0, way.1, rpc));
            let answers = node.stream_append(requests);
            // The responses travel at the same time, and stay in order.
            let answers = answers.map(move |answer| {
                let delay = router.change(|inner| inner.delay);
                async move {
                    elapse(delay).await;
                    answer.map_err(|error| RPCError::Unreachable(failed(error)))
                }
            });
            let answers = answers.buffered(64);
            let answers: BoxStream<'s, _> = Box::pin(answers);
            Ok(answers)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.note(Kind::Vote, &option);
        self.router.change(|inner| inner.votes.push(rpc.clone()));
        let deliver = async |node: Node| node.vote(rpc).await.map_err(failed);
        self.router.call(self.way, Kind::Vote, deliver).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.note(Kind::PreVote, &option);
        self.router.change(|inner| inner.votes.push(rpc.clone()));
        let deliver = async |node: Node| node.pre_vote(rpc).await.map_err(failed);
        self.router.call(self.way, Kind::PreVote, deliver).await
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        self.note(Kind::Transfer, &option);
        let deliver = async |node: Node| node.handle_transfer_leader(req).await.map_err(failed);
        self.router.call(self.way, Kind::Transfer, deliver).await
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, u64>,
        _cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        self.note(Kind::Snapshot, &option);
        let deliver = async |node: Node| node.install_full_snapshot(vote, snapshot).await.map_err(failed);
        Ok(self.router.call(self.way, Kind::Snapshot, deliver).await?)
    }
}
