//! What the attributes and flaws of members mean to the Raft library: who should lead, and who holds no state.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate::membership::Standing;
use quorate::raft::Held;
use tokio::time::timeout;

use crate::inner::Inner;
use crate::peers::fitness::{Fitness, Flaw, Flaws, Grade};
use crate::peers::messages::{Call, Request, Response};
use crate::state::apply::Raft;
use crate::state::command::{decode, encode};
use crate::state::replicated::Shared;
use crate::state::settings::Settings;
use crate::types::member::NodeId;

/// Interval at which changes of attributes take effect, and at which a log-only node asks what it may purge.
const INTERVAL: Duration = Duration::from_millis(500);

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

/// Tells the library the standings of all members. This node knows itself whether it is log-only, also before the cluster does.
fn tell(raft: &Raft, shared: &Shared, fitness: &Fitness) {
    let known = shared.members();
    let ids = known.membership.nodes().map(|(id, _)| id).chain(known.settings.members.keys());
    let mut members: BTreeMap<NodeId, Flaws> =
        ids.map(|id| (*id, fitness.of(*id, &known.settings))).collect();
    let mut own = fitness.own();
    if raft.is_leader() && !own.has(Flaw::LogOnly) {
        // `Inner::hand_over` decides for an unfit leader: it knows whether the others can do without it.
        own = Flaws::default();
    }
    members.insert(*raft.node_id(), own);
    raft.runtime_config().standings(standings(&known.settings, &members));
}

/// Starts the library. It must know before whether this node is log-only.
pub(crate) fn run_raft(raft: &Raft, shared: &Shared, fitness: &Fitness) {
    tell(raft, shared, fitness);
    raft.run();
}

impl Inner {
    /// Whether this node holds no state.
    pub(crate) fn is_log_only(&self) -> bool {
        !self.shared.application.holds_state()
    }

    /// Tells the library the present attributes and flaws of all members.
    pub(crate) fn tell_standings(&self) {
        tell(&self.raft, &self.shared, &self.fitness);
    }

    /// Keeps the library informed, until the node stops.
    pub(crate) async fn keep_standings(&self) {
        while timeout(INTERVAL, self.stopping()).await.is_err() {
            self.tell_standings();
            if self.is_log_only() {
                self.ask_what_is_held().await;
            }
        }
    }

    /// Asks the leader which entries all members with a state hold. Until then, this node keeps them in its log.
    async fn ask_what_is_held(&self) {
        let Some((id, member)) = self.known_leader().filter(|(id, _)| *id != self.options.id) else { return };
        let within = self.options.election_max;
        let Ok(question) = encode(&Call { within, request: Request::Held }) else { return };
        let Ok(answer) = self.call(id, &member, question, within).await else { return };
        if let Ok(Response::Held { vote, end }) = decode(&answer) {
            self.raft.note_held(&Held { vote, end });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::attributes::AttributesChange;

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
