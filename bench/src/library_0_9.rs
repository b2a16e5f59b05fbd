// Three nodes in this process, for the traits of openraft 0.9. `main.rs` includes this file once for each library, as `lib`.
// Stores, network, settings and load are those of `library.rs`. Keep both files alike.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lib::error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable};
use lib::network::RPCOption;
use lib::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use lib::storage::{LogFlushed, RaftLogStorage, RaftStateMachine};
use lib::{
    BasicNode, Config, Entry, EntryPayload, LogId, LogState, Raft, RaftLogReader, RaftNetwork,
    RaftNetworkFactory, RaftSnapshotBuilder, Snapshot, SnapshotMeta, StorageError, StoredMembership, Vote,
};

use crate::load::{Load, Outcome};

#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct Put {
    key: u64,
    value: u64,
}

lib::declare_raft_types!(pub Types: D = Put, R = u64, Node = BasicNode, SnapshotData = Vec<u64>);

type Stored<T> = Result<T, StorageError<u64>>;
type Sent<T> = Result<T, RPCError<u64, BasicNode, RaftError<u64>>>;

#[derive(Default)]
struct LogInner {
    vote: Option<Vote<u64>>,
    purged: Option<LogId<u64>>,
    first: u64,
    entries: VecDeque<Entry<Types>>,
}

#[derive(Clone, Default)]
struct MemLog {
    inner: Arc<Mutex<LogInner>>,
}

impl RaftLogReader<Types> for MemLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Stored<Vec<Entry<Types>>> {
        let inner = self.inner.lock().unwrap();
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        let at = |index: u64| (index.saturating_sub(inner.first) as usize).min(inner.entries.len());
        Ok(inner.entries.range(at(start)..at(end).max(at(start))).cloned().collect())
    }
}

