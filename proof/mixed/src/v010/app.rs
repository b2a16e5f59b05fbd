//! The application for 0.10: its network, and its calls of `Raft`.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::sync::Arc;

use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{BoxStream, Stream, StreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::openraft::async_runtime::WatchReceiver;
use super::openraft::errors::{
    Fatal, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable,
};
#[cfg(not(feature = "single-term-leader"))]
use super::openraft::impls::leader_id_adv::LeaderId;
#[cfg(feature = "single-term-leader")]
use super::openraft::impls::leader_id_std::LeaderId;
use super::openraft::network::{Backoff, RPCOption, stream_append_sequential};
use super::openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, SnapshotResponse, StreamAppendError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use super::openraft::type_config::alias::{LogIdOf, VoteOf};
use super::openraft::{
    BasicNode, ChangeMembers, Config, LinearizerOption, Raft, RaftNetworkFactory, RaftNetworkV2, ReadPolicy,
    SnapshotPolicy,
};
use super::rt::deterministic_rng::DeterministicRng;
use super::runtime::Blockable;
use super::store::Snapshot;
use crate::disk::Disk;
use crate::member::{Member, Order, Process, Put, Rpc, Started, View};
use crate::run::random;
use crate::settings::Risk;
use crate::wire::Link;

super::openraft::declare_raft_types!(
    pub(crate) Types: D = Put, R = Option<u64>, Node = BasicNode, LeaderId = LeaderId<u64, u64>, AsyncRuntime = Seeded,
    Membership = super::Membership
);

pub(super) type Seeded = DeterministicRng<Blockable>;

struct App {
    raft: Raft<Types, Disk>,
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
        enable_pre_vote: Some(settings.pre_vote),
        enable_leader_restore: Some(settings.leader_restore),
        enable_local_lease_read: Some(true),
        enable_relaxed_read: Some(settings.relaxed_reads),
        ..Config::default()
    };
    let config = Arc::new(config.validate()?);
    let raft = seeded(Raft::new(process.id, config, process, disk.clone(), disk.clone())).await?;
    Ok(Arc::new(App { raft, disk }))
}

fn seeded<'a, T>(future: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
    Box::pin(Seeded::scope(random(), future))
}

impl Member for App {
    fn serve(&self, rpc: Rpc, request: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        let Self { raft, disk } = self;
        seeded(async move {
            match rpc {
                Rpc::Append => disk.encode(&raft.append_entries(disk.decode(&request)).await.map(to_wire)),
                Rpc::Vote => disk.encode(&raft.vote(disk.decode(&request)).await),
                Rpc::PreVote => disk.encode(&raft.pre_vote(disk.decode(&request)).await),
                Rpc::Snapshot => {
                    let (vote, meta, snapshot) = disk.decode(&request);
                    let answer = raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await;
                    disk.encode(&answer.map_err(RaftError::<Types>::Fatal))
                }
                Rpc::Transfer => {
                    let answer = raft.handle_transfer_leader(disk.decode(&request)).await;
                    disk.encode(&answer.map_err(RaftError::<Types>::Fatal))
                }
            }
        })
    }

    fn serve_stream(&self, requests: BoxStream<'static, Vec<u8>>) -> BoxStream<'static, Vec<u8>> {
        let format = self.disk.process.world.settings.format;
        let (raft, requests) = (self.raft.clone(), requests.map(move |request| format.decode(&request)));
        let answers = seeded(async move { raft.stream_append(requests).boxed() }).flatten_stream();
        answers.map(move |answer| format.encode(&answer.map(to_wire))).boxed()
    }

    fn write(&self, put: Put) -> BoxFuture<'_, Option<Option<u64>>> {
        seeded(async move { self.raft.client_write(put).await.ok().map(|response| response.data) })
    }

