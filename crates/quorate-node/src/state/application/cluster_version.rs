//! The cluster version: one replicated number that says which formats all members read, and which effects of commands they know.
//!
//! | version | read since | adds |
//! |---|---|---|
//! | 3 | 0.1.3 | all formats up to that release. A log has this version until an entry raises it |
//! | 4 | 0.1.4 | the entry that raises the version; the named encoding; snapshot 6; Raft metadata 5; sector stamps in the logs |
//! | 5 | 0.1.5 | compressed commands; digests of idempotency keys without default fields; snapshot 7; Raft metadata 6; deadlines in calls to groups |
//! | 6 | 0.2.0 | digests of requests with an id, in entries and sessions; ordered batches with a key; keys as digests, with a retention; marked commands, and steps of migrations; edits of the replicated metadata; held timers of groups; snapshot 8; Raft metadata 7 |
//!
//! The version never falls. `members/version.rs` says when it rises.
//!
//! Every node that passes the handshake reads [`ClusterVersion::BASELINE`], so its formats are written in any cluster. Versions 3 and 4
//! occur only in stored data, until a leader has raised them.
//!
//! # Changing a format, or the effect of a command
//!
//! 1. The change needs the newest version. The code that writes it checks `ReplicatedState::cluster_version` first. A node may lag, so
//!    that check can show an older version than the cluster has, but never a newer one.
//! 2. The entry is marked as having the new format or effect. Reading and applying depend on that mark alone, never on the version: the
//!    entry of a group may arrive before the catalog's entry that raises the version, and a restart replays old entries after a raise.
//! 3. An entry without the mark keeps its effect in every replay. Each member replays the log from its own last snapshot, so members would
//!    otherwise get different states.
//! 4. A group's snapshot with new content needs a mark of its own, which `group restore` must check. The backup of a fleet is restored into
//!    another cluster, and that cluster may have an older version.
//!
//! A member can still go back to an older program after it has reported that it reads a version. So safety does not rest on the reports:
//! that program stops at the entry that raises the version, and each version has its own format of snapshots and of Raft metadata, which
//! that program refuses.

use serde::{Deserialize, Serialize};

use crate::api::member::NodeId;

/// The version of a cluster, or the newest one that a program reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ClusterVersion(pub(crate) u32);

impl ClusterVersion {
    pub(crate) const V3: Self = Self(3);
    pub(crate) const V4: Self = Self(4);
    pub(crate) const V5: Self = Self(5);
    pub(crate) const V6: Self = Self(6);
    /// The newest version that the previous release reads, and so every node that passes the handshake.
    pub(crate) const BASELINE: Self = Self::V5;
    /// The newest version that this program reads.
    pub(crate) const NEWEST: Self = Self::V6;

    /// Fails with the remedy if node `id`, which reads up to `reads`, cannot be a member at this version.
    pub(crate) fn check_reader(self, id: NodeId, reads: Self) -> Result<(), String> {
        if reads >= self {
            return Ok(());
        }
        Err(format!(
            "node {id} reads cluster version {}, and {} is needed; upgrade that node",
            reads.0, self.0
        ))
    }
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::V3
    }
}
