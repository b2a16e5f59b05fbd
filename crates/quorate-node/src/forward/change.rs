//! Membership changes for callers on this node.

use std::time::Duration;

use tokio::time::Instant;

use crate::inner::Inner;
use crate::leader::plan::View;
use crate::peers::messages::{Change, Request};
use crate::types::error::MembershipError;
use crate::types::member::{Member, NodeId};
use crate::types::status::Members;

/// Interval at which to check whether a learner has caught up.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Minimum time for another attempt. With less time, the last error says more than a timeout would.
const READY_ATTEMPT_MIN: Duration = Duration::from_millis(500);

/// Maximum time that a new member needs to tell its zone.
const ZONE_TOLD_WITHIN: Duration = Duration::from_secs(3);

impl Inner {
    /// Sends a change to the leader for a local caller.
    pub(crate) async fn change(&self, request: Request, within: Duration) -> Result<(), MembershipError> {
        // The leader may be of an earlier version, which does not check.
        if let Request::Change(change) = &request {
            change.check()?;
        }
        self.call_leader::<Result<(), MembershipError>>(request, within).await?
    }

    /// Replaces member `old` by `new` once `new` has caught up. If `member` is given, it is added as a learner first, unless
    /// it is clear already that it cannot replace `old`.
    pub(crate) async fn replace(
        &self,
        old: NodeId,
        new: NodeId,
        member: Option<Member>,
        within: Duration,
    ) -> Result<(), MembershipError> {
        let patience = within.min(self.options.request_timeout);
        if let Some(member) = member {
            self.check_swap(old, new, &member, patience).await?;
            self.change_when_ready(Change::AddLearner { id: new, member }, patience, within).await?;
        }
        self.change_when_ready(Change::Swap { old, new }, patience, within).await
    }

    /// Checks that `new` could replace `old` if it had caught up. Changes nothing.
    async fn check_swap(
        &self,
        old: NodeId,
        new: NodeId,
        member: &Member,
        within: Duration,
    ) -> Result<(), MembershipError> {
        // A leader that was just elected does not know yet which members answer.
        let settled = Instant::now() + self.options.election_max.saturating_mul(2);
        loop {
            let members: Members = self.call_leader(Request::Members, within).await?;
            // The new node tells its zone once it is a member. Until then, that of the old one counts.
            let settings = self.shared.members().settings.clone();
            let settings = settings.with(new, settings.of(old));
            let view = View::with_candidate(&members, settings, (new, member), self.options.election_max);
            match view.plan(&Change::Swap { old, new }) {
                Err(MembershipError::WouldLoseQuorum { .. } | MembershipError::NoQuorum { .. })
                    if Instant::now() < settled => {}
                planned => return planned.map(drop),
            }
            tokio::time::sleep(READY_POLL_INTERVAL).await;
        }
    }

    /// Makes a change once its learner has caught up. Fails if the learner makes no progress for `patience`, or is not
    /// ready `within`.
    pub(crate) async fn change_when_ready(
        &self,
        change: Change,
        patience: Duration,
        within: Duration,
    ) -> Result<(), MembershipError> {
        let mut least_lag = None;
        let started = Instant::now();
        let mut progressed = started;
        loop {
            let remaining = within.saturating_sub(started.elapsed());
            let in_time = progressed.elapsed() < patience && remaining > READY_ATTEMPT_MIN;
            let attempt = remaining.min(self.options.request_timeout);
            match self.change(Request::Change(change.clone()), attempt).await {
                Err(MembershipError::LearnerNotReady { lag, .. }) if in_time => {
                    if lag.is_some_and(|lag| least_lag.is_none_or(|least| lag < least)) {
                        (least_lag, progressed) = (lag, Instant::now());
                    }
                }
                // A member that just died counts as alive for an election timeout. A new node with its address must
                // wait until then.
                Err(MembershipError::ChangeInProgress { .. } | MembershipError::AddressInUse { .. })
                    if in_time => {}
                // A new member tells its zone a moment after it was added.
                Err(MembershipError::RuleMismatch { .. })
                    if in_time && started.elapsed() < ZONE_TOLD_WITHIN => {}
                result => return result,
            }
            tokio::time::sleep(READY_POLL_INTERVAL).await;
        }
    }
}
