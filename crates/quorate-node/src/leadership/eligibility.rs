//! Eligibility to lead: the health conditions of this node, and on a leader those of the other members.
//!
//! Raft elects any voter with an up-to-date log, even one whose disk is full. So each node derives its own [`HealthConditions`], and
//! the leader polls the others. The policy, membership changes, alarms, readiness and the status read the result here.

pub(crate) mod stalls;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate::membership::VoterAttributes;
use quorate::rt::nonpoison::Mutex;
use tokio::time::{sleep, timeout};

use self::stalls::{APPLY_STALL_TIMEOUTS, APPLY_SUSPECT_TIMEOUTS};
use crate::api::member::NodeId;
use crate::cluster::calls;
use crate::cluster::health::{HealthCondition, HealthConditions};
use crate::cluster::history_store::HistoryStore;
use crate::cluster::local_member::LocalMember;
use crate::cluster::messages::PeerCallError;
use crate::cluster::peers::{Peers, Recipient};
use crate::leadership::{Lasting, Leadership};
use crate::network::certificates::Certificates;
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::checks::audit::Audited as _;
use crate::state::checks::divergences::MAIN;
use crate::state::records::quorums::Quorums;
use crate::state::records::settings::ClusterSettings;
use crate::storage::memory::VoterMemory;
use crate::storage::quarantine::RepairMarker;
use crate::storage::space::Space;
use quorate_host::Host;
use quorate_host::probe::Probes;

/// Maximum interval at which a leader polls the health of the others, and at which changes of attributes take effect.
const ASK_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// Election timeouts after which a voter that acknowledges no entries does not count for commits.
pub(crate) const STALL_TIMEOUTS: u32 = 5;

/// The health conditions of this node, and on a leader those of the other members.
pub(crate) struct Eligibility {
    local: Arc<LocalMember>,
    leadership: Arc<Leadership>,
    peers: Arc<Peers>,
    probes: Probes,
    space: Arc<Space>,
    repair: Arc<RepairMarker>,
    certificates: Arc<Certificates>,
    history_store: Arc<HistoryStore>,
    marks: Mutex<HealthConditions>,
    /// The applied index, while committed entries wait.
    unapplied: Mutex<Lasting<Option<u64>>>,
    /// The last answer of each member.
    others: Mutex<BTreeMap<NodeId, HealthConditions>>,
}

impl Eligibility {
    #[expect(clippy::too_many_arguments, reason = "a component names the components that it uses")]
    pub(crate) fn new(
        local: Arc<LocalMember>,
        leadership: Arc<Leadership>,
        peers: Arc<Peers>,
        probes: Probes,
        space: Arc<Space>,
        repair: Arc<RepairMarker>,
        certificates: Arc<Certificates>,
        history_store: Arc<HistoryStore>,
    ) -> Self {
        Self {
            local,
            leadership,
            peers,
            probes,
            space,
            repair,
            certificates,
            history_store,
            marks: Mutex::default(),
            unapplied: Mutex::default(),
            others: Mutex::default(),
        }
    }

    pub(crate) fn certificates(&self) -> &Certificates {
        &self.certificates
    }

    /// The probes that detect a hanging disk.
    pub(crate) fn probes(&self) -> &Probes {
        &self.probes
    }

    /// Sets or clears a health condition that is not derived here. An unhealthy leader soon transfers its leadership.
    pub(crate) fn mark(&self, condition: HealthCondition, is_present: bool) {
        self.marks.lock().set(condition, is_present);
    }

    /// The present health conditions of this node.
    pub(crate) fn own(&self) -> HealthConditions {
        let mut conditions = self.marks.lock().clone();
        let hanging = self.probes.hanging();
        let log_hangs = hanging.iter().any(|folder| folder.is_for_votes);
        let differs_from_past = self.local.state().audit().record().replay_mismatch.is_some();
        let derived = [
            (HealthCondition::LogHangs, log_hangs),
            (HealthCondition::StateHangs, !log_hangs && !hanging.is_empty()),
            (HealthCondition::ApplyStalls, self.apply_stalls_for(APPLY_STALL_TIMEOUTS)),
            (HealthCondition::Repairing, self.repair.is_running()),
            (HealthCondition::CertificateExpired, self.certificates.has_expired()),
            (HealthCondition::LogOnly, self.local.is_log_only()),
            (HealthCondition::StateDamaged, self.local.state().damage().is_some()),
            (HealthCondition::StateHalted, self.local.state().is_halted()),
            (HealthCondition::DiskFull, self.space.is_full()),
            (HealthCondition::Diverged, !self.local.state().divergences.serves(MAIN)),
            (HealthCondition::ReplayMismatch, differs_from_past),
            (HealthCondition::Leaving, self.local.removal_notice().is_pending()),
        ];
        for (condition, _) in derived.into_iter().filter(|(_, is_present)| *is_present) {
            conditions.set(condition, true);
        }
        conditions
    }

