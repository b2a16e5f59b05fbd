//! Which members are fit to lead, and why the others are not.
//!
//! Each node knows this of itself, and the leader asks the others. Handovers, priorities, membership changes, alarms,
//! readiness and the status all read it here.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};

use crate::disk::repair::Repair;
use crate::disk::space::Space;
use crate::site::probe::Probes;
use crate::site::security::Security;
use crate::state::replicated::Shared;
use crate::state::settings::Settings;
use crate::types::member::NodeId;

/// The transport's kind of call for the [`Flaws`] of a member. The response is JSON, which later versions can extend.
pub(crate) const FITNESS_KIND: u32 = 101;
/// The transport's kind of call for the ids of the voters that a member reaches and that would vote, as JSON.
pub(crate) const REACH_KIND: u32 = 103;

/// The fitness of this node, and on a leader that of the other members.
pub(crate) struct Fitness {
    pub(crate) probes: Probes,
    space: Arc<Space>,
    repair: Arc<Repair>,
    security: Security,
    shared: Arc<Shared>,
    marks: Mutex<Flaws>,
    /// The last answer of each member.
    others: Mutex<BTreeMap<NodeId, Flaws>>,
}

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

impl Fitness {
    pub(crate) fn new(
        probes: Probes,
        space: Arc<Space>,
        repair: Arc<Repair>,
        security: Security,
        shared: Arc<Shared>,
    ) -> Self {
        Self { probes, space, repair, security, shared, marks: Mutex::default(), others: Mutex::default() }
    }

    /// Sets or clears a flaw of this node that is not derived here. A leader with a flaw soon hands over.
    pub(crate) fn mark(&self, flaw: Flaw, is_present: bool) {
        lock(&self.marks).set(flaw, is_present);
    }

    /// The present flaws of this node.
    pub(crate) fn own(&self) -> Flaws {
        let mut flaws = lock(&self.marks).clone();
        let hanging = self.probes.hanging();
        let log_hangs = hanging.iter().any(|folder| folder.is_for_votes);
        let derived = [
            (Flaw::LogHangs, log_hangs),
            (Flaw::StateHangs, !log_hangs && !hanging.is_empty()),
            (Flaw::Repairing, self.repair.is_running()),
            (Flaw::CertificateExpired, self.security.has_expired()),
            (Flaw::LogOnly, !self.shared.application.holds_state()),
            (Flaw::StateDamaged, self.shared.damage().is_some()),
            (Flaw::StateHalted, self.shared.is_halted()),
            (Flaw::DiskFull, self.space.is_full()),
        ];
        flaws.0.extend(derived.into_iter().filter_map(|(flaw, is_present)| is_present.then_some(flaw)));
        flaws
    }

    /// What this node tells the leader. Disks often fill up together, and one without room will soon count as full.
    pub(crate) fn told(&self) -> Flaws {
        let mut flaws = self.own();
        flaws.0.extend((!self.space.has_room()).then_some(Flaw::DiskFull));
        flaws
    }

    /// The flaws that another member has told this leader; none until it has answered. Whether it is log-only must not
    /// depend on who leads, so the settings decide that.
    pub(crate) fn of(&self, id: NodeId, settings: &Settings) -> Flaws {
        let mut flaws = lock(&self.others).get(&id).cloned().unwrap_or_default();
        flaws.set(Flaw::LogOnly, settings.of(id).log_only);
        flaws
    }

    /// Notes the answer of a member.
    pub(crate) fn note(&self, id: NodeId, flaws: Flaws) {
        lock(&self.others).insert(id, flaws);
    }

    /// Forgets the answers of all but these members.
    pub(crate) fn retain(&self, is_kept: impl Fn(NodeId) -> bool) {
        lock(&self.others).retain(|id, _| is_kept(*id));
    }
}

impl Flaws {
    pub(crate) fn has(&self, flaw: Flaw) -> bool {
        self.0.contains(&flaw)
    }

    fn set(&mut self, flaw: Flaw, is_present: bool) {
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

fn lock<T>(value: &Mutex<T>) -> MutexGuard<'_, T> {
    value.lock().unwrap_or_else(PoisonError::into_inner)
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
