//! Passes the Raft requests of peers from the transport to the library.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt as _};
use quorate::async_runtime::WatchReceiver as _;
use quorate::errors::{Fatal, RaftError};
use quorate::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use quorate_grpc::PeerService;

use crate::disk::repair::Repair;
use crate::disk::space::Space;
use crate::peers::contact::Contact;
use crate::peers::fitness::{Fitness, Flaw};
use crate::state::apply::Raft;
use crate::state::old_formats::StoredEntry;
use crate::state::raft_types::{NodeConfig, SnapshotMetaOf, SnapshotOf, Vote};
use crate::state::snapshots::SnapshotFile;

/// Waits until this node may acknowledge a snapshot of the leader with this vote. Returns false if it stops before.
pub(crate) type Admission = dyn Fn(Vote, SnapshotMetaOf) -> BoxFuture<'static, bool> + Send + Sync;

/// Handlers for the Raft requests of peers.
pub(crate) struct RaftRequests {
    pub(crate) raft: Raft,
    pub(crate) space: Arc<Space>,
    pub(crate) repair: Arc<Repair>,
    pub(crate) fitness: Arc<Fitness>,
    pub(crate) contact: Arc<Contact>,
    pub(crate) admission: Box<Admission>,
}

impl RaftRequests {
    /// The response of a node that must not vote.
    fn abstain(&self) -> VoteResponse<NodeConfig> {
        let vote = self.raft.server_metrics().borrow_watched().vote;
        VoteResponse::new(vote, None, false)
    }
}

impl PeerService<NodeConfig> for RaftRequests {
    type SnapshotData = SnapshotFile;

    fn decode_entry(bytes: &[u8]) -> Option<StoredEntry> {
        StoredEntry::sealed(&bytes::Bytes::copy_from_slice(bytes))
    }

    async fn append_entries(
        &self,
        rpc: AppendEntriesRequest<NodeConfig>,
    ) -> Result<AppendEntriesResponse<NodeConfig>, Fatal<NodeConfig>> {
        self.contact.heard(&rpc.vote);
        let _arriving = self.space.arrive(&rpc).await;
        self.raft.append_entries(rpc).await.map_err(RaftError::unwrap_fatal)
    }

    fn stream_append<I>(
        &self,
        input: I,
    ) -> impl Stream<Item = Result<StreamAppendResult<NodeConfig>, Fatal<NodeConfig>>> + Send + 'static
    where
        I: Stream<Item = AppendEntriesRequest<NodeConfig>> + Send + 'static,
    {
        let (space, arriving) = (self.space.clone(), Arc::new(Mutex::new(VecDeque::new())));
        let (answered, contact) = (arriving.clone(), self.contact.clone());
        let input = input.then(move |request| {
            contact.heard(&request.vote);
            let (space, arriving) = (space.clone(), arriving.clone());
            async move {
                let arrived = space.arrive(&request).await;
                arriving.lock().unwrap_or_else(PoisonError::into_inner).push_back(arrived);
                request
            }
        });
        // Each request has one response, in order.
        self.raft.stream_append(input).inspect(move |_| {
            drop(answered.lock().unwrap_or_else(PoisonError::into_inner).pop_front());
        })
    }

    async fn vote(
        &self,
        rpc: VoteRequest<NodeConfig>,
    ) -> Result<VoteResponse<NodeConfig>, Fatal<NodeConfig>> {
        if self.repair.is_running() {
            return Ok(self.abstain());
        }
        self.raft.vote(rpc).await.map_err(RaftError::unwrap_fatal)
    }

    async fn pre_vote(
        &self,
        rpc: VoteRequest<NodeConfig>,
    ) -> Result<VoteResponse<NodeConfig>, Fatal<NodeConfig>> {
        if self.repair.is_running() {
            return Ok(self.abstain());
        }
        self.raft.pre_vote(rpc).await.map_err(RaftError::unwrap_fatal)
    }

    async fn handle_transfer_leader(
        &self,
        req: TransferLeaderRequest<NodeConfig>,
    ) -> Result<TransferLeaderResponse<NodeConfig>, Fatal<NodeConfig>> {
        // The leader then tries another voter. A campaign of this node would end its term.
        let own = self.fitness.own();
        let is_leaving =
            req.to_node_id() == self.raft.node_id() && (own.has(Flaw::Stopping) || !own.stores());
        if self.repair.is_running() || is_leaving {
            let expected = req.last_log_id().cloned();
            return Ok(Err(TransferLeaderError::LogNotFlushed { expected, actual: None }));
        }
        self.raft.handle_transfer_leader(req).await
    }

    async fn install_full_snapshot(
        &self,
        vote: Vote,
        snapshot: SnapshotOf<SnapshotFile>,
    ) -> Result<SnapshotResponse<NodeConfig>, Fatal<NodeConfig>> {
        // Its sender does not act as a leader: this node has asked for it.
        if !vote.is_committed() {
            self.repair.receive_state(snapshot.snapshot);
            return Ok(SnapshotResponse::new(vote));
        }
        self.contact.heard(&vote);
        if self.repair.is_running() && !(self.admission)(vote, snapshot.meta.clone()).await {
            return Err(Fatal::Stopped);
        }
        self.raft.install_full_snapshot(vote, snapshot).await
    }
}