    fn confirm_read(&self) -> BoxFuture<'_, Option<u64>> {
        let leased = self.disk.process.world.settings.takes(Risk::LeaseReads);
        let policy = if leased { ReadPolicy::LeaseRead } else { ReadPolicy::ReadIndex };
        let option = LinearizerOption::from(policy).with_relaxed(true);
        seeded(async move {
            let linearizer = self.raft.get_local_read_linearizer(option).await.ok()?;
            Some(linearizer.await_ready(&self.raft).await.ok()?.read_log_id().index())
        })
    }

    fn obey(&self, order: Order) -> BoxFuture<'_, bool> {
        let raft = &self.raft;
        seeded(async move {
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
                Order::Elect => raft.trigger().elect(self.disk.process.world.settings.pre_vote).await.is_ok(),
                Order::TransferTo(id) => raft.trigger().transfer_leader(id).await.is_ok(),
                Order::Shutdown => raft.shutdown().await.is_ok(),
            }
        })
    }

    fn view(&self) -> View {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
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

    async fn new_heartbeat_client(&mut self, to: u64, node: &BasicNode) -> Link {
        self.hook_toward(to, "new_heartbeat_client").await.expect("cannot fail");
        RaftNetworkFactory::<Types>::new_client(self, to, node).await
    }

    async fn new_snapshot_client(&mut self, to: u64, node: &BasicNode) -> Link {
        self.hook_toward(to, "new_snapshot_client").await.expect("cannot fail");
        RaftNetworkFactory::<Types>::new_client(self, to, node).await
    }
}

type Answer<T> = Result<T, RPCError<Types>>;

impl RaftNetworkV2<Types> for Link {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Answer<AppendResult<Types>> {
        hook(self, "append_entries").await?;
        call(self, Rpc::Append, request, option).await.map(|answer| from_wire(self, answer))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Answer<BoxStream<'s, Answer<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            hook(self, "stream_append").await?;
            if !self.from.world.settings.pipelined {
                return stream_append_sequential(self, requests, option).await;
            }
            let answers = self.stream::<_, Result<_, Fatal<Types>>>(requests);
            Ok(answers.map(move |answer| flatten(self, answer).map(|answer| from_wire(self, answer))).boxed())
        })
    }

    async fn vote(&mut self, request: VoteRequest<Types>, option: RPCOption) -> Answer<VoteResponse<Types>> {
        hook(self, "vote").await?;
        call(self, Rpc::Vote, request, option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Answer<VoteResponse<Types>> {
        hook(self, "pre_vote").await?;
        call(self, Rpc::PreVote, request, option).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Answer<TransferLeaderResponse<Types>> {
        hook(self, "transfer_leader").await?;
        call(self, Rpc::Transfer, request, option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: Snapshot,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        hook(self, "full_snapshot").await?;
        Ok(call(self, Rpc::Snapshot, (vote, snapshot.meta, snapshot.snapshot), option).await?)
    }

    fn backoff(&self) -> Option<Backoff> {
        self.from.hook_backoff(self.to);
        None
    }
}

async fn hook(link: &Link, method: &'static str) -> Result<(), Unreachable<Types>> {
    link.from.hook_toward(link.to, method).await.map_err(|error| Unreachable::new(&error))
}

async fn call<T: DeserializeOwned>(
    link: &Link,
    rpc: Rpc,
    request: impl Serialize,
    option: RPCOption,
) -> Answer<T> {
    let answer =
        tokio::time::timeout(option.hard_ttl(), link.call::<Result<T, RaftError<Types>>>(rpc, &request));
    flatten(link, answer.await.unwrap_or_else(|elapsed| Err(elapsed.into())))
}

fn flatten<T>(link: &Link, answer: io::Result<Result<T, impl Error + 'static>>) -> Answer<T> {
    match answer {
        Ok(answer) => answer.map_err(|error| Unreachable::new(&error).into()),
        Err(error) if link.from.world.percent(30) => Err(Unreachable::new(&error).into()),
        Err(error) => Err(NetworkError::new(&error).into()),
    }
}

/// `AppendResult` has no serde. Its error travels as a `StreamAppendError` and the log ids of the hint.
type WireResponse = Result<Option<LogIdOf<Types>>, (StreamAppendError<Types>, Option<Vec<LogIdOf<Types>>>)>;

fn to_wire(response: AppendResult<Types>) -> WireResponse {
    response.map_err(|error| match error {
        AppendError::Conflict { log_id, hint } => {
            (StreamAppendError::Conflict(log_id), hint.map(|hint| hint.log_ids))
        }
        error => (error.into(), None),
    })
}

/// Drops some hints, as a transport may.
fn from_wire(link: &Link, response: WireResponse) -> AppendResult<Types> {
    let world = &link.from.world;
    response.map_err(|error| match error {
        (StreamAppendError::Conflict(log_id), Some(log_ids)) if world.percent(80) => {
            if world.running(link.to).is_some_and(|peer| peer.process.library != link.from.library) {
                link.from.count("hints of the other");
            }
            AppendError::Conflict { log_id, hint: Some(ConflictHint::new(log_ids)) }
        }
        (error, _) => error.into(),
    })
}
