//! Brings a call to the leader of its group: tries the replicas in turn, and follows their redirects.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout_at};

use super::FleetClient;
use super::retry::RetryBudget;
use crate::api::error::NotAccepted;
use crate::api::member::NodeId;
use crate::fleet::model::catalog::GroupPlan;
use crate::fleet::model::entry::ReplicaId;
use crate::fleet::model::error::GroupError;
use crate::fleet::model::types::GroupId;
use crate::fleet::model::wire::{CallOutcome, LeaderCall};
use crate::fleet::runtime::driver::DriverRequest;

impl FleetClient {
    /// Makes a call to the leader of this generation of a group. If that leaves the catalog before the call can have had an
    /// effect, the outcome is [`Sealed`](CallOutcome::Sealed).
    ///
    /// Once an attempt at a write is lost, each error becomes [`GroupError::OutcomeUnknown`]. For example, a leader commits the command and
    /// dies before it responds, and the next leader refuses the retry for lack of space. A caller that saw this refusal would propose the
    /// command again under a new request number, and it would be applied twice.
    pub(crate) async fn call(
        &self,
        group: GroupId,
        mut plan: Arc<GroupPlan>,
        call: &LeaderCall,
        budget: &mut RetryBudget,
    ) -> Result<CallOutcome, GroupError> {
        let mut to =
            plan.last_leader().or(plan.replica_id(self.setup.node)).unwrap_or_else(|| after(&plan, None));
        let mut may_have_effect = false;
        let mut was_redirected = false;
        let hint = plan.leader.clone();

        let error = loop {
            if self.requests.is_closed() {
                break self.stopped();
            }

            // Listen before the attempt, so that an election during it ends the next pause.
            let elected = hint.elected.notified();
            let outcome = self.attempt_through(&plan, to, call, budget).await.unwrap_or(CallOutcome::Lost);
            let mut leader = match outcome {
                CallOutcome::NotLeader(leader) => leader,
                CallOutcome::Busy if !may_have_effect && budget.has_queued_too_long() => {
                    break GroupError::Overloaded { group };
                }
                CallOutcome::Busy => Some(to.node),
                CallOutcome::Lost => {
                    may_have_effect |= !matches!(call, LeaderCall::ReadIndex { .. });
                    None
                }
                CallOutcome::TooManyKeyBytes => {
                    break GroupError::Request(NotAccepted::TooManyKeyBytes.into());
                }
                CallOutcome::KeysFull { retry_after } => {
                    break GroupError::Request(NotAccepted::KeysFull { retry_after }.into());
                }
                CallOutcome::NoSpace => break GroupError::NoSpace { group },
                CallOutcome::OverQuota { bytes, max } => break GroupError::OverQuota { group, bytes, max },
                outcome => {
                    plan.note_leader(to.node);
                    return Ok(outcome);
                }
            };

            // Two nodes may redirect to each other for a while, so only every second redirect is followed without a pause.
            was_redirected = leader.is_some_and(|leader| leader != to.node) && !was_redirected;
            if !was_redirected && budget.pause_until(elected, call).await {
                leader = plan.last_leader().map(|replica_id| replica_id.node);
            }

            // The group may have moved in the meantime, or have left the catalog.
            let has_time = !budget.left().is_zero();
            match self.plan_of(group, plan.generation) {
                None if may_have_effect => break GroupError::NotFound { group },
                None => return Ok(CallOutcome::Sealed),
                Some(_) if !has_time && outcome == CallOutcome::Busy => {
                    break GroupError::Overloaded { group };
                }
                Some(_) if !has_time => break GroupError::NoLeader { group, waited: budget.waited() },
                Some(current) => plan = current,
            }
            to = next_target(&plan, to, leader);
            self.inner().leadership.count_retry();
        };
        Err(if may_have_effect { budget.unknown(group) } else { error })
    }

