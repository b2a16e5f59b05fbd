//! The reasons why a member should not lead, and what follows from each.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

/// A reason why a member should not lead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Flaw {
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
    /// A reason of a later version.
    #[serde(other)]
    Other,
}

/// All flaws of a member. A fit one has none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Flaws(BTreeSet<Flaw>);

/// How well a member would lead. The greatest is the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Grade {
    /// It would serve nothing.
    Unable,
    /// It is better than no leader.
    Impaired,
    Fit,
}

impl Flaws {
    pub(crate) fn has(&self, flaw: Flaw) -> bool {
        self.0.contains(&flaw)
    }

    pub(super) fn set(&mut self, flaw: Flaw, is_present: bool) {
        match is_present {
            true => self.0.insert(flaw),
            false => self.0.remove(&flaw),
        };
    }

    pub(crate) fn grade(&self) -> Grade {
        let grade = |flaw: &Flaw| match flaw {
            Flaw::Stopping
            | Flaw::LogHangs
            | Flaw::StateHangs
            | Flaw::StateHalted
            | Flaw::Repairing
            | Flaw::LogOnly => Grade::Unable,
            Flaw::CertificateExpired | Flaw::StateDamaged | Flaw::DiskFull | Flaw::Other => Grade::Impaired,
        };
        self.0.iter().map(grade).min().unwrap_or(Grade::Fit)
    }

    /// Whether the member acknowledges entries.
    pub(crate) fn stores(&self) -> bool {
        !self.has(Flaw::LogHangs)
    }

    /// Whether the next leader can count on the vote of the member. That leader may need new connections.
    pub(crate) fn votes(&self) -> bool {
        let is_absent =
            [Flaw::Stopping, Flaw::Repairing, Flaw::CertificateExpired].map(|flaw| self.has(flaw));
        self.stores() && !is_absent.contains(&true)
    }
}

impl FromIterator<Flaw> for Flaws {
    fn from_iter<I: IntoIterator<Item = Flaw>>(flaws: I) -> Self {
        Self(flaws.into_iter().collect())
    }
}

impl fmt::Display for Flaws {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |flaw: &Flaw| match flaw {
            Flaw::Stopping => "it is stopping",
            Flaw::LogHangs => "the disk of its log hangs",
            Flaw::StateHangs => "the disk of its state or snapshots hangs",
            Flaw::Repairing => "it is fetching its data again",
            Flaw::LogOnly => "it only stores the log",
            Flaw::CertificateExpired => "its certificate has expired",
            Flaw::StateDamaged => "its state is damaged",
            Flaw::StateHalted => "it applies no commands",
            Flaw::DiskFull => "its disk is full",
            Flaw::Other => "see its alarms",
        };
        f.write_str(&self.0.iter().map(text).collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flaws_have_fixed_names_and_later_ones_impair() {
        let read = |json: &str| serde_json::from_str::<Flaws>(json).unwrap();
        let all = r#"["stopping","log_hangs","state_hangs","repairing","log_only","certificate_expired","state_damaged","state_halted","disk_full"]"#;
        assert_eq!(serde_json::to_string(&read(all)).unwrap(), all);
        let grades = ["[]", r#"["of_a_later_version"]"#, all].map(|json| read(json).grade());
        assert_eq!(grades, [Grade::Fit, Grade::Impaired, Grade::Unable]);
    }
}