impl RaftLogStorage<Types> for MemLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Stored<LogState<Types>> {
        let inner = self.inner.lock().unwrap();
        let last = inner.entries.back().map(|entry| entry.log_id).or(inner.purged);
        Ok(LogState { last_purged_log_id: inner.purged, last_log_id: last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Stored<()> {
        self.inner.lock().unwrap().vote = Some(*vote);
        Ok(())
    }

    async fn read_vote(&mut self) -> Stored<Option<Vote<u64>>> {
        Ok(self.inner.lock().unwrap().vote)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Types>) -> Stored<()>
    where
        I: IntoIterator<Item = Entry<Types>> + Send,
        I::IntoIter: Send,
    {
        self.inner.lock().unwrap().entries.extend(entries);
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, from: LogId<u64>) -> Stored<()> {
        let mut inner = self.inner.lock().unwrap();
        let keep = from.index.saturating_sub(inner.first);
        inner.entries.truncate(keep as usize);
        Ok(())
    }

    async fn purge(&mut self, upto: LogId<u64>) -> Stored<()> {
        let mut inner = self.inner.lock().unwrap();
        let gone = (upto.index + 1).saturating_sub(inner.first).min(inner.entries.len() as u64);
        inner.entries.drain(..gone as usize);
        inner.first = upto.index + 1;
        inner.purged = Some(upto);
        Ok(())
    }
}

#[derive(Default)]
struct MachineInner {
    applied: Option<LogId<u64>>,
    membership: StoredMembership<u64, BasicNode>,
    values: Vec<u64>,
    snapshot: Option<Snapshot<Types>>,
}

#[derive(Clone, Default)]
struct Machine {
    inner: Arc<Mutex<MachineInner>>,
}

impl RaftSnapshotBuilder<Types> for Machine {
    async fn build_snapshot(&mut self) -> Stored<Snapshot<Types>> {
        let mut inner = self.inner.lock().unwrap();
        let meta = SnapshotMeta {
            last_log_id: inner.applied,
            last_membership: inner.membership.clone(),
            snapshot_id: format!("{:?}", inner.applied),
        };
        let snapshot = Snapshot { meta, snapshot: Box::new(inner.values.clone()) };
        inner.snapshot = Some(snapshot.clone());
        Ok(snapshot)
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Stored<(Option<LogId<u64>>, StoredMembership<u64, BasicNode>)> {
        let inner = self.inner.lock().unwrap();
        Ok((inner.applied, inner.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Stored<Vec<u64>>
    where
        I: IntoIterator<Item = Entry<Types>> + Send,
        I::IntoIter: Send,
    {
        let mut inner = self.inner.lock().unwrap();
        let mut answers = Vec::new();
        for entry in entries {
            inner.applied = Some(entry.log_id);
            let mut before = 0;
            match entry.payload {
                EntryPayload::Normal(Put { key, value }) => {
                    let slot = key as usize % 1024;
                    if inner.values.len() <= slot {
                        inner.values.resize(1024, 0);
                    }
                    before = std::mem::replace(&mut inner.values[slot], value);
                }
                EntryPayload::Membership(membership) => {
                    inner.membership = StoredMembership::new(Some(entry.log_id), membership);
                }
                EntryPayload::Blank => {}
            }
            answers.push(before);
        }
        Ok(answers)
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Stored<Box<Vec<u64>>> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<u64, BasicNode>,
        values: Box<Vec<u64>>,
    ) -> Stored<()> {
        let mut inner = self.inner.lock().unwrap();
        inner.applied = meta.last_log_id;
        inner.membership = meta.last_membership.clone();
        inner.values = *values;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Stored<Option<Snapshot<Types>>> {
        Ok(self.inner.lock().unwrap().snapshot.clone())
    }
}

type Node = Raft<Types>;

#[derive(Clone, Default)]
struct Network {
    nodes: Arc<Mutex<BTreeMap<u64, Node>>>,
}

struct Link {
    to: u64,
    network: Network,
    known: Option<Node>,
}

impl Link {
    fn node(&mut self) -> Result<Node, Unreachable> {
        if self.known.is_none() {
            self.known = self.network.nodes.lock().unwrap().get(&self.to).cloned();
        }
        self.known.clone().ok_or_else(|| Unreachable::new(&std::io::Error::other("not started")))
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Link;

    async fn new_client(&mut self, to: u64, _node: &BasicNode) -> Link {
        Link { to, network: self.clone(), known: None }
    }
}

fn failed(error: impl std::error::Error + 'static) -> RPCError<u64, BasicNode, RaftError<u64>> {
    RPCError::Unreachable(Unreachable::new(&error))
}

impl RaftNetwork<Types> for Link {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Sent<AppendEntriesResponse<u64>> {
        self.node()?.append_entries(rpc).await.map_err(failed)
    }

    async fn vote(&mut self, rpc: VoteRequest<u64>, _option: RPCOption) -> Sent<VoteResponse<u64>> {
        self.node()?.vote(rpc).await.map_err(failed)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote<u64>,
        snapshot: Snapshot<Types>,
        _cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<Types, Fatal<u64>>> {
        let installed = self.node()?.install_full_snapshot(vote, snapshot).await;
        installed.map_err(|error| StreamingError::Unreachable(Unreachable::new(&error)))
    }
}

/// Writes to the leader. Each client waits for its answer before the next write.
pub fn run(load: Load) -> Outcome {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let leader = runtime.block_on(start());
    let outcome = runtime.block_on(load.run(&[], |client, end| {
        let leader = leader.clone();
        async move {
            let mut puts = 0;
            while !end.reached(puts) {
                leader.client_write(Put { key: client, value: puts }).await.unwrap();
                puts += 1;
            }
            puts
        }
    }));
    runtime.block_on(leader.shutdown()).unwrap();
    runtime.shutdown_background();
    outcome
}

/// Starts three nodes, and returns the leader once it can commit.
async fn start() -> Node {
    let config = Config {
        election_timeout_min: 2000,
        election_timeout_max: 4000,
        heartbeat_interval: 200,
        ..Config::default()
    };
    let config = Arc::new(config.validate().unwrap());
    let network = Network::default();
    let mut members = BTreeMap::new();
    for id in 1..=3 {
        let raft = Node::new(id, config.clone(), network.clone(), MemLog::default(), Machine::default());
        network.nodes.lock().unwrap().insert(id, raft.await.unwrap());
        members.insert(id, BasicNode::new("here"));
    }
    let first = network.nodes.lock().unwrap()[&1].clone();
    first.initialize(members).await.unwrap();
    let ready = first.wait(Some(Duration::from_secs(20)));
    ready.metrics(|m| m.state.is_leader() && m.millis_since_quorum_ack.is_some(), "leads").await.unwrap();
    first
}
