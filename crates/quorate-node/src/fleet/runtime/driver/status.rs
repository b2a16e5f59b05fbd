//! The status of all replicas of a node, in one pass.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{FleetDriver, unhealthy};
use crate::cluster::fleet_hooks::GroupTotals;
use crate::fleet::model::catalog;
use crate::fleet::model::entry::Key;
use crate::fleet::model::reports::{BalanceReport, SpaceReport};
use crate::fleet::model::types::{Counters, FleetStatus, GroupId, GroupLoad, GroupStatus};

/// Maximum groups that a status names, in each of its lists.
const NAMED_MAX: usize = 100;
/// Maximum stopped or lagging replicas that the balancer learns of. Their ids must fit into a frame.
const STOPPED_MAX: usize = 100_000;
/// Number of the largest groups, and of the busiest ones, that a status names.
const GREATEST_MAX: usize = 5;
/// Minimum time over which the rates of writes are measured.
const RATE_TIME_MIN: Duration = Duration::from_secs(5);

impl FleetDriver {
    pub(super) fn status(&mut self) -> FleetStatus {
        let mut status = FleetStatus::default();
        self.count_load(&mut status);

        let mut lagging = Vec::new();
        let mut unhealthy = Vec::from_iter(self.absent.keys().filter_map(|key| self.absent_status(*key)));
        for (key, replica) in &mut self.replicas {
            replica.step(&mut self.context, |replica, context| {
                if replica.count(context, &mut status).is_some() {
                    unhealthy.push(replica.status(context));
                }
            });
            lagging.extend(replica.lag_positions().map(|position| (*key, position)));
        }

        self.context.lagging.sample(lagging);
        let now = self.context.now;
        self.context
            .catch_up
            .sample(self.replicas.values().flat_map(|replica| replica.catch_up_samples(now)));

        self.publish_totals(&status);

        let log = self.context.setup.log.clone();
        let group_of = |key: Key| {
            let running = self.replicas.get(&key).map(|replica| replica.group);
            running.or_else(|| self.absent.get(&key).map(|absent| absent.group))
        };
        let local = self.context.main.local.clone();
        let members = local.state().members();
        let groups = self.catalog.lock().plans.groups.len();
        let leads_catalog = self.leadership.confirmed(&local.metrics()) == Some(local.id());
        let replacement_seconds =
            if leads_catalog { self.catalog.lock().replacement_seconds() } else { BTreeMap::new() };
        let messages_sent = self.context.links.messages_sent;
        let usage = self.context.setup.deduplication.get();
        FleetStatus {
            groups,
            catalog_version: catalog::VERSION,
            replicas: self.replicas.len() + self.absent.len(),
            pinning: log.pinning().into_iter().filter_map(group_of).take(NAMED_MAX).collect(),
            ill_count: unhealthy.len(),
            ill: unhealthy::select(unhealthy, NAMED_MAX),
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
            replacement_seconds,
            ..status
        }
    }

    /// Adds the sizes of the replicas, and the largest and the busiest groups.
    fn count_load(&mut self, status: &mut FleetStatus) {
        let measured = self.context.now.since(self.rates_measured);
        if measured >= RATE_TIME_MIN {
            self.rates_measured = self.context.now;
            for replica in self.replicas.values_mut() {
                replica.writes.measure(measured);
            }
        }

        let mut bytes = self.absent.values().map(|absent| absent.snapshot_bytes).fold(0, u64::saturating_add);
        for replica in self.replicas.values() {
            let load = replica.size_and_writes(&self.context);
            bytes = bytes.saturating_add(load.bytes);
            if replica.leads() {
                keep_greatest(&mut status.largest, load, |load| load.bytes);
                keep_greatest(&mut status.busiest, load, |load| load.writes_per_minute);
            }
        }
        status.data_bytes = bytes;
    }

    /// The history takes a sample each second, which is too often for a pass over all replicas. So it gets the results of the last one.
    fn publish_totals(&self, status: &FleetStatus) {
        let lags = status.lag_entries.iter().map(|(node, entries)| (*node, *entries));
        let lag = lags.filter(|(_, entries)| *entries > 0).max_by_key(|(_, entries)| *entries);
        let totals = GroupTotals { data_bytes: status.data_bytes, lag };
        self.context.main.local.fleet().set_totals(totals);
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
        self.step(key, |replica, context| replica.status(context)).or_else(|| self.absent_status(key))
    }

    fn absent_status(&self, key: Key) -> Option<GroupStatus> {
        let absent = self.absent.get(&key)?;
        Some(GroupStatus {
            id: absent.group,
            generation: absent.generation,
            log_bytes: self.context.setup.log.bytes_of(key),
            snapshot_bytes: absent.snapshot_bytes,
            illness: Some(absent.problem.clone()),
            ..GroupStatus::default()
        })
    }
}

/// Adds a group to a list of those with the greatest values, in descending order. A value of 0 is left out.
fn keep_greatest(greatest: &mut Vec<GroupLoad>, group: GroupLoad, value: fn(&GroupLoad) -> u64) {
    let place = greatest.partition_point(|other| value(other) >= value(&group));
    if place < GREATEST_MAX && value(&group) > 0 {
        greatest.insert(place, group);
        greatest.truncate(GREATEST_MAX);
    }
}
