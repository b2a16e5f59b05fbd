//! The server's side of the commands `tables` and `rows`, for a state on `quorate-tables`.

use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_codec::json::Source;
use quorate_node::disk::{PrintRow, TableAnswer, TableQuery};
use quorate_node::fleet::{Fleet, GroupId};
use quorate_node::{Failed, StateMachine};
use serde::{Deserialize, Serialize};

use super::reads::{LocalState, QueryRead, ReadHandler, ReadHandlers, StateRead, query_handler};
use super::relay::{GroupReads, RelayShare, SERVICE_CHANNEL};
use super::state::ServedStates;
use crate::http::error::ApiError;
use crate::value_body::ValueBody;

/// The body of `POST /v1/admin/read-tables`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TableRequest {
    /// Given exactly in a fleet.
    pub(crate) group: Option<GroupId>,
    pub(crate) query: TableQuery,
}

/// Prints the rows of the application's snapshot.
pub(crate) type DumpTables = fn(&mut dyn Read, PrintRow<'_>) -> Result<(), Failed>;

/// The states of a node, without their type.
pub(super) trait TableReader: Send + Sync {
    fn read(&self, request: TableRequest, limit: Duration) -> BoxFuture<'_, Result<TableAnswer, ApiError>>;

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

pub(crate) fn no_tables() -> ApiError {
    ApiError::invalid("this program keeps its state in no tables")
}

impl<S: StateMachine> TableReader for ServedStates<S> {
    fn read(&self, request: TableRequest, limit: Duration) -> BoxFuture<'_, Result<TableAnswer, ApiError>> {
        Box::pin(async move {
            let handler = handler::<S>().ok_or_else(no_tables)?;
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
            let answer: Result<TableAnswer, String> =
                answer.body.decode(Source::Answer).map_err(ApiError::failed)?;
            answer.map_err(ApiError::invalid)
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
