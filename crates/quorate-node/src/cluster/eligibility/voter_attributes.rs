//! What the attributes and flaws of members mean to the Raft library: who should lead, and who holds no state.

use std::collections::BTreeMap;

use quorate::membership::Standing;

use crate::api::member::NodeId;
use crate::cluster::eligibility::{Fitness, Flaw, Flaws, Grade};
use crate::state::settings::Settings;

/// The standings of these members. If any is unfit, those rank below all others, whatever their priority.
fn standings(settings: &Settings, members: &BTreeMap<NodeId, Flaws>) -> Vec<(NodeId, Standing)> {
    let is_unfit = |flaws: &Flaws| flaws.grade() < Grade::Fit && !flaws.has(Flaw::LogOnly);
    let fit_min = if members.values().any(is_unfit) { 2 } else { 0 };
    let standing = |(id, flaws): (&NodeId, &Flaws)| {
        let priority = match flaws.grade() {
            Grade::Unable => 0,
            Grade::Impaired => 1,
            Grade::Fit => u32::from(settings.of(*id).priority).saturating_add(fit_min),
        };
        (*id, Standing { log_only: flaws.has(Flaw::LogOnly), priority })
    };
    members.iter().map(standing).collect()
}

impl Fitness {
    /// Tells the library the standings of all members. This node knows itself whether it is log-only, also before the cluster does.
    pub(crate) fn tell_standings(&self) {
        let (known, raft) = (self.replica.state().members(), self.replica.raft());
        let ids = known.membership.nodes().map(|(id, _)| id).chain(known.settings.members.keys());
        let mut members: BTreeMap<NodeId, Flaws> =
            ids.map(|id| (*id, self.of(*id, &known.settings))).collect();
        let mut own = self.own();
        if raft.is_leader() && !own.has(Flaw::LogOnly) {
            // `HandOver` decides for an unfit leader: it knows whether the others can do without it.
            own = Flaws::default();
        }
        members.insert(self.replica.id(), own);
        raft.runtime_config().standings(standings(&known.settings, &members));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::attributes::AttributesChange;

    #[test]
    fn a_preferred_member_ranks_last_while_it_is_unfit() {
        let preferred = AttributesChange { priority: Some(2), ..AttributesChange::default() };
        let settings = Settings::default().with(1, preferred.applied_to(Settings::default().of(1)));
        let ranks = |flaw: Option<Flaw>| {
            let members = [(1, flaw), (2, None), (3, Some(Flaw::LogOnly))];
            let members = members.map(|(id, flaw)| (id, flaw.into_iter().collect())).into();
            let all = standings(&settings, &members).into_iter();
            all.map(|(_, standing)| (standing.log_only, standing.priority)).collect::<Vec<_>>()
        };
        assert_eq!(ranks(None), [(false, 2), (false, 0), (true, 0)]);
        assert_eq!(ranks(Some(Flaw::DiskFull)), [(false, 1), (false, 2), (true, 0)]);
        assert_eq!(ranks(Some(Flaw::LogHangs)), [(false, 0), (false, 2), (true, 0)]);
    }
}
