//! Replication progress of the members, from the library's metrics: match index, lag and last contact. The status, membership changes
//! and leadership transfers use it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate::{Instant as _, RaftMetrics};
use tokio::time::sleep;

use crate::api::member::NodeId;
use crate::api::status::{MemberKind, MemberStatus, Members};
use crate::leadership::Leadership;
use crate::state::records::raft_types::NodeConfig;

impl Leadership {
    /// The membership as known to this node. Only the leader knows the progress.
    pub(crate) fn members(&self) -> Members {
        let metrics = self.local.metrics();
        let membership = &metrics.membership_config;
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        let progress = MemberProgress::of(&metrics);
        let leader = self.confirmed(&metrics);
        // Without a quorum, another leader may have changed the logs since.
        let is_leading = leader == Some(self.local.id());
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
            from: self.local.id(),
            index: membership.log_id().as_ref().map(|log_id| log_id.index),
            joint: membership.get_joint_config().len() > 1,
            members: members.collect(),
            tombstones: self.local.state().members().tombstones.values().cloned().collect(),
        }
    }

    /// The members that have not responded to this leader for twice the maximum election timeout.
    pub(crate) fn silent(&self, metrics: &RaftMetrics<NodeConfig>) -> BTreeSet<NodeId> {
        let silence_max = self.local.timeouts().election_max.saturating_mul(2);
        let is_silent = |id: NodeId, acked: Option<std::time::Duration>| {
            // A new leader or a new member may not have heard from the other yet.
            id != self.local.id() && acked.unwrap_or_else(|| self.awaited(id)) > silence_max
        };
        let heartbeats = metrics.heartbeat.iter().flatten();
        let heard = heartbeats.map(|(id, acked)| (*id, acked.as_ref().map(|acked| acked.elapsed())));
        heard.filter(|(id, age)| is_silent(*id, *age)).map(|(id, _)| id).collect()
    }

    /// The members that lack entries, and have acknowledged none to this leader for this number of election timeouts.
    pub(crate) fn stalled(&self, metrics: &RaftMetrics<NodeConfig>, timeouts: u32) -> BTreeSet<NodeId> {
        let lagging = self.lagging.lock();
        let time = self.local.timeouts().election_max.saturating_mul(timeouts);
        let is_old = |position: &LagPosition| lagging.has_lasted(position, time);
        LagPosition::all(metrics).filter(is_old).map(|position| position.id).collect()
    }

    /// The members that respond, but do not catch up.
    pub(crate) fn falling_behind(&self) -> Vec<NodeId> {
        let members = self.local.metrics().membership_config;
        let rounds = self.catch_up.lock();
        members
            .nodes()
            .map(|(id, _)| *id)
            .filter(|id| rounds.falls_behind(id, self.local.timeouts().election_max))
            .collect()
    }

    /// Background task: samples the positions for [`stalled`](Self::stalled) and [`falling_behind`](Self::falling_behind).
    pub(crate) async fn keep_sampling_lag(&self) {
        loop {
            sleep(self.local.timeouts().election_max).await;
            let metrics = self.local.metrics();
            self.lagging.lock().sample(LagPosition::all(&metrics));
            let silent = self.silent(&metrics);
            let responding = metrics.replication.iter().flatten().filter(|(id, _)| !silent.contains(id));
            let last_index = metrics.last_log_index;
            let samples = responding.map(|(id, log_id)| {
                (*id, super::CatchUpSample { last_index, matched: log_id.map(|log_id| log_id.index) })
            });
            self.catch_up.lock().sample(samples);
        }
    }

    /// How long this leader has waited for the first response of a member.
    pub(crate) fn awaited(&self, id: NodeId) -> Duration {
        self.leader_age().min(self.contact.age_of(id))
    }

    /// The lag of a member of whose log this leader knows nothing: all entries, if that is certain.
    fn lag_without_match(
        &self,
        metrics: &RaftMetrics<NodeConfig>,
        id: NodeId,
        has_responded: bool,
    ) -> Option<u64> {
        let leader_age = self.leader_age();
        // A new leader has not compared the logs yet.
        let is_compared = has_responded && leader_age > self.local.timeouts().election_max;
        // A member that was added under this leader counts as empty until an entry matches.
        let is_new = self.contact.age_of(id) < leader_age;
        (is_new || is_compared).then(|| metrics.last_log_index.map_or(0, |last| last.saturating_add(1)))
    }
}

/// The match index of a member that lacks entries of the leader of this term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LagPosition {
    pub(crate) id: NodeId,
    pub(crate) term: u64,
    pub(crate) matched: Option<u64>,
}

impl LagPosition {
    fn all(metrics: &RaftMetrics<NodeConfig>) -> impl Iterator<Item = Self> {
        let term = metrics.current_term;
        let all = metrics.replication.iter().flatten();
        all.map(move |(id, log_id)| Self { id: *id, term, matched: log_id.map(|log_id| log_id.index) })
            .filter(|position| position.matched < metrics.last_log_index)
    }
}

/// Progress of each member, as known to the leader. Unlike `Leadership::members`, it does not check that the leader still has a quorum.
pub(crate) struct MemberProgress {
    pub(crate) matched: BTreeMap<NodeId, u64>,
    pub(crate) lag: BTreeMap<NodeId, u64>,
    pub(crate) contact: BTreeMap<NodeId, Duration>,
}

impl MemberProgress {
    pub(crate) fn of(metrics: &RaftMetrics<NodeConfig>) -> Self {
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
            contact.insert(metrics.id, Duration::ZERO);
        }
        Self { matched, lag, contact }
    }
}
