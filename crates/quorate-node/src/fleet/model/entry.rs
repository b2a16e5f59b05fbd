//! Replica ids, and what the shared log holds for a replica: its label (its immutable identity), and its entries. Both are in postcard; add
//! variants only at the end.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::extras::GroupExtras;
use super::types::GroupId;
use crate::api::member::NodeId;
use crate::state::application::command::{LogCommand, decode, decode_first};
use crate::state::application::error::StateError;

/// The version of labels, entries and snapshots of groups.
pub(crate) const FORMAT: u8 = 1;
/// The version of proposals and snapshots with [extras](super::extras).
pub(crate) const FORMAT_EXTRAS: u8 = 2;

/// The version of a snapshot file that only names a [slot](crate::fleet::store::engine::slots).
pub(crate) const FORMAT_MARKER: u8 = 3;

/// Log indexes that a group skips when it starts from the state of another group, which may have used further indexes since.
pub(crate) const INDEX_GAP: u64 = 1_000_000_000;

/// Replaces a value that was lost to damage: a vote, an entry, or the catalog's revision in the shared log
/// (`CatalogWatermark` in `fleet/runtime/driver/reconcile.rs`). No version can decode it as such a value.
pub(crate) const DAMAGED: &[u8] = &[];

pub(crate) type LeaderId = quorate_core::ids::leader_id_adv::LeaderId<u64, ReplicaId>;
pub(crate) type LogId = quorate_core::ids::LogId<LeaderId>;
pub(crate) type Vote = quorate_core::ids::Vote<LeaderId>;
pub(crate) type Placed = quorate_core::Placed<LeaderId, ReplicaId>;

/// Identifies a replica on its node, and in the shared log: its [`ReplicaId::since`].
pub(crate) type Key = u64;

/// The id of a replica in the Raft protocol of its group. It is never reused.
///
/// The node id alone would be unsafe, because a group can leave a node and return with an empty replica. Suppose that A and B of the voters
/// {A, B, C} commit an entry while C is partitioned. The group moves from B to D, B deletes its replica, and later the group is placed on B
/// again. C still has the membership {A, B, C}, and campaigns. The empty replica on B would grant its vote, and C would lead without the
/// committed entry. With replica ids, C addresses the deleted replica, and node B refuses the request.
///
/// For the same reason, a group that is removed and created again receives no message of its earlier generation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct ReplicaId {
    pub(crate) node: NodeId,
    /// The log index of the change of the catalog that placed the replica.
    pub(crate) since: Key,
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.node, self.since)
    }
}

/// A membership of a group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupMembership {
    /// Two sets in a joint configuration, otherwise one.
    pub(crate) voters: Vec<BTreeSet<ReplicaId>>,
    pub(crate) learners: BTreeSet<ReplicaId>,
    /// The revision of the plan that the leader followed.
    pub(crate) plan: u64,
}

impl GroupMembership {
    pub(crate) fn membership(&self) -> quorate_core::Membership<ReplicaId> {
        quorate_core::Membership::new(self.voters.clone(), self.learners.iter().copied())
    }
}

/// The immutable identity of a replica, stored with its creation in the shared log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Label {
    pub(crate) group: GroupId,
    pub(crate) generation: u64,
    pub(crate) replica_id: ReplicaId,
    /// The members before the first entry.
    pub(crate) initial_members: GroupMembership,
}

impl Label {
    pub(crate) fn encode(&self) -> Vec<u8> {
        extend(vec![FORMAT], self)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, StateError> {
        decode(split_format(bytes, FORMAT)?.1).map_err(StateError::unreadable)
    }
}

/// The header of an entry. In the entry of a command, an encoded [`GroupProposal`] follows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryHeader {
    pub(crate) id: LogId,
    pub(crate) kind: EntryKind,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum EntryKind {
    Blank,
    Members(GroupMembership),
    Command {
        frees_space: bool,
    },
    /// The group is removed. Later commands and reads fail.
    Seal,
    /// Evicts the sessions of clients, except for the newest ones. Only a group with extras gets this entry.
    EvictSessions {
        keep: usize,
    },
}

impl EntryHeader {
    /// The entry with this header.
    pub(crate) fn entry(&self, proposal: &[u8]) -> Bytes {
        let mut entry = extend(Vec::with_capacity(proposal.len().saturating_add(24)), self);
        entry.extend_from_slice(proposal);
        entry.into()
    }

    /// Splits an entry into its header and its proposal.
    pub(crate) fn of(entry: &[u8]) -> Result<(Self, &[u8]), String> {
        decode_first(entry)
    }
}

/// A command, and what is needed to apply it once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupProposal {
    /// The session of the caller's node, and the number of its start. Earlier versions put the node's id here.
    pub(crate) node: u64,
    pub(crate) start: u64,
    /// Grows with each request of that start.
    pub(crate) number: u64,
    /// No caller on that node waits for a smaller number in this group any more.
    pub(crate) floor: u64,
    pub(crate) command: LogCommand,
}

/// The first fields of a [`GroupProposal`]. All attempts at a command have the same ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(crate) struct ProposalId {
    node: u64,
    start: u64,
    number: u64,
    floor: u64,
}

impl ProposalId {
    /// `None` for the command of a timer, which has no session.
    pub(crate) fn of(proposal: &[u8]) -> Option<Self> {
        let (id, _): (Self, _) = decode_first(proposal).ok()?;
        (id.node != 0).then_some(id)
    }

    /// Whether its node had no other command in flight to its group.
    pub(crate) fn is_alone(self) -> bool {
        self.floor == self.number
    }
}

impl GroupProposal {
    /// A proposal with extras ends with its version. A release without extras stops at that byte. Without it, such a replica would ignore the
    /// timestamp and the request id, and diverge.
    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = extend(Vec::with_capacity(self.command.payload.len().saturating_add(32)), self);
        bytes.extend(GroupExtras::are_used_by(&self.command).then_some(FORMAT_EXTRAS));
        bytes.into()
    }

    /// A quick test of an encoded proposal. If it fails, the command has no timestamp, key or request id.
    pub(crate) fn may_use_extras(bytes: &[u8]) -> bool {
        bytes.last() == Some(&FORMAT_EXTRAS)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, StateError> {
        match decode_first(bytes).map_err(StateError::unreadable)? {
            (proposal, [] | [FORMAT_EXTRAS]) => Ok(proposal),
            (_, [found, ..]) => Err(other_format(*found, FORMAT_EXTRAS)),
        }
    }
}

/// Appends `value` in postcard. It must contain no sequence of unknown length: postcard cannot encode that.
pub(crate) fn extend(bytes: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
    let encoded = postcard::to_extend(value, bytes);
    // No value of the types in entries, snapshots and messages fails.
    // Empty bytes in its place would reach the disk, for example as a vote.
    assert!(encoded.is_ok(), "postcard encodes the types of a fleet");
    encoded.unwrap_or_default()
}

/// Checks the version at the beginning, and returns it with the rest.
pub(crate) fn split_format(bytes: &[u8], newest: u8) -> Result<(u8, &[u8]), StateError> {
    let (&found, rest) = bytes.split_first().ok_or_else(|| StateError::unreadable("it is empty"))?;
    if (FORMAT..=newest).contains(&found) { Ok((found, rest)) } else { Err(other_format(found, newest)) }
}

fn other_format(found: u8, newest: u8) -> StateError {
    StateError::wrong_program(format!(
        "it has format {found}, this version reads {newest}; run the version that wrote it"
    ))
}
