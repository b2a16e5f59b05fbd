//! How much work a round of the driver takes on.
//!
//! Beats leave and are answered only between rounds. With little CPU time, a round of a fixed size can take as long as a lease. Then all
//! leases of the node end, each group needs a turn and heartbeats of its own, and the rounds stay long. So rounds shrink while they are slow.
//! Large rounds are still the normal case, because they share a frame and a sync among more groups.

use std::time::Duration;

const STEPS_MIN: usize = 8;
const STEPS_MAX: usize = 256;

/// Maximum steps of a round for each kind of work: orders, messages, results of jobs, durable writes, and turns.
pub(super) struct Budget(usize);

impl Default for Budget {
    fn default() -> Self {
        Self(STEPS_MAX)
    }
}

impl Budget {
    pub(super) fn steps(&self) -> usize {
        self.0
    }

    /// Takes the `time` of the last round, with that of the other tasks that ran after it.
    pub(super) fn adapt(&mut self, time: Duration, heartbeat_interval: Duration) {
        if time > heartbeat_interval {
            self.0 = (self.0 / 2).max(STEPS_MIN);
        } else if time < heartbeat_interval / 4 {
            self.0 = (self.0 + STEPS_MIN).min(STEPS_MAX);
        }
    }
}
