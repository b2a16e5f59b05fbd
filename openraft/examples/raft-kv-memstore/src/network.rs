//! Requests between nodes: one HTTP POST per request, with a JSON body.

use std::io::Cursor;
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, State};
use axum::routing::post;
use axum::{Json, Router};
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
use openraft::{BasicNode, RaftNetworkFactory, RaftNetworkV2};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{App, NodeId};

/// Maximum size of a request body, in bytes. A whole snapshot must fit, because this example does not split it, and so
/// must `Config::max_payload_entries` client requests.
const BODY_BYTES_MAX: usize = 64 * 1024 * 1024;

// --- Client side.

/// Creates clients for other nodes, which share a connection pool.
#[derive(Clone, Default)]
pub struct Network {
    http: reqwest::Client,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    // The address comes from the membership. The client connects on first use.
    async fn new_client(&mut self, _target: NodeId, node: &BasicNode) -> Peer {
        Peer { http: self.http.clone(), addr: node.addr.clone() }
    }
}

/// A client to one node.
pub struct Peer {
    http: reqwest::Client,
    addr: String,
}

impl Peer {
    /// Sends a request and waits up to `ttl` for the response.
    ///
    /// After `Unreachable` the library waits before it retries; after other errors it retries at once.
    async fn call<Request, Answer, Error>(
        &self,
        path: &str,
        request: &Request,
        ttl: Duration,
    ) -> Result<Answer, RPCError<TypeConfig>>
    where
        Request: Serialize,
        Answer: DeserializeOwned,
        Error: std::error::Error + DeserializeOwned + 'static,
    {
        let url = format!("http://{}/{path}", self.addr);
        let sent = self.http.post(url).timeout(ttl).json(request).send().await;
        let answer = sent.map_err(|error| match error.is_connect() {
            true => RPCError::Unreachable(Unreachable::new(&error)),
            false => RPCError::Network(NetworkError::new(&error)),
        })?;
        let answer =
            answer.json::<Result<Answer, Error>>().await.map_err(|error| NetworkError::new(&error))?;
        // A node returns an error only if it has stopped.
        Ok(answer.map_err(|error| Unreachable::new(&error))?)
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = Cursor<Vec<u8>>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let answer = self.call::<_, AppendMessage, RaftError<TypeConfig>>("append", &rpc, option.hard_ttl());
        Ok(answer.await?.map_err(Into::into))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call::<_, _, RaftError<TypeConfig>>("vote", &rpc, option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call::<_, _, RaftError<TypeConfig>>("pre-vote", &rpc, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, Cursor<Vec<u8>>>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let message = SnapshotMessage { vote, meta: snapshot.meta, data: snapshot.snapshot.into_inner() };
        let sending = self.call::<_, _, Fatal<TypeConfig>>("snapshot", &message, option.hard_ttl());
        match TypeConfig::select2(cancel, sending).await {
            Select2::First(closed) => Err(closed.into()),
            Select2::Second(answer) => Ok(answer?),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call::<_, _, Fatal<TypeConfig>>("transfer-leader", &req, option.hard_ttl()).await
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

// --- Server side: passes each request to the node, and returns its response.

type Answer<T, E = RaftError<TypeConfig>> = Json<Result<T, E>>;

/// Routes for other nodes.
pub fn routes() -> Router<App> {
    Router::new()
        .route("/append", post(append))
        .route("/vote", post(vote))
        .route("/pre-vote", post(pre_vote))
        .route("/snapshot", post(snapshot))
        .route("/transfer-leader", post(transfer_leader))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
}

async fn append(
    State(app): State<App>,
    Json(rpc): Json<AppendEntriesRequest<TypeConfig>>,
) -> Answer<AppendMessage> {
    Json(app.raft.append_entries(rpc).await.map(|result| result.map_err(Into::into)))
}

async fn vote(
    State(app): State<App>,
    Json(rpc): Json<VoteRequest<TypeConfig>>,
) -> Answer<VoteResponse<TypeConfig>> {
    Json(app.raft.vote(rpc).await)
}

async fn pre_vote(
    State(app): State<App>,
    Json(rpc): Json<VoteRequest<TypeConfig>>,
) -> Answer<VoteResponse<TypeConfig>> {
    Json(app.raft.pre_vote(rpc).await)
}

async fn snapshot(
    State(app): State<App>,
    Json(message): Json<SnapshotMessage>,
) -> Answer<SnapshotResponse<TypeConfig>, Fatal<TypeConfig>> {
    let snapshot = Snapshot { meta: message.meta, snapshot: Cursor::new(message.data) };
    Json(app.raft.install_full_snapshot(message.vote, snapshot).await)
}

async fn transfer_leader(
    State(app): State<App>,
    Json(req): Json<TransferLeaderRequest<TypeConfig>>,
) -> Answer<TransferLeaderResponse<TypeConfig>, Fatal<TypeConfig>> {
    Json(app.raft.handle_transfer_leader(req).await)
}
