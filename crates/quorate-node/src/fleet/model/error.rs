//! Why a call on a fleet or a group failed.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::types::GroupId;
use crate::api::error::{NotAccepted, ProposeError, StopReason};
use crate::api::member::NodeId;

/// Why a call on a [`Fleet`](crate::fleet::Fleet) or a [`Group`](crate::fleet::Group) failed.
///
/// Ask [`may_have_effect`](Self::may_have_effect) before you repeat a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the message of each variant explains its fields")]
pub enum GroupError {
    /// The group was never created, or is removed.
    #[error("there is no group {group}; create it first")]
    NotFound { group: GroupId },
    /// The id is taken.
    #[error("group {group} exists already; use it, or choose another id")]
    Exists { group: GroupId },
    /// The call needs the state, and this node has no replica of the group.
    #[error("this node has no replica of group {group}; ask one of the nodes {nodes:?}")]
    NotHere { group: GroupId, nodes: Vec<NodeId> },
    /// A placement, a command or a snapshot cannot be used.
    #[error("not accepted: {cause}")]
    Invalid { cause: String },
    /// No leader accepted the request in time.
    #[error("no leader of group {group} was found within {} ms; check that a majority of its voters is up", waited.as_millis())]
    NoLeader { group: GroupId, waited: Duration },
    /// The command or change may have taken effect, or may still do so.
    #[error("outcome unknown: no result from group {group} after {} ms; read it before trying again", waited.as_millis())]
    OutcomeUnknown { group: GroupId, waited: Duration },
    /// A read or a move has not finished in time. A move continues in the background.
    #[error("group {group} has not finished within {} ms; see its status, and try again", waited.as_millis())]
    Timeout { group: GroupId, waited: Duration },
    /// Too many requests wait for this group.
    #[error("not accepted: too many requests wait for group {group}; try again later")]
    Overloaded { group: GroupId },
    /// The command exceeds [the limit](crate::Builder::command_bytes_max).
    #[error("not accepted: the command takes {size} bytes, the limit is {max}; split it")]
    TooLarge { size: usize, max: usize },
    /// The disk of the leader is full, or those of so many voters that nothing can be committed, or the memory of a voter.
    #[error(
        "not accepted: too few voters of group {group} have disk space for it, or the memory of one is full; make space, delete data, or move groups away"
    )]
    NoSpace { group: GroupId },
    /// The state exceeds [its quota](crate::fleet::Limits::group_bytes).
    #[error("not accepted: group {group} holds {bytes} bytes, its quota is {max}; delete data, or split it")]
    OverQuota { group: GroupId, bytes: u64, max: u64 },
    /// A node of the cluster cannot read the command.
    #[error(
        "not accepted: {}; start it with the new program",
        crate::api::error::too_new(*version, "node", *member, *reads)
    )]
    TooNew { version: u32, member: NodeId, reads: u32 },
    /// The command was applied, but its response cannot be read. Do not repeat it.
    #[error("applied, but the response cannot be read: {cause}")]
    NoResponse { cause: String },
    /// The replica on this node has stopped, or cannot serve the call, for example because it is still empty.
    #[error("the replica of group {group} on this node cannot serve: {cause}; ask another node")]
    Failed { group: GroupId, cause: String },
    /// The main group, which lists all others, could not be read or changed.
    #[error("the catalog of the groups is not available: {0}")]
    Catalog(ProposeError),
    /// This node has stopped.
    #[error("not accepted: {0}")]
    Stopped(StopReason),
    /// The request id or the idempotency key of the command was rejected, as a [`Node`](crate::Node) would reject it.
    #[error(transparent)]
    Request(ProposeError),
}

impl GroupError {
    /// Whether the command or change may have taken effect, or may still do so.
    pub fn may_have_effect(&self) -> bool {
        match self {
            Self::OutcomeUnknown { .. } | Self::Timeout { .. } | Self::NoResponse { .. } => true,
            Self::Catalog(error) | Self::Request(error) => !error.is_refusal(),
            _ => false,
        }
    }

    /// The HTTP status for this error.
    pub fn http_status(&self) -> u16 {
        match self {
            Self::Invalid { .. } => 400,
            Self::NotFound { .. } => 404,
            Self::Exists { .. } | Self::TooNew { .. } => 409,
            Self::TooLarge { .. } => 413,
            Self::NotHere { .. } => 421,
            Self::Overloaded { .. } => 429,
            Self::NoResponse { .. } => 500,
            Self::NoLeader { .. } | Self::NoSpace { .. } | Self::Failed { .. } | Self::Stopped(_) => 503,
            Self::OutcomeUnknown { .. } | Self::Timeout { .. } => 504,
            Self::OverQuota { .. } => 507,
            Self::Catalog(error) | Self::Request(error) => error.http_status(),
        }
    }

    pub(crate) fn no_catalog(waited: Duration) -> Self {
        Self::Catalog(NotAccepted::NoLeader { waited }.into())
    }

    /// The error of a call whose request to the main group has failed.
    pub(crate) fn of_catalog(error: ProposeError) -> Self {
        match error {
            ProposeError::Stopped(reason) => Self::Stopped(reason),
            ProposeError::NotAccepted(NotAccepted::Invalid { cause }) => Self::Invalid { cause },
            error => Self::Catalog(error),
        }
    }
}
