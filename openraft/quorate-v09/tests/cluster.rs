//! Nodes in one process, with the example's stores behind the single storage trait, and a network of function calls.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io::Cursor;
use std::ops::RangeBounds;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_v09::error::{
    Infallible, InstallSnapshotError, PayloadTooLarge, RPCError, RaftError, RemoteError, Unreachable,
};
use quorate_v09::network::RPCOption;
use quorate_v09::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use quorate_v09::storage::{Adaptor, RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use quorate_v09::{
    AnyError, BasicNode, Config, Entry, LogId, LogState, RaftLogReader, RaftNetwork, RaftNetworkFactory,
    RaftStorage, Snapshot, SnapshotMeta, StorageError, StoredMembership, Vote,
};
use raft_kv_v09::{LogStore, Raft, Request, Response, SnapshotBuilder, StateMachine, TypeConfig};

/// Timeout on the paused clock.
pub(crate) const WAIT_MAX: Option<Duration> = Some(Duration::from_secs(60));

type Stored<T> = Result<T, StorageError<u64>>;
type Sent<T, E = Infallible> = Result<T, RPCError<u64, BasicNode, RaftError<u64, E>>>;

pub(crate) fn set(key: impl ToString) -> Request {
    Request::Set { key: key.to_string(), value: "value".to_owned() }
}

#[derive(Clone, Default)]
pub(crate) struct Store {
    pub(crate) log: LogStore,
    pub(crate) machine: StateMachine,
    hooks: Arc<Mutex<Hooks>>,
}

/// What a store was asked, and how it misbehaves.
#[derive(Default)]
pub(crate) struct Hooks {
    pub(crate) truncated: Vec<LogId<u64>>,
    pub(crate) append_error: Option<StorageError<u64>>,
    pub(crate) omits_response: bool,
}

impl Store {
    pub(crate) fn hooks(&self) -> MutexGuard<'_, Hooks> {
        self.hooks.lock().unwrap()
    }
}

impl RaftLogReader<TypeConfig> for Store {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Stored<Vec<Entry<TypeConfig>>> {
        self.log.try_get_log_entries(range).await
    }
}

impl RaftStorage<TypeConfig> for Store {
    type LogReader = Self;
    type SnapshotBuilder = SnapshotBuilder;

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Stored<()> {
        self.log.save_vote(vote).await
    }

    async fn read_vote(&mut self) -> Stored<Option<Vote<u64>>> {
        self.log.read_vote().await
    }

    async fn get_log_state(&mut self) -> Stored<LogState<TypeConfig>> {
        self.log.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn append_to_log<I: IntoIterator<Item = Entry<TypeConfig>> + Send>(
        &mut self,
        entries: I,
    ) -> Stored<()> {
        self.hooks().append_error.clone().map_or(Ok(()), Err)?;
        self.log.blocking_append(Vec::from_iter(entries)).await
    }

    async fn delete_conflict_logs_since(&mut self, log_id: LogId<u64>) -> Stored<()> {
        self.hooks().truncated.push(log_id);
        self.log.truncate(log_id).await
    }

    async fn purge_logs_upto(&mut self, log_id: LogId<u64>) -> Stored<()> {
        self.log.purge(log_id).await
    }

    async fn last_applied_state(&mut self) -> Stored<(Option<LogId<u64>>, StoredMembership<u64, BasicNode>)> {
        self.machine.applied_state().await
    }

    async fn apply_to_state_machine(&mut self, entries: &[Entry<TypeConfig>]) -> Stored<Vec<Response>> {
        let mut responses = self.machine.apply(entries.to_vec()).await?;
        responses.truncate(entries.len() - usize::from(self.hooks().omits_response));
        Ok(responses)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.machine.get_snapshot_builder().await
    }

    async fn begin_receiving_snapshot(&mut self) -> Stored<Box<Cursor<Vec<u8>>>> {
        self.machine.begin_receiving_snapshot().await
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<u64, BasicNode>,
        data: Box<Cursor<Vec<u8>>>,
    ) -> Stored<()> {
        self.machine.install_snapshot(meta, data).await
    }

    async fn get_current_snapshot(&mut self) -> Stored<Option<Snapshot<TypeConfig>>> {
        self.machine.get_current_snapshot().await
    }
}

#[derive(Clone, Default)]
pub(crate) struct Cluster {
    shared: Arc<Mutex<Shared>>,
}

#[derive(Default)]
pub(crate) struct Shared {
    nodes: BTreeMap<u64, (Raft, Store)>,
    /// Nodes that send and receive nothing.
    pub(crate) cut: BTreeSet<u64>,
    /// Maximum entries that the network carries in a request, and how often it has rejected more.
    pub(crate) entries_max: Option<u64>,
    pub(crate) rejected: u32,
    /// Number of the next requests with entries that are never answered.
    pub(crate) swallowed: u32,
    pub(crate) vote_delay: Option<Duration>,
}

impl Cluster {
    /// The nodes 1 to `count`. Node 1 leads.
    pub(crate) async fn of(count: u64, config: Config) -> Self {
        let cluster = Self::default();
        for id in 1..=count {
            cluster.start(id, config.clone(), Store::default()).await;
        }
        cluster.node(1).initialize(BTreeSet::from_iter(1..=count)).await.unwrap();
        cluster.applied(1..=count, 1).await;
        cluster
    }

