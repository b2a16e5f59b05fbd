//! Leadership transfer (thesis §3.10): when to give leadership away, and to which voter. The library performs the transfer.
//!
//! A leader tries to transfer on an operator's request, when it is [unhealthy](crate::leadership::eligibility), in `Node::shutdown`, and
//! before it is removed. After its removal it would be too late, because the members refuse its connections.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate::RaftMetrics;
use quorate::async_runtime::WatchReceiver as _;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::api::error::{MembershipError, OutcomeUnknown, StopReason};
use crate::api::member::{Member, NodeId};
use crate::cluster::calls;
use crate::cluster::health::{HealthCondition, HealthConditions, HealthGrade};
use crate::cluster::local_member::LocalMember;
use crate::cluster::messages::{Changed, Redirect};
use crate::cluster::peers::Peers;
use crate::leadership::eligibility::{ASK_INTERVAL_MAX, Eligibility};
use crate::leadership::{Leadership, MemberProgress};
use crate::state::records::quorums::Quorums;
use crate::state::records::raft_types::NodeConfig;
use crate::util::backoff::Backoff;
use quorate_host::Host;

/// Interval at which a node checks its own health. Writes can fail until an unhealthy leader has transferred its leadership.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Pause after a failed transfer in `keep_leader_healthy`. Writes wait during each attempt, so it doubles each time.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(80));

/// Gives the leadership of this node away.
pub(crate) struct LeadershipTransfer {
    local: Arc<LocalMember>,
    leadership: Arc<Leadership>,
    peers: Arc<Peers>,
    eligibility: Arc<Eligibility>,
    /// Held while this node chooses and tries successors, so that two reasons do not name two of them. `transfer_here` does not take it.
    turn: Mutex<()>,
}

impl LeadershipTransfer {
    pub(crate) fn new(
        local: Arc<LocalMember>,
        leadership: Arc<Leadership>,
        peers: Arc<Peers>,
        eligibility: Arc<Eligibility>,
    ) -> Self {
        Self { local, leadership, peers, eligibility, turn: Mutex::default() }
    }

    /// Background task: transfers leadership if this node leads, is unhealthy, and a healthier voter could be elected.
    pub(crate) async fn keep_leader_healthy(&self) {
        let (mut next, mut backoff, mut logged) = (Instant::now(), BACKOFF, self.eligibility.own());
        // The members whose disks were slow at the last attempt. A slow successor loses the election, so a recovery ends the pause.
        let mut slow = BTreeSet::new();
        let interval = Host::default().paced(CHECK_INTERVAL);
        loop {
            sleep(interval).await;
            let own = self.eligibility.own();
            if own != logged && !own.is_departing() {
                log(&own);
                logged = own.clone();
            }
            // The order of the grades is `Unable` < `Impaired` < `Healthy`.
            if own.grade() > HealthGrade::Unable {
                self.succeed_removed_leader().await;
            }
            // The pause is for serving, so it does not elapse without a known leader. A relay that fails takes longer than the first pauses.
            if self.leadership.watch().borrow().is_none() {
                next += interval;
            }
            // The library decides for a log-only leader, a node that stops transfers in `prepare_stop`, and one that is being
            // removed in `transfer_to_one_of`.
            if own.grade() == HealthGrade::Healthy || own.has(HealthCondition::LogOnly) || own.is_departing()
            {
                (next, backoff) = (Instant::now(), BACKOFF);
            } else if Instant::now() >= next || !slow.is_disjoint(&self.eligibility.reporters(is_quick)) {
                slow = self.eligibility.reporters(|conditions| !is_quick(conditions));
                next = match self.transfer_to_healthier().await {
                    Some(false) => Instant::now() + backoff.advance(),
                    _ => Instant::now() + ASK_INTERVAL_MAX,
                };
            }
        }
    }

    /// Campaigns at once if this node has replaced the leader as the only voter. That leader could transfer only after its
    /// removal, and this node refuses its requests from then on.
    async fn succeed_removed_leader(&self) {
        let (members, leader) =
            (self.local.state().members(), self.leadership.watch().borrow().as_ref().map(|leader| leader.id));
        let is_removed = leader.is_some_and(|id| members.tombstones.contains_key(&id));
        if is_removed && members.membership.voter_ids().eq([self.local.id()]) {
            // `false` skips the pre-vote, which would wait for the lease of that leader. An error means that the node is stopping.
            let _ = self.local.raft().trigger().elect(false).await;
        }
    }

