//! Alarms: what an operator has to know about a node.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use quorate::rt::nonpoison::Mutex;
use serde::{Deserialize, Serialize};

/// A condition that an operator should look at. The alarm clears when its cause is gone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Alarm {
    /// What kind of condition it is. The metric `quorate_alarm` has a series for each.
    pub kind: AlarmKind,
    /// What is wrong, and what to do.
    pub text: String,
    /// Whether a survey of the members and their groups shows the same cause and remedy, so that a summary may omit this alarm.
    ///
    /// Only [`AlarmKind::SilentMember`] and [`AlarmKind::IllGroups`] set it, and not for a rare cause with another remedy, such as an
    /// expired certificate.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_shown_by_survey: bool,
}

impl Alarm {
    pub(crate) fn new(kind: AlarmKind, text: String) -> Self {
        Self { kind, text, is_shown_by_survey: false }
    }
}

/// The kind of an [`Alarm`]. Written as in `no_leader`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AlarmKind {
    /// This node has no contact with a leader.
    NoLeader,
    /// This node leads, but too few voters respond, or too few acknowledge entries.
    LostMajority,
    /// If the leader fails, no other node can be elected.
    NoSuccessor,
    /// A member does not respond to the leader, or is refused because its release of Quorate is too old.
    SilentMember,
    /// A disk is full: this node's, or those of so many voters that nothing can be committed.
    NoSpace,
    /// The data of this node was damaged. It does not vote until it has fetched it from the others.
    Repairing,
    /// The last snapshot of this node failed, or a trial shows that the next one will, so its log grows. Or it cannot send or receive one,
    /// so a member cannot catch up.
    SnapshotFailed,
    /// A certificate of this node expires soon or has expired, new ones cannot be used, or a revocation list has expired.
    Certificate,
    /// The clock of a member runs faster or slower than the leader's, or its date differs from that of the other voters.
    ClockDrift,
    /// The members run different versions of the application.
    MixedVersions,
    /// A membership change is in progress, a new quorum rule is not in force yet, or the promotion of this node is refused.
    MembershipChange,
    /// A scheduled backup failed, or is overdue.
    Backup,
    /// A node of another cluster answers at the address of a member, or at an address that a restored node was told to join.
    OtherCluster,
    /// A sync on a disk of this node takes seconds. The node is not ready, and transfers leadership.
    DiskHangs,
    /// A part of the state on disk of this node cannot be read. The node fetches the state from another member, if one has it.
    DamagedState,
    /// A replica of one of the node's [many groups](crate::fleet) has been unhealthy for five to ten seconds. The leader of the catalog
    /// raises it for all groups of the cluster, also for those without a running replica.
    IllGroups,
    /// More than 70 % of a [limit](crate::Node::watch_limit) that all clients share is used. Or new idempotency keys arrive so fast that they
    /// will use that much of their memory within their retention.
    NearLimit,
    /// This node has [computed something else](crate::docs::divergence) from the log than other members, or than before its restart.
    Diverged,
    /// Heartbeats pass between the leader and a member, but large packets do not, or one of the two cannot connect to the other.
    /// During an upgrade, it can also be a link with a member that must read the commands of this node first.
    BrokenLink,
    /// Syncs on a disk of this node take half a second or more. The node works, but writes and elections are slow.
    SlowDisk,
    /// The state of this node has applied none of its committed entries for five election timeouts. The node transfers leadership.
    ApplyStalls,
    /// A member responds to the leader, but lacks entries that are 60 election timeouts old, and does not gain on the writes.
    FallsBehind,
    /// The states of this node have reached their share of its [memory](crate::Builder::memory_bytes_max). Commands that add data are refused.
    NoMemory,
    /// An index or a rewrite of `quorate-tables` waits for an upgrade, or is not complete yet. The leader raises it, with the progress.
    /// A node also raises it while it checks its new program against the stored rows.
    Migration,
    /// An index or a rewrite of `quorate-tables` cannot be completed. The alarm names the rows to correct.
    MigrationFailed,
    /// This node was restored with its [timers held](crate::recovery::hold_timers).
    TimersHeld,
    /// A condition that the application checks and no other kind fits, or a kind that this version does not know.
    #[serde(other)]
    Other,
}

impl AlarmKind {
    /// All kinds.
    pub(crate) const ALL: [Self; 27] = [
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
        Self::NearLimit,
        Self::Diverged,
        Self::BrokenLink,
        Self::SlowDisk,
        Self::ApplyStalls,
        Self::FallsBehind,
        Self::NoMemory,
        Self::Migration,
        Self::MigrationFailed,
        Self::TimersHeld,
        Self::Other,
    ];
}

/// Returns an alarm while its condition holds.
type Check = Arc<dyn Fn() -> Option<Alarm> + Send + Sync>;

/// Share of a limit above which there is an alarm, in percent.
pub(crate) const NEAR_LIMIT_PERCENT: u128 = 70;

/// How much of a limit is used.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LimitUsage {
    pub(crate) name: &'static str,
    pub(crate) advice: &'static str,
    pub(crate) used: usize,
    pub(crate) max: usize,
}

type Gauge = Arc<dyn Fn() -> LimitUsage + Send + Sync>;

/// The conditions and the limits that the application checks. The checks run outside these locks, so a slow one blocks no
/// other caller.
#[derive(Default)]
pub(crate) struct AlarmChecks {
    conditions: Mutex<Vec<Check>>,
    /// By their names, so that a server which is opened again replaces its own.
    limits: Mutex<BTreeMap<&'static str, Gauge>>,
}

impl AlarmChecks {
    pub(crate) fn add(&self, check: Check) {
        self.conditions.lock().push(check);
    }

    pub(crate) fn add_limit(&self, name: &'static str, gauge: Gauge) {
        self.limits.lock().insert(name, gauge);
    }

    pub(crate) fn alarms(&self) -> Vec<Alarm> {
        let checks = self.conditions.lock().clone();
        checks.into_iter().filter_map(|check| check()).collect()
    }

    pub(crate) fn limits(&self) -> Vec<LimitUsage> {
        let gauges = self.limits.lock().clone();
        gauges.into_values().map(|gauge| gauge()).collect()
    }
}

impl LimitUsage {
    pub(crate) fn new(name: &'static str, advice: &'static str, used: u64, max: u64) -> Self {
        let [used, max] = [used, max].map(|amount| amount.try_into().unwrap_or(usize::MAX));
        Self { name, advice, used, max }
    }

    /// The alarm, if usage exceeds `NEAR_LIMIT_PERCENT` of the limit.
    pub(crate) fn alarm(self) -> Option<Alarm> {
        let Self { name, advice, used, max } = self;
        (used as u128 * 100 > max as u128 * NEAR_LIMIT_PERCENT).then(|| {
            let text = format!(
                "more than {NEAR_LIMIT_PERCENT} % of the limit of {max} for `{name}` is used: {advice}"
            );
            Alarm::new(AlarmKind::NearLimit, text)
        })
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
