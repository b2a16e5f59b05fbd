//! The [relay](super::relay) for an application's own routes.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use quorate_codec::json::Source;
use quorate_node::fleet::{Fleet, GroupId};
use quorate_node::{Disk, DiskStateMachine, Failed, StateMachine};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::{AbortHandle, JoinSet};

use super::reads::{QueryRead, ReadHandler, ReadHandlers, StateRead, query_handler, view_handler};
use super::relay::{GroupReads, RelayShare, SERVICE_CHANNEL};
use crate::http::error::ApiError;
use crate::value_body::ValueBody;

/// Reads any group on any node, for your own routes. [`Group::read`](quorate_node::fleet::Group::read) needs a replica on its node.
///
/// Start one on each node, and keep it: it also answers the other nodes, until its last clone is dropped. Between nodes, a query
/// has at most 64 KiB, and an answer 4 MiB.
///
/// ```
/// # use quorate_node::{StateMachine, fleet::Fleet};
/// # use quorate_service::axum::{Router, extract::Path, routing::get};
/// # use quorate_service::{GroupReader, Json};
/// # #[derive(Clone, serde::Serialize, serde::Deserialize)]
/// # struct Counter(u64);
/// # impl StateMachine for Counter {
/// #     type Command = ();
/// #     type Response = ();
/// #     fn apply(&mut self, _: u64, _: ()) {}
/// # }
/// fn routes(fleet: Fleet<Counter>) -> Router {
///     let totals = GroupReader::start(fleet, 1, |counter, ()| Ok(counter.0));
///     let total = move |Path(group)| async move { totals.query(group, &()).await.map(Json) };
///     Router::new().route("/totals/{group}", get(total))
/// }
/// ```
pub struct GroupReader<S, Q, A> {
    reads: Arc<GroupReads<S>>,
    server: Arc<JoinSet<()>>,
    /// The task of `server`. It ends if another reader takes the channel.
    task: AbortHandle,
    types: PhantomData<fn(Q) -> A>,
}

impl<S, Q, A> GroupReader<S, Q, A>
where
    S: StateMachine,
    Q: Serialize + DeserializeOwned + Send + 'static,
    A: Serialize + DeserializeOwned + Send + 'static,
{
    /// `answer` is as for [`try_query`](crate::FleetService::try_query). Give each reader of your program its own `channel`, and keep that
    /// number in later releases.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime, or if `channel` is 255, which the service uses.
    pub fn start(
        fleet: Fleet<S>,
        channel: u8,
        answer: impl Fn(&S, Q) -> Result<A, Failed> + Send + Sync + 'static,
    ) -> Self {
        Self::with_handler(fleet, channel, query_handler(answer))
    }

    /// Answers a query linearizably, within the timeout of the fleet's handle.
    ///
    /// # Errors
    ///
    /// Those of `/v1/groups/ID/query`, and 503 if this program would lose a part of the answer of another one.
    pub async fn query(&self, group: GroupId, query: &Q) -> Result<A, ApiError> {
        Ok(self.query_at(group, query).await?.0)
    }

    /// As [`query`](Self::query), and also returns the index of the state.
    ///
    /// # Errors
    ///
    /// As [`query`](Self::query).
    pub async fn query_at(&self, group: GroupId, query: &Q) -> Result<(A, u64), ApiError> {
        let query = ValueBody::of_read(query).map_err(ApiError::invalid)?;
        let read = StateRead::Query(QueryRead { query, is_stale: false, is_typed: true });
        let (answered, _) = self.reads.answer((group, RelayShare::Group(group)), read, Duration::MAX).await;

        let answer = answered?;
        if self.task.is_finished() && self.reads.fleet.node().stop_reason().is_none() {
            // Other nodes would answer with the function of that reader.
            return Err(ApiError::failed(
                "another `GroupReader` has taken the channel of this one; give each its own",
            ));
        }
        let value = answer.body.decode(Source::Answer).map_err(|error| {
            ApiError::unavailable(
                "too_new",
                format!("this node cannot read the answer: {error}; complete the upgrade"),
            )
        })?;
        Ok((value, answer.index.ok_or_else(|| ApiError::failed("the answer has no index"))?))
    }

    fn with_handler(fleet: Fleet<S>, channel: u8, handler: ReadHandler<S, QueryRead>) -> Self {
        assert_ne!(channel, SERVICE_CHANNEL, "the service uses this channel");
        let handlers = ReadHandlers { query: Some(handler), feed: None, tables: None };
        let reads = Arc::new(GroupReads::on_channel(fleet, channel, handlers));
        let served = reads.clone();
        let mut server = JoinSet::new();
        let task = server.spawn(async move { served.serve().await });
        Self { reads, server: Arc::new(server), task, types: PhantomData }
    }
}

impl<S, Q, A> GroupReader<Disk<S>, Q, A>
where
    S: DiskStateMachine,
    Q: Serialize + DeserializeOwned + Send + 'static,
    A: Serialize + DeserializeOwned + Send + 'static,
{
    /// As [`start`](Self::start), with an `answer` as for [`query_view`](crate::FleetService::query_view).
    pub fn start_on_views(
        fleet: Fleet<Disk<S>>,
        channel: u8,
        answer: impl Fn(&S::View, Q) -> Result<A, Failed> + Send + Sync + 'static,
    ) -> Self {
        Self::with_handler(fleet, channel, view_handler(answer))
    }
}

impl<S, Q, A> Clone for GroupReader<S, Q, A> {
    fn clone(&self) -> Self {
        Self {
            reads: self.reads.clone(),
            server: self.server.clone(),
            task: self.task.clone(),
            types: PhantomData,
        }
    }
}

impl<S, Q, A> fmt::Debug for GroupReader<S, Q, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupReader").finish_non_exhaustive()
    }
}