    /// The conditions that this node reports to the leader. A disk without free space is reported as full at once: disks often fill up
    /// together, and a leader with a full disk would otherwise choose a successor that has the same problem a second later.
    pub(crate) fn reported(&self, has_broken_link: bool) -> HealthConditions {
        let mut conditions = self.own();
        conditions.set(HealthCondition::MemoryFull, self.space.memory.is_full());
        // Release 0.1.5 would take an unknown condition for a reason not to lead.
        let knows_keys_full = self.local.state().cluster_version() >= ClusterVersion::V6;
        conditions.set(HealthCondition::KeysFull, knows_keys_full && self.space.memory.keys.is_overfull());
        conditions.set(HealthCondition::SlowVotes, self.slow_folders().iter().any(|it| it.is_for_votes));
        conditions.set(HealthCondition::BrokenLink, has_broken_link);
        conditions.set(HealthCondition::ApplyStalls, self.apply_stalls_for(APPLY_SUSPECT_TIMEOUTS));
        conditions.set(HealthCondition::DiskFull, !self.has_space());
        conditions
    }

    /// Whether this node has disk space for commands at this moment.
    pub(crate) fn has_space(&self) -> bool {
        !self.own().has(HealthCondition::DiskFull) && self.space.has_free_space()
    }

    /// The conditions that another member has reported to this leader; none until it has answered. Whether it is log-only must not
    /// depend on who leads, so the replicated settings decide that.
    fn of(&self, id: NodeId, settings: &ClusterSettings) -> HealthConditions {
        let mut conditions = self.others.lock().get(&id).cloned().unwrap_or_default();
        conditions.set(HealthCondition::LogOnly, settings.of(id).log_only);
        conditions
    }

    /// The health conditions of this node, or those of another member as far as this leader knows them.
    pub(crate) fn conditions_of(&self, id: NodeId) -> HealthConditions {
        match id == self.local.id() {
            true => self.own(),
            false => self.of(id, &self.local.state().members().settings),
        }
    }

    /// Tells the library which members are log-only, and in which order the voters campaign. This node knows whether it is log-only
    /// before the settings say so.
    pub(crate) fn update_voter_attributes(&self) {
        let members = self.local.state().members();
        let own_id = self.local.id();
        let ids = members.settings.members.keys().copied().filter(|id| *id != own_id);
        let attributes = ids.chain([own_id]).map(|id| {
            let settings = members.settings.of(id);
            let log_only = if id == own_id { self.local.is_log_only() } else { settings.log_only };
            (id, VoterAttributes { log_only, priority: settings.priority.into() })
        });
        self.local.raft().runtime_config().voter_attributes(attributes);
    }

    /// On a leader: why no write succeeds, although the voters that respond are a quorum.
    pub(crate) fn commit_obstacle(&self) -> Option<String> {
        let metrics = self.local.metrics();
        if !metrics.state.is_leader() {
            return None;
        }

        // Its entries may still be committed, but only a state can respond to them.
        let own = self.own();
        if own.stands_still() {
            return Some(format!("node {}: {own}", self.local.id()));
        }

        let quorums = Quorums::of(metrics.membership_config.membership());
        let stalled = self.leadership.stalled(&metrics, STALL_TIMEOUTS);
        let responding = &quorums.voters() - &self.leadership.silent(&metrics);
        let cause = |id: &NodeId| match self.conditions_of(*id) {
            conditions if !conditions.stores() => Some(format!("node {id}: {conditions}")),
            _ => stalled.contains(id).then(|| format!("node {id} acknowledges no entries")),
        };
        let is_blocked = quorums.can_commit(|id| responding.contains(id))
            && !quorums.can_commit(|id| responding.contains(id) && cause(id).is_none());
        is_blocked.then(|| responding.iter().filter_map(cause).collect::<Vec<_>>().join("; "))
    }