    /// Makes an attempt. If the replica names a leader that this node cannot reach, it is asked to pass the call on.
    async fn attempt_through(
        &self,
        plan: &GroupPlan,
        to: ReplicaId,
        call: &LeaderCall,
        budget: &RetryBudget,
    ) -> Option<CallOutcome> {
        for is_relayed in [false, true] {
            match self.attempt(plan, to, call, is_relayed, budget).await? {
                CallOutcome::NotLeader(Some(leader)) if self.setup.unreachable.lock().contains(&leader) => {}
                outcome => return Some(outcome),
            }
        }
        Some(CallOutcome::NotLeader(None))
    }

    /// Sends a call to one replica. `None` if no response arrives in time, or before the local replica follows another leader.
    async fn attempt(
        &self,
        plan: &GroupPlan,
        to: ReplicaId,
        call: &LeaderCall,
        is_relayed: bool,
        budget: &RetryBudget,
    ) -> Option<CallOutcome> {
        let began = Instant::now();
        let deadline = budget.deadline.min(began + self.attempt_timeout(budget));
        let sent = Self::with_time_left(call, budget);
        let request = self.request(|caller| DriverRequest::Call { to, call: sent, is_relayed, caller });

        let outcome = tokio::select! {
            biased;
            outcome = timeout_at(deadline, request) => outcome.ok().flatten(),
            () = self.until_replaced(plan, to, call, began) => None,
        };

        if matches!(outcome, Some(CallOutcome::Response(_) | CallOutcome::Tagged(_))) {
            *self.last_write_time.lock() = began.elapsed();
        }
        outcome
    }

    fn attempt_timeout(&self, budget: &RetryBudget) -> Duration {
        // If this leader has lost its quorum, another one is usually elected within two election timeouts. Later attempts get more
        // time, because on slow disks or links each commit takes longer than that. So do all attempts after a slow commit.
        let usual = self.setup.options.election_timeout_max.saturating_mul(2);
        let expected = budget.waited().max(*self.last_write_time.lock());
        expected.min(usual).saturating_mul(3).max(usual)
    }

    /// The call to send. A proposal tells the leader how long its caller waits.
    fn with_time_left(call: &LeaderCall, budget: &RetryBudget) -> LeaderCall {
        match call.clone() {
            LeaderCall::Propose { proposal, frees_space } => {
                LeaderCall::ProposeWithin { proposal, frees_space, within: budget.left() }
            }
            call => call,
        }
    }

    /// Waits until another node than that of `to` leads, and an attempt that `began` there is not worth waiting for.
    async fn until_replaced(&self, plan: &GroupPlan, to: ReplicaId, call: &LeaderCall, began: Instant) {
        plan.leader.elected.notified().await;
        while plan.last_leader().is_some_and(|leader| leader.node == to.node) {
            plan.leader.elected.notified().await;
        }

        // A leader that has handed over still responds. Without its refusal, the outcome of a write would be in doubt. After
        // a heartbeat interval without a response, the leader is more likely frozen.
        if !matches!(call, LeaderCall::ReadIndex { .. }) {
            sleep_until(began + self.setup.options.heartbeat_interval).await;
        }
    }
}

/// The replica for the next attempt: one on the node that is said to lead, or else the next in turn.
fn next_target(plan: &GroupPlan, tried: ReplicaId, leader: Option<NodeId>) -> ReplicaId {
    // A node has two replicas of a group while it replaces one, and either may lead.
    let on_leader = plan.replica_ids.iter().copied().filter(|replica_id| Some(replica_id.node) == leader);
    on_leader.max_by_key(|replica_id| *replica_id != tried).unwrap_or_else(|| after(plan, Some(tried)))
}

/// The replica to try after another one.
fn after(plan: &GroupPlan, tried: Option<ReplicaId>) -> ReplicaId {
    let later = plan.replica_ids.iter().skip_while(|replica_id| Some(**replica_id) != tried).nth(1);
    later.or(plan.replica_ids.first()).copied().unwrap_or_default()
}
