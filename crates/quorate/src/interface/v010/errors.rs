//! Errors that concern an application's own type of membership, which only `quorate-v010` has.

use std::error::Error;

use thiserror::Error as ThisError;

use crate::errors::{ChangeMembershipError, ErrorSource, LearnerNotFound, MembershipError};
use crate::types::node::NodeId;
use crate::vote::RaftCommittedLeaderId;

/// A read quorum and a write quorum may have no node in common.
#[derive(Debug, Clone, PartialEq, Eq, ThisError)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(bound = ""))]
#[error("cannot prove that every read quorum intersects every write quorum: {membership}")]
pub struct UnprovenReadWriteIntersection {
    /// The membership. If it wrongly claims that its quorums intersect, two that do not are named after it.
    pub membership: String,
}

/// A node would count for commits without receiving entries.
#[derive(Debug, Clone, PartialEq, Eq, ThisError)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(bound = ""))]
#[error("write voter {node_id} does not have NodeRole::ReceiveLogs")]
pub struct WriteVoterWithoutReceiveLogs<NID: NodeId> {
    /// The node.
    pub node_id: NID,
}

/// A quorum of the old membership and one of the new might not share a voter.
#[derive(Debug, Clone, PartialEq, Eq, ThisError)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(bound = ""))]
#[error("unsupported membership transition: from {previous} to {proposed}")]
pub struct UnsupportedMembershipTransition {
    /// The earlier membership.
    pub previous: String,
    /// The later membership. If the earlier one wrongly allows the step, two quorums without a common voter are named after it.
    pub proposed: String,
}

impl<NID: NodeId, E: Error + 'static> MembershipError<NID, E> {
    /// Converts the application's own error, if this is one.
    pub fn map_user_defined<T: Error + 'static, F: FnOnce(E) -> T>(
        self,
        convert: F,
    ) -> MembershipError<NID, T> {
        match self {
            Self::EmptyMembership(error) => error.into(),
            Self::NodeNotFound(error) => error.into(),
            Self::UnprovenReadWriteIntersection(error) => error.into(),
            Self::WriteVoterWithoutReceiveLogs(error) => error.into(),
            Self::UserDefined(error) => MembershipError::UserDefined(convert(error)),
        }
    }
}

impl<CLID: RaftCommittedLeaderId, NID: NodeId, E: ErrorSource> From<MembershipError<NID, E>>
    for ChangeMembershipError<CLID, NID, E>
{
    fn from(error: MembershipError<NID, E>) -> Self {
        match error {
            MembershipError::EmptyMembership(error) => error.into(),
            MembershipError::NodeNotFound(error) => LearnerNotFound { node_id: error.node_id }.into(),
            MembershipError::UnprovenReadWriteIntersection(error) => error.into(),
            MembershipError::WriteVoterWithoutReceiveLogs(error) => error.into(),
            MembershipError::UserDefined(error) => Self::UserDefined(error),
        }
    }
}
