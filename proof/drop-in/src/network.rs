//! A network within one process. Each request and each response passes through JSON.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::EmptyNode;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, v2::RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::VoteOf;
use serde::{Serialize, de::DeserializeOwned};

use crate::store::Snapshot;
use crate::{Raft, Types};

type Reply<T> = Result<T, RPCError<Types>>;

/// The nodes that receive requests, by their ids.
#[derive(Clone, Default)]
pub struct Network(pub Arc<Mutex<BTreeMap<u64, Raft>>>);

/// A client of one node.
pub struct Link {
    network: Network,
    target: u64,
}

/// Encodes a message, and decodes it after the latency of the network.
pub async fn transmit<T: Serialize + DeserializeOwned>(message: T) -> T {
    let json = serde_json::to_string(&message).unwrap();
    Types::sleep(Duration::from_millis(1)).await;
    serde_json::from_str(&json).unwrap()
}

impl Link {
    async fn call<Q, R, E, F>(&self, request: Q, serve: impl FnOnce(Raft, Q) -> F) -> Reply<R>
    where
        Q: Serialize + DeserializeOwned,
        R: Serialize + DeserializeOwned,
        E: Error + 'static,
        F: Future<Output = Result<R, E>>,
    {
        let request = transmit(request).await;
        let node = self.network.0.lock().unwrap().get(&self.target).cloned();
        let node = node.ok_or_else(|| Unreachable::from_string("the node has not started"))?;
        let response = serve(node, request).await.map_err(|error| Unreachable::new(&error))?;
        Ok(transmit(response).await)
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Link;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> Link {
        Link { network: self.clone(), target }
    }
}

impl RaftNetworkV2<Types> for Link {
    type SnapshotData = String;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Reply<AppendResult<Types>> {
        let response = self.call(rpc, async |node, rpc| {
            node.append_entries(rpc).await.map(|result| result.map_err(StreamAppendError::from))
        });
        Ok(response.await?.map_err(Into::into))
    }

    async fn vote(&mut self, rpc: VoteRequest<Types>, _: RPCOption) -> Reply<VoteResponse<Types>> {
        self.call(rpc, async |node, rpc| node.vote(rpc).await).await
    }

    async fn pre_vote(&mut self, rpc: VoteRequest<Types>, _: RPCOption) -> Reply<VoteResponse<Types>> {
        self.call(rpc, async |node, rpc| node.pre_vote(rpc).await).await
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> Reply<TransferLeaderResponse<Types>> {
        self.call(rpc, async |node, rpc| node.handle_transfer_leader(rpc).await).await
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        Snapshot { meta, snapshot }: Snapshot,
        _: impl Future<Output = ReplicationClosed>,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let response = self.call((vote, meta, snapshot), async |node, (vote, meta, snapshot)| {
            node.install_full_snapshot(vote, Snapshot { meta, snapshot }).await
        });
        Ok(response.await?)
    }
}
