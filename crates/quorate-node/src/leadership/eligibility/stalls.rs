//! Notices that the log or the state of this node stands still.

use std::time::Duration;

use quorate_host::Host;
use quorate_host::probe::ProbedFolder;
use tokio::time::sleep;

use super::Eligibility;
use crate::cluster::health::HealthCondition;

const INTERVAL: Duration = Duration::from_millis(200);

/// Election timeouts without a flush after which a log hangs although its disk passes the probes, for example because it can open no
/// segment. That is longer than a vote and a new segment take together on the slowest disk that does not hang.
pub(crate) const STUCK_LOG_TIMEOUTS: u32 = 20;

/// Election timeouts without an applied entry after which a node gives its leadership away, and after which it takes none.
///
/// A slow command is slow on all members. With one limit, the leader would hand over to a voter that is a moment from noticing that.
pub(crate) const APPLY_STALL_TIMEOUTS: u32 = 5;
pub(crate) const APPLY_SUSPECT_TIMEOUTS: u32 = 3;

impl Eligibility {
    /// Background task: samples the progress of the log and of the state.
    pub(crate) async fn keep_watching_progress(&self) {
        let mut written = None;
        loop {
            sleep(Host::default().paced(INTERVAL)).await;
            let metrics = self.local.metrics();
            let state = self.local.state();

            let position = (metrics.vote, metrics.last_log_index);
            let has_written = written.replace(position) != Some(position);
            // The next election needs to know whose disk works.
            let lacks_leader =
                self.local.cluster_id().is_some() && self.leadership.confirmed(&metrics).is_none();
            // A node with a full disk only looks idle: it refuses the writes that would reveal a hang.
            let is_full = self.space.is_full() || self.marks.lock().has(HealthCondition::DiskFull);
            // One slow sync must not cost an idle node its priority for minutes.
            let was_slow = !self.slow_folders().is_empty();
            if has_written || lacks_leader || is_full || was_slow {
                self.probes.wake();
            }

            let stuck = self.leadership.stalled(&metrics, STUCK_LOG_TIMEOUTS);
            self.mark(HealthCondition::LogHangs, stuck.contains(&self.local.id()));

            let applied = state.applied();
            let committed = metrics.local_committed.map(|id| id.index);
            let waits = applied < committed && !state.is_halted() && !state.is_installing();
            self.unapplied.lock().sample(waits.then_some(applied));
        }
    }

    /// The folders whose syncs are too slow for a leadership transfer to this node.
    ///
    /// The target of a transfer requests votes only when its own vote is durable. If that takes longer than an election timeout, another
    /// voter campaigns first, and wins. The new leader would transfer to the same preferred voter again, and writes would pause each time.
    pub(crate) fn slow_folders(&self) -> Vec<ProbedFolder> {
        self.probes.taking(self.local.timeouts().election_min)
    }

    /// Whether the state has applied none of its committed entries for this number of election timeouts.
    pub(super) fn apply_stalls_for(&self, timeouts: u32) -> bool {
        let time = self.local.timeouts().election_max.saturating_mul(timeouts);
        self.unapplied.lock().has_lasted(&self.local.state().applied(), time)
    }
}
