//! Follows the sizes of the replicas: for the node's memory, and for the disk space of deleted data.

use std::time::Duration;

use super::FleetDriver;
use crate::fleet::runtime::reclaim::StoredReplica;

/// Pause between two counts of the memory, for each replica. A count then takes a few percent of the driver's time at most.
const PAUSE_PER_REPLICA: Duration = Duration::from_micros(3);
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// States that may exist twice, for each of [`Limits::snapshots`](crate::fleet::Limits::snapshots): one is written, and two arrive.
const COPIES_PER_SNAPSHOT: usize = 3;

impl FleetDriver {
    pub(super) fn count_memory(&mut self) {
        if self.context.now < self.next_memory_count {
            return;
        }
        self.next_memory_count =
            self.context.now + PAUSE_MIN.max(PAUSE_PER_REPLICA * self.replicas.len() as u32);

        self.follow_key_retention();

        let setup = &self.context.setup;
        let memory = &self.context.main.space.memory;
        let usage = setup.deduplication.get();
        memory.keys.record(usage.key_bytes, 0);
        memory.keys.sample_rate(self.context.key_retention.duration(), |age| {
            let now = self.context.main.time.estimate().unwrap_or_default();
            self.replicas.values().map(|replica| replica.state().key_bytes_within(age, now)).sum()
        });
        self.context.links.own_keys_are_full = memory.keys.is_overfull();
        if memory.has_limit() {
            let sizes = self.replicas.values().map(|replica| replica.memory_bytes()).collect();
            memory.record_groups(sizes, setup.limits.snapshots.saturating_mul(COPIES_PER_SNAPSHOT));
            memory.record_sessions(usage.session_bytes);
            self.context.links.own_memory_is_full = memory.is_full();
        }
    }

    /// Lets the leaders of idle groups set their timers again, because a shorter retention must free their keys too.
    fn follow_key_retention(&mut self) {
        let retention = self.context.main.local.state().keys().retention();
        if std::mem::replace(&mut self.context.key_retention, retention) != retention {
            self.wake_all(|replica, _| replica.leads());
        }
    }

    pub(super) fn stored_replicas(&self) -> Vec<StoredReplica> {
        self.replicas.values().filter_map(|replica| replica.stored(&self.context.setup)).collect()
    }
}
