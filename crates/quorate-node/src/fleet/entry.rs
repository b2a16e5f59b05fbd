//! What the shared log holds for a replica: its label, and its entries. Both are in postcard; add variants only at the end.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::types::GroupId;
use crate::state::command::{Command, decode, decode_first};
use crate::types::member::NodeId;

/// The version of labels, entries and snapshots of groups.
pub(super) const FORMAT: u8 = 1;

/// Takes the place of a vote, an entry or the watermark that was lost to damage. No version can decode it as such a value.
pub(super) const DAMAGED: &[u8] = &[];

pub(super) type LeaderId = quorate_core::ids::leader_id_adv::LeaderId<u64, Seat>;
pub(super) type LogId = quorate_core::ids::LogId<LeaderId>;
pub(super) type Vote = quorate_core::ids::Vote<LeaderId>;
pub(super) type Placed = quorate_core::Placed<LeaderId, Seat>;

/// Names a replica on its node: the [`since`](Seat::since) of its seat.
pub(super) type Key = u64;

/// A replica, as a member of its group.
///
/// A group that leaves a node and returns has an empty replica there. Under the node's id, that replica would vote for a member that
/// still counts on the old one, and could elect it although it lacks committed entries. So each replica has a name that is never
/// used again. For the same reason, a group that is created again receives no message of the old one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(super) struct Seat {
    pub(super) node: NodeId,
    /// The log index of the change of the catalog that placed the replica.
    pub(super) since: Key,
}

impl fmt::Display for Seat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.node, self.since)
    }
}

/// A membership of a group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Members {
    /// Two sets in a joint configuration, otherwise one.
    pub(super) voters: Vec<BTreeSet<Seat>>,
    pub(super) learners: BTreeSet<Seat>,
    /// The revision of the plan that the leader followed.
    pub(super) plan: u64,
}

impl Members {
    pub(super) fn membership(&self) -> quorate_core::Membership<Seat> {
        quorate_core::Membership::new(self.voters.clone(), self.learners.iter().copied())
    }
}

/// What never changes about a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Label {
    pub(super) group: GroupId,
    pub(super) generation: u64,
    pub(super) seat: Seat,
    /// The members before the first entry.
    pub(super) founders: Members,
}

impl Label {
    pub(super) fn encode(&self) -> Vec<u8> {
        extend(vec![FORMAT], self)
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, String> {
        decode(without_format(bytes)?)
    }
}

/// The beginning of an entry. An encoded [`Proposal`] follows that of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) id: LogId,
    pub(super) kind: Kind,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    Blank,
    Members(Members),
    Command {
        frees_space: bool,
    },
    /// The group is removed. Later commands and reads fail.
    Seal,
}

impl Head {
    /// The entry with this head.
    pub(super) fn entry(&self, proposal: &[u8]) -> Bytes {
        let mut entry = extend(Vec::with_capacity(proposal.len().saturating_add(24)), self);
        entry.extend_from_slice(proposal);
        entry.into()
    }

    /// Splits an entry into its head and its proposal.
    pub(super) fn of(entry: &[u8]) -> Result<(Self, &[u8]), String> {
        decode_first(entry)
    }
}

/// A command, and what is needed to apply it once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Proposal {
    /// The session of the caller's node, and the number of its start. Earlier versions put the node's id here.
    pub(super) node: u64,
    pub(super) start: u64,
    /// Grows with each request of that start.
    pub(super) number: u64,
    /// No caller on that node waits for a smaller number in this group any more.
    pub(super) floor: u64,
    pub(super) command: Command,
}

/// Appends a value of this module's kind. Postcard fails only for sequences of unknown length, which none of them has.
pub(super) fn extend(bytes: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(value, bytes).unwrap_or_default()
}

/// Checks the version at the beginning, and returns the rest.
pub(super) fn without_format(bytes: &[u8]) -> Result<&[u8], String> {
    match bytes.split_first() {
        Some((&FORMAT, rest)) => Ok(rest),
        Some((found, _)) => {
            Err(format!("it has format {found}, this version reads {FORMAT}; run the version that wrote it"))
        }
        None => Err("it is empty".to_owned()),
    }
}
