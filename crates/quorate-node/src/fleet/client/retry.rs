//! The time that the attempts of one call share.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::fleet::model::error::GroupError;
use crate::fleet::model::types::GroupId;
use crate::fleet::model::wire::LeaderCall;
use crate::state::records::window::wait_max;
use crate::util::backoff::Backoff;

/// The first pause between two attempts. It doubles up to a heartbeat interval.
const PAUSE_MIN: Duration = Duration::from_millis(2);

/// The deadline of one call, and the exponential back-off between its attempts.
pub(crate) struct RetryBudget {
    pub(crate) began: Instant,
    pub(crate) deadline: Instant,
    backoff: Backoff,
}

impl RetryBudget {
    pub(super) fn new(timeout: Duration, pause_max: Duration) -> Self {
        // A timeout such as `Duration::MAX` would overflow the `Instant`.
        let timeout = timeout.min(Duration::from_secs(365 * 86_400));
        let began = Instant::now();
        Self { began, deadline: began + timeout, backoff: Backoff::new(PAUSE_MIN, pause_max) }
    }

    pub(crate) fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    pub(super) fn waited(&self) -> Duration {
        self.began.elapsed()
    }

    /// Whether the call has used the share of its time for which it may wait for a busy leader.
    pub(super) fn has_queued_too_long(&self) -> bool {
        self.waited() >= wait_max(self.deadline - self.began)
    }

    /// The time for one step, which takes at most `time`.
    pub(super) fn part(&self, time: Duration) -> Self {
        Self { deadline: self.deadline.min(Instant::now() + time), ..*self }
    }

    /// Waits before the next attempt. Returns whether there is time for it.
    pub(crate) async fn pause(&mut self) -> bool {
        let pause = self.backoff.peek();
        // An attempt without the time for a response would turn a certain refusal into an unknown outcome.
        let is_last = self.left() < pause + pause / 2;
        sleep_until(if is_last { self.deadline } else { self.part(pause).deadline }).await;
        self.backoff.advance();
        !self.left().is_zero()
    }

    /// As [`pause`](Self::pause), but returns whether `event` has ended it early. A read risks nothing by a late attempt.
    pub(super) async fn pause_until(&mut self, event: impl Future<Output = ()>, call: &LeaderCall) -> bool {
        let has_time = self.left() > self.backoff.peek() * 2 || matches!(call, LeaderCall::ReadIndex { .. });
        tokio::select! {
            biased;
            () = event, if has_time => true,
            _ = self.pause() => false,
        }
    }

    pub(crate) fn timeout(&self, group: GroupId) -> GroupError {
        GroupError::Timeout { group, waited: self.waited() }
    }

    pub(crate) fn unknown(&self, group: GroupId) -> GroupError {
        GroupError::OutcomeUnknown { group, waited: self.waited() }
    }
}
