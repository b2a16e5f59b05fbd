//! Errors whose shape differs from that in `quorate-v010`.

use std::collections::BTreeSet;

use thiserror::Error as ThisError;

use crate::errors::{ChangeMembershipError, LearnerNotFound, MembershipError};
use crate::types::node::NodeId;
use crate::vote::RaftCommittedLeaderId;

/// A quorum of the old membership and one of the new might not share a voter.
#[derive(Debug, Clone, PartialEq, Eq, ThisError)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(bound = ""))]
#[error("unsupported membership transition: from voters {previous:?} to voters {proposed:?}")]
pub struct UnsupportedMembershipTransition<NID: NodeId> {
    /// The current voter configurations.
    pub previous: Vec<BTreeSet<NID>>,
    /// The requested voter configurations.
    pub proposed: Vec<BTreeSet<NID>>,
}

impl<CLID: RaftCommittedLeaderId, NID: NodeId> From<MembershipError<NID>>
    for ChangeMembershipError<CLID, NID>
{
    fn from(error: MembershipError<NID>) -> Self {
        match error {
            MembershipError::EmptyMembership(error) => error.into(),
            MembershipError::NodeNotFound(error) => LearnerNotFound { node_id: error.node_id }.into(),
        }
    }
}
