//! One connection between each pair of processes, shared by all groups. Channels that carry JSON replace sockets.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use example_mem_store::TypeConfig;
use openraft::async_runtime::Select2;
use openraft::errors::{
    Fatal, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable,
};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::storage::Snapshot;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, VoteOf};
use openraft::{BasicNode, RaftNetworkFactory};
use openraft_multi::{GroupNetworkAdapter, GroupNetworkFactory, GroupRouter};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

use crate::{GroupId, NodeId, Process, Raft};

/// Maximum queued frames per connection.
const FRAMES_MAX: usize = 1024;

/// A request in transit.
struct Frame {
    group: GroupId,
    path: &'static str,
    request: Vec<u8>,
    answer: oneshot::Sender<Vec<u8>>,
}

// --- The wire: listening processes and connections to them.

/// All reachable processes.
#[derive(Clone, Default)]
pub struct Net {
    processes: Arc<Mutex<BTreeMap<NodeId, Process>>>,
}

impl Net {
    /// Routes connections for `id` to `process`.
    pub fn listen(&self, id: NodeId, process: Process) {
        self.processes.lock().unwrap_or_else(PoisonError::into_inner).insert(id, process);
    }

    /// Opens a connection to a process, which starts to serve it.
    fn connect(&self, id: NodeId) -> Option<mpsc::Sender<Frame>> {
        let process = self.processes.lock().unwrap_or_else(PoisonError::into_inner).get(&id).cloned()?;
        let (frames, queue) = mpsc::channel(FRAMES_MAX);
        tokio::spawn(serve(process, queue));
        Some(frames)
    }
}

/// Handles each request in its own task: one group's snapshot must not delay another group's heartbeat.
async fn serve(process: Process, mut frames: mpsc::Receiver<Frame>) {
    while let Some(frame) = frames.recv().await {
        // For an unknown group, drop the sender: the caller gets an error.
        let Some(raft) = process.raft(&frame.group) else { continue };
        tokio::spawn(async move {
            if let Ok(answer) = call(&raft, frame.path, &frame.request).await {
                // Ignore callers that gave up.
                let _ = frame.answer.send(answer);
            }
        });
    }
}

async fn call(raft: &Raft, path: &str, request: &[u8]) -> Result<Vec<u8>, serde_json::Error> {
    match path {
        "append" => {
            let answer = raft.append_entries(serde_json::from_slice(request)?).await;
            serde_json::to_vec(&answer.map(|result| result.map_err(StreamAppendError::from)))
        }
        "vote" => serde_json::to_vec(&raft.vote(serde_json::from_slice(request)?).await),
        "pre-vote" => serde_json::to_vec(&raft.pre_vote(serde_json::from_slice(request)?).await),
        "transfer" => {
            serde_json::to_vec(&raft.handle_transfer_leader(serde_json::from_slice(request)?).await)
        }
        "snapshot" => {
            let message: SnapshotMessage = serde_json::from_slice(request)?;
            let snapshot = Snapshot { meta: message.meta, snapshot: Cursor::new(message.data) };
            serde_json::to_vec(&raft.install_full_snapshot(message.vote, snapshot).await)
        }
        _ => Err(serde::de::Error::custom(format!("no path {path}"))),
    }
}

// --- The router of a process, shared by all its groups.

/// The connections of a process. Clones share them.
#[derive(Clone)]
pub struct Router {
    net: Net,
    connections: Arc<Mutex<BTreeMap<NodeId, mpsc::Sender<Frame>>>>,
}

impl Router {
    /// Creates a router without connections.
    pub fn new(net: Net) -> Self {
        Self { net, connections: Arc::default() }
    }

    /// Number of open connections.
    pub fn connections(&self) -> usize {
        self.lock().len()
    }

    /// The connection to a process, opened on first use.
    fn connection(&self, target: NodeId) -> Option<mpsc::Sender<Frame>> {
        let mut connections = self.lock();
        if let Some(connection) = connections.get(&target) {
            return Some(connection.clone());
        }
        let connection = self.net.connect(target)?;
        connections.insert(target, connection.clone());
        Some(connection)
    }

