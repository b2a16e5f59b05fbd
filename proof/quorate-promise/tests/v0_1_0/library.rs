//! A key-value store with its own log store, state machine and network, on `quorate`.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::{self, Debug};
use std::io;
use std::ops::RangeBounds;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use quorate::entry::RaftEntry;
use quorate::errors::{
    ClientWriteError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable,
};
use quorate::network::RPCOption;
use quorate::raft::{
    AppendEntriesRequest, AppendEntriesResponse, ClientWriteResponse, SnapshotResponse,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use quorate::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use quorate::type_config::alias::{EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf};
use quorate::{
    BasicNode, ChangeMembers, Config, EntryPayload, LogState, OptionalSend, Raft, RaftLogReader, RaftMetrics,
    RaftNetworkFactory, RaftNetworkV2, RaftSnapshotBuilder, ReadPolicy, ServerState, Snapshot, SnapshotMeta,
    SnapshotPolicy, StoredMembership,
};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Set {
    key: String,
    value: String,
}

impl Set {
    fn new(key: impl ToString, value: impl ToString) -> Self {
        Self { key: key.to_string(), value: value.to_string() }
    }
}

impl fmt::Display for Set {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.key, self.value)
    }
}

quorate::declare_raft_types!(
    Types:
        D = Set,
        R = Option<String>,
);

type Node = quorate::Raft<Types, StateMachine>;

#[derive(Default)]
struct Kept {
    vote: Option<VoteOf<Types>>,
    committed: Option<LogIdOf<Types>>,
    purged: Option<LogIdOf<Types>>,
    entries: BTreeMap<u64, EntryOf<Types>>,
}

#[derive(Clone, Default)]
struct LogStore {
    kept: Arc<Mutex<Kept>>,
}

