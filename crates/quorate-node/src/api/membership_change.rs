//! A change of the members or their settings, as it is asked of the leader.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::api::attributes::{AttributesChange, QuorumRule};
use crate::api::error::MembershipError;
use crate::api::idempotency_key::RETENTION_MAX;
use crate::api::member::{Member, NodeId};
use crate::util::address::{check_address, check_client_address};

/// What an operator or a joining node requests. Add new variants at the end: the position is the number on the wire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MembershipChange {
    AddLearner {
        id: NodeId,
        member: Member,
    },
    Promote {
        id: NodeId,
    },
    Remove {
        id: NodeId,
    },
    Swap {
        old: NodeId,
        new: NodeId,
    },
    SetVoters {
        voters: BTreeSet<NodeId>,
    },
    SetAttributes(NodeId, AttributesChange),
    SetRule(QuorumRule),
    /// Removes a member of a fleet although it holds replicas.
    ForceRemove {
        id: NodeId,
    },
    /// Raises the cluster version to at least this one.
    RaiseVersion(u32),
    /// From cluster version 6.
    SetKeyRetention(Duration),
}

impl MembershipChange {
    /// Checks all text that this change would write to the log.
    pub(crate) fn check(&self) -> Result<(), MembershipError> {
        let checked = match self {
            Self::AddLearner { member, .. } => check_address("peer_addr", &member.peer_addr)
                .and_then(|()| check_client_address(&member.client_addr)),
            Self::SetAttributes(_, attributes) => attributes.check(),
            Self::SetRule(rule) => rule.check(),
            Self::SetKeyRetention(retention) => return check_retention(*retention),
            Self::Promote { .. }
            | Self::Remove { .. }
            | Self::ForceRemove { .. }
            | Self::RaiseVersion(_)
            | Self::Swap { .. }
            | Self::SetVoters { .. } => Ok(()),
        };
        checked.map_err(|error| MembershipError::Invalid { cause: error.to_string() })
    }
}

fn check_retention(retention: Duration) -> Result<(), MembershipError> {
    if retention.subsec_nanos() == 0 && !retention.is_zero() && retention <= RETENTION_MAX {
        return Ok(());
    }
    let cause = format!(
        "the key retention must be whole seconds, from 1 to {} (30 days), not {retention:?}",
        RETENTION_MAX.as_secs()
    );
    Err(MembershipError::Invalid { cause })
}