    pub(crate) async fn start(&self, id: u64, config: Config, store: Store) -> Raft {
        let (log, machine) = Adaptor::new(store.clone());
        let link = Link { cluster: self.clone(), from: id, to: id };
        let raft = Raft::new(id, Arc::new(config), link, log, machine).await.unwrap();
        self.shared().nodes.insert(id, (raft.clone(), store));
        raft
    }

    pub(crate) fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap()
    }

    pub(crate) fn node(&self, id: u64) -> Raft {
        self.shared().nodes[&id].0.clone()
    }

    pub(crate) fn store(&self, id: u64) -> Store {
        self.shared().nodes[&id].1.clone()
    }

    pub(crate) async fn applied(&self, ids: impl IntoIterator<Item = u64>, index: u64) {
        for id in ids {
            self.node(id).wait(WAIT_MAX).applied_index_at_least(Some(index), id).await.unwrap();
        }
    }
}

struct Link {
    cluster: Cluster,
    from: u64,
    to: u64,
}

impl Link {
    fn peer(&self) -> Result<Raft, Unreachable> {
        let shared = self.cluster.shared();
        let is_cut = shared.cut.iter().any(|id| [self.from, self.to].contains(id));
        let peer = shared.nodes.get(&self.to).filter(|_| !is_cut);
        peer.map(|(raft, _)| raft.clone()).ok_or_else(|| AnyError::error("cut").into())
    }
}

impl RaftNetworkFactory<TypeConfig> for Link {
    type Network = Self;

    async fn new_client(&mut self, to: u64, _node: &BasicNode) -> Self {
        Self { cluster: self.cluster.clone(), from: self.from, to }
    }
}

impl RaftNetwork<TypeConfig> for Link {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Sent<AppendEntriesResponse<u64>> {
        let peer = self.peer()?;
        let is_swallowed = {
            let mut shared = self.cluster.shared();
            if let Some(max) = shared.entries_max.filter(|max| rpc.entries.len() as u64 > *max) {
                shared.rejected += 1;
                return Err(PayloadTooLarge::new_entries_hint(max).into());
            }
            let is_swallowed = !rpc.entries.is_empty() && shared.swallowed > 0;
            shared.swallowed -= u32::from(is_swallowed);
            is_swallowed
        };
        if is_swallowed {
            return std::future::pending().await;
        }
        Ok(peer.append_entries(rpc).await.map_err(|error| RemoteError::new(self.to, error))?)
    }

    async fn vote(&mut self, rpc: VoteRequest<u64>, _: RPCOption) -> Sent<VoteResponse<u64>> {
        let delay = self.cluster.shared().vote_delay;
        if let Some(delay) = delay {
            tokio::time::sleep(delay).await;
        }
        Ok(self.peer()?.vote(rpc).await.map_err(|error| RemoteError::new(self.to, error))?)
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        _: RPCOption,
    ) -> Sent<InstallSnapshotResponse<u64>, InstallSnapshotError> {
        Ok(self.peer()?.install_snapshot(rpc).await.map_err(|error| RemoteError::new(self.to, error))?)
    }
}
