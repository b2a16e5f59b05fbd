//! Requests between nodes: one HTTP POST per request, with a JSON body.

use std::error::Error;

use axum::extract::{DefaultBodyLimit, State};
use axum::routing::post;
use axum::{Json, Router};
use openraft::error::{
    Infallible, InstallSnapshotError, NetworkError, RPCError, RaftError, RemoteError, Unreachable,
};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{BasicNode, RaftNetwork, RaftNetworkFactory};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{App, NodeId, TypeConfig};

/// Maximum size of a request body, in bytes. A chunk of a snapshot must fit, and so must `Config::max_payload_entries`
/// client requests.
const BODY_BYTES_MAX: usize = 64 * 1024 * 1024;

type Sent<T, E = Infallible> = Result<T, RPCError<NodeId, BasicNode, RaftError<NodeId, E>>>;

/// Creates clients for other nodes, which share a connection pool.
#[derive(Clone, Default)]
pub struct Network {
    http: reqwest::Client,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    // The address comes from the membership. The client connects on first use.
    async fn new_client(&mut self, id: NodeId, node: &BasicNode) -> Peer {
        Peer { http: self.http.clone(), id, addr: node.addr.clone() }
    }
}

/// A client to one node.
pub struct Peer {
    http: reqwest::Client,
    id: NodeId,
    addr: String,
}

impl Peer {
    /// Sends a request. After `Unreachable` the library waits before it retries.
    #[expect(clippy::result_large_err, reason = "the error is that of the library's trait")]
    async fn call<T: DeserializeOwned, E: Error + DeserializeOwned>(
        &self,
        path: &str,
        request: &impl Serialize,
    ) -> Sent<T, E> {
        let sent = self.http.post(format!("http://{}/{path}", self.addr)).json(request).send().await;
        let answer = sent.map_err(|error| match error.is_connect() {
            true => RPCError::Unreachable(Unreachable::new(&error)),
            false => RPCError::Network(NetworkError::new(&error)),
        })?;
        let answer = answer.json::<Result<T, _>>().await.map_err(|error| NetworkError::new(&error))?;
        Ok(answer.map_err(|error| RemoteError::new(self.id, error))?)
    }
}

impl RaftNetwork<TypeConfig> for Peer {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Sent<AppendEntriesResponse<NodeId>> {
        self.call("append", &rpc).await
    }

    async fn vote(&mut self, rpc: VoteRequest<NodeId>, _option: RPCOption) -> Sent<VoteResponse<NodeId>> {
        self.call("vote", &rpc).await
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Sent<InstallSnapshotResponse<NodeId>, InstallSnapshotError> {
        self.call("snapshot", &rpc).await
    }
}

/// Routes for other nodes. Each passes its request to the node, and returns the response.
pub fn routes() -> Router<App> {
    Router::new()
        .route(
            "/append",
            post(async |State(app): State<App>, Json(rpc)| Json(app.raft.append_entries(rpc).await)),
        )
        .route("/vote", post(async |State(app): State<App>, Json(rpc)| Json(app.raft.vote(rpc).await)))
        .route(
            "/snapshot",
            post(async |State(app): State<App>, Json(rpc)| Json(app.raft.install_snapshot(rpc).await)),
        )
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
}
