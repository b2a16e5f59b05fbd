//! Alarms: what an operator has to know about a node.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize};

/// A condition that an operator should look at. It ends with its cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alarm {
    /// What kind of condition it is. The metric `quorate_alarm` has a series for each.
    pub kind: AlarmKind,
    /// What is wrong, and what to do.
    pub text: String,
}

/// The kind of an [`Alarm`]. Written as in `no_leader`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AlarmKind {
    /// This node has no contact with a leader.
    NoLeader,
    /// This node leads, but too few voters respond, or the disks of too many hang.
    LostMajority,
    /// If the leader fails, no other node can be elected.
    NoSuccessor,
    /// A member does not respond to the leader.
    SilentMember,
    /// A disk is full: this node's, or those of so many voters that nothing can be committed.
    NoSpace,
    /// The data of this node was damaged. It does not vote until it has fetched it from the others.
    Repairing,
    /// The last snapshot of this node failed, so its log grows. Or it cannot send or receive one, so a member cannot catch up.
    SnapshotFailed,
    /// A certificate of this node expires soon or has expired, new ones cannot be used, or a revocation list has expired.
    Certificate,
    /// The clock of a member runs faster or slower than the leader's, or differs from the cluster's [time](crate::Time).
    ClockDrift,
    /// The members run different versions of the application.
    MixedVersions,
    /// A membership change is in progress, a new quorum rule is not in force yet, or the promotion of this node is refused.
    MembershipChange,
    /// A scheduled backup failed, or is overdue.
    Backup,
    /// A node of another cluster answers at the address of a member.
    OtherCluster,
    /// A sync on a disk of this node takes seconds. The node is not ready, and hands leadership over.
    DiskHangs,
    /// A part of the state on disk of this node cannot be read. The node fetches the state from another member, if one has it.
    DamagedState,
    /// A replica of one of the node's [many groups](crate::fleet) has been ill for five to ten seconds. The leader of the catalog
    /// raises it for all groups of the cluster, also for those without a running replica.
    IllGroups,
    /// A condition that the application checks and no other kind fits, or a kind that this version does not know.
    #[serde(other)]
    Other,
}

impl AlarmKind {
    /// All kinds.
    pub(crate) const ALL: [Self; 17] = [
        Self::NoLeader,
        Self::LostMajority,
        Self::NoSuccessor,
        Self::SilentMember,
        Self::NoSpace,
        Self::Repairing,
        Self::SnapshotFailed,
        Self::Certificate,
        Self::ClockDrift,
        Self::MixedVersions,
        Self::MembershipChange,
        Self::Backup,
        Self::OtherCluster,
        Self::DiskHangs,
        Self::DamagedState,
        Self::IllGroups,
        Self::Other,
    ];
}

/// Returns the text of an alarm while its condition holds.
type Check = Arc<dyn Fn() -> Option<String> + Send + Sync>;

/// The conditions that the application checks.
#[derive(Default)]
pub(crate) struct Checks(Mutex<Vec<(AlarmKind, Check)>>);

impl Checks {
    pub(crate) fn add(&self, kind: AlarmKind, check: Check) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push((kind, check));
    }

    pub(crate) fn alarms(&self) -> Vec<Alarm> {
        // Code of the application never runs under a lock.
        let checks = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        checks.into_iter().filter_map(|(kind, check)| Some(Alarm { kind, text: check()? })).collect()
    }
}

impl fmt::Display for AlarmKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for Alarm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kind_has_one_name_everywhere() {
        for kind in AlarmKind::ALL {
            let json = serde_json::to_string(&kind).unwrap();
            assert_eq!(json, format!("\"{kind}\""));
            assert_eq!(serde_json::from_str::<AlarmKind>(&json).unwrap(), kind);
        }
        assert_eq!(serde_json::from_str::<AlarmKind>("\"of_a_later_version\"").unwrap(), AlarmKind::Other);
    }
}
