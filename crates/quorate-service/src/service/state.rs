//! `/v1/command`, `/v1/query` and `/v1/feed`: the state of an application, for clients that are no members.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodRouter, get, post};
use quorate_host::Host;
use quorate_node::{Failed, Feed, FeedError, Node, ProposeError, ReadError, StateMachine};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::storage::Detach;
use crate::api::{FeedEvent, FeedPage, INDEX_HEADER};
use crate::http::app::{App, Requested, time_limit};
use crate::http::authorize::Grant;
use crate::http::closed;
use crate::http::error::ApiError;
use crate::http::idempotency::Keyed;
use crate::http::json::JsonBody;
use crate::http::query::Params;

/// Maximum number of concurrent queries of a state on disk. Further ones wait, so that they leave threads for the log.
const DISK_QUERIES_MAX: usize = 64;

/// Maximum time that a request waits for events. Its client then asks again, and so finds out if the member has lost its cluster.
const FEED_WAIT_MAX: Duration = Duration::from_secs(2);

/// Proposes a command. Copies with the same request id or idempotency key are applied once.
pub(super) fn command<S: StateMachine>(
    node: Node<S>,
    accept: Arc<dyn Fn(&S::Command) -> bool + Send + Sync>,
) -> MethodRouter<App> {
    post(move |uri: Uri, headers: HeaderMap, Keyed(key), Requested(id), JsonBody(command)| async move {
        Params::of(&uri)?.finish()?;
        if !accept(&command) {
            let error = "the application does not accept this command from clients: use its own routes";
            return Err(ApiError::new(StatusCode::FORBIDDEN, "command_refused", error));
        }
        let node = limited(&node, &headers)?;
        let response = match key {
            Some(key) => node.propose_with_key(key, command).await?,
            None => node.propose_for_client(id, command).await?,
        };
        json(&response).map_err(|error| ProposeError::NoResponse { cause: error.to_string() }.into())
    })
}

/// Answers a query, linearizably unless it has the parameter `stale`.
pub(super) fn query<S: StateMachine, Q: DeserializeOwned + Send + 'static, A: Serialize + Send + 'static>(
    node: Node<S>,
    detach: Option<Detach<S>>,
    answer: Arc<impl Fn(&S, Q) -> Result<A, Failed> + Send + Sync + 'static>,
) -> MethodRouter<App> {
    let places = Arc::new(Semaphore::new(DISK_QUERIES_MAX));
    post(
        move |State(app): State<App>, grant: Grant, uri: Uri, headers: HeaderMap, JsonBody(query)| async move {
            let mut params = Params::of(&uri)?;
            let is_stale = params.flag("stale")?;
            params.finish()?;
            let node = limited(&node, &headers)?;
            let (answered, index) = match detach {
                None => read(&node, is_stale, |state| answer(state, query)).await?,
                Some(detach) => {
                    let (state, index) = read(&node, is_stale, detach).await?;
                    // The place stays with the thread, also if the client gives up.
                    let place = places.acquire_owned().await;
                    let answered = Host::default().blocking(move || (answer(&state, query), place)).await;
                    (answered.map_err(ApiError::failed)?.0, index)
                }
            };
            // The read may have brought newer tokens.
            app.authorizer.check(&grant)?;
            let answered = answered.map_err(|error| {
                ApiError::unavailable(
                    "io",
                    format!("this member cannot read its state: {error}; use another member"),
                )
            })?;
            let mut response = json(&answered).map_err(ApiError::failed)?;
            response
                .headers_mut()
                .extend(index.map(|index| (header::HeaderName::from_static(INDEX_HEADER), index.into())));
            Ok::<_, ApiError>(response)
        },
    )
}

/// Returns the next events after the index in the parameter `after`, or none if there are none for a while. Without the
/// parameter, it returns the present index at once.
pub(super) fn feed<S: StateMachine, E: Clone + Serialize + Send + 'static>(
    node: Node<S>,
    feed: fn(&S) -> &Feed<E>,
) -> MethodRouter<App> {
    get(move |State(app): State<App>, grant: Grant, uri: Uri, headers: HeaderMap| async move {
        let mut params = Params::of(&uri)?;
        let after = params.number("after")?;
        params.finish()?;
        let limit = time_limit(&headers)?.unwrap_or(Duration::MAX);
        let waited = sleep(if after.is_some() { FEED_WAIT_MAX.min(limit / 2) } else { Duration::ZERO });
        let ((), newest) = node.with_timeout(limit).read_at(|_| ()).await?;
        let after = after.unwrap_or(newest);
        if after > newest {
            return Err(dropped(format!(
                "there is no index {after}, the newest is {newest}: it belongs to another cluster; read the state again, and \
                 continue from its index"
            )));
        }
        let mut subscription = node.subscribe(feed, after);
        let events = tokio::select! {
            biased;
            events = subscription.next() => events?,
            () = closed(app.closing.clone()) => return Err(FeedError::Stopped.into()),
            () = waited => Vec::new(),
        };
        app.authorizer.check(&grant)?;
        let events = events.into_iter().map(|(index, event)| FeedEvent { index, event }).collect();
        json(&FeedPage { events, after: subscription.position() }).map_err(ApiError::failed)
    })
}

/// The node, with the time limit that the client sent.
fn limited<S: StateMachine>(node: &Node<S>, headers: &HeaderMap) -> Result<Node<S>, ApiError> {
    Ok(node.with_timeout(time_limit(headers)?.unwrap_or(Duration::MAX)))
}

/// Reads the state. Also returns its index, unless the read is stale.
async fn read<S: StateMachine, T>(
    node: &Node<S>,
    is_stale: bool,
    read: impl FnOnce(&S) -> T,
) -> Result<(T, Option<u64>), ReadError> {
    if is_stale {
        return Ok((node.read_stale(read), None));
    }
    node.read_at(read).await.map(|(value, index)| (value, Some(index)))
}

fn json(value: &impl Serialize) -> serde_json::Result<Response> {
    let kind = [(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))];
    Ok((kind, serde_json::to_vec(value)?).into_response())
}

fn dropped(error: impl ToString) -> ApiError {
    ApiError::new(StatusCode::GONE, "dropped", error)
}

impl From<FeedError> for ApiError {
    fn from(error: FeedError) -> Self {
        match error {
            FeedError::Missed { .. } => dropped(error),
            FeedError::Diverged => Self::unavailable("diverged", error),
            FeedError::LogOnly => Self::unavailable("log_only", error),
            _ => Self::unavailable("stopped", error),
        }
    }
}
