//! Queries and requests for events on the local state, which is that of a node or of one replica of a group.
//!
//! Requests and answers hold JSON, and no types of the application. So a node can [relay](super::relay) them.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use futures_util::future::BoxFuture;
use quorate_host::Host;
use quorate_node::fleet::{Group, GroupError};
use quorate_node::{Failed, Feed, FeedError, Node, StateMachine};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::storage::Detach;
use crate::api::{FeedEvent, FeedPage};
use crate::http::error::ApiError;

/// Maximum number of concurrent queries of a state on disk. Further ones wait, so that they leave threads for the log.
const DISK_QUERIES_MAX: usize = 64;

/// Members send this to each other in JSON, so its names must stay.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum StateRead {
    Query(QueryRead),
    Feed(FeedRead),
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct QueryRead {
    pub(super) query: Box<RawValue>,
    pub(super) is_stale: bool,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct FeedRead {
    /// `None` asks for the present index.
    pub(super) after: Option<u64>,
    /// The generation of the group to which `after` belongs.
    pub(super) generation: Option<u64>,
    /// Maximum time to wait for events.
    pub(super) wait: Duration,
}

#[derive(Serialize, Deserialize)]
pub(super) struct StateAnswer {
    pub(super) body: Box<RawValue>,
    /// The index of the state, after a linearizable query.
    pub(super) index: Option<u64>,
    pub(super) generation: Option<u64>,
}

pub(super) type Answered = Result<StateAnswer, ApiError>;

/// A handle with the time limit of one request.
pub(super) enum LocalState<S> {
    Node(Node<S>),
    Group(Group<S>),
}

type ReadHandler<S, R> = Arc<dyn Fn(LocalState<S>, R) -> BoxFuture<'static, Answered> + Send + Sync>;

/// The reads that an application offers.
pub(super) struct ReadHandlers<S> {
    pub(super) query: Option<ReadHandler<S, QueryRead>>,
    pub(super) feed: Option<ReadHandler<S, FeedRead>>,
}

impl<S> ReadHandlers<S> {
    pub(super) async fn answer(&self, state: LocalState<S>, read: StateRead) -> Answered {
        match (read, &self.query, &self.feed) {
            (StateRead::Query(read), Some(handler), _) => handler(state, read).await,
            (StateRead::Feed(read), _, Some(handler)) => handler(state, read).await,
            _ => Err(ApiError::unavailable(
                "too_new",
                "a member does not offer this route: complete the upgrade",
            )),
        }
    }
}

pub(super) fn query_handler<
    S: StateMachine,
    Q: DeserializeOwned + Send + 'static,
    A: Serialize + Send + 'static,
>(
    detach: Option<Detach<S>>,
    answer: impl Fn(&S, Q) -> Result<A, Failed> + Send + Sync + 'static,
) -> ReadHandler<S, QueryRead> {
    let (answer, permits) = (Arc::new(answer), Arc::new(Semaphore::new(DISK_QUERIES_MAX)));
    Arc::new(move |state, QueryRead { query, is_stale }| {
        let (answer, permits) = (answer.clone(), permits.clone());
        Box::pin(async move {
            let Json(query) = Json::from_bytes(query.get().as_bytes())?;
            let (answered, index) = match detach {
                None => state.read(is_stale, |state| answer(state, query)).await?,
                Some(detach) => {
                    let (state, index) = state.read(is_stale, detach).await?;
                    // The permit stays with the thread, also if the client gives up.
                    let permit = permits.acquire_owned().await;
                    let answered = Host::default().blocking(move || (answer(&state, query), permit)).await;
                    (answered.map_err(ApiError::failed)?.0, index)
                }
            };
            let answered = answered.map_err(|error| {
                ApiError::unavailable(
                    "io",
                    format!("this member cannot read its state: {error}; use another member"),
                )
            })?;
            StateAnswer::of(&answered, index)
        })
    })
}

pub(super) fn feed_handler<S: StateMachine, E: Clone + Serialize + Send + 'static>(
    feed: fn(&S) -> &Feed<E>,
) -> ReadHandler<S, FeedRead> {
    Arc::new(move |state, FeedRead { after, wait, .. }| {
        Box::pin(async move {
            let waited = sleep(wait);
            let newest = state.read(false, |_| ()).await?.1.unwrap_or(0);
            let after = after.unwrap_or(newest);
            if after > newest {
                return Err(dropped(format!(
                    "there is no index {after}, the newest is {newest}: it belongs to another cluster or group; read the state again, and \
                     continue from its index"
                )));
            }
            let mut subscription = match state {
                LocalState::Node(node) => node.subscribe(feed, after),
                LocalState::Group(group) => group.subscribe(feed, after).await.map_err(unread)?,
            };
            let events = tokio::select! {
                biased;
                events = subscription.next() => events?,
                () = waited => Vec::new(),
            };
            let events = events.into_iter().map(|(index, event)| FeedEvent { index, event }).collect();
            StateAnswer::of(&FeedPage { events, after: subscription.position() }, None)
        })
    })
}

impl<S: StateMachine> LocalState<S> {
    /// Reads the state. Also returns its index, unless the read is stale.
    async fn read<T>(
        &self,
        is_stale: bool,
        read: impl FnOnce(&S) -> T,
    ) -> Result<(T, Option<u64>), ApiError> {
        let (value, index) = match self {
            Self::Node(node) if is_stale => return Ok((node.read_stale(read), None)),
            Self::Group(group) if is_stale => {
                return Ok((group.read_stale(read).await.map_err(unread)?, None));
            }
            Self::Node(node) => node.read_at(read).await?,
            Self::Group(group) => group.read_at(read).await.map_err(unread)?,
        };
        Ok((value, Some(index)))
    }
}

impl StateAnswer {
    fn of(value: &impl Serialize, index: Option<u64>) -> Answered {
        Ok(Self { body: to_raw_value(value).map_err(ApiError::failed)?, index, generation: None })
    }
}

/// The error of a read. It has no unknown outcome, and the client does not choose the replica.
pub(super) fn unread(error: GroupError) -> ApiError {
    match error {
        GroupError::Timeout { .. } | GroupError::NotHere { .. } => ApiError::unavailable("lagging", error),
        error => error.into(),
    }
}

pub(super) fn dropped(error: impl ToString) -> ApiError {
    ApiError::new(StatusCode::GONE, "dropped", error)
}

impl From<FeedError> for ApiError {
    fn from(error: FeedError) -> Self {
        match error {
            FeedError::Missed { .. } => dropped(error),
            FeedError::Diverged => Self::unavailable("diverged", error),
            FeedError::LogOnly => Self::unavailable("log_only", error),
            FeedError::ReplicaEnded => Self::unavailable("lagging", error),
            _ => Self::unavailable("stopped", error),
        }
    }
}

impl<S> Clone for ReadHandlers<S> {
    fn clone(&self) -> Self {
        Self { query: self.query.clone(), feed: self.feed.clone() }
    }
}