    /// Transfers leadership to the voter that the caller names, and returns when that voter leads.
    ///
    /// Unlike `transfer_among`, it makes one attempt, and does not check that the voter has caught up or could win an election.
    pub(crate) async fn transfer_here(&self, to: NodeId, within: Duration) -> Result<Changed, Redirect> {
        let metrics = self.local.metrics();
        // A request that is repeated after the transfer succeeds.
        let is_done = metrics.current_leader == Some(to);
        if !metrics.state.is_leader() && !is_done {
            return Err(self.leadership.redirect("this node does not lead"));
        }
        if is_done || to == self.local.id() {
            return Ok(Ok(()));
        }
        let Some(member) = metrics.membership_config.get_node(&to) else {
            return Ok(Err(MembershipError::UnknownNode { id: to }));
        };
        if !metrics.membership_config.voter_ids().any(|voter| voter == to) {
            return Ok(Err(MembershipError::NotVoter { id: to }));
        }
        let began = Instant::now();
        let health_wait = (within / 2).min(self.local.timeouts().election_max.saturating_mul(2));
        // Do not begin a transfer that must fail: writes pause, and the other voters end their promise and elect one of themselves.
        let Ok(conditions) = timeout(health_wait, self.wait_for_health(to, member, within)).await else {
            return Ok(Err(MembershipError::NotTakenOver { id: to, waited: health_wait }));
        };
        if conditions.grade() == HealthGrade::Unable {
            let cause = format!("node {to} cannot lead: {conditions}; name another voter");
            return Ok(Err(MembershipError::Invalid { cause }));
        }
        if !self.local.raft().is_leader() {
            return Err(self.leadership.redirect("this node does not lead"));
        }
        if let Err(error) = self.local.raft().trigger().transfer_leader(to).await {
            return Ok(Err(MembershipError::Stopped(StopReason::Fatal { cause: error.to_string() })));
        }
        let replaced = self.leadership.until(|leader| leader.term > metrics.current_term);
        if timeout(within.saturating_sub(began.elapsed()), replaced).await.is_err() {
            // On slow disks, the voter may win long after the library has abandoned the transfer.
            return Ok(Err(OutcomeUnknown::Timeout { waited: within }.into()));
        }
        let is_taken = self.leadership.watch().borrow().as_ref().is_some_and(|leader| leader.id == to);
        Ok(is_taken.then_some(()).ok_or(MembershipError::NotTakenOver { id: to, waited: began.elapsed() }))
    }

    /// Asks a voter for its health until it responds. It may be slow, or just starting.
    async fn wait_for_health(&self, id: NodeId, member: &Member, within: Duration) -> HealthConditions {
        loop {
            match self.eligibility.ask((id, member), within).await {
                Ok(conditions) => return conditions,
                Err(error) => tracing::debug!(id, %error, "the target of a transfer does not respond"),
            }
            sleep(self.local.timeouts().heartbeat).await;
        }
    }

    /// Refuses transfers to this node from now on, and transfers leadership away if this node has it.
    pub(crate) async fn prepare_stop(&self) {
        self.eligibility.mark(HealthCondition::Stopping, true);
        // The leader may have transferred leadership to this node a moment ago.
        let mut server = self.local.raft().role_metrics();
        let decided = server.wait_until(|server| !server.state.is_candidate());
        let _ =
            timeout(self.local.timeouts().election_min.saturating_sub(self.leadership.leader_age()), decided)
                .await;
        self.transfer_to_healthier().await;
    }

    /// Transfers leadership to a healthier voter. Returns whether one took it; `None` if none was tried.
    async fn transfer_to_healthier(&self) -> Option<bool> {
        let own = self.eligibility.own();
        let transferred = self.transfer_among(&own.to_string(), |_, grade| grade > own.grade()).await;
        if transferred.is_some() || own.has(HealthCondition::Stopping) {
            return transferred;
        }
        let relay = self.relay(&own).await?;
        self.transfer_among(&own.to_string(), |id, _| id == relay).await?;
        // No healthier voter leads yet. If leadership returns to this node, the next attempt must wait.
        Some(false)
    }

