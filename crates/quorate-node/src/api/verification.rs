//! The results of comparing what the members have computed.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::api::member::NodeId;

/// A member has computed something else from the same log. See [`docs::divergence`](crate::docs::divergence).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Divergence {
    /// The member.
    pub node: NodeId,
    /// The group, in a fleet. `None` for the node's own state.
    pub group: Option<u64>,
    /// What differs.
    pub kind: DivergenceKind,
    /// The log index of the first response that is known to differ, or at which the states were compared.
    pub index: u64,
    /// The members with another result. Empty if the member differs from what it had computed itself, before its restart.
    pub differs_from: Vec<NodeId>,
    /// Whether a majority of the voters that hold a state agrees on another result.
    pub is_outvoted: bool,
}

/// What differs in a [`Divergence`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DivergenceKind {
    /// The response to a command.
    Response,
    /// The state.
    State,
    /// Only the order of a list in the state. The member goes on serving; see [`IS_ORDERED`](crate::StateMachine::IS_ORDERED).
    Order,
}

/// The result of [`Node::verify`](crate::Node::verify).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Verification {
    /// The log index at which the states were compared. `None` if no member has computed a digest.
    pub index: Option<u64>,
    /// The verdict for each member that holds a state.
    pub members: BTreeMap<NodeId, Verdict>,
}

/// What a [`Verification`] has found out about one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "verdict")]
#[non_exhaustive]
pub enum Verdict {
    /// It has the same state as a majority of the voters.
    Agrees,
    /// It differs, and raises an alarm.
    Differs(Divergence),
    /// Neither is known.
    NotCompared {
        /// Why, such as another version of the program.
        cause: String,
    },
}

/// The result of [`Node::refill`](crate::Node::refill).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Refilled {
    /// The backup of the member's former state, on its own machine.
    pub saved: PathBuf,
    /// A verification after the refill. The member still differs if the cause is in its program.
    pub verification: Verification,
}

/// Why a member was not refilled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum RefillError {
    /// Nothing was changed.
    #[error("node {node} is not refilled: {cause}")]
    Refused {
        /// The member.
        node: NodeId,
        /// Why, and what to do.
        cause: String,
    },
    /// The member has its former state or the new one, and the refill may still be in progress.
    #[error(
        "the refill of node {node} is not complete: {cause}; verify again, and repeat it if the node still differs"
    )]
    Unfinished {
        /// The member.
        node: NodeId,
        /// What has failed.
        cause: String,
    },
    /// The member needs no refill, for example because an earlier call has refilled it. Nothing was changed.
    #[error("node {node} agrees with the majority, and needs no refill")]
    Agrees {
        /// The member.
        node: NodeId,
    },
}

impl Verification {
    /// Whether all members were compared, and agree.
    pub fn all_agree(&self) -> bool {
        !self.members.is_empty() && self.members.values().all(|verdict| *verdict == Verdict::Agrees)
    }

    /// The members that differ.
    pub fn divergences(&self) -> impl Iterator<Item = &Divergence> {
        self.members.values().filter_map(|verdict| match verdict {
            Verdict::Differs(divergence) => Some(divergence),
            _ => None,
        })
    }
}

/// What differs, and what to do.
impl fmt::Display for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_finding(f)?;
        if self.kind == DivergenceKind::State {
            f.write_str(
                ". A state with its own storage engine or snapshot format is compared by its bytes. After an upgrade, only those bytes \
                 may differ, for example by a new field with its default. To tell that from a real difference, see Quorate's \
                 docs/how-to/divergence.md#only-the-bytes-differ",
            )?;
        }
        Ok(())
    }
}

impl Divergence {
    fn write_finding(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, group, index, .. } = self;
        if let Some(group) = group {
            write!(f, "in group {group}, ")?;
        }
        match self.kind {
            DivergenceKind::Response => write!(f, "node {node} has another response to log entry {index}")?,
            DivergenceKind::State => write!(f, "node {node} has another state at index {index}")?,
            DivergenceKind::Order => write!(f, "node {node} has a list in another order at index {index}")?,
        }
        let others: Vec<_> = self.differs_from.iter().map(|other| format!("node {other}")).collect();
        if self.kind == DivergenceKind::Order {
            let others =
                if others.is_empty() { "before its restart".to_owned() } else { others.join(" and ") };
            let option = group.map(|group| format!(" --group {group}")).unwrap_or_default();
            return write!(
                f,
                " than {others}, and goes on serving. If that list is a hash table, whose order means nothing, set `const IS_ORDERED: bool \
                 = false` in the state machine. Otherwise correct `apply`, and run `member refill {node}{option}`"
            );
        }
        if self.differs_from.is_empty() {
            return f.write_str(
                " than before its restart: `apply` has changed, or does not depend on the state and the command alone. Go back to the \
                 former program. To accept the new result, stop the node, and remove the file `checksums` from its data directory",
            );
        }
        write!(f, " than {}", others.join(" and "))?;
        f.write_str(match self.is_outvoted {
            true => ", and is in the minority, so it serves nothing: if its program is at fault, correct that first. Then ",
            false => {
                ", and no majority agrees: check that all members run, and that `apply` uses no clock, random number or order of a hash \
                 map. Then "
            }
        })?;
        match (self.is_outvoted, group) {
            (true, None) => write!(f, "run `member refill {node}`"),
            (true, Some(group)) => write!(f, "run `member refill {node} --group {group}`"),
            (false, None) => {
                f.write_str("choose the right member, and run `member refill ID --from RIGHT` for the others")
            }
            (false, Some(_)) => f.write_str("stop the writes to the group, take a new backup, remove the group, and restore it from that backup"),
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Agrees => f.write_str("agrees with the majority"),
            Self::Differs(divergence) => write!(f, "differs: {divergence}"),
            Self::NotCompared { cause } => write!(f, "was not compared: {cause}"),
        }
    }
}
