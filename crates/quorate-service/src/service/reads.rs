//! Queries and requests for events on the local state, which is that of a node or of one replica of a group.
//!
//! Requests and answers hold bytes, and no types of the application. So a node can [relay](super::relay) them.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use futures_util::future::BoxFuture;
use quorate_codec::json::Source;
use quorate_host::Host;
use quorate_node::disk::StateView;
use quorate_node::events::FeedError;
use quorate_node::fleet::{Group, GroupError};
use quorate_node::{Disk, DiskStateMachine, Failed, Feed, Node, StateMachine};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::read_messages::{AnswerMessage, QueryMessage};
use crate::api::{FeedEvent, FeedPage};
use crate::http::error::ApiError;
use crate::http::lossless::decode_request;
use crate::value_body::ValueBody;

/// Maximum number of concurrent queries of a state on disk. Further ones wait, so that they leave threads for the log.
const DISK_QUERIES_MAX: usize = 64;

/// Members send this to each other in JSON, so its names must stay.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum StateRead {
    Query(QueryRead),
    Feed(FeedRead),
    /// The query is a `TableQuery`.
    Tables(QueryRead),
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(into = "QueryMessage", try_from = "QueryMessage")]
pub(super) struct QueryRead {
    pub(super) query: ValueBody,
    pub(super) is_stale: bool,
    /// Whether the query was a Rust value.
    pub(super) is_typed: bool,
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

#[derive(Clone, Serialize, Deserialize)]
#[serde(into = "AnswerMessage", try_from = "AnswerMessage")]
pub(super) struct StateAnswer {
    pub(super) body: ValueBody,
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

pub(super) type ReadHandler<S, R> =
    Arc<dyn Fn(LocalState<S>, R) -> BoxFuture<'static, Answered> + Send + Sync>;

/// The reads that an application offers.
pub(super) struct ReadHandlers<S> {
    pub(super) query: Option<ReadHandler<S, QueryRead>>,
    pub(super) feed: Option<ReadHandler<S, FeedRead>>,
    pub(super) tables: Option<ReadHandler<S, QueryRead>>,
}

impl<S> ReadHandlers<S> {
    pub(super) async fn answer(&self, state: LocalState<S>, read: StateRead) -> Answered {
        match (read, self) {
            (StateRead::Query(read), Self { query: Some(handler), .. })
            | (StateRead::Tables(read), Self { tables: Some(handler), .. }) => handler(state, read).await,
            (StateRead::Feed(read), Self { feed: Some(handler), .. }) => handler(state, read).await,
            _ => Err(ApiError::unavailable(
                "too_new",
                "a member does not offer this route: complete the upgrade",
            )),
        }
    }
}

/// Answers under the lock of the state. Commands wait.
pub(super) fn query_handler<S, Q, A>(
    answer: impl Fn(&S, Q) -> Result<A, Failed> + Send + Sync + 'static,
) -> ReadHandler<S, QueryRead>
where
    S: StateMachine,
    Q: Serialize + DeserializeOwned + Send + 'static,
    A: Serialize + DeserializeOwned + Send + 'static,
{
    let answer = Arc::new(answer);
    let permits = Arc::new(Semaphore::new(DISK_QUERIES_MAX));
    Arc::new(move |state, read| {
        let (answer, permits) = (answer.clone(), permits.clone());
        Box::pin(async move {
            let query = read.decode()?;
            let answer = move |state: &S| answer(state, query);
            let (answered, index) = match S::IS_ON_DISK {
                true => state.read_on_thread(read.is_stale, permits, answer).await?,
                false => state.read(read.is_stale, answer).await?,
            };
            StateAnswer::of(&answered.map_err(unreadable_state)?, index)
        })
    })
}

/// Answers from a view. Commands go on.
pub(super) fn view_handler<S, Q, A>(
    answer: impl Fn(&S::View, Q) -> Result<A, Failed> + Send + Sync + 'static,
) -> ReadHandler<Disk<S>, QueryRead>
where
    S: DiskStateMachine,
    Q: Serialize + DeserializeOwned + Send + 'static,
    A: Serialize + DeserializeOwned + Send + 'static,
{
    let answer = Arc::new(answer);
    let permits = Arc::new(Semaphore::new(DISK_QUERIES_MAX));
    Arc::new(move |state, read| {
        let (answer, permits) = (answer.clone(), permits.clone());
        Box::pin(async move {
            let query = read.decode()?;
            let (view, index) = state.read_on_thread(read.is_stale, permits.clone(), Disk::take_view).await?;
            let view = view.map_err(unreadable_state)?;
            let answered =
                on_thread(permits, move || StateView::query(&view, |view| answer(view, query))).await?;
            StateAnswer::of(&answered.map_err(unreadable_state)?, index)
        })
    })
}

/// The permit stays with the thread, also if the client gives up.
async fn on_thread<T: Send + 'static>(
    permits: Arc<Semaphore>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let permit = permits.acquire_owned().await;
    let (result, _permit) =
        Host::default().blocking(move || (work(), permit)).await.map_err(ApiError::failed)?;
    Ok(result)
}

fn unreadable_state(error: Failed) -> ApiError {
    ApiError::unavailable(
        "io",
        format!("this member cannot read its state: {error}; try again later, or use another member"),
    )
}

pub(super) fn feed_handler<S: StateMachine, E: Clone + Serialize + DeserializeOwned + Send + 'static>(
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

    /// As [`read`](Self::read), on a thread that may block.
    async fn read_on_thread<T: Send + 'static>(
        &self,
        is_stale: bool,
        permits: Arc<Semaphore>,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<(T, Option<u64>), ApiError> {
        // The wait for a leader comes before the permit, so that a group without a quorum takes none from the others.
        let read = match self {
            Self::Node(node) => on_thread(permits, node.prepare_read(is_stale, read).await?).await?,
            Self::Group(group) => {
                on_thread(permits, group.prepare_read(is_stale, read).await.map_err(unread)?).await?
            }
        };
        let (value, index) = read.map_err(|cause| unreadable_state(cause.into()))?;
        Ok((value, (!is_stale).then_some(index)))
    }
}

impl QueryRead {
    fn decode<Q: Serialize + DeserializeOwned>(&self) -> Result<Q, ApiError> {
        decode_request(&self.query, Source::Query { is_exact: self.is_typed }, "query")
    }
}

impl StateAnswer {
    fn of<A: Serialize + DeserializeOwned + 'static>(value: &A, index: Option<u64>) -> Answered {
        Ok(Self { body: ValueBody::of_read(value).map_err(ApiError::failed)?, index, generation: None })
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
            FeedError::Unreadable { .. } => Self::unavailable("io", error),
            FeedError::ReplicaEnded => Self::unavailable("lagging", error),
            _ => Self::unavailable("stopped", error),
        }
    }
}

impl<S> Clone for ReadHandlers<S> {
    fn clone(&self) -> Self {
        Self { query: self.query.clone(), feed: self.feed.clone(), tables: self.tables.clone() }
    }
}
