//! What the attributes and flaws of members mean to the Raft library: who should lead, and who holds no state.

use std::collections::BTreeMap;

use quorate::membership::VoterAttributes;

use crate::api::member::NodeId;
use crate::cluster::eligibility::{Eligibility, Grade, HealthCondition, HealthConditions};
use crate::state::settings::ClusterSettings;

/// The standings of these members. If any is unfit, those rank below all others, whatever their priority.
fn standings(
    settings: &ClusterSettings,
    members: &BTreeMap<NodeId, HealthConditions>,
) -> Vec<(NodeId, VoterAttributes)> {
    let is_unfit = |conditions: &HealthConditions| {
        conditions.grade() < Grade::Fit && !conditions.has(HealthCondition::LogOnly)
    };
    let fit_min = if members.values().any(is_unfit) { 2 } else { 0 };
    let standing = |(id, conditions): (&NodeId, &HealthConditions)| {
        let priority = match conditions.grade() {
            Grade::Unable => 0,
            Grade::Impaired => 1,
            Grade::Fit => u32::from(settings.of(*id).priority).saturating_add(fit_min),
        };
        (*id, VoterAttributes { log_only: conditions.has(HealthCondition::LogOnly), priority })
    };
    members.iter().map(standing).collect()
}

impl Eligibility {
    /// Tells the library the standings of all members. This node knows itself whether it is log-only, also before the cluster does.
    pub(crate) fn tell_standings(&self) {
        let (known, raft) = (self.local.state().members(), self.local.raft());
        let ids = known.membership.nodes().map(|(id, _)| id).chain(known.settings.members.keys());
        let mut members: BTreeMap<NodeId, HealthConditions> =
            ids.map(|id| (*id, self.of(*id, &known.settings))).collect();
        let mut own = self.own();
        if raft.is_leader() && !own.has(HealthCondition::LogOnly) {
            // `HandOver` decides for an unfit leader: it knows whether the others can do without it.
            own = HealthConditions::default();
        }
        members.insert(self.local.id(), own);
        raft.runtime_config().voter_attributes(standings(&known.settings, &members));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::attributes::AttributesChange;

    #[test]
    fn a_preferred_member_ranks_last_while_it_is_unfit() {
        let preferred = AttributesChange { priority: Some(2), ..AttributesChange::default() };
        let settings =
            ClusterSettings::default().with(1, preferred.applied_to(ClusterSettings::default().of(1)));
        let ranks = |condition: Option<HealthCondition>| {
            let members = [(1, condition), (2, None), (3, Some(HealthCondition::LogOnly))];
            let members = members.map(|(id, condition)| (id, condition.into_iter().collect())).into();
            let all = standings(&settings, &members).into_iter();
            all.map(|(_, standing)| (standing.log_only, standing.priority)).collect::<Vec<_>>()
        };
        assert_eq!(ranks(None), [(false, 2), (false, 0), (true, 0)]);
        assert_eq!(ranks(Some(HealthCondition::DiskFull)), [(false, 1), (false, 2), (true, 0)]);
        assert_eq!(ranks(Some(HealthCondition::LogHangs)), [(false, 0), (false, 2), (true, 0)]);
    }
}
