//! Requests to give leadership away: of an operator, before a stop, a removal or a refill. They go to the [task](super::steering) that acts
//! on the policy, one at a time, so that two reasons never name two successors.
//!
//! After its removal, a leader could not transfer any more, because the members refuse its connections.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate::async_runtime::WatchReceiver as _;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use crate::api::error::{MembershipError, OutcomeUnknown};
use crate::api::member::{Member, NodeId};
use crate::cluster::health::{HealthCondition, HealthConditions, HealthGrade};
use crate::cluster::local_member::LocalMember;
use crate::cluster::messages::{Changed, Redirect};
use crate::leadership::Leadership;
use crate::leadership::eligibility::Eligibility;
use crate::leadership::policy::Request;
use crate::leadership::steering::{Handover, Order, Steering};

/// Asks for the leadership of this node to be given away.
pub(crate) struct TransferRequests {
    local: Arc<LocalMember>,
    leadership: Arc<Leadership>,
    eligibility: Arc<Eligibility>,
    orders: mpsc::Sender<Order>,
}

impl TransferRequests {
    /// Also returns the task that serves the requests, and acts on the policy.
    pub(crate) fn new(
        local: Arc<LocalMember>,
        leadership: Arc<Leadership>,
        eligibility: Arc<Eligibility>,
        steering: Arc<Steering>,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (orders, received) = mpsc::channel(1);
        (Self { local, leadership, eligibility, orders }, async move { steering.run(received).await })
    }

    /// Transfers leadership to the voter that the caller names, and returns when that voter leads.
    ///
    /// It makes one attempt, and does not check that the voter has caught up or could win an election.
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

        // Do not begin a transfer that must fail: writes pause, and the other voters end their promise and elect one of themselves.
        let began = Instant::now();
        let health_wait = (within / 2).min(self.local.timeouts().election_max.saturating_mul(2));
        let Ok(conditions) = timeout(health_wait, self.wait_for_health(to, member, within)).await else {
            return Ok(Err(MembershipError::NotTakenOver { id: to, waited: health_wait }));
        };
        if conditions.grade() == HealthGrade::Unable {
            let cause = format!("node {to} cannot lead: {conditions}; name another voter");
            return Ok(Err(MembershipError::Invalid { cause }));
        }

        let transferred = async {
            if self.order(Request::Operator, Some([to].into()), "an operator has asked for it").await
                != Handover::Begun
            {
                return Err(self.leadership.redirect("this node does not lead"));
            }
            self.leadership.until(|leader| leader.term > metrics.current_term).await;
            Ok(())
        };
        match timeout(within.saturating_sub(began.elapsed()), transferred).await {
            Ok(transferred) => transferred?,
            // On slow disks, the voter may win long after the library has abandoned the transfer.
            Err(_) => return Ok(Err(OutcomeUnknown::Timeout { waited: within }.into())),
        }

        if self.leadership.known().is_some_and(|(id, _)| id == to) {
            return Ok(Ok(()));
        }
        Ok(Err(MembershipError::NotTakenOver { id: to, waited: began.elapsed() }))
    }

    /// Declines transfers to this node from now on, and transfers leadership away if this node has it.
    pub(crate) async fn prepare_stop(&self) {
        self.eligibility.mark(HealthCondition::Stopping, true);

        // The leader may have transferred leadership to this node a moment ago.
        let mut server = self.local.raft().role_metrics();
        let decided = server.wait_until(|server| !server.state.is_candidate());
        let election_left = self.local.timeouts().election_min.saturating_sub(self.leadership.leader_age());
        let _ = timeout(election_left, decided).await;

        self.order(Request::Stop, None, "it is stopping").await;
    }

    /// Transfers leadership to the best other voter that can lead. Returns whether this node is not the leader afterwards.
    pub(crate) async fn step_down(&self) -> bool {
        match self.order(Request::StepDown, None, "it was asked to step down").await {
            Handover::Taken | Handover::NotLeader => true,
            Handover::NoSuccessor => !self.local.raft().is_leader(),
            Handover::Begun | Handover::Refused => false,
        }
    }

    /// Transfers leadership to one of these voters, before a change removes this node. Returns whether one took it.
    pub(crate) async fn transfer_to_one_of(&self, staying: BTreeSet<NodeId>) -> bool {
        self.order(Request::StepDown, Some(staying), "it is being removed").await == Handover::Taken
    }

    async fn order(
        &self,
        request: Request,
        among: Option<BTreeSet<NodeId>>,
        reason: &'static str,
    ) -> Handover {
        let (done, handover) = oneshot::channel();
        // The task ends when the node stops. That drops the order.
        drop(self.orders.send(Order { request, among, reason, done }).await);
        handover.await.unwrap_or(Handover::NotLeader)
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
            let change = MembershipChange::SetAttributes(id.into(), priority);
            test_group.members.change(change, LONG).await.unwrap();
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
    fn the_next_voter_is_tried_if_one_declines() {
        run(async |_| {
            let [first, second, third] = voters().await;
            let declines = async {
                // The leader has asked for the health of the voters, and the transfer is on its way.
                let is_transferring = |replica: &quorate_core::Replica<_>, _| {
                    replica.leading().is_some_and(|leader| leader.transferring_to() == Some(&2))
                };
                while !first.local.raft().read_replica(is_transferring) {
                    sleep(Duration::from_micros(1)).await;
                }
                second.eligibility.mark(HealthCondition::Stopping, true);
            };
            assert!(tokio::join!(biased; first.transfer.step_down(), declines).0);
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
            let all @ [first, second] = &voters().await;
            all.iter().for_each(|test_group| test_group.start_work());
            // The other voter would need a new connection to this leader.
            first.eligibility.mark(HealthCondition::CertificateExpired, true);
            let is_replaced = || second.leader() == Some(2);
            let recovery = async {
                second.eligibility.mark(HealthCondition::DiskFull, true);
                first.eligibility.mark(HealthCondition::DiskFull, true);
                sleep(Duration::from_secs(2)).await;
                first.eligibility.mark(HealthCondition::CertificateExpired, false);
                let has_space = async { second.eligibility.mark(HealthCondition::DiskFull, false) };
                assert_causes(has_space, is_replaced).await;
            };
            assert_causes(recovery, is_replaced).await;
        });
    }
}
