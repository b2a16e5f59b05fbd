//! Checks the invariants that are listed at [`FleetDriver`].

use std::cmp::Reverse;

use super::{Deadline, FleetDriver};
use crate::fleet::model::entry::Key;
use crate::fleet::runtime::replica::GroupReplica;

/// Maximum elements of a collection that a check visits. Debug builds run thousands of groups too.
const SCAN_MAX: usize = 16;

impl FleetDriver {
    pub(super) fn check(&self) {
        // The greatest keys belong to the newest replicas.
        for (key, replica) in self.replicas.iter().rev().take(SCAN_MAX) {
            self.check_replica(*key, replica);
        }
        for (key, absent) in self.absent.iter().rev().take(SCAN_MAX) {
            assert!(self.keys_by_group.contains(&(absent.group, *key)), "D1: an absent replica is listed");
        }
        for key in self.receptions.keys().take(SCAN_MAX) {
            assert!(self.replicas.contains_key(key), "D2: only a running replica receives a snapshot");
        }

        if self.replicas.len() <= SCAN_MAX {
            let held = self.replicas.values().filter(|replica| replica.has_campaign_permit()).count();
            assert_eq!(self.context.campaigning.taken(), held, "D4: replicas hold the permits to campaign");
        }
        for request in self.context.checkpoints.waiting.iter().rev().take(SCAN_MAX) {
            if let Some(replica) = self.replicas.get(&request.key) {
                assert!(replica.awaits_checkpoint(), "D5: a queued replica waits for its checkpoint");
            }
        }

        let newest = self.context.unsynced.iter().rev().take(SCAN_MAX);
        assert!(newest.is_sorted_by_key(|write| Reverse(write.position)), "D6: writes are in log order");
        self.context.links.check(SCAN_MAX);
    }

    fn check_replica(&self, key: Key, replica: &GroupReplica) {
        assert!(self.keys_by_group.contains(&(replica.group, key)), "D1: a running replica is listed");

        if let Some(at) = replica.armed
            && self.deadlines.len() <= SCAN_MAX
        {
            let deadline = Reverse(Deadline { at, key });
            assert!(self.deadlines.as_slice().contains(&deadline), "D3: an armed timer has its deadline");
        }
        // Such a replica has no election timer, so only a queue gives it another turn.
        if replica.awaits_campaign_permit() {
            let is_queued = self.context.campaigning.is_waiting(key) || self.context.ready.contains(key);
            assert!(is_queued, "D4: a replica that waits for a permit is in a queue");
        }
    }
}
