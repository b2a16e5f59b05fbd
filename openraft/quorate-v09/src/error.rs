//! Errors of calls. [`RaftError`] combines those that an application can handle with the reason why a node has stopped.

use std::collections::BTreeSet;
use std::fmt::Debug;

use quorate::optional_serde::{Deserialize, Serialize};

pub use quorate::errors::{Infallible, NoForward, ReplicationClosed};
pub use quorate_legacy::network_v1::{InstallSnapshotError, SnapshotMismatch};
pub use rpc::{NetworkError, PayloadTooLarge, RPCError, RemoteError, StreamingError, Timeout, Unreachable};
use thiserror::Error as ThisError;

use crate::{LogId, Membership, Node, NodeId, StorageError, TryAsRef, Vote};

mod rpc;
pub(crate) mod storage;

/// Splits results into the errors that a caller handles and all others.
pub mod decompose {
    pub use super::rpc::DecomposeResult;
}

/// Empty; kept for imports.
pub mod into_ok {}

/// The error of a call: its own one, or the reason why the node has stopped.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound(serialize = "E: serde::Serialize", deserialize = "E: serde::Deserialize<'de>"))]
pub enum RaftError<NID: NodeId, E = Infallible> {
    /// The call failed; the node runs.
    #[error(transparent)]
    APIError(E),
    /// The node has stopped.
    #[error(transparent)]
    Fatal(#[from] Fatal<NID>),
}

impl<NID: NodeId, E: Debug> RaftError<NID, E> {
    /// The call's own error.
    pub fn api_error(&self) -> Option<&E> {
        if let Self::APIError(error) = self { Some(error) } else { None }
    }

    /// The call's own error.
    pub fn into_api_error(self) -> Option<E> {
        if let Self::APIError(error) = self { Some(error) } else { None }
    }

    /// The reason why the node has stopped.
    pub fn fatal(&self) -> Option<&Fatal<NID>> {
        if let Self::Fatal(fatal) = self { Some(fatal) } else { None }
    }

    /// The reason why the node has stopped.
    pub fn into_fatal(self) -> Option<Fatal<NID>> {
        if let Self::Fatal(fatal) = self { Some(fatal) } else { None }
    }

    /// The leader to ask instead.
    pub fn forward_to_leader<N: Node>(&self) -> Option<&ForwardToLeader<NID, N>>
    where
        E: TryAsRef<ForwardToLeader<NID, N>>,
    {
        self.api_error()?.try_as_ref()
    }

