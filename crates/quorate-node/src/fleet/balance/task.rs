//! The balancer: a task on the leader of the catalog, which observes the members and stores the moves of the planner.
//!
//! Its moves and settings are in the catalog, so the next leader continues them. Only its observations begin again: after an election,
//! an absent node gets the whole time to return.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::planner::{Availability, Topology, next_moves};
use crate::api::member::NodeId;
use crate::fleet::catalog::CatalogCommand;
use crate::fleet::types::{GroupId, HealthProblem};
use crate::fleet::{Fleet, WeakFleet};

/// Election timeouts for which a report of a full disk or a stopped replica holds. A move that is taken back also ends the report that
/// its snapshot does not fit, and would otherwise begin again at once.
const REPORT_TIMEOUTS: u32 = 20;

/// The minimum pause after a round, as a multiple of the time that the planner took.
const PAUSE_FACTOR: u32 = 4;

#[derive(Default)]
struct Balancer {
    silent_since: BTreeMap<NodeId, Instant>,
    /// When each node was last reported as full, and each replica as stopped.
    full: BTreeMap<NodeId, Instant>,
    stopped: BTreeMap<(GroupId, NodeId), Instant>,
    surveyed: Option<Instant>,
    /// The revision of the catalog and the members for which no move was to begin. While these stay, the planner does not run.
    planned: Option<(u64, Topology)>,
    /// Whether moves were in flight then. Their targets are watched.
    is_moving: bool,
}

impl Fleet<()> {
    /// Runs the balancer while this node leads the catalog, until it stops.
    pub(crate) fn balance_groups(&self) {
        let fleet = self.with_timeout(self.client.setup.options.election_timeout_max).downgrade();
        let leadership = self.node().leadership();
        self.inner().local.lifecycle().spawn(async move {
            leadership.run_on_leader(|_| Balancer::default().run(&fleet)).await;
        });
    }
}

impl Balancer {
    async fn run(mut self, weak: &WeakFleet) {
        // At first, a new leader has heard only from a quorum.
        sleep(weak.timeout).await;
        while let Some(fleet) = weak.upgrade() {
            let pause = self.round(&fleet).await.unwrap_or(weak.timeout);
            drop(fleet);
            sleep(pause).await;
        }
    }

    /// Returns the pause until the next round, if that should follow soon.
    async fn round(&mut self, fleet: &Fleet<()>) -> Option<Duration> {
        let seen = self.observe(fleet)?;
        if fleet.balancing().is_paused || !self.is_moving && self.planned.as_ref() == Some(&seen) {
            return None;
        }
        if !fleet.catalog().lock().plans.groups.values().any(|plan| plan.is_automatic()) {
            (self.planned, self.is_moving) = (Some(seen), false);
            return None;
        }
        if self.surveyed.is_none_or(|at| at.elapsed() >= fleet.timeout) {
            self.survey(fleet, &seen.1).await;
        }
        let (seen, pause) = (self.observe(fleet)?, fleet.client.setup.options.heartbeat_interval);
        if self.planned.as_ref() == Some(&seen) {
            return Some(pause);
        }
        let ((_, topology), began) = (seen, Instant::now());
        let plans = fleet.catalog().lock().plans.clone();
        let planned = fleet.client.setup.host.blocking(move || {
            let is_moving = plans.groups.values().any(|plan| plan.is_automatic() && plan.is_moving);
            (next_moves(&plans, &topology), is_moving, plans.revision, topology)
        });
        let (moves, is_moving, basis, topology) = planned.await.ok()?;
        let pause = pause.max(began.elapsed() * PAUSE_FACTOR);
        if moves.is_empty() {
            (self.planned, self.is_moving) = (Some((basis, topology)), is_moving);
            return is_moving.then_some(pause);
        }
        let moves = Vec::from_iter(moves.into_iter().take(fleet.batch_size()));
        tracing::debug!(groups = moves.len(), "balancing groups");
        let (change, budget) =
            (CatalogCommand::Balance { basis, moves }, fleet.client.retry_budget(fleet.timeout));
        let stored = fleet.client.change(&change, &budget).await;
        stored.inspect_err(|error| tracing::debug!(%error, "cannot store moves; trying again")).ok()?;
        Some(pause)
    }

    /// The revision of the catalog, and the members. `None` while this leader has no quorum, and so cannot judge who is absent.
    fn observe(&mut self, fleet: &Fleet<()>) -> Option<(u64, Topology)> {
        if fleet.node().leader().is_none_or(|leader| leader.id != fleet.client.setup.node) {
            self.silent_since.clear();
            return None;
        }
        let (mut topology, now) = (fleet.topology(&fleet.node().members()), Instant::now());
        let (absence_max, report_time) =
            (fleet.balancing().absence_max, fleet.timeout.saturating_mul(REPORT_TIMEOUTS));
        self.full.retain(|_, at| now - *at < report_time);
        self.stopped.retain(|_, at| now - *at < report_time);
        self.silent_since.retain(|node, _| topology.nodes.get(node).is_some_and(|it| !it.responds()));
        for (node, availability) in &mut topology.nodes {
            if !availability.responds() && now - *self.silent_since.entry(*node).or_insert(now) >= absence_max
            {
                *availability = Availability::Gone;
            } else if *availability == Availability::Up && self.full.contains_key(node) {
                *availability = Availability::Full;
            }
        }
        topology.stopped = self.stopped.keys().copied().collect();
        Some((fleet.catalog().lock().plans.revision, topology))
    }

    /// Asks the members that respond about full disks and stopped replicas.
    async fn survey(&mut self, fleet: &Fleet<()>, topology: &Topology) {
        let nodes = topology.nodes.iter().filter(|(_, it)| it.responds());
        let queries = nodes.map(|(&node, _)| async move {
            Some((node, timeout(fleet.timeout, fleet.status_on(node)).await.ok()?.ok()?))
        });
        let (statuses, now) = (join_all(queries).await, Instant::now());
        for (node, status) in statuses.into_iter().flatten() {
            self.full.extend(status.is_full.then_some((node, now)));
            for replica in status.ill {
                match replica.illness {
                    Some(HealthProblem::NoSpace { node }) => _ = self.full.insert(node, now),
                    Some(HealthProblem::Failed { .. } | HealthProblem::Damaged { .. }) => {
                        self.stopped.insert((replica.id, node), now);
                    }
                    _ => {}
                }
            }
        }
        self.surveyed = Some(now);
    }
}
