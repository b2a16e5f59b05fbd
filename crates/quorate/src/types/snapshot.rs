//! Snapshots, the state of a log, and the role of a node.

use std::fmt;
use std::fmt::{Debug, Display, Formatter};

use crate::base::OptionalSend;
use crate::log_id::LogId;
use crate::membership::{RaftMembership, StoredMembership};
use crate::type_config::RaftTypeConfig;
use crate::type_config::alias::LogIdOf;
use crate::types::display::Opt;
use crate::vote::RaftCommittedLeaderId;

/// A snapshot: metadata and content.
#[derive(Debug, Clone)]
pub struct Snapshot<CLID, Mem, SD>
where
    CLID: RaftCommittedLeaderId,
    Mem: RaftMembership,
    SD: OptionalSend + 'static,
{
    /// The metadata.
    pub meta: SnapshotMeta<CLID, Mem>,
    /// The content.
    pub snapshot: SD,
}

impl<CLID, Mem, SD> Display for Snapshot<CLID, Mem, SD>
where
    CLID: RaftCommittedLeaderId,
    Mem: RaftMembership,
    SD: OptionalSend + 'static,
{
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "Snapshot{{meta: {}}}", self.meta)
    }
}

/// Metadata of a snapshot: the last entry and the last membership that it covers.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(bound = "", from = "wire::ReadMeta<CLID, Mem>"))]
pub struct SnapshotMeta<CLID: RaftCommittedLeaderId, Mem: RaftMembership> {
    /// The last entry in the snapshot.
    pub last_log_id: Option<LogId<CLID>>,
    /// The last membership in the snapshot.
    pub last_membership: StoredMembership<CLID, Mem>,
}

impl<CLID: RaftCommittedLeaderId, Mem: RaftMembership> SnapshotMeta<CLID, Mem> {
    /// Identifies the snapshot in errors.
    pub fn signature(&self) -> SnapshotSignature<CLID> {
        SnapshotSignature {
            last_log_id: self.last_log_id.clone(),
            last_membership_log_id: self.last_membership.log_id().clone().map(Box::new),
        }
    }

    /// The last entry in the snapshot.
    pub fn last_log_id(&self) -> Option<&LogId<CLID>> {
        self.last_log_id.as_ref()
    }
}

impl<CLID: RaftCommittedLeaderId, Mem: RaftMembership> Default for SnapshotMeta<CLID, Mem> {
    fn default() -> Self {
        Self { last_log_id: None, last_membership: StoredMembership::default() }
    }
}

impl<CLID: RaftCommittedLeaderId, Mem: RaftMembership> Display for SnapshotMeta<CLID, Mem> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{{last_log:{}, last_membership: {}}}", Opt(&self.last_log_id), self.last_membership)
    }
}

/// Name of a snapshot.
pub type SnapshotId = String;

/// Identifies a snapshot in errors.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Deserialize),
    serde(bound = "", from = "wire::SnapshotSignature<CLID>")
)]
pub struct SnapshotSignature<CLID: RaftCommittedLeaderId> {
    /// The last entry in the snapshot.
    pub last_log_id: Option<LogId<CLID>>,
    /// The log id of the last membership in the snapshot.
    pub last_membership_log_id: Option<Box<LogId<CLID>>>,
}

/// The serialized format of older versions, in which snapshots had a name. Old and new versions can read each other's
/// data, even in formats without field names.
#[cfg(feature = "serde")]
mod wire {
    use serde::ser::SerializeStruct;
    use serde::{Deserialize, Serialize, Serializer};

    use super::{LogId, RaftCommittedLeaderId, RaftMembership, SnapshotId, StoredMembership};

    /// The name that is written.
    const NO_NAME: &str = "";

    #[derive(Serialize, Deserialize)]
    pub(super) struct SnapshotMeta<L, M> {
        last_log_id: L,
        last_membership: M,
        #[serde(default)]
        snapshot_id: SnapshotId,
    }

    pub(super) type ReadMeta<CLID, Mem> = SnapshotMeta<Option<LogId<CLID>>, StoredMembership<CLID, Mem>>;

    impl<CLID: RaftCommittedLeaderId, Mem: RaftMembership> From<ReadMeta<CLID, Mem>>
        for super::SnapshotMeta<CLID, Mem>
    {
        fn from(meta: ReadMeta<CLID, Mem>) -> Self {
            Self { last_log_id: meta.last_log_id, last_membership: meta.last_membership }
        }
    }

    impl<CLID: RaftCommittedLeaderId, Mem: RaftMembership> Serialize for super::SnapshotMeta<CLID, Mem> {
        fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
            let Self { last_log_id, last_membership } = self;
            SnapshotMeta { last_log_id, last_membership, snapshot_id: NO_NAME.into() }.serialize(to)
        }
    }

    #[derive(Deserialize)]
    #[serde(bound = "")]
    pub(super) struct SnapshotSignature<CLID: RaftCommittedLeaderId> {
        last_log_id: Option<LogId<CLID>>,
        last_membership_log_id: Option<Box<LogId<CLID>>>,
        #[serde(default, rename = "snapshot_id")]
        _snapshot_id: SnapshotId,
    }

    impl<CLID: RaftCommittedLeaderId> From<SnapshotSignature<CLID>> for super::SnapshotSignature<CLID> {
        fn from(signature: SnapshotSignature<CLID>) -> Self {
            Self {
                last_log_id: signature.last_log_id,
                last_membership_log_id: signature.last_membership_log_id,
            }
        }
    }

    impl<CLID: RaftCommittedLeaderId> Serialize for super::SnapshotSignature<CLID> {
        fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
            let mut fields = to.serialize_struct("SnapshotSignature", 3)?;
            fields.serialize_field("last_log_id", &self.last_log_id)?;
            fields.serialize_field("last_membership_log_id", &self.last_membership_log_id)?;
            fields.serialize_field("snapshot_id", NO_NAME)?;
            fields.end()
        }
    }
}

/// The first and the last entry of a log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogState<C: RaftTypeConfig> {
    /// The last purged entry.
    pub last_purged_log_id: Option<LogIdOf<C>>,
    /// The last entry. If the log is empty, the last purged one.
    pub last_log_id: Option<LogIdOf<C>>,
}

/// The role of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum ServerState {
    /// Receives the log but does not vote.
    #[default]
    Learner,
    /// Votes, and follows a leader or waits for one.
    Follower,
    /// Requests votes.
    Candidate,
    /// Leads.
    Leader,
    /// Stopped.
    Shutdown,
}

impl ServerState {
    /// Whether it is a learner.
    pub fn is_learner(&self) -> bool {
        *self == Self::Learner
    }

    /// Whether it is a follower.
    pub fn is_follower(&self) -> bool {
        *self == Self::Follower
    }

    /// Whether it is a candidate.
    pub fn is_candidate(&self) -> bool {
        *self == Self::Candidate
    }

    /// Whether it is a leader.
    pub fn is_leader(&self) -> bool {
        *self == Self::Leader
    }
}
