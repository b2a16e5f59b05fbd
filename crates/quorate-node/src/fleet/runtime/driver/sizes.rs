//! Follows the sizes of the replicas: for the node's memory, and for the disk space of deleted data.

use std::time::Duration;

use super::FleetDriver;
use crate::fleet::runtime::reclaim::StoredReplica;

/// Interval at which the memory is counted while the log is idle. States also grow when they are loaded or installed.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

/// States that may exist twice, for each of [`Limits::snapshots`](crate::fleet::Limits::snapshots): one is written, and two arrive.
const COPIES_PER_SNAPSHOT: usize = 3;

impl FleetDriver {
    pub(super) fn count_memory(&mut self) {
        let setup = &self.context.setup;
        let memory = &self.context.inner.space.memory;
        let is_due = self.has_log_changed || self.context.now >= self.next_memory_count;
        if !is_due || !memory.has_limit() || setup.slots().is_some() {
            return;
        }
        self.next_memory_count = self.context.now + IDLE_INTERVAL;

        let sizes = self.replicas.values().filter_map(|replica| replica.memory_bytes()).collect();
        memory.record_groups(sizes, setup.limits.snapshots.saturating_mul(COPIES_PER_SNAPSHOT));
        self.context.links.own_memory_is_full = memory.is_full();
    }

    pub(super) fn stored_replicas(&self) -> Vec<StoredReplica> {
        self.replicas.values().filter_map(|replica| replica.stored(&self.context.setup)).collect()
    }
}
