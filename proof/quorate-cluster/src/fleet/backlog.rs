//! The syncs that the slowest disk may still owe to the act `burst`. A write or a change gets their time in addition to its limit.

use std::time::Duration;

use tokio::time::Instant;

use crate::fleet::record;

/// Syncs for each command of a burst. A segment here holds two such commands, and takes four syncs to begin. After a failover, the clients
/// send each command again.
const COMMAND_SYNCS: f64 = 4.0;
/// An upper bound for a sync of a disk that is not slow.
const FAST_SYNC: Duration = Duration::from_millis(2);

pub(crate) struct Backlog {
    syncs: f64,
    counted_at: Instant,
}

impl Backlog {
    pub(crate) fn new() -> Self {
        Self { syncs: 0.0, counted_at: Instant::now() }
    }

    pub(crate) fn add_command(&mut self) {
        self.count();
        self.syncs += COMMAND_SYNCS;
    }

    /// Subtracts the syncs that are done. Call it before the speed of a disk changes.
    pub(crate) fn count(&mut self) {
        *self = Self { syncs: self.owed(), counted_at: Instant::now() };
    }

    pub(crate) fn time(&self) -> Duration {
        sync_time().mul_f64(self.owed())
    }

    fn owed(&self) -> f64 {
        let done = self.counted_at.elapsed().div_duration_f64(sync_time().max(FAST_SYNC));
        (self.syncs - done).max(0.0)
    }
}

fn sync_time() -> Duration {
    record::faults(|faults| faults.longest_sync())
}
