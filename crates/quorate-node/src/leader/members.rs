//! The members as the leader sees them: who they are, and how far each has come.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate::{Instant as _, RaftMetrics};

use crate::inner::Inner;
use crate::leader::plan::View;
use crate::state::quorums::{Quorums, Rule};
use crate::state::raft_types::{NodeConfig, Vote};
use crate::types::member::NodeId;
use crate::types::status::{MemberKind, MemberStatus, Members};

impl Inner {
    /// The membership as known to this node. Only the leader knows the progress.
    pub(crate) fn members(&self) -> Members {
        let metrics = self.metrics();
        let membership = &metrics.membership_config;
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        let progress = Progress::of(&metrics, self.options.id);
        let leader = self.confirmed_leader(&metrics);
        // Without a quorum, another leader may have changed the logs since.
        let is_leading = leader == Some(self.options.id);
        let lag = |id: &NodeId| {
            let has_responded = progress.contact.contains_key(id);
            let known = progress.lag.get(id).copied();
            known.or_else(|| self.lag_without_match(&metrics, *id, has_responded))
        };
        let members = membership.nodes().map(|(id, member)| MemberStatus {
            id: *id,
            member: member.clone(),
            kind: if voters.contains(id) { MemberKind::Voter } else { MemberKind::Learner },
            leader: leader == Some(*id),
            matched: progress.matched.get(id).copied().filter(|_| is_leading),
            lag: lag(id).filter(|_| is_leading),
            last_contact_ms: progress
                .contact
                .get(id)
                .map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
        });
        Members {
            from: self.options.id,
            index: membership.log_id().as_ref().map(|log_id| log_id.index),
            joint: membership.get_joint_config().len() > 1,
            members: members.collect(),
            tombstones: self.shared.members().tombstones.values().cloned().collect(),
        }
    }

    pub(crate) fn view(&self, metrics: &RaftMetrics<NodeConfig>) -> View {
        // Metrics are published with a delay. The membership that is applied here may be newer.
        let members = self.shared.members();
        let published = &metrics.membership_config;
        let newest =
            if published.log_id() > members.membership.log_id() { published } else { &members.membership };
        let unfinished =
            newest.log_id() != members.membership.log_id() || newest.get_joint_config().len() > 1;
        let progress = Progress::of(metrics, self.options.id);
        let recent = progress.contact.iter().filter(|(_, age)| **age < self.options.election_max);
        let recent = recent.filter(|(id, _)| self.flaws_of(**id).stores());
        View {
            rule: newest.membership().rules().last().unwrap_or_else(|| Rule::Majority(BTreeSet::new())),
            nodes: newest.nodes().map(|(id, member)| (*id, member.clone())).collect(),
            tombstones: members.tombstones.clone(),
            settings: members.settings.clone(),
            in_progress: unfinished.then(|| newest.log_id().as_ref().map(|log_id| log_id.index)),
            live: recent.map(|(id, _)| *id).chain([self.options.id]).collect(),
            lag: progress.lag,
            lag_max: self.options.learner_lag_max,
        }
    }

    /// On a leader: its vote, and the end of the entries that a quorum holds durably, of voters with a state alone.
    pub(crate) fn held_by_quorum(&self) -> Option<(Vote, u64)> {
        let (metrics, members) = (self.metrics(), self.shared.members());
        let matched = Progress::of(&metrics, self.options.id).matched;
        let end = |id: &NodeId| {
            let last = matched.get(id).filter(|_| !members.settings.of(*id).log_only);
            last.map_or(0, |last| last.saturating_add(1))
        };
        // A successor may continue with the committed membership.
        let memberships = [metrics.membership_config.membership(), members.membership.membership()];
        let quorums = Quorums::with(memberships.into_iter().flat_map(|membership| membership.rules()));
        metrics.state.is_leader().then(|| (metrics.vote, quorums.held(end)))
    }

    /// How long this leader has waited for the first response of a member.
    pub(crate) fn awaited(&self, id: NodeId) -> Duration {
        self.led().min(self.contact.age_of(id))
    }

    /// The lag of a member of whose log this leader knows nothing: all entries, if that is certain.
    pub(crate) fn lag_without_match(
        &self,
        metrics: &RaftMetrics<NodeConfig>,
        id: NodeId,
        has_responded: bool,
    ) -> Option<u64> {
        let led = self.led();
        // A new leader has not compared the logs yet.
        let is_compared = has_responded && led > self.options.election_max;
        let is_new = self.contact.age_of(id) < led;
        (is_new || is_compared).then(|| metrics.last_log_index.map_or(0, |last| last.saturating_add(1)))
    }
}

/// Progress of each member, as known to the leader.
pub(crate) struct Progress {
    pub(crate) matched: BTreeMap<NodeId, u64>,
    pub(crate) lag: BTreeMap<NodeId, u64>,
    pub(crate) contact: BTreeMap<NodeId, Duration>,
}

impl Progress {
    pub(crate) fn of(metrics: &RaftMetrics<NodeConfig>, own_id: NodeId) -> Self {
        let mut matched = BTreeMap::new();
        let mut lag = BTreeMap::new();
        let last_next = metrics.last_log_index.map_or(0, |last| last.saturating_add(1));
        for (id, log_id) in metrics.replication.iter().flatten() {
            if let Some(log_id) = log_id {
                matched.insert(*id, log_id.index);
                lag.insert(*id, last_next.saturating_sub(log_id.index.saturating_add(1)));
            }
        }
        let mut contact: BTreeMap<NodeId, Duration> = BTreeMap::new();
        for (id, acked) in metrics.heartbeat.iter().flatten() {
            if let Some(acked) = acked {
                contact.insert(*id, acked.elapsed());
            }
        }
        if metrics.state.is_leader() {
            contact.insert(own_id, Duration::ZERO);
        }
        Self { matched, lag, contact }
    }
}
