//! Snapshots, the state of a log, and the role of a node.

use std::fmt::Debug;

use crate::log_id::LogId;
use crate::type_config::RaftTypeConfig;
use crate::type_config::alias::LogIdOf;
use crate::vote::RaftCommittedLeaderId;

pub use crate::membership::containers::{Snapshot, SnapshotMeta};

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
pub(crate) mod wire {
    use serde::Deserialize;
    use serde::ser::SerializeStruct;
    use serde::{Serialize, Serializer};

    use super::{LogId, RaftCommittedLeaderId, SnapshotId};

    /// The name that is written.
    const NO_NAME: &str = "";

    #[derive(Serialize, Deserialize)]
    pub(crate) struct SnapshotMeta<L, M> {
        pub(crate) last_log_id: L,
        pub(crate) last_membership: M,
        #[serde(default)]
        pub(crate) snapshot_id: SnapshotId,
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
