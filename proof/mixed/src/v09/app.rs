//! The application for 0.9: its types, its network, and its calls of `Raft`.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::Cursor;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::openraft::error::{
    InstallSnapshotError, NetworkError, RPCError, RaftError, RemoteError, Unreachable,
};
use super::openraft::network::{Backoff, RPCOption};
use super::openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use super::openraft::{
    self, BasicNode, ChangeMembers, Config, Raft, RaftNetwork, RaftNetworkFactory, SnapshotPolicy,
};
use super::runtime::Seeded;
use crate::disk::Disk;
use crate::member::{Member, Order, Process, Put, Rpc, Started, View};
use crate::settings::Library;
use crate::wire::Link;

openraft::declare_raft_types!(
    pub(crate) Types: D = Put, R = Option<u64>, SnapshotData = Cursor<Vec<u8>>, AsyncRuntime = Seeded
);

struct App {
    raft: Raft<Types>,
    disk: Disk,
}

pub(crate) async fn start(disk: Disk) -> Started {
    let process = disk.process.clone();
    let settings = &process.world.settings;
    let config = Config {
        heartbeat_interval: settings.heartbeat_ms,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(settings.snapshot_every),
        max_in_snapshot_log_to_keep: settings.entries_kept,
        max_payload_entries: settings.payload_entries_max,
        snapshot_max_chunk_size: settings.chunk_bytes,
        ..Config::default()
    };
    let config = Arc::new(config.validate()?);
    let raft = Raft::new(process.id, config, process, disk.clone(), disk.clone()).await?;
    Ok(Arc::new(App { raft, disk }))
}

impl Member for App {
    fn serve(&self, rpc: Rpc, request: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        let Self { raft, disk } = self;
        Box::pin(async move {
            match rpc {
                Rpc::Append => disk.encode(&raft.append_entries(disk.decode(&request)).await),
                Rpc::Vote => disk.encode(&raft.vote(disk.decode(&request)).await),
                Rpc::Snapshot => disk.encode(&raft.install_snapshot(disk.decode(&request)).await),
                Rpc::PreVote | Rpc::Transfer => unreachable!("0.9 has no {rpc:?}"),
            }
        })
    }

    fn write(&self, put: Put) -> BoxFuture<'_, Option<Option<u64>>> {
        Box::pin(async move { self.raft.client_write(put).await.ok().map(|response| response.data) })
    }

    fn confirm_read(&self) -> BoxFuture<'_, Option<u64>> {
        Box::pin(async { Some(self.raft.ensure_linearizable().await.ok()?.map_or(0, |log_id| log_id.index)) })
    }

    fn obey(&self, order: Order) -> BoxFuture<'_, bool> {
        let raft = &self.raft;
        Box::pin(async move {
            match order {
                Order::Initialize(voters) => {
                    let nodes: BTreeMap<_, _> =
                        voters.into_iter().map(|id| (id, BasicNode::new(id))).collect();
                    raft.initialize(nodes).await.is_ok()
                }
                Order::AddLearner(id) => raft.add_learner(id, BasicNode::new(id), false).await.is_ok(),
                Order::RemoveLearner(id) => {
                    raft.change_membership(ChangeMembers::RemoveNodes([id].into()), false).await.is_ok()
                }
                Order::SetVoters { voters, retain } => raft.change_membership(voters, retain).await.is_ok(),
                Order::Snapshot => raft.trigger().snapshot().await.is_ok(),
                Order::Purge => raft.trigger().purge_log(self.view().applied.unwrap_or(0)).await.is_ok(),
                Order::Elect => raft.trigger().elect().await.is_ok(),
                Order::TransferTo(_) => false,
                Order::Shutdown => raft.shutdown().await.is_ok(),
            }
        })
    }

    fn view(&self) -> View {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        View {
            leads: metrics.state.is_leader(),
            term: metrics.current_term,
            applied: metrics.last_applied.map(|log_id| log_id.index),
            voters: membership.get_joint_config().clone(),
            nodes: membership.nodes().map(|(id, _)| *id).collect(),
            fatal: metrics.running_state.as_ref().err().map(ToString::to_string),
        }
    }
}

impl RaftNetworkFactory<Types> for Arc<Process> {
    type Network = Link;

    async fn new_client(&mut self, to: u64, _: &BasicNode) -> Link {
        self.hook_toward(to, "new_client").await.expect("cannot fail");
        Link { from: self.clone(), to }
    }
}

type Answer<T, E = RaftError<u64>> = Result<T, RPCError<u64, BasicNode, E>>;

impl RaftNetwork<Types> for Link {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Answer<AppendEntriesResponse<u64>> {
        hook(self, "append_entries").await?;
        // After a move back, openraft leads on in the old term. It would give the ids of lost entries to new ones.
        let Process { id, library, world, .. } = &*self.from;
        if let (Library::Quorate, Some(last), Some(own)) =
            (library, request.entries.last(), world.running(*id))
        {
            let unflushed = own.disk.unflushed_entries().contains(&own.disk.encode(last));
            assert!(!unflushed || !self.from.is_alive(), "Quorate {id} sends an entry that is not durable");
        }
        call(self, Rpc::Append, request).await
    }

    async fn vote(&mut self, request: VoteRequest<u64>, _: RPCOption) -> Answer<VoteResponse<u64>> {
        hook(self, "vote").await?;
        call(self, Rpc::Vote, request).await
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<Types>,
        _: RPCOption,
    ) -> Answer<InstallSnapshotResponse<u64>, RaftError<u64, InstallSnapshotError>> {
        hook(self, "full_snapshot").await?;
        call(self, Rpc::Snapshot, request).await
    }

    fn backoff(&self) -> Backoff {
        self.from.hook_backoff(self.to);
        Backoff::new(std::iter::repeat(Duration::from_millis(500)))
    }
}

async fn hook(link: &Link, method: &'static str) -> Result<(), Unreachable> {
    link.from.hook_toward(link.to, method).await.map_err(|error| Unreachable::new(&error))
}

async fn call<T, E>(link: &Link, rpc: Rpc, request: impl Serialize) -> Answer<T, E>
where
    T: DeserializeOwned,
    E: DeserializeOwned + Error,
{
    match link.call::<Result<T, E>>(rpc, &request).await {
        Ok(answer) => answer.map_err(|error| RemoteError::new(link.to, error).into()),
        Err(error) if link.from.world.percent(30) => Err(Unreachable::new(&error).into()),
        Err(error) => Err(NetworkError::new(&error).into()),
    }
}