    /// Finds a log-only voter that can pass leadership on to a voter that this leader cannot bring up to date.
    ///
    /// Suppose that the certificate of leader A has expired, and voter B restarts. B refuses new connections with A. A still commits
    /// with the log-only voter over their old connection, so B would stay excluded. The log-only voter reaches B, and as a leader it
    /// transfers to B once B has caught up.
    ///
    /// The same helps if B needs a snapshot, and the state of A is damaged: the log-only voter has kept the entries that B lacks. If B
    /// cannot catch up, the log-only voter returns the leadership to A, unless it refuses the certificate of A.
    async fn relay(&self, own: &HealthConditions) -> Option<NodeId> {
        let metrics = Some(self.local.metrics()).filter(|metrics| metrics.state.is_leader())?;
        let (members, responding) = (&metrics.membership_config, self.responding(&metrics, &BTreeSet::new()));
        let is_log_only = |id: &NodeId| self.eligibility.conditions_of(*id).has(HealthCondition::LogOnly);
        let is_excluded = |id: &NodeId| match responding.contains(id) {
            true => {
                own.has(HealthCondition::StateDamaged)
                    && self.local.raft().runtime_config().needs_snapshot(id)
            }
            false => own.has(HealthCondition::CertificateExpired),
        };
        let absent: BTreeSet<NodeId> =
            members.voter_ids().filter(|id| is_excluded(id) && !is_log_only(id)).collect();
        for id in responding.iter().copied().filter(|id| !absent.is_empty() && is_log_only(id)) {
            let within = self.local.timeouts().election_max;
            // The response lists the other voters that this voter reaches, and that would vote.
            let member = members.get_node(&id)?;
            let reached = self.peers.ask::<calls::Reach>((id, member), (), within).await;
            if reached.is_ok_and(|reached| !reached.is_disjoint(&absent)) {
                return Some(id);
            }
        }
        None
    }

    /// Transfers leadership to the best other voter that can lead. Returns whether this node is not the leader afterwards.
    pub(crate) async fn step_down(&self) -> bool {
        let transferred =
            self.transfer_among("it was asked to step down", |_, grade| grade > HealthGrade::Unable).await;
        transferred.unwrap_or_else(|| !self.local.raft().is_leader())
    }

    /// Transfers leadership to one of these voters, before a change removes this node. Returns whether one took it.
    pub(crate) async fn transfer_to_one_of(&self, staying: &BTreeSet<NodeId>) -> bool {
        let is_suited = |id, grade| staying.contains(&id) && grade > HealthGrade::Unable;
        self.transfer_among("it is being removed", is_suited).await == Some(true)
    }

    /// Tries the suited voters, the best first. Returns whether another node took leadership; `None` if no voter was tried.
    async fn transfer_among(
        &self,
        reason: &str,
        is_suited: impl Fn(NodeId, HealthGrade) -> bool,
    ) -> Option<bool> {
        let _turn = self.turn.lock().await;
        if self.local.lifecycle().stop_reason().is_some() || !self.local.raft().is_leader() {
            return None;
        }
        // A member that does not answer in time keeps its last reported health.
        let gone = self.eligibility.ask_members(self.local.timeouts().heartbeat).await;
        let mut successors = self.successors(&self.local.metrics(), &gone);
        successors.retain(|id| is_suited(*id, self.eligibility.conditions_of(*id).grade()));
        let best = *successors.first()?;
        // A leader that stops has nothing to lose. Any other one must not leave the cluster without a leader.
        if !self.eligibility.own().has(HealthCondition::Stopping) && !self.could_win(best, &gone).await {
            return None;
        }
        Some(self.try_in_turn(&successors, reason).await)
    }

    /// Offers leadership to one voter after the other, for at most two election timeouts. Returns whether one took it.
    async fn try_in_turn(&self, successors: &[NodeId], reason: &str) -> bool {
        let membership = self.local.metrics().membership_config;
        let attempts = async {
            for to in successors.iter().copied() {
                let Some(member) = membership.get_node(&to) else { continue };
                tracing::info!(to, reason, "this node transfers leadership");
                if self.local.raft().trigger().transfer_leader(to).await.is_err() {
                    break;
                }
                self.wait_until_failed(to, member).await;
            }
            // A voter that was slow may still take over.
            std::future::pending().await
        };
        let is_taken = tokio::select! {
            biased;
            () = self.leadership.until(|leader| leader.id != self.local.id()) => true,
            () = attempts => false,
            () = sleep(self.local.timeouts().election_max.saturating_mul(2)) => false,
            _ = self.local.lifecycle().stopping() => false,
        };
        // `leadership` does not show a log-only voter that has taken over.
        if !is_taken && self.local.raft().is_leader() {
            tracing::warn!(reason, "no other voter has taken leadership over");
        }
        is_taken
    }

