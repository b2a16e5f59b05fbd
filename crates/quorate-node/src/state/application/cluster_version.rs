//! The cluster version: one replicated number that says which formats all members read.
//!
//! | version | read since | adds |
//! |---|---|---|
//! | 3 | 0.1.3 | all formats up to that release. A cluster has this version until it is raised |
//! | 4 | 0.1.4 | the entry that raises the version; the named encoding; snapshot 6; Raft metadata 5; sector stamps in the logs |
//! | 5 | 0.1.5 | compressed commands; digests of idempotency keys without default fields; snapshot 7; Raft metadata 6; deadlines in calls to groups |
//!
//! A bootstrap raises the version at once.
//!
//! Code that writes a new format checks `ReplicatedState::cluster_version` first. Only an operator raises an existing cluster. The leader
//! commits that change only after each member has reported that it reads the version. The version never falls.
//!
//! A member can still go back to an older program after its report. So safety does not rest on the reports: that program stops at the
//! entry, and each version has its own format of snapshots and of Raft metadata, which that program refuses.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use serde::{Deserialize, Serialize};

use crate::api::member::NodeId;

/// The remedy for a value that needs the named encoding.
pub(crate) const RAISE_REMEDY: &str =
    "upgrade all members, and raise the cluster version with `Node::raise_cluster_version`";

/// Ends an error about data of version 3 that a changed type does not read.
pub(crate) const RAISE_FIRST: &str = ". In a cluster from 0.1.3, raise the cluster version before you change types; \
    Quorate's docs/how-to/upgrade.md has the steps";

/// The version of a cluster, or the newest one that a program reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ClusterVersion(pub(crate) u32);

impl ClusterVersion {
    /// Version assumed for releases 0.1.0 to 0.1.3, which report none. Every cluster has a higher version, and refuses such members.
    pub(crate) const UNSUPPORTED: Self = Self(2);
    pub(crate) const V3: Self = Self(3);
    pub(crate) const V4: Self = Self(4);
    pub(crate) const V5: Self = Self(5);
    /// The newest version that this program reads.
    pub(crate) const NEWEST: Self = Self::V5;

    /// Fails with the remedy if node `id`, which reads up to `reads`, cannot be a member at this version.
    pub(crate) fn check_reader(self, id: NodeId, reads: Self) -> Result<(), String> {
        match reads {
            _ if reads >= self => Ok(()),
            Self::UNSUPPORTED => Err(unsupported(format_args!("node {id}"))),
            _ => Err(format!(
                "node {id} reads cluster version {}, and {} is needed; upgrade that node",
                reads.0, self.0
            )),
        }
    }
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::V3
    }
}

/// The cluster version that a node has applied. Its states share it, also those of the groups of a fleet.
///
/// It decides only what is written. Reading and applying depend on the bytes alone, because the entry of a group may arrive before the
/// catalog's entry that raises the version.
#[derive(Debug, Default)]
pub struct AppliedVersion {
    version: AtomicU32,
}

impl AppliedVersion {
    pub(crate) fn new(version: ClusterVersion) -> Self {
        Self { version: version.0.into() }
    }

    pub(crate) fn set(&self, version: ClusterVersion) {
        self.version.store(version.0, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> ClusterVersion {
        ClusterVersion(self.version.load(Ordering::Relaxed))
    }

    /// Whether all members read the named encoding.
    pub(crate) fn has_names(&self) -> bool {
        self.get() >= ClusterVersion::V4
    }

    /// Tells a log whether it may reuse its segments: this node can no longer go back to a release that refuses their sector stamps.
    pub(crate) fn allows_stamps(self: Arc<Self>) -> impl Fn() -> bool + Send + Sync {
        move || self.get() >= ClusterVersion::V4
    }
}

/// The cause and the remedy if `who` runs an unsupported release.
pub(crate) fn unsupported(who: impl fmt::Display) -> String {
    format!(
        "{who} runs Quorate 0.1.3 or older, which cannot share a cluster with this release; upgrade each such node release by \
         release to 0.1.4 first, or stop them all and start them with this release"
    )
}
