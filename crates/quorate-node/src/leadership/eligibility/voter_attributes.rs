//! Translates the operator's attributes and the members' health into the library's [`VoterAttributes`]: an election priority, and
//! whether a voter is log-only. A leader with a state counts itself as healthy here.

use std::collections::BTreeMap;

use quorate::membership::VoterAttributes;

use crate::api::member::NodeId;
use crate::cluster::health::HealthCondition;
use crate::cluster::health::HealthConditions;
use crate::cluster::health::HealthGrade;
use crate::leadership::eligibility::Eligibility;
use crate::state::records::settings::ClusterSettings;

/// The voter attributes of these members. Unhealthy members rank below all healthy ones, regardless of the configured priority.
/// Otherwise a preferred voter with a full disk would give leadership away, and the library would transfer it straight back.
fn voter_attributes(
    settings: &ClusterSettings,
    members: &BTreeMap<NodeId, HealthConditions>,
) -> Vec<(NodeId, VoterAttributes)> {
    let is_unhealthy = |conditions: &HealthConditions| {
        conditions.grade() < HealthGrade::Healthy && !conditions.has(HealthCondition::LogOnly)
    };
    let healthy_min = if members.values().any(is_unhealthy) { 2 } else { 0 };
    let attributes = |(id, conditions): (&NodeId, &HealthConditions)| {
        let priority = match conditions.grade() {
            HealthGrade::Unable => 0,
            HealthGrade::Impaired => 1,
            HealthGrade::Healthy if conditions.has(HealthCondition::SlowVotes) => healthy_min,
            HealthGrade::Healthy => u32::from(settings.of(*id).priority).saturating_add(healthy_min),
        };
        (*id, VoterAttributes { log_only: conditions.has(HealthCondition::LogOnly), priority })
    };
    members.iter().map(attributes).collect()
}

impl Eligibility {
    /// Passes the attributes of all members to the library. This node knows whether it is log-only before the settings say so.
    pub(crate) fn update_voter_attributes(&self) {
        let (known, raft) = (self.local.state().members(), self.local.raft());
        let ids = known.membership.nodes().map(|(id, _)| id).chain(known.settings.members.keys());
        let mut members: BTreeMap<NodeId, HealthConditions> =
            ids.map(|id| (*id, self.of(*id, &known.settings))).collect();
        let mut own = self.own();
        if raft.is_leader() && !own.has(HealthCondition::LogOnly) {
            // `LeadershipTransfer` decides for an unhealthy leader, because it first checks that the others can elect a successor.
            own = HealthConditions::default();
            // A preferred voter must first show that it reaches a quorum.
            let (priority, could_win) = (|id| known.settings.of(id).priority, self.could_win.lock());
            for (id, conditions) in
                members.iter_mut().filter(|(id, _)| priority(**id) > priority(self.local.id()))
            {
                conditions.set(HealthCondition::CannotWin, could_win.get(id) != Some(&true));
            }
        }
        members.insert(self.local.id(), own);
        raft.runtime_config().voter_attributes(voter_attributes(&known.settings, &members));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::attributes::AttributesChange;

    #[test]
    fn a_preferred_member_ranks_last_while_it_is_unhealthy() {
        let preferred = AttributesChange { priority: Some(2), ..AttributesChange::default() };
        let settings =
            ClusterSettings::default().with(1, preferred.applied_to(ClusterSettings::default().of(1)));
        let ranks = |condition: Option<HealthCondition>| {
            let members = [(1, condition), (2, None), (3, Some(HealthCondition::LogOnly))];
            let members = members.map(|(id, condition)| (id, condition.into_iter().collect())).into();
            let all = voter_attributes(&settings, &members).into_iter();
            all.map(|(_, attributes)| (attributes.log_only, attributes.priority)).collect::<Vec<_>>()
        };
        assert_eq!(ranks(None), [(false, 2), (false, 0), (true, 0)]);
        assert_eq!(ranks(Some(HealthCondition::SlowVotes)), [(false, 0), (false, 0), (true, 0)]);
        assert_eq!(ranks(Some(HealthCondition::DiskFull)), [(false, 1), (false, 2), (true, 0)]);
        assert_eq!(ranks(Some(HealthCondition::LogHangs)), [(false, 0), (false, 2), (true, 0)]);
    }
}
