//! The server's side of the commands `tables` and `rows`, for a state on `quorate-tables`.

use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use axum::routing::post;
use axum::{Json, Router};
use futures_util::future::BoxFuture;
use quorate_codec::json::Source;
use quorate_node::disk::{PrintRow, TableAnswer, TableQuery};
use quorate_node::fleet::{Fleet, GroupId};
use quorate_node::{Failed, StateMachine};
use serde::{Deserialize, Serialize};

use super::reads::{LocalState, QueryRead, ReadHandler, ReadHandlers, StateRead, query_handler};
use super::relay::{GroupReads, RelayShare, SERVICE_CHANNEL};
use super::state::ServedStates;
use crate::access::TokenRole;
use crate::http::app::{App, time_limit};
use crate::http::authorize::Admin;
use crate::http::error::ApiError;
use crate::http::json::JsonBody;
use crate::http::routes::{Terms, guard};
use crate::value_body::ValueBody;

/// The body of `POST /v1/admin/read-tables`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TableRequest {
    /// Given exactly in a fleet.
    pub(crate) group: Option<GroupId>,
    pub(crate) query: TableQuery,
}

/// Its response.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TableReply {
    #[serde(flatten)]
    pub(crate) answer: TableAnswer,
    /// The log index of the state that was read.
    pub(crate) index: Option<u64>,
}

/// Prints the rows of the application's snapshot.
pub(crate) type DumpTables = fn(&mut dyn Read, PrintRow<'_>) -> Result<(), Failed>;

/// The states of a node, without their type.
pub(super) trait TableReader: Send + Sync {
    fn read(&self, request: TableRequest, limit: Duration) -> BoxFuture<'_, Result<TableReply, ApiError>>;

    /// Answers all reads that other members relay to the service, also queries and feeds.
    fn serve(&self) -> BoxFuture<'_, ()>;
}

/// `None` unless the state is on tables.
pub(super) fn dump_of<S: StateMachine>() -> Option<DumpTables> {
    S::SCHEMA_VERSION.map(|_| S::dump_tables as DumpTables)
}

/// `None` unless the state is on tables.
pub(super) fn handler<S: StateMachine>() -> Option<ReadHandler<S, QueryRead>> {
    S::SCHEMA_VERSION.map(|_| query_handler(|state: &S, query| Ok(state.read_tables(query)?)))
}

/// For a fleet whose groups only the application's routes reach otherwise.
pub(super) fn of_groups<S: StateMachine>(fleet: Fleet<S>) -> Arc<dyn TableReader> {
    let handlers = ReadHandlers { query: None, feed: None, tables: handler() };
    Arc::new(ServedStates::Groups(Arc::new(GroupReads::on_channel(fleet, SERVICE_CHANNEL, handlers))))
}

pub(super) fn router(reader: Arc<dyn TableReader>, app: &App) -> Router {
    let read = move |_: Admin, headers: HeaderMap, JsonBody(request): JsonBody<TableRequest>| async move {
        let limit = time_limit(&headers)?.unwrap_or(Duration::MAX);
        reader.read(request, limit).await.map(Json)
    };
    let routes = Router::new().route("/v1/admin/read-tables", post(read)).with_state(app.clone());
    guard(routes, app, |method, _| Terms {
        is_read: true,
        is_checked_once: false,
        ..Terms::new(method, Some(TokenRole::Admin))
    })
}

impl<S: StateMachine> TableReader for ServedStates<S> {
    fn read(&self, request: TableRequest, limit: Duration) -> BoxFuture<'_, Result<TableReply, ApiError>> {
        Box::pin(async move {
            let handler = handler::<S>().ok_or_else(|| ApiError::invalid("this state has no tables"))?;
            let query = ValueBody::json(&request.query).map_err(ApiError::invalid)?;
            let read = QueryRead { query, is_stale: false, is_typed: true };

            let answer = match (self, request.group) {
                (Self::Node(node), None) => handler(LocalState::Node(node.with_timeout(limit)), read).await?,
                (Self::Groups(groups), Some(group)) => {
                    groups.answer((group, RelayShare::Group(group)), StateRead::Tables(read), limit).await.0?
                }
                (Self::Node(_), Some(_)) => {
                    return Err(ApiError::invalid("this cluster has one group: name none"));
                }
                (Self::Groups(_), None) => {
                    return Err(ApiError::invalid("this cluster has many groups: name one"));
                }
            };
            let index = answer.index;
            let answer: Result<TableAnswer, String> =
                answer.body.decode(Source::Answer).map_err(ApiError::failed)?;
            Ok(TableReply { answer: answer.map_err(ApiError::invalid)?, index })
        })
    }

    fn serve(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Self::Groups(groups) = self {
                groups.serve().await;
            }
        })
    }
}