    /// Whether enough voters would vote for a successor.
    async fn could_win(&self, successor: NodeId, gone: &BTreeSet<NodeId>) -> bool {
        let metrics = self.local.metrics();
        let quorums = Quorums::of(metrics.membership_config.membership());
        let responding = self.responding(&metrics, gone);
        if quorums.can_elect(|id| responding.contains(id) && self.eligibility.conditions_of(*id).votes()) {
            return true;
        }
        // Voters that were restarted refuse an expired certificate, and may still accept that of the successor.
        let member = metrics.membership_config.get_node(&successor);
        let Some(member) = member.filter(|_| self.eligibility.own().has(HealthCondition::CertificateExpired))
        else {
            return false;
        };
        let within = self.local.timeouts().election_max;
        let reached = self.peers.ask::<calls::Reach>((successor, member), (), within).await;
        reached.is_ok_and(|reached| quorums.can_elect(|id| *id == successor || reached.contains(id)))
    }

    /// The voters that respond to this leader, itself included. `gone` are the members that the last health poll certainly did not reach.
    fn responding(&self, metrics: &RaftMetrics<NodeConfig>, gone: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let contact = MemberProgress::of(metrics).contact;
        // A new leader may not have heard from a voter yet.
        let silence = |id: &NodeId| contact.get(id).copied().unwrap_or_else(|| self.leadership.awaited(*id));
        let voters = metrics.membership_config.voter_ids();
        voters.filter(|id| !gone.contains(id) && silence(id) < self.local.timeouts().election_max).collect()
    }

    /// The voters that could take over now, the best first.
    fn successors(&self, metrics: &RaftMetrics<NodeConfig>, gone: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let progress = MemberProgress::of(metrics);
        let has_caught_up =
            |id: &NodeId| progress.lag.get(id).is_some_and(|lag| *lag <= self.leadership.lag_max());
        let must_go = self.eligibility.own().has(HealthCondition::Stopping);
        let others = self.responding(metrics, gone).into_iter().filter(|id| *id != self.local.id());
        let mut successors: Vec<NodeId> = others.filter(|id| must_go || has_caught_up(id)).collect();
        let settings = &self.local.state().members().settings;
        successors.sort_by_cached_key(|id| {
            let matched = progress.matched.get(id).copied();
            let conditions = self.eligibility.conditions_of(*id);
            Reverse((
                conditions.grade(),
                has_caught_up(id),
                is_quick(&conditions),
                settings.of(*id).priority,
                matched,
            ))
        });
        successors
    }

    /// Polls a voter until it is unreachable or unable to lead, for at most an election timeout. The library does not report a refusal.
    async fn wait_until_failed(&self, id: NodeId, member: &Member) {
        // The voter waits that long for the last entries.
        let within = self.local.timeouts().election_min;
        let may_lead = async || match self.eligibility.ask((id, member), within).await {
            Ok(conditions) => conditions.grade() > HealthGrade::Unable,
            Err(failure) => failure.is_in_doubt(),
        };
        let _ = timeout(within, async {
            sleep(self.local.timeouts().heartbeat).await;
            while may_lead().await {
                sleep(self.local.timeouts().heartbeat).await;
            }
        })
        .await;
    }
}

/// Whether a member stores its vote quickly enough to win an election.
fn is_quick(conditions: &HealthConditions) -> bool {
    !conditions.has(HealthCondition::SlowVotes)
}

