//! The status of all replicas of a node, in one pass.

use super::FleetDriver;
use crate::fleet::catalog;
use crate::fleet::entry::Key;
use crate::fleet::types::{Counters, FleetStatus, GroupStatus};

/// Maximum groups that a status names, in each of its lists.
const NAMED_MAX: usize = 100;

impl FleetDriver {
    pub(super) fn status(&mut self) -> FleetStatus {
        let mut status = FleetStatus::default();
        let mut ill: Vec<_> =
            self.absent.iter().map(|(key, absent)| (absent.illness.clone(), *key)).collect();
        for (key, replica) in &mut self.replicas {
            let illness =
                replica.step(&mut self.shared, |replica, shared| replica.count(shared, &mut status));
            ill.extend(illness.map(|illness| (illness, *key)));
        }
        ill.sort_unstable();
        let log = self.shared.setup.log.clone();
        let group_of = |key: Key| {
            let running = self.replicas.get(&key).map(|replica| replica.group);
            running.or_else(|| self.absent.get(&key).map(|absent| absent.group))
        };
        let (groups, messages_sent) =
            (self.catalog.lock().plans.groups.len(), self.shared.links.messages_sent);
        FleetStatus {
            groups,
            catalog_version: catalog::VERSION,
            replicas: self.replicas.len() + self.absent.len(),
            pinning: log.pinning().into_iter().filter_map(group_of).take(NAMED_MAX).collect(),
            ill_count: ill.len(),
            ill: ill.iter().take(NAMED_MAX).filter_map(|(_, key)| self.group_status(*key)).collect(),
            log_bytes: log.bytes(),
            counters: Counters { messages_sent, ..self.shared.counters },
            ..status
        }
    }

    pub(super) fn group_status(&mut self, key: Key) -> Option<GroupStatus> {
        self.step(key, |replica, shared| replica.status(shared)).or_else(|| {
            let absent = self.absent.get(&key)?;
            Some(GroupStatus {
                id: absent.group,
                generation: absent.generation,
                log_bytes: self.shared.setup.log.bytes_of(key),
                snapshot_bytes: absent.snapshot_bytes,
                illness: Some(absent.illness.clone()),
                ..GroupStatus::default()
            })
        })
    }
}