    async fn call<Request, Answer, Error>(
        &self,
        target: NodeId,
        group: GroupId,
        path: &'static str,
        request: &Request,
        option: RPCOption,
    ) -> Result<Answer, RPCError<TypeConfig>>
    where
        Request: Serialize,
        Answer: DeserializeOwned,
        Error: std::error::Error + DeserializeOwned + 'static,
    {
        let gone = || Unreachable::from_string(format!("group {group} of process {target} does not answer"));
        let connection = self.connection(target).ok_or_else(gone)?;
        let request = serde_json::to_vec(request).map_err(|error| NetworkError::new(&error))?;
        let (answer, answered) = oneshot::channel();
        let frame = Frame { group: group.clone(), path, request, answer };
        connection.send(frame).await.map_err(|_| gone())?;
        let answer = TypeConfig::timeout(option.hard_ttl(), answered).await;
        let answer = answer.map_err(|late| NetworkError::new(&late))?.map_err(|_| gone())?;
        let answer: Result<Answer, Error> =
            serde_json::from_slice(&answer).map_err(|error| NetworkError::new(&error))?;
        // A node returns an error only if it has stopped.
        Ok(answer.map_err(|error| Unreachable::new(&error))?)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, mpsc::Sender<Frame>>> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl GroupRouter<TypeConfig, GroupId> for Router {
    type SnapshotData = Cursor<Vec<u8>>;

    async fn append_entries(
        &self,
        target: NodeId,
        group_id: GroupId,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let answer =
            self.call::<_, AppendMessage, RaftError<TypeConfig>>(target, group_id, "append", &rpc, option);
        Ok(answer.await?.map_err(Into::into))
    }

    async fn vote(
        &self,
        target: NodeId,
        group_id: GroupId,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call::<_, _, RaftError<TypeConfig>>(target, group_id, "vote", &rpc, option).await
    }

    async fn pre_vote(
        &self,
        target: NodeId,
        group_id: GroupId,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call::<_, _, RaftError<TypeConfig>>(target, group_id, "pre-vote", &rpc, option).await
    }

    async fn transfer_leader(
        &self,
        target: NodeId,
        group_id: GroupId,
        rpc: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call::<_, _, Fatal<TypeConfig>>(target, group_id, "transfer", &rpc, option).await
    }

    async fn full_snapshot(
        &self,
        target: NodeId,
        group_id: GroupId,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, Cursor<Vec<u8>>>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let message = SnapshotMessage { vote, meta: snapshot.meta, data: snapshot.snapshot.into_inner() };
        let sending = self.call::<_, _, Fatal<TypeConfig>>(target, group_id, "snapshot", &message, option);
        match TypeConfig::select2(cancel, sending).await {
            Select2::First(closed) => Err(closed.into()),
            Select2::Second(answer) => Ok(answer?),
        }
    }
}

/// An [`AppendResult`] that has serde. It lacks the hint of a conflict, which only saves round trips.
type AppendMessage = Result<Option<LogIdOf<TypeConfig>>, StreamAppendError<TypeConfig>>;

/// A snapshot request.
#[derive(Serialize, Deserialize)]
struct SnapshotMessage {
    vote: VoteOf<TypeConfig>,
    meta: SnapshotMetaOf<TypeConfig>,
    data: Vec<u8>,
}

// --- The network of each group, on top of the shared router.

/// The network of one group in one process.
pub struct GroupNetwork(pub GroupNetworkFactory<Router, GroupId>);

impl RaftNetworkFactory<TypeConfig> for GroupNetwork {
    type Network = GroupNetworkAdapter<TypeConfig, GroupId, Router>;

    async fn new_client(&mut self, target: NodeId, _node: &BasicNode) -> Self::Network {
        GroupNetworkAdapter::new(self.0.factory.clone(), target, self.0.group_id.clone())
    }
}
