//! What the driver does with replicas that fail, and with damage in the shared log.

use super::{Absent, Driver};
use crate::fleet::entry::{DAMAGED, Key, Label, Seat};
use crate::fleet::failure::Failure;
use crate::fleet::types::{GroupId, Illness};

impl Driver {
    /// Stops a replica until the node restarts. Its data stays.
    pub(super) fn stop_replica(&mut self, key: Key, failure: Failure) {
        if let Some(replica) = self.replicas.remove(&key) {
            self.absent
                .insert(key, Absent::stopped((replica.group, replica.generation), replica.seat(), failure));
            replica.end(&mut self.shared);
        }
    }

    /// See [`Order::Damaged`](super::Order::Damaged).
    pub(super) fn damaged(&self) -> Option<Vec<(GroupId, Seat)>> {
        let damaged = self.absent.values().filter(|absent| matches!(absent.illness, Illness::Damaged { .. }));
        self.watermark.map(|_| damaged.map(|absent| (absent.group, absent.seat)).collect())
    }

    /// Lets the collector pass an entry that it cannot read. Otherwise the log of all groups would grow until the disk is full.
    pub(super) fn release_damaged_entry(&mut self) {
        let Some((key, index)) = self.shared.setup.log.damaged() else { return };
        let cause = format!("entry {index} of its log cannot be read");
        self.wake(key, |replica, _| replica.repair(Some(index), cause.clone()));
        // A replica that does not run takes no snapshot. It may be the last copy, so it keeps its other entries.
        if let Some(absent) = self.absent.get_mut(&key) {
            absent.illness = Illness::Damaged { cause };
            // An error means that the log has failed, which stops the node.
            let _ = self.shared.setup.log.overwrite(key, index, DAMAGED);
        }
    }
}

impl Absent {
    /// A replica that is in the log, and does not run.
    pub(super) fn stopped((group, generation): (GroupId, u64), seat: Seat, failure: Failure) -> Self {
        let illness = failure.into_illness();
        tracing::error!(group, cause = %illness, "a replica has stopped; the other groups go on");
        Self { group, generation, seat, is_stored: true, illness }
    }

    /// A seat without a replica in the log.
    pub(super) fn missing(label: &Label, illness: Illness) -> Self {
        Self { group: label.group, generation: label.generation, seat: label.seat, is_stored: false, illness }
    }
}
