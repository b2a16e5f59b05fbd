//! Health conditions: the reasons why a member should not lead, and whether it can still store entries and vote.
//!
//! Members of different versions exchange them as JSON, so the names of the variants are fixed.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

/// A reason why a member should not lead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum HealthCondition {
    Stopping,
    /// Neither votes nor entries become durable.
    LogHangs,
    /// Only the disk of the state or of the snapshots hangs.
    StateHangs,
    Repairing,
    LogOnly,
    /// Its connections work, but it gets no new ones.
    CertificateExpired,
    StateDamaged,
    /// It applies nothing until its damaged state is replaced.
    StateHalted,
    DiskFull,
    /// A majority has computed something else. As the leader, it would respond to writes and send snapshots.
    Diverged,
    /// It has computed something else than before its restart.
    ReplayMismatch,
    /// Its link with the leader is broken. Either end may be at fault, so the member reports this only to that leader.
    BrokenLink,
    /// Committed entries wait, and its state applies none.
    ApplyStalls,
    /// Its states must not grow. That holds under any leader, so it is no reason to transfer leadership.
    MemoryFull,
    /// The same for its idempotency keys. Only reported from cluster version 6 on.
    KeysFull,
    /// It would lose the election after a transfer. It leads well enough once it is elected, so it need not give leadership away.
    SlowVotes,
    /// It is about to be removed, and waits for its clients to leave. Unlike a member that is stopping, it still counts as a voter.
    Leaving,
    /// A reason of another release.
    #[serde(other)]
    Other,
}

/// All health conditions of a member. A healthy one has none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HealthConditions(BTreeSet<HealthCondition>);

/// How well a member would lead. The greatest is the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HealthGrade {
    /// It could serve no request.
    Unable,
    /// It is better than no leader.
    Impaired,
    Healthy,
}

impl HealthConditions {
    pub(crate) fn has(&self, condition: HealthCondition) -> bool {
        self.0.contains(&condition)
    }

    pub(crate) fn set(&mut self, condition: HealthCondition, is_present: bool) {
        match is_present {
            true => self.0.insert(condition),
            false => self.0.remove(&condition),
        };
    }

    pub(crate) fn grade(&self) -> HealthGrade {
        let grade = |condition: &HealthCondition| match condition {
            HealthCondition::Stopping
            | HealthCondition::Leaving
            | HealthCondition::LogHangs
            | HealthCondition::StateHangs
            | HealthCondition::StateHalted
            | HealthCondition::ApplyStalls
            | HealthCondition::Repairing
            | HealthCondition::LogOnly => HealthGrade::Unable,
            HealthCondition::CertificateExpired
            | HealthCondition::StateDamaged
            | HealthCondition::DiskFull
            | HealthCondition::Diverged
            | HealthCondition::ReplayMismatch
            | HealthCondition::BrokenLink
            | HealthCondition::Other => HealthGrade::Impaired,
            HealthCondition::MemoryFull | HealthCondition::KeysFull | HealthCondition::SlowVotes => {
                HealthGrade::Healthy
            }
        };
        self.0.iter().map(grade).min().unwrap_or(HealthGrade::Healthy)
    }

    /// Whether the member is about to stop, or to be removed. It then declines leadership.
    pub(crate) fn is_departing(&self) -> bool {
        self.has(HealthCondition::Stopping) || self.has(HealthCondition::Leaving)
    }

    /// Whether the member acknowledges entries.
    pub(crate) fn stores(&self) -> bool {
        !self.has(HealthCondition::LogHangs)
    }

    /// Whether the state of the member applies no entries.
    pub(crate) fn stands_still(&self) -> bool {
        self.has(HealthCondition::ApplyStalls) || self.has(HealthCondition::StateHalted)
    }

    /// Whether the member could bring a follower up to date that needs a snapshot.
    pub(crate) fn sends_snapshots(&self) -> bool {
        let obstacles = [HealthCondition::StateDamaged, HealthCondition::StateHangs];
        !self.stands_still() && !obstacles.into_iter().any(|condition| self.has(condition))
    }

    /// Whether the member could catch up by a snapshot.
    pub(crate) fn installs_snapshots(&self) -> bool {
        !self.has(HealthCondition::ApplyStalls) && !self.has(HealthCondition::StateHangs)
    }

    /// Whether the next leader can count on the vote of the member. That leader may need new connections.
    pub(crate) fn votes(&self) -> bool {
        let is_absent =
            [HealthCondition::Stopping, HealthCondition::Repairing, HealthCondition::CertificateExpired]
                .map(|condition| self.has(condition));
        self.stores() && !is_absent.contains(&true)
    }
}

impl FromIterator<HealthCondition> for HealthConditions {
    fn from_iter<I: IntoIterator<Item = HealthCondition>>(conditions: I) -> Self {
        Self(conditions.into_iter().collect())
    }
}

impl fmt::Display for HealthConditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |condition: &HealthCondition| match condition {
            HealthCondition::Stopping => "it is stopping",
            HealthCondition::Leaving => "it is being removed",
            HealthCondition::LogHangs => "the disk of its log hangs",
            HealthCondition::StateHangs => "the disk of its state or snapshots hangs",
            HealthCondition::Repairing => "it is fetching its data again",
            HealthCondition::LogOnly => "it only stores the log",
            HealthCondition::CertificateExpired => "its certificate has expired",
            HealthCondition::StateDamaged => "its state is damaged",
            HealthCondition::StateHalted => "it applies no commands",
            HealthCondition::ApplyStalls => "its state stands still",
            HealthCondition::DiskFull => "its disk is full",
            HealthCondition::MemoryFull => "its memory is full",
            HealthCondition::KeysFull => "its memory for idempotency keys is full",
            HealthCondition::SlowVotes => "its disk is slow",
            HealthCondition::Diverged => "its state differs from that of the majority",
            HealthCondition::ReplayMismatch => "its state differs from its own past",
            HealthCondition::BrokenLink => "its link with the leader is broken",
            HealthCondition::Other => "see its alarms",
        };
        f.write_str(&self.0.iter().map(text).collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_have_fixed_names_and_unknown_ones_impair() {
        let read = |json: &str| serde_json::from_str::<HealthConditions>(json).unwrap();
        let all = r#"["stopping","log_hangs","state_hangs","repairing","log_only","certificate_expired","state_damaged","state_halted","disk_full"]"#;
        assert_eq!(serde_json::to_string(&read(all)).unwrap(), all);
        let grades = ["[]", r#"["of_a_later_version"]"#, all].map(|json| read(json).grade());
        assert_eq!(grades, [HealthGrade::Healthy, HealthGrade::Impaired, HealthGrade::Unable]);
    }
}
