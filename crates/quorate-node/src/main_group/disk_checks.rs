//! Runs the periodic checks of the disk. They share one task, so that no snapshot begins in a data directory that is known to be gone.

use std::time::Duration;

use crate::api::error::StopReason;
use crate::compaction::Compactor;
use crate::compaction::voter_space::VoterSpace;
use crate::main_group::MainGroup;
use quorate_host::Host;

const INTERVAL: Duration = Duration::from_millis(200);

impl MainGroup {
    /// Keeps space free. Stops the node if its data directory has disappeared.
    pub(super) async fn keep_checking_disk(&self) {
        let (interval, snapshots) = (Host::default().paced(INTERVAL), self.backups.snapshots());
        let mut compactor = Compactor::new(self.local.raft(), &self.space, snapshots);
        let mut voters = VoterSpace::new(&self.local, &self.peers, &self.space);
        // Until the first count, the keys that were loaded would count for a state without a size, and stop its commands.
        self.count_memory();
        loop {
            tokio::time::sleep(interval).await;
            if let Some(missing) = self.local.identity().missing() {
                let missing = missing.display();
                let cause = format!(
                    "{missing} was removed or moved while the node was running, or a disk was mounted over it; put it back and restart \
                     the node, or replace the member (member replace) by a new node"
                );
                return self.local.lifecycle().stop(StopReason::Fatal { cause });
            }
            self.count_memory();
            compactor.check().await;
            voters.check().await;
            snapshots.age(interval, self.space.is_full());
        }
    }

    /// The driver of a fleet counts for its groups instead.
    fn count_memory(&self) {
        if self.local.fleet().has_groups() {
            return;
        }
        let state = self.local.state();
        let memory = &self.space.memory;
        memory.record_sessions(state.session_bytes());

        let keys = state.keys();
        let now = self.time.estimate().unwrap_or_default();
        let kept = keys.usage_at(now).bytes;
        memory.keys.record(kept, keys.usage().bytes - kept);
        memory.keys.sample_rate(keys.retention().duration(), |age| keys.usage_within(age, now).bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_group::{TestGroup, assert_causes, dir, run};

    #[test]
    fn a_disk_counts_as_full_until_it_has_space_again() {
        run(async |machine| {
            let [only] = TestGroup::voters().await;
            machine.disk(dir(1)).set_capacity(Some(0));
            assert_causes(only.keep_checking_disk(), || only.space.is_full()).await;
            machine.disk(dir(1)).set_capacity(None);
            assert_causes(only.keep_checking_disk(), || !only.space.is_full()).await;
        });
    }

    #[test]
    fn a_node_stops_when_its_directory_is_gone() {
        run(async |_| {
            let [only] = TestGroup::voters().await;
            quorate_host::fs::rename(dir(1), dir(9)).unwrap();
            let names_cause = |reason: StopReason| reason.to_string().contains("was removed or moved");
            assert_causes(only.keep_checking_disk(), || {
                only.local.lifecycle().stop_reason().is_some_and(names_cause)
            })
            .await;
        });
    }
}
