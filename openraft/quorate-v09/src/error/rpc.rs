//! Errors of calls to other nodes.

use std::error::Error;
use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use anyerror::AnyError;
use thiserror::Error as ThisError;

use quorate::optional_serde::{Deserialize, Serialize};

use super::{Fatal, ForwardToLeader, Infallible, RaftError, ReplicationClosed};
use crate::{Node, NodeId, RPCTypes, RaftTypeConfig, StorageError, TryAsRef};

/// Why a call to another node failed.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound(serialize = "E: serde::Serialize", deserialize = "E: for<'d> serde::Deserialize<'d>"))]
pub enum RPCError<NID: NodeId, N: Node, E: Error = Infallible> {
    /// No response arrived in time.
    #[error(transparent)]
    Timeout(#[from] Timeout<NID>),
    /// The call is retried after a backoff.
    #[error(transparent)]
    Unreachable(#[from] Unreachable),
    /// The call is retried with fewer entries.
    #[error(transparent)]
    PayloadTooLarge(#[from] PayloadTooLarge),
    /// The call is retried at once.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// The other node returned an error.
    #[error(transparent)]
    RemoteError(#[from] RemoteError<NID, N, E>),
}

impl<NID: NodeId, N: Node, E: Error> RPCError<NID, N, RaftError<NID, E>> {
    /// The leader that the other node named.
    pub fn forward_to_leader(&self) -> Option<&ForwardToLeader<NID, N>>
    where
        E: TryAsRef<ForwardToLeader<NID, N>>,
    {
        if let Self::RemoteError(remote) = self { remote.source.forward_to_leader() } else { None }
    }
}

/// Why the transfer of a snapshot failed.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound(serialize = "E: serde::Serialize", deserialize = "E: for<'d> serde::Deserialize<'d>"))]
pub enum StreamingError<C: RaftTypeConfig, E: Error = Infallible> {
    /// The transfer was cancelled.
    #[error(transparent)]
    Closed(#[from] ReplicationClosed),
    /// The snapshot cannot be read.
    #[error(transparent)]
    StorageError(#[from] StorageError<C::NodeId>),
    /// No response arrived in time.
    #[error(transparent)]
    Timeout(#[from] Timeout<C::NodeId>),
    /// The transfer is retried after a backoff.
    #[error(transparent)]
    Unreachable(#[from] Unreachable),
    /// The transfer is retried at once.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// The other node returned an error.
    #[error(transparent)]
    RemoteError(#[from] RemoteError<C::NodeId, C::Node, E>),
}

/// An error that another node returned.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound(serialize = "T: serde::Serialize", deserialize = "T: serde::Deserialize<'de>"))]
#[error("error occur on remote peer {target}: {source}")]
pub struct RemoteError<NID: NodeId, N: Node, T: Error> {
    /// The id of that node.
    pub target: NID,
    /// That node, if known.
    pub target_node: Option<N>,
    /// The error.
    pub source: T,
}

impl<NID: NodeId, N: Node, T: Error> RemoteError<NID, N, T> {
    /// An error of `target`.
    pub fn new(target: NID, e: T) -> Self {
        Self { target, target_node: None, source: e }
    }

    /// An error of `target`, which is `node`.
    pub fn new_with_node(target: NID, node: N, e: T) -> Self {
        Self { target, target_node: Some(node), source: e }
    }
}

impl<NID: NodeId, N: Node, E: Error> From<RemoteError<NID, N, Fatal<NID>>>
    for RemoteError<NID, N, RaftError<NID, E>>
{
    fn from(error: RemoteError<NID, N, Fatal<NID>>) -> Self {
        Self { target: error.target, target_node: error.target_node, source: error.source.into() }
    }
}

/// A call failed, and an immediate retry may succeed.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[error("NetworkError: {source}")]
pub struct NetworkError {
    #[from]
    source: AnyError,
}

impl NetworkError {
    /// An error with the cause `e`.
    pub fn new<E: Error + 'static>(e: &E) -> Self {
        AnyError::new(e).into()
    }
}

/// A call failed, and an immediate retry would fail too.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[error("Unreachable node: {source}")]
pub struct Unreachable {
    #[from]
    source: AnyError,
}

impl Unreachable {
    /// An error with the cause `e`.
    pub fn new<E: Error + 'static>(e: &E) -> Self {
        AnyError::new(e).into()
    }
}

/// An append request has more entries than the network can send.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
pub struct PayloadTooLarge {
    action: RPCTypes,
    entries_hint: u64,
    /// Only part of the serialized form.
    bytes_hint: u64,
    source: Option<AnyError>,
}

impl PayloadTooLarge {
    /// Asks for requests with `entries_hint` entries at most.
    pub fn new_entries_hint(entries_hint: u64) -> Self {
        Self { action: RPCTypes::AppendEntries, entries_hint, bytes_hint: u64::MAX, source: None }
    }

    /// Adds the cause.
    pub fn with_source_error(self, e: &(impl Error + 'static)) -> Self {
        Self { source: Some(AnyError::new(e)), ..self }
    }

    /// The kind of call.
    pub fn action(&self) -> RPCTypes {
        self.action
    }

    /// Maximum entries of the next requests.
    pub fn entries_hint(&self) -> u64 {
        self.entries_hint
    }
}

impl Display for PayloadTooLarge {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "RPC({}) payload too large: hint:(entries:{})", self.action, self.entries_hint)?;
        self.source.iter().try_for_each(|source| write!(f, ", source: {source}"))
    }
}

/// No response arrived in time.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound = "")]
#[error("timeout after {timeout:?} when {action} {id}->{target}")]
pub struct Timeout<NID: NodeId> {
    /// The kind of call.
    pub action: RPCTypes,
    /// The caller.
    pub id: NID,
    /// The node that was called.
    pub target: NID,
    /// How long the caller waited.
    pub timeout: Duration,
}

/// Splits a result into the error that a caller handles, and all others.
pub trait DecomposeResult<C: RaftTypeConfig, R, OuterError> {
    /// The error that a caller handles.
    type InnerError;

    /// Moves that error into an inner result.
    fn decompose(self) -> Result<Result<R, Self::InnerError>, OuterError>;

    /// Drops that error from the type, if it cannot occur.
    fn decompose_infallible(self) -> Result<R, OuterError>
    where
        Self::InnerError: Into<Infallible>,
        Self: Sized,
    {
        let Ok(value) = self.decompose()?.map_err(Into::<Infallible>::into);
        Ok(value)
    }
}

impl<C: RaftTypeConfig, R, E> DecomposeResult<C, R, RaftError<C::NodeId>>
    for Result<R, RaftError<C::NodeId, E>>
{
    type InnerError = E;

    fn decompose(self) -> Result<Result<R, E>, RaftError<C::NodeId>> {
        match self {
            Ok(value) => Ok(Ok(value)),
            Err(RaftError::APIError(error)) => Ok(Err(error)),
            Err(RaftError::Fatal(fatal)) => Err(fatal.into()),
        }
    }
}

/// A node that has stopped counts as unreachable.
impl<C: RaftTypeConfig, R, E: Error> DecomposeResult<C, R, RPCError<C::NodeId, C::Node>>
    for Result<R, RPCError<C::NodeId, C::Node, RaftError<C::NodeId, E>>>
{
    type InnerError = E;

    fn decompose(self) -> Result<Result<R, E>, RPCError<C::NodeId, C::Node>> {
        match self {
            Ok(value) => Ok(Ok(value)),
            Err(RPCError::Timeout(error)) => Err(error.into()),
            Err(RPCError::Unreachable(error)) => Err(error.into()),
            Err(RPCError::PayloadTooLarge(error)) => Err(error.into()),
            Err(RPCError::Network(error)) => Err(error.into()),
            Err(RPCError::RemoteError(remote)) => match remote.source {
                RaftError::APIError(error) => Ok(Err(error)),
                RaftError::Fatal(fatal) => Err(Unreachable::new(&fatal).into()),
            },
        }
    }
}

/// A node that has stopped counts as unreachable.
impl<C: RaftTypeConfig, R> DecomposeResult<C, R, StreamingError<C>>
    for Result<R, StreamingError<C, Fatal<C::NodeId>>>
{
    type InnerError = Infallible;

    fn decompose(self) -> Result<Result<R, Infallible>, StreamingError<C>> {
        self.map(Ok).map_err(|error| match error {
            StreamingError::Closed(error) => StreamingError::Closed(error),
            StreamingError::StorageError(error) => StreamingError::StorageError(error),
            StreamingError::Timeout(error) => StreamingError::Timeout(error),
            StreamingError::Unreachable(error) => StreamingError::Unreachable(error),
            StreamingError::Network(error) => StreamingError::Network(error),
            StreamingError::RemoteError(remote) => {
                StreamingError::Unreachable(Unreachable::new(&remote.source))
            }
        })
    }
}
