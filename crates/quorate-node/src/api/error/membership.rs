//! Why a change of the members fails.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{DisplayIndex, NotAccepted, OutcomeUnknown, StopReason};
use crate::api::member::NodeId;

/// Why a membership change was not made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Error)]
#[non_exhaustive]
pub enum MembershipError {
    /// The change was not made and never will be. Trying again is safe.
    #[error("not accepted: {0}")]
    NotAccepted(NotAccepted),
    /// The change may have been made, or may still be made. Check the members, or try again: that is safe, and succeeds
    /// if the change was made already.
    #[error("outcome unknown: {0}")]
    OutcomeUnknown(OutcomeUnknown),
    /// Too many of the remaining voters do not answer, or too many voters would leave at once.
    #[error("refused: {voters} voters would need {needed} alive, and {live} are; {advice}")]
    WouldLoseQuorum {
        /// The number of voters. A majority of them is needed.
        voters: usize,
        /// The number of voters in a majority.
        needed: usize,
        /// The number of voters that stay and answer.
        live: usize,
        /// What to do instead.
        advice: String,
    },
    /// No voter would be left.
    #[error("refused: a cluster needs a voter; add and promote another member first")]
    EmptyVoters,
    /// The learner has not caught up.
    #[error(
        "refused: learner {id} is not ready: it lacks {}; a learner may be promoted within {lag_max} entries; check that it runs and can be reached, and try again",
        lag_text(lag)
    )]
    LearnerNotReady {
        /// The learner.
        id: NodeId,
        /// Number of entries that the learner lacks; `None` if it does not answer.
        lag: Option<u64>,
        /// Maximum number of entries that it may lack.
        lag_max: u64,
    },
    /// Another change is not finished.
    #[error(
        "refused: the membership change at log index {} is not finished; try again when it is",
        DisplayIndex(index)
    )]
    ChangeInProgress {
        /// The log index of the unfinished change.
        index: Option<u64>,
    },
    /// The id belongs to a member with another data directory.
    #[error(
        "refused: id {id} belongs to the member at {addr_a}, and the node at {addr_b} has another data directory; if the member lost its disk, replace the member (member replace) by a node with a new id, else give the second node another id"
    )]
    DuplicateNode {
        /// The id that both nodes claim.
        id: NodeId,
        /// The address of the member.
        addr_a: String,
        /// The address of the other node.
        addr_b: String,
    },
    /// The id was removed from the cluster before.
    #[error(
        "refused: id {id} was removed at log index {removed_at}, and ids are never used again; choose a new one and start with a fresh data directory"
    )]
    IdReused {
        /// The id.
        id: NodeId,
        /// The log index of its removal.
        removed_at: u64,
    },
    /// The address belongs to another member.
    #[error("refused: {addr} is the address of member {member}; give the address of node {id}")]
    AddressInUse {
        /// The address.
        addr: String,
        /// The member that has it.
        member: NodeId,
        /// The node that this address was given for.
        id: NodeId,
    },
    /// No member has this id.
    #[error("refused: node {id} is not a member; see the list of members")]
    UnknownNode {
        /// The id.
        id: NodeId,
    },
    /// The node is a learner, but a voter is needed.
    #[error("refused: node {id} is a learner; promote it first")]
    NotVoter {
        /// The id.
        id: NodeId,
    },
    /// The voter did not respond, or did not take over leadership. If it failed during the transfer, a third voter may lead.
    #[error("refused: node {id} did not take over within {} ms; check that it runs and can be reached by the leader", waited.as_millis())]
    NotTakenOver {
        /// The voter.
        id: NodeId,
        /// How long the leader waited.
        waited: Duration,
    },
    /// The node runs an older program than the members.
    #[error(
        "refused: node {id} reads commands up to version {reads}, and all members read version {version}; start the node with their program"
    )]
    TooOld {
        /// The node.
        id: NodeId,
        /// The newest version that the node reads.
        reads: u32,
        /// The newest version that all members read.
        version: u32,
    },
    /// The description of the member is invalid.
    #[error("refused: {cause}")]
    Invalid {
        /// What is wrong with the description.
        cause: String,
    },
    /// The node belongs to no cluster yet.
    #[error("refused: this node belongs to no cluster yet; bootstrap one (init) or join one (join)")]
    Uninitialized,
    /// The node has stopped.
    #[error("refused: {0}")]
    Stopped(StopReason),
    /// With the quorum rule of the cluster, the voters that answer would not be a quorum, or too many voters would leave at
    /// once. With majorities, the error is [`WouldLoseQuorum`](Self::WouldLoseQuorum).
    #[error("refused: a commit would need {rule}, and only {live:?} would answer; {advice}")]
    NoQuorum {
        /// The voters that a commit needs, such as `2 of (1, 2, 3)`.
        rule: String,
        /// The voters that stay and answer.
        live: BTreeSet<NodeId>,
        /// What to do instead.
        advice: String,
    },
    /// The quorum rule of the cluster does not fit the voters.
    #[error(
        "refused: the quorum rule {rule} does not fit the voters: {cause}; change that, or the rule (member rule)"
    )]
    RuleMismatch {
        /// The rule, as the operator has set it.
        rule: String,
        /// What does not fit.
        cause: String,
    },
    /// The node of a [fleet](crate::fleet) holds replicas, so it stays a member.
    #[error("refused: node {id} {}", replicas_text(*count, groups, *is_moving))]
    HasReplicas {
        /// The node.
        id: NodeId,
        /// Number of groups that keep it from leaving. Zero if the timeout has ended, and none is known.
        count: u64,
        /// Up to 20 of them.
        groups: Vec<u64>,
        /// Whether they are moving away, and go on doing so. If not, no other member can take them, and nothing was changed.
        is_moving: bool,
    },
}

/// Maximum groups that an error names.
pub(crate) const GROUPS_NAMED_MAX: usize = 20;

/// Formats a number of groups, and the first of them.
pub(crate) struct Groups<'a>(pub(crate) u64, pub(crate) &'a [u64]);

impl fmt::Display for Groups<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(count, named) = *self;
        let ids = named.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
        match count {
            1 => write!(f, "group {ids}"),
            _ if count > named.len() as u64 => write!(f, "{count} groups ({ids}, ...)"),
            _ => write!(f, "{count} groups ({ids})"),
        }
    }
}

fn replicas_text(count: u64, groups: &[u64], is_moving: bool) -> String {
    if count == 0 {
        return "is still a member: the timeout has ended before its removal; repeat this".to_owned();
    }
    format!("holds replicas of {}; {}", Groups(count, groups), advice_for_replicas(is_moving))
}

fn advice_for_replicas(is_moving: bool) -> &'static str {
    if is_moving {
        "the moves to other members go on, so repeat this to wait for them. A group without a quorum cannot move: start its voters, \
         or remove the node by force (member remove --force) and recover the group (group recover)"
    } else {
        "no other member that responds can take them. Replace the node (member replace), or give the groups fewer voters (group \
         move). If the node and its data are lost, remove it by force (member remove --force)"
    }
}

fn lag_text(lag: &Option<u64>) -> String {
    match lag {
        Some(entries) => format!("{entries} entries"),
        None => "the whole log (it has not answered yet)".to_owned(),
    }
}