impl LogStore {
    fn kept(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<EntryOf<Types>>> {
        Ok(self.kept().entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(self.kept().vote)
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let kept = self.kept();
        let last = kept.entries.values().next_back().map(|entry| entry.log_id());
        Ok(LogState { last_purged_log_id: kept.purged, last_log_id: last.or(kept.purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        self.kept().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<Types>>) -> io::Result<()> {
        self.kept().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<Types>>> {
        Ok(self.kept().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.kept().entries.extend(entries.into_iter().map(|entry| (entry.index(), entry)));
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        let first_removed = last.map_or(0, |last| last.index + 1);
        self.kept().entries.split_off(&first_removed);
        Ok(())
    }

    async fn purge(&mut self, upto: LogIdOf<Types>) -> io::Result<()> {
        let mut kept = self.kept();
        kept.entries = kept.entries.split_off(&(upto.index + 1));
        kept.purged = Some(upto);
        Ok(())
    }
}

#[derive(Default)]
struct State {
    values: BTreeMap<String, String>,
    applied: Option<LogIdOf<Types>>,
    membership: StoredMembershipOf<Types>,
    snapshot: Option<SnapshotOf<Types, BTreeMap<String, String>>>,
}

#[derive(Clone, Default)]
struct StateMachine {
    state: Arc<Mutex<State>>,
}

impl StateMachine {
    fn get(&self, key: &str) -> Option<String> {
        self.state().values.get(key).cloned()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = BTreeMap<String, String>;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        let state = self.state();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some(item) = entries.next().await {
            let (entry, client) = item?;
            let log_id = entry.log_id();
            let mut state = self.state();
            let before = match entry.payload {
                EntryPayload::Blank => None,
                EntryPayload::Normal(Set { key, value }) => state.values.insert(key, value),
                EntryPayload::Membership(membership) => {
                    state.membership = StoredMembership::new(Some(log_id), membership);
                    None
                }
            };
            state.applied = Some(log_id);
            drop(state);
            if let Some(client) = client {
                client.send(before);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let state = self.state();
        let meta = SnapshotMeta { last_log_id: state.applied, last_membership: state.membership.clone() };
        let snapshot = Snapshot { meta, snapshot: state.values.clone() };
        Builder { machine: self.clone(), snapshot }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<Types>,
        values: BTreeMap<String, String>,
    ) -> io::Result<()> {
        let mut state = self.state();
        state.values = values.clone();
        state.applied = meta.last_log_id;
        state.membership = meta.last_membership.clone();
        state.snapshot = Some(Snapshot { meta: meta.clone(), snapshot: values });
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<SnapshotOf<Types, BTreeMap<String, String>>>> {
        Ok(self.state().snapshot.clone())
    }
}

struct Builder {
    machine: StateMachine,
    snapshot: SnapshotOf<Types, BTreeMap<String, String>>,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = BTreeMap<String, String>;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, BTreeMap<String, String>>> {
        self.machine.state().snapshot = Some(self.snapshot.clone());
        Ok(self.snapshot.clone())
    }
}

#[derive(Clone, Default)]
struct Router {
    nodes: Arc<Mutex<BTreeMap<u64, Node>>>,
}

impl Router {
    fn nodes(&self) -> MutexGuard<'_, BTreeMap<u64, Node>> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Network {
    router: Router,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, _node: &BasicNode) -> Connection {
        Connection { to: target, router: self.router.clone() }
    }
}

struct Connection {
    to: u64,
    router: Router,
}

impl Connection {
    fn peer(&self) -> Result<Node, Unreachable<Types>> {
        let node = self.router.nodes().get(&self.to).cloned();
        node.ok_or_else(|| Unreachable::from_string(format!("no route to node {}", self.to)))
    }
}

fn down(error: impl Error + 'static) -> Unreachable<Types> {
    Unreachable::new(&error)
}

impl RaftNetworkV2<Types> for Connection {
    type SnapshotData = BTreeMap<String, String>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        Ok(self.peer()?.append_entries(rpc).await.map_err(down)?)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        Ok(self.peer()?.vote(rpc).await.map_err(down)?)
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        Ok(self.peer()?.pre_vote(rpc).await.map_err(down)?)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, BTreeMap<String, String>>,
        _cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        Ok(self.peer()?.install_full_snapshot(vote, snapshot).await.map_err(down)?)
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Types>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        Ok(self.peer()?.handle_transfer_leader(req).await.map_err(down)?)
    }
}

const PATIENCE: Option<Duration> = Some(Duration::from_secs(20));

async fn start(id: u64, router: &Router) -> Result<(Node, StateMachine), Box<dyn Error>> {
    let config = Config {
        cluster_name: "released".to_owned(),
        heartbeat_interval: 50,
        election_timeout_min: 300,
        election_timeout_max: 600,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(1000),
        enable_pre_vote: Some(true),
        ..Config::default()
    };
    let machine = StateMachine::default();
    let network = Network { router: router.clone() };
    let node =
        Raft::new(id, Arc::new(config.validate()?), network, LogStore::default(), machine.clone()).await?;
    router.nodes().insert(id, node.clone());
    Ok((node, machine))
}

#[tokio::test]
async fn an_application_with_its_own_parts_works() -> Result<(), Box<dyn Error>> {
    let router = Router::default();
    let (one, data) = start(1, &router).await?;
    let (two, _) = start(2, &router).await?;
    let (three, data_of_three) = start(3, &router).await?;

    one.initialize(BTreeMap::from([(1, BasicNode::new("node-1"))])).await?;
    let leads: RaftMetrics<Types> = one.wait(PATIENCE).state(ServerState::Leader, "node 1 leads").await?;
    assert_eq!((leads.id, leads.current_leader), (1, Some(1)));
    for id in [2, 3] {
        one.add_learner(id, BasicNode::new(format!("node-{id}")), true).await?;
    }
    one.change_membership(ChangeMembers::AddVoterIds(BTreeSet::from([2, 3])), false).await?;

    let set = |value: &str| Set::new("greeting", value);
    let written: ClientWriteResponse<Types> = one.client_write(set("hello")).await?;
    assert_eq!(written.data, None);
    let written = one.client_write(set("hello again")).await?;
    assert_eq!(written.data.as_deref(), Some("hello"));
    match two.client_write(set("from a follower")).await {
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
            assert_eq!(forward.leader_id, Some(1));
        }
        other => panic!("{other:?}"),
    }

    one.ensure_linearizable(ReadPolicy::ReadIndex).await?;
    assert_eq!(data.get("greeting").as_deref(), Some("hello again"));
    three.wait(PATIENCE).applied_index_at_least(Some(written.log_id.index), "caught up").await?;
    assert_eq!(data_of_three.get("greeting").as_deref(), Some("hello again"));

    one.trigger().snapshot().await?;
    one.wait(PATIENCE).metrics(|metrics| metrics.snapshot.is_some(), "a snapshot").await?;
    one.trigger().transfer_leader(2).await?;
    two.wait(PATIENCE).current_leader(2, "node 2 leads").await?;
    for node in [one, two, three] {
        node.shutdown().await?;
    }
    Ok(())
}
