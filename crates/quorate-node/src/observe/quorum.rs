//! Whether the cluster can commit, and whether it could elect another leader.

use std::collections::BTreeSet;

use quorate::{Instant as _, RaftMetrics};

use crate::inner::Inner;
use crate::observe::explain::{explain, needs};
use crate::peers::fitness::{Flaws, Grade};
use crate::state::quorums::{Quorums, Rule};
use crate::state::raft_types::NodeConfig;
use crate::types::member::NodeId;
use crate::types::status::QuorumStatus;

impl Inner {
    /// The quorums as known to this node. Only the leader knows which voters respond.
    pub(crate) fn quorum_status(&self, metrics: &RaftMetrics<NodeConfig>) -> QuorumStatus {
        let membership = metrics.membership_config.membership();
        let settings = self.shared.members().settings.clone();
        let mut status = QuorumStatus {
            rule: settings.rule,
            needs: membership.rules().map(|rule| needs(&rule)).collect(),
            attributes: settings.members,
            ..QuorumStatus::default()
        };
        if metrics.state.is_leader() {
            let (quorums, silent) = (Quorums::of(membership), self.silent(metrics));
            let is_confirmed = self.confirmed_leader(metrics).is_some();
            status.can_commit = Some(is_confirmed && self.can_commit(&quorums, &silent));
            status.could_elect = Some(self.has_successor(&quorums, &silent));
        }
        status
    }

    /// Whether the voters that respond to this leader and store entries are enough for a commit.
    pub(crate) fn can_commit(&self, quorums: &Quorums, silent: &BTreeSet<NodeId>) -> bool {
        quorums.can_commit(|id| !silent.contains(id) && self.flaws_of(*id).stores())
    }

    /// Whether the voters without this leader and the silent ones could elect another leader.
    pub(crate) fn has_successor(&self, quorums: &Quorums, silent: &BTreeSet<NodeId>) -> bool {
        could_elect(quorums, |id| (id != self.options.id && !silent.contains(&id)).then(|| self.flaws_of(id)))
    }

    /// The members that have not responded to this leader for a while.
    pub(crate) fn silent(&self, metrics: &RaftMetrics<NodeConfig>) -> BTreeSet<NodeId> {
        let patience = self.options.election_max.saturating_mul(2);
        let is_silent = |id: NodeId, acked: Option<std::time::Duration>| {
            // A new leader or a new member may not have heard from the other yet.
            id != self.options.id && acked.unwrap_or_else(|| self.awaited(id)) > patience
        };
        let heartbeats = metrics.heartbeat.iter().flatten();
        let heard = heartbeats.map(|(id, acked)| (*id, acked.as_ref().map(|acked| acked.elapsed())));
        heard.filter(|(id, age)| is_silent(*id, *age)).map(|(id, _)| id).collect()
    }

    /// Says in words which losses the present voters survive. Takes some time with many voters.
    pub(crate) fn explain_quorum(&self) -> Vec<String> {
        let members = self.shared.members();
        let (settings, voters) = (&members.settings, members.membership.voter_ids().collect());
        let rules: Vec<Rule> = members.membership.membership().rules().collect();
        let is_unfinished = rules.last().is_some_and(|rule| settings.rule_for(&voters).as_ref() != Ok(rule));
        let mut lines = explain(rules, |id| settings.of(id).zone);
        if is_unfinished {
            lines.push(format!(
                "The quorum rule {} was set, but is not in force yet. If that takes long, an alarm of the leader says why.",
                settings.rule
            ));
        }
        lines
    }
}

/// Whether enough voters would vote, and one of them could lead. `flaws_of` returns `None` for a voter that is missing.
pub(super) fn could_elect(quorums: &Quorums, flaws_of: impl Fn(NodeId) -> Option<Flaws>) -> bool {
    let voting = |id: NodeId| flaws_of(id).filter(Flaws::votes);
    quorums.can_elect(|id| voting(*id).is_some())
        && quorums.voters().into_iter().filter_map(voting).any(|flaws| flaws.grade() > Grade::Unable)
}