    /// The leader to ask instead.
    pub fn into_forward_to_leader<N: Node>(self) -> Option<ForwardToLeader<NID, N>>
    where
        E: TryInto<ForwardToLeader<NID, N>>,
    {
        self.into_api_error()?.try_into().ok()
    }
}

impl<NID: NodeId, N: Node, E> TryAsRef<ForwardToLeader<NID, N>> for RaftError<NID, E>
where
    E: Debug + TryAsRef<ForwardToLeader<NID, N>>,
{
    fn try_as_ref(&self) -> Option<&ForwardToLeader<NID, N>> {
        self.forward_to_leader()
    }
}

impl<NID: NodeId, E> From<StorageError<NID>> for RaftError<NID, E> {
    fn from(error: StorageError<NID>) -> Self {
        Self::Fatal(error.into())
    }
}

/// Why a node has stopped.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum Fatal<NID: NodeId> {
    /// A store failed.
    #[error(transparent)]
    StorageError(#[from] StorageError<NID>),
    /// A task of the node panicked.
    #[error("panicked")]
    Panicked,
    /// The node was shut down.
    #[error("raft stopped")]
    Stopped,
}

/// Why a node cannot confirm that it leads.
#[derive(Debug, Clone, ThisError, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum CheckIsLeaderError<NID: NodeId, N: Node> {
    /// The node does not lead.
    #[error(transparent)]
    ForwardToLeader(#[from] ForwardToLeader<NID, N>),
    /// Too few voters responded.
    #[error(transparent)]
    QuorumNotEnough(#[from] QuorumNotEnough<NID>),
}

/// Why a write or a membership change failed.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum ClientWriteError<NID: NodeId, N: Node> {
    /// The node does not lead. If it led when the call began, the next leader may still commit the entry.
    #[error(transparent)]
    ForwardToLeader(#[from] ForwardToLeader<NID, N>),
    /// The change is not allowed. Nothing was written.
    #[error(transparent)]
    ChangeMembershipError(#[from] ChangeMembershipError<NID>),
}

/// Why a membership change is not allowed.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum ChangeMembershipError<NID: NodeId> {
    /// The previous change, or the leader's first entry, is not committed yet.
    #[error(transparent)]
    InProgress(#[from] InProgress<NID>),
    /// No voter would be left.
    #[error(transparent)]
    EmptyMembership(#[from] EmptyMembership),
    /// A voter would have no node.
    #[error(transparent)]
    LearnerNotFound(#[from] LearnerNotFound<NID>),
}

/// Why a node cannot bootstrap a cluster.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum InitializeError<NID: NodeId, N: Node> {
    /// The node has a log or a vote.
    #[error(transparent)]
    NotAllowed(#[from] NotAllowed<NID>),
    /// The node is not among the members.
    #[error(transparent)]
    NotInMembers(#[from] NotInMembers<NID, N>),
}

/// The node does not lead.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound = "")]
#[error("has to forward request to: {leader_id:?}, {leader_node:?}")]
pub struct ForwardToLeader<NID: NodeId, N: Node> {
    /// The leader, if known.
    pub leader_id: Option<NID>,
    /// The node of the leader, if known.
    pub leader_node: Option<N>,
}

impl<NID: NodeId, N: Node> ForwardToLeader<NID, N> {
    /// No leader is known.
    pub const fn empty() -> Self {
        Self { leader_id: None, leader_node: None }
    }

    /// `leader_id` leads.
    pub fn new(leader_id: NID, node: N) -> Self {
        Self { leader_id: Some(leader_id), leader_node: Some(node) }
    }
}

/// Too few voters responded.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound = "")]
#[error("not enough for a quorum, cluster: {cluster}, got: {got:?}")]
pub struct QuorumNotEnough<NID: NodeId> {
    /// The membership, as text.
    pub cluster: String,
    /// The voters that responded.
    pub got: BTreeSet<NID>,
}

/// An entry must be committed before the next membership change.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound = "")]
#[error(
    "the cluster is already undergoing a configuration change at log {membership_log_id:?}, last committed membership log id: {committed:?}"
)]
pub struct InProgress<NID: NodeId> {
    /// The last committed one.
    pub committed: Option<LogId<NID>>,
    /// The entry that is not committed.
    pub membership_log_id: Option<LogId<NID>>,
}

/// A node with a log or a vote cannot bootstrap a cluster.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound = "")]
#[error("not allowed to initialize due to current raft state: last_log_id: {last_log_id:?} vote: {vote}")]
pub struct NotAllowed<NID: NodeId> {
    /// The node's last entry.
    pub last_log_id: Option<LogId<NID>>,
    /// The node's vote.
    pub vote: Vote<NID>,
}

/// A new voter is not a known node.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound = "")]
#[error("Learner {node_id} not found: add it as learner before adding it as a voter")]
pub struct LearnerNotFound<NID: NodeId> {
    /// The node.
    pub node_id: NID,
}

/// A node cannot bootstrap a cluster without itself.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound = "")]
#[error("node {node_id} has to be a member. membership:{membership:?}")]
pub struct NotInMembers<NID: NodeId, N: Node> {
    /// The node.
    pub node_id: NID,
    /// The given members.
    pub membership: Membership<NID, N>,
}

/// A membership needs a voter.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[error("new membership can not be empty")]
pub struct EmptyMembership {}

/// An entry is not in the log. The library never returns this error.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound = "")]
#[error("store has no log at: {index:?}, last purged: {last_purged_log_id:?}")]
pub struct LackEntry<NID: NodeId> {
    /// The index of the entry.
    pub index: Option<u64>,
    /// The last purged entry.
    pub last_purged_log_id: Option<LogId<NID>>,
}

/// An error was converted to a variant that it is not.
#[derive(Debug, Clone, Copy, ThisError)]
#[error("the error is another variant")]
pub struct TryIntoError<T> {
    /// The error.
    pub input: T,
}

macro_rules! variants {
    ($($outer:ident { $($variant:ident<$($parameter:ident),*>),* })*) => {$($(
        impl<NID: NodeId, N: Node> TryFrom<$outer<NID, N>> for $variant<$($parameter),*> {
            type Error = TryIntoError<$outer<NID, N>>;

            fn try_from(error: $outer<NID, N>) -> Result<Self, Self::Error> {
                match error {
                    $outer::$variant(inner) => Ok(inner),
                    input => Err(TryIntoError { input }),
                }
            }
        }
    )*)*};
}

variants! {
    CheckIsLeaderError { ForwardToLeader<NID, N>, QuorumNotEnough<NID> }
    ClientWriteError { ForwardToLeader<NID, N>, ChangeMembershipError<NID> }
    InitializeError { NotAllowed<NID>, NotInMembers<NID, N> }
}

impl<NID: NodeId, N: Node> TryAsRef<ForwardToLeader<NID, N>> for CheckIsLeaderError<NID, N> {
    fn try_as_ref(&self) -> Option<&ForwardToLeader<NID, N>> {
        if let Self::ForwardToLeader(forward) = self { Some(forward) } else { None }
    }
}

impl<NID: NodeId, N: Node> TryAsRef<ForwardToLeader<NID, N>> for ClientWriteError<NID, N> {
    fn try_as_ref(&self) -> Option<&ForwardToLeader<NID, N>> {
        if let Self::ForwardToLeader(forward) = self { Some(forward) } else { None }
    }
}
