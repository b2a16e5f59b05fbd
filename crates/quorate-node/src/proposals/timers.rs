//! Timers of the state machine: the leader proposes a *wake* entry when the time that the state asks for has come.
//!
//! The state sees time only in entries, so in an idle cluster no lease of the application would expire. A local timer on each member would
//! not do: one member could expire a lease before it applies a renewal, and another after it, and their states would diverge. The wake
//! entry gives the expiry one position in the log.
//!
//! Nothing is stored for timers. Each leader asks its own state for the next deadline, so if a wake entry is lost with its leader, the
//! successor finds the same deadline, and proposes another.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::api::time::Time;
use crate::cluster::local_member::LocalMember;
use crate::leadership::Leadership;
use crate::proposals::Proposals;
use crate::time::{CORRECTION_PARTS, ClusterTime, INTERVAL};
use quorate_host::Host;

/// Minimum time between two questions to the state, so that a busy leader does not ask after each command.
pub(crate) const PAUSE_MIN: Duration = Duration::from_millis(10);
/// Pause after a failure, such as a full disk or a member that cannot read the entry yet.
pub(crate) const PAUSE_FAILED: Duration = Duration::from_millis(500);

/// The timers of a state that uses time.
pub(crate) struct Timers {
    local: Arc<LocalMember>,
    leadership: Arc<Leadership>,
    time: Arc<ClusterTime>,
    proposals: Arc<Proposals>,
}

impl Timers {
    pub(crate) fn new(
        local: Arc<LocalMember>,
        leadership: Arc<Leadership>,
        time: Arc<ClusterTime>,
        proposals: Arc<Proposals>,
    ) -> Self {
        Self { local, leadership, time, proposals }
    }

    /// Writes an entry whenever this node leads, and a timer is due.
    pub(crate) async fn wake_state(&self) {
        let mut logged = None;
        loop {
            self.leadership.until(|leader| leader.here).await;
            let failure = self.wake_if_due().await.err();
            if let Some(cause) = failure.as_ref().filter(|_| logged.is_none()) {
                tracing::warn!(%cause, "cannot wake the state; trying again");
            }
            sleep(if failure.is_some() { PAUSE_FAILED } else { PAUSE_MIN }).await;
            logged = failure;
        }
    }

    /// Wakes the state, or waits until that may be due.
    async fn wake_if_due(&self) -> Result<(), String> {
        let (state, within) = (self.local.state(), self.local.timeouts().request);
        // Read the index before the deadline. Otherwise an entry that sets a timer between the two reads would not end the wait.
        let changed =
            state.wait_applied_index(state.applied().map_or(0, |applied| applied.saturating_add(1)));
        let Some(due) = self.local.state().next_wake().await? else {
            changed.await;
            return Ok(());
        };
        if let Some(wait) = wait_for(due, &self.time) {
            return timeout(wait, changed).await.or(Ok(()));
        }
        // The clock here may be ahead. No entry is written before a majority agrees.
        let now = self.time.stamp(within).await.map_err(|redirect| redirect.cause)?;
        if now < due { Ok(()) } else { self.proposals.wake(within).await }
    }
}

/// Time to sleep for a timer. `None` if it may be due.
///
/// Slewing may make the cluster time up to 1 % faster than the clock here, so wait that much less. The estimate may also be corrected
/// during the wait, so read it again after `INTERVAL`.
pub(crate) fn wait_for(due: Time, time: &ClusterTime) -> Option<Duration> {
    let left = due.saturating_duration_since(time.estimate()?);
    (!left.is_zero()).then(|| (left - left / CORRECTION_PARTS).min(Host::default().paced(INTERVAL)))
}
