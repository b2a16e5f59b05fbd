//! The status of all replicas of a node, in one pass.

use super::FleetDriver;
use crate::fleet::model::catalog;
use crate::fleet::model::entry::Key;
use crate::fleet::model::reports::{BalanceReport, SpaceReport};
use crate::fleet::model::types::{Counters, FleetStatus, GroupId, GroupStatus};

/// Maximum groups that a status names, in each of its lists.
const NAMED_MAX: usize = 100;
/// Maximum stopped or lagging replicas that the balancer learns of. Their ids must fit into a frame.
const STOPPED_MAX: usize = 100_000;

impl FleetDriver {
    pub(super) fn status(&mut self) -> FleetStatus {
        let mut status = FleetStatus::default();
        let mut lagging = Vec::new();
        let mut unhealthy: Vec<_> =
            self.absent.iter().map(|(key, absent)| (absent.problem.clone(), *key)).collect();
        for (key, replica) in &mut self.replicas {
            let problem =
                replica.step(&mut self.context, |replica, context| replica.count(context, &mut status));
            unhealthy.extend(problem.map(|problem| (problem, *key)));
            lagging.extend(replica.lag_positions().map(|position| (*key, position)));
        }

        self.context.lagging.sample(lagging);
        let now = self.context.now;
        self.context
            .catch_up
            .sample(self.replicas.values().flat_map(|replica| replica.catch_up_samples(now)));

        unhealthy.sort_unstable();
        let log = self.context.setup.log.clone();
        let group_of = |key: Key| {
            let running = self.replicas.get(&key).map(|replica| replica.group);
            running.or_else(|| self.absent.get(&key).map(|absent| absent.group))
        };
        let local = self.context.inner.local.clone();
        let members = local.state().members();
        let groups = self.catalog.lock().plans.groups.len();
        let messages_sent = self.context.links.messages_sent;
        let usage = self.context.setup.deduplication.get();
        FleetStatus {
            groups,
            catalog_version: catalog::VERSION,
            replicas: self.replicas.len() + self.absent.len(),
            pinning: log.pinning().into_iter().filter_map(group_of).take(NAMED_MAX).collect(),
            ill_count: unhealthy.len(),
            ill: unhealthy.iter().take(NAMED_MAX).filter_map(|(_, key)| self.group_status(*key)).collect(),
            log_bytes: log.bytes(),
            key_bytes: usage.key_bytes,
            session_bytes: usage.session_bytes,
            snapshots_waiting: self.context.builders.waiting()
                + self.context.opening.waiting()
                + self.context.links.snapshots_waiting(),
            snapshots_arriving: self.snapshots_arriving(),
            is_full: !log.has_space(),
            removing: members
                .membership
                .nodes()
                .map(|(node, _)| *node)
                .filter(|node| local.fleet().is_draining(*node))
                .collect(),
            counters: Counters { messages_sent, ..self.context.counters },
            ..status
        }
    }

    pub(super) fn stopped(&self) -> Vec<GroupId> {
        let stopped = self.absent.values().filter(|absent| absent.problem.has_stopped());
        stopped.map(|absent| absent.group).take(STOPPED_MAX).collect()
    }

    pub(super) fn balance_report(&mut self) -> BalanceReport {
        let log = self.context.setup.log.clone();
        let mut away = Vec::new();
        let mut sizes = Vec::new();
        for (key, replica) in &mut self.replicas {
            sizes.push((replica.snapshot_bytes().saturating_add(log.bytes_of(*key)), replica.group));
            replica.step(&mut self.context, |replica, context| {
                away.extend(replica.replaceable(context).into_iter().map(|node| (replica.group, node)))
            });
        }
        away.truncate(STOPPED_MAX / 2);
        BalanceReport { space: SpaceReport::new(log.bytes_for_entries(), sizes), away }
    }

    pub(super) fn group_status(&mut self, key: Key) -> Option<GroupStatus> {
        self.step(key, |replica, context| replica.status(context)).or_else(|| {
            let absent = self.absent.get(&key)?;
            Some(GroupStatus {
                id: absent.group,
                generation: absent.generation,
                log_bytes: self.context.setup.log.bytes_of(key),
                snapshot_bytes: absent.snapshot_bytes,
                illness: Some(absent.problem.clone()),
                ..GroupStatus::default()
            })
        })
    }
}
