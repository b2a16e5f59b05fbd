//! Requests from operators and clients. Responses are `{"Ok": …}` or `{"Err": …}`.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::{DefaultBodyLimit, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use example_mem_store::{Request, TypeConfig};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, Infallible, InitializeError, LinearizableReadError, RaftError};
use openraft::raft::ClientWriteResponse;
use openraft::{BasicNode, RaftMetrics, ReadPolicy};

use crate::{App, NodeId};

/// Maximum size of a request, in bytes.
const REQUEST_BYTES_MAX: usize = 128 * 1024;

type Answer<T, E> = Json<Result<T, RaftError<TypeConfig, E>>>;
type Written = Answer<ClientWriteResponse<TypeConfig>, ClientWriteError<TypeConfig>>;

/// Routes for operators and clients.
pub fn routes() -> Router<App> {
    Router::new()
        .route("/init", post(init))
        .route("/add-learner", post(add_learner))
        .route("/change-membership", post(change_membership))
        .route("/metrics", get(metrics))
        .route("/write", post(write))
        .route("/read", post(read))
        .route("/linearizable_read", post(linearizable_read))
        .layer(DefaultBodyLimit::max(REQUEST_BYTES_MAX))
}

// --- Operators.

/// Bootstraps a cluster of `[[id, "host:port"], …]`, or of this node alone if the list is empty.
async fn init(
    State(app): State<App>,
    Json(members): Json<Vec<(NodeId, String)>>,
) -> Answer<(), InitializeError<TypeConfig>> {
    let members = if members.is_empty() { vec![(app.id, app.addr)] } else { members };
    let members = members.into_iter().map(|(id, addr)| (id, BasicNode::new(addr)));
    Json(app.raft.initialize(members.collect::<BTreeMap<_, _>>()).await)
}

/// Adds a node, `[id, "host:port"]`, as a learner: it receives the log and does not vote.
async fn add_learner(State(app): State<App>, Json((id, addr)): Json<(NodeId, String)>) -> Written {
    Json(app.raft.add_learner(id, BasicNode::new(addr), true).await)
}

/// Makes `[id, …]` the only voters and removes former voters. Add new voters as learners first.
async fn change_membership(State(app): State<App>, Json(voters): Json<BTreeSet<NodeId>>) -> Written {
    Json(app.raft.change_membership(voters, false).await)
}

/// The metrics of this node.
async fn metrics(State(app): State<App>) -> Answer<RaftMetrics<TypeConfig>, Infallible> {
    Json(Ok(app.raft.metrics().borrow_watched().clone()))
}

// --- Clients.

/// Changes the map: `{"Set": {"key": …, "value": …}}`. Returns when the leader has applied the change. Leader only.
async fn write(State(app): State<App>, Json(request): Json<Request>) -> Written {
    Json(app.raft.client_write(request).await)
}

/// The value of a key on this node, which may be stale.
async fn read(State(app): State<App>, Json(key): Json<String>) -> Answer<Option<String>, Infallible> {
    Json(app.read(&key).await.map_err(RaftError::Fatal))
}

/// The value of a key, including every write that was acknowledged before the request. Leader only.
async fn linearizable_read(
    State(app): State<App>,
    Json(key): Json<String>,
) -> Answer<Option<String>, LinearizableReadError<TypeConfig>> {
    if let Err(error) = app.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
        return Json(Err(error));
    }
    Json(app.read(&key).await.map_err(RaftError::Fatal))
}