fn log(own: &HealthConditions) {
    match own.grade() {
        HealthGrade::Healthy => tracing::info!("this node is eligible to lead again"),
        _ => tracing::warn!(reason = %own, "this node is not eligible to lead"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::attributes::AttributesChange;
    use crate::api::membership_change::MembershipChange;
    use crate::test_group::{LONG, TestGroup, assert_causes, run};

    /// Voters, the leader first. Each is preferred to those after it.
    async fn voters<const N: usize>() -> [TestGroup; N] {
        let all = TestGroup::voters().await;
        for (id, test_group) in (1..).zip(&all) {
            let priority = AttributesChange { priority: Some(9 - id), ..AttributesChange::default() };
            test_group
                .members
                .change(MembershipChange::SetAttributes(id.into(), priority), LONG)
                .await
                .unwrap();
        }
        all
    }

    async fn next_leader(test_group: &TestGroup, after: NodeId) -> NodeId {
        test_group.leadership.until(|leader| leader.id != after).await;
        test_group.leadership.watch().borrow().as_ref().unwrap().id
    }

    #[test]
    fn a_leader_that_stops_skips_preferred_voters_that_are_unhealthy() {
        run(async |_| {
            let [first, second, third, fourth] = voters().await;
            second.eligibility.mark(HealthCondition::Stopping, true);
            third.eligibility.mark(HealthCondition::DiskFull, true);
            first.transfer.prepare_stop().await;
            assert_eq!(next_leader(&fourth, 1).await, 4);
        });
    }

    #[test]
    fn the_next_voter_is_tried_if_one_begins_to_stop_during_the_transfer() {
        run(async |_| {
            let [first, second, third] = voters().await;
            second.eligibility.mark(HealthCondition::Stopping, true);
            // As if it had answered just before.
            assert!(first.transfer.try_in_turn(&[2, 3], "a test asks for it").await);
            assert_eq!(next_leader(&third, 1).await, 3);
        });
    }

    #[test]
    fn a_transfer_ends_as_soon_as_a_third_voter_leads() {
        run(async |_| {
            let [first, second, third] = TestGroup::voters().await;
            let timeouts = first.local.timeouts();
            second.eligibility.mark(HealthCondition::DiskFull, true);
            first.eligibility.ask((2, second.local.member()), LONG).await.unwrap();
            second.eligibility.mark(HealthCondition::DiskFull, false);
            let elected = async {
                // The target begins to stop just after it has reported its recovery. That response wakes this task.
                std::future::poll_fn(|_| match first.eligibility.conditions_of(2).grade() {
                    HealthGrade::Healthy => std::task::Poll::Ready(()),
                    _ => std::task::Poll::Pending,
                })
                .await;
                second.eligibility.mark(HealthCondition::Stopping, true);
                sleep(timeouts.heartbeat).await;
                third.local.raft().trigger().elect(false).await.unwrap();
                assert_eq!(next_leader(&third, 1).await, 3);
                Instant::now()
            };
            let (result, elected) = tokio::join!(biased; first.transfer.transfer_here(2, LONG), elected);
            assert!(matches!(result, Ok(Err(MembershipError::NotTakenOver { id: 2, .. }))), "{result:?}");
            assert!(elected.elapsed() < timeouts.election_min);
        });
    }

    #[test]
    fn a_priority_does_not_count_while_the_disk_is_full() {
        run(async |_| {
            let all @ [first, _, last] = &voters::<3>().await;
            all.iter().for_each(|test_group| test_group.start_work());
            first.eligibility.mark(HealthCondition::DiskFull, true);
            next_leader(last, 1).await;
            last.members.transfer_leader(3, LONG).await.unwrap();
            last.leadership.until(|leader| leader.id == 3).await;
            assert_eq!(next_leader(last, 3).await, 2);
        });
    }

    #[test]
    fn an_unhealthy_leader_stays_until_a_healthier_voter_can_be_elected() {
        run(async |_| {
            let [first, second] = voters().await;
            first.eligibility.mark(HealthCondition::CertificateExpired, true);
            assert_eq!(
                first.transfer.transfer_to_healthier().await,
                None,
                "the other voter would need a new connection to it"
            );
            second.eligibility.mark(HealthCondition::DiskFull, true);
            first.eligibility.mark(HealthCondition::DiskFull, true);
            first.eligibility.mark(HealthCondition::CertificateExpired, false);
            assert_eq!(first.transfer.transfer_to_healthier().await, None);
            second.eligibility.mark(HealthCondition::DiskFull, false);
            assert_causes(first.transfer.keep_leader_healthy(), || second.leader() == Some(2)).await;
        });
    }
}