    /// Background task: polls the health of the other members.
    pub(crate) async fn keep_current(&self) {
        let interval = Host::default().paced(ASK_INTERVAL_MAX).min(self.local.timeouts().election_max);
        loop {
            sleep(interval).await;
            self.update_voter_attributes();
            self.ask_members(self.local.timeouts().election_max).await;
            self.space.memory.record_voters(VoterMemory {
                is_full: self.has_voter_with(HealthCondition::MemoryFull),
                are_keys_full: self.has_voter_with(HealthCondition::KeysFull),
            });
        }
    }

    /// Whether a voter that responds to this leader has reported this condition.
    fn has_voter_with(&self, condition: HealthCondition) -> bool {
        let metrics = self.local.metrics();
        let silent = self.leadership.silent(&metrics);
        let others = self.others.lock();
        let mut reports = metrics
            .membership_config
            .voter_ids()
            .filter(|id| !silent.contains(id))
            .filter_map(|id| others.get(&id));
        reports.any(|conditions| conditions.has(condition))
    }

    /// Polls the health of the members that respond to this leader. Returns those that the request certainly did not reach.
    pub(crate) async fn ask_members(&self, within: Duration) -> BTreeSet<NodeId> {
        let metrics = self.local.metrics();
        let membership = &metrics.membership_config;
        let silent = self.leadership.silent(&metrics);
        let is_asked = |id| metrics.state.is_leader() && id != self.local.id();
        self.others.lock().retain(|id, _| is_asked(*id) && membership.get_node(id).is_some());

        let asked = membership.nodes().filter(|(id, _)| is_asked(**id) && !silent.contains(id));
        let answers = join_all(asked.map(async |(id, member)| {
            // The transport would report a connection that is only slow as one that failed.
            let answer = timeout(within, self.ask((*id, member), within.saturating_mul(2))).await;
            matches!(answer, Ok(Err(failure)) if !failure.is_in_doubt()).then_some(*id)
        }));
        answers.await.into_iter().flatten().collect()
    }

    /// The other voters that answer this node, and would vote.
    pub(crate) async fn voters_in_reach(&self) -> BTreeSet<NodeId> {
        let membership = self.local.metrics().membership_config;
        self.would_vote(
            membership.voter_ids().filter(|id| *id != self.local.id()).collect(),
            &BTreeSet::new(),
        )
        .await
    }

    /// Those of `members` that answer this node, and would vote.
    /// Those in `presumed` also count if they are silent, unless the request certainly did not reach them.
    pub(crate) async fn would_vote(
        &self,
        members: BTreeSet<NodeId>,
        presumed: &BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        let membership = self.local.metrics().membership_config;
        let answers = join_all(members.into_iter().map(async |id| {
            let to = (id, membership.get_node(&id)?);
            let within = self.local.timeouts().election_min;
            let votes = match presumed.contains(&id) {
                true => self.may_vote(to, within).await,
                false => self.ask(to, within).await.is_ok_and(|conditions| conditions.votes()),
            };
            votes.then_some(id)
        }));
        answers.await.into_iter().flatten().collect()
    }

    /// Whether a member would vote, or is too slow to tell.
    async fn may_vote(&self, to: Recipient<'_>, within: Duration) -> bool {
        // The transport would report a connection that is only slow as one that failed.
        let ask = || self.ask(to, within.saturating_mul(2));
        let answer = timeout(within, async {
            match ask().await {
                // The connection broke. A new one shows whether the member has died.
                Err(failure) if failure.is_in_doubt() => ask().await,
                answer => answer,
            }
        });
        match answer.await {
            Ok(Ok(conditions)) => conditions.votes(),
            Ok(Err(failure)) => failure.is_in_doubt(),
            Err(_) => true,
        }
    }

    /// Asks a member for its health conditions, and caches them. The request also carries the newest history of this node.
    pub(crate) async fn ask(
        &self,
        to: Recipient<'_>,
        within: Duration,
    ) -> Result<HealthConditions, PeerCallError> {
        let conditions = self.peers.ask::<calls::Health>(to, self.history_store.news(), within).await?;
        self.others.lock().insert(to.0, conditions);
        Ok(self.conditions_of(to.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_group::{TestGroup, assert_causes, run};

    #[test]
    fn a_leader_learns_the_health_of_the_others() {
        run(async |_| {
            let [leader, second] = TestGroup::voters().await;
            for is_full in [true, false] {
                second.eligibility.mark(HealthCondition::DiskFull, is_full);
                assert_causes(leader.eligibility.keep_current(), || {
                    leader.eligibility.conditions_of(2).has(HealthCondition::DiskFull) == is_full
                })
                .await;
            }
        });
    }
}
