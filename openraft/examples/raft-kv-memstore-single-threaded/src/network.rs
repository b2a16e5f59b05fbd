//! The network between nodes of one thread: function calls that share data instead of copying it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::rc::Rc;

use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::{RaftNetworkFactory, RaftNetworkV2};

use crate::store::Map;
use crate::{NodeId, Raft, TypeConfig};

/// Finds every node of this thread by its id.
#[derive(Clone, Default)]
pub struct Router {
    nodes: Rc<RefCell<BTreeMap<NodeId, Raft>>>,
}

impl Router {
    /// Routes requests for `id` to `node`.
    pub fn connect(&self, id: NodeId, node: Raft) {
        self.nodes.borrow_mut().insert(id, node);
    }

    /// Makes `id` unreachable.
    pub fn disconnect(&self, id: NodeId) {
        self.nodes.borrow_mut().remove(&id);
    }
}

impl RaftNetworkFactory<TypeConfig> for Router {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, _node: &()) -> Peer {
        Peer { router: self.clone(), target }
    }
}

/// A client for one node.
pub struct Peer {
    router: Router,
    target: NodeId,
}

impl Peer {
    fn node(&self) -> Result<Raft, Unreachable<TypeConfig>> {
        let node = self.router.nodes.borrow().get(&self.target).cloned();
        node.ok_or_else(|| Unreachable::from_string(format!("no node {}", self.target)))
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = Map;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        Ok(self.node()?.append_entries(rpc).await.map_err(|error| Unreachable::new(&error))?)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        Ok(self.node()?.vote(rpc).await.map_err(|error| Unreachable::new(&error))?)
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        Ok(self.node()?.pre_vote(rpc).await.map_err(|error| Unreachable::new(&error))?)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, Map>,
        _cancel: impl Future<Output = ReplicationClosed> + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let answer = self.node()?.install_full_snapshot(vote, snapshot).await;
        Ok(answer.map_err(|error| Unreachable::new(&error))?)
    }
}
