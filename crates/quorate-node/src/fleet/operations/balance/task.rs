//! The balancer: a task on the leader of the catalog, which observes the members and stores the moves of the planner.
//!
//! Its moves and settings are in the catalog, so the next leader continues them. Only its observations begin again: after an election,
//! an absent node gets the whole time to return.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::observations::Observations;
use super::planner::{Topology, next_moves};
use super::voters::CatalogVoters;
use crate::api::member::NodeId;
use crate::fleet::model::catalog::CatalogCommand;
use crate::fleet::model::types::GroupId;
use crate::fleet::{Fleet, WeakFleet};
use crate::leadership::Lasting;
use crate::verify::VerifiedGroups as _;

/// Surveys within `absence_max` while nothing changes, and the maximum interval between two of them.
const IDLE_SURVEYS: u32 = 5;
const SURVEY_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Election timeouts after which a move is stalled if no move has ended in that time, and after which it is in any case.
///
/// No node may know why a move hangs, for example if only the link between the group's leader and the target is cut. A stalled move goes
/// on, but no longer counts for the limit. While other moves end, it more likely waits for its turn to send a snapshot.
const STALL_TIMEOUTS: u32 = 60;
const MOVE_TIMEOUTS_MAX: u32 = 1800;

/// The minimum pause after a round, as a multiple of the time that the planner took.
const PAUSE_FACTOR: u32 = 4;

#[derive(Default)]
struct Balancer {
    observations: Observations,
    unfit_voters: Lasting<NodeId>,
    /// The revision of the catalog and the members for which no move was to begin. While these stay, the planner does not run.
    planned: Option<(u64, Topology)>,
    /// The moves in flight, by their group and revision, and when each was first seen. Their targets are watched.
    moves: BTreeMap<(GroupId, u64), Instant>,
    move_ended: Option<Instant>,
    /// How often moves have stalled since then. Each time doubles the wait, because they may only be slow.
    stalls: u32,
    stalled: BTreeSet<(GroupId, u64)>,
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
        let (balancing, has_groups) = (fleet.balancing(), fleet.catalog().lock().shares.automatic > 0);
        if balancing.is_paused || !has_groups {
            fleet.catalog().lock().without_room.clear();
            self.planned = None;
            return None;
        }
        fleet.heal_voters(self.unfit_voters.older_than(balancing.absence_max).copied().collect()).await;
        // A survey and the planner visit all groups. If each creation caused them, it would cost more with each group.
        let is_recent =
            self.observations.surveyed.is_some_and(|at| at.elapsed() < fleet.downgrade().scan_interval());
        let is_planned = |(revision, topology): &(u64, Topology)| {
            *topology == seen.1 && (*revision == seen.0 || is_recent)
        };
        let is_idle = self.moves.is_empty() && self.planned.as_ref().is_some_and(is_planned);
        let idle_interval = (balancing.absence_max / IDLE_SURVEYS).min(SURVEY_INTERVAL_MAX);
        let interval = if is_idle { idle_interval } else { fleet.timeout };
        if self.observations.surveyed.is_none_or(|at| at.elapsed() >= interval) {
            self.observations.survey(fleet, &seen.1).await;
        } else if is_idle {
            return None;
        }
        self.find_stalled(fleet.timeout);
        let (seen, pause) = (self.observe(fleet)?, fleet.client.setup.options.heartbeat_interval);
        if self.planned.as_ref() == Some(&seen) {
            return (!self.moves.is_empty()).then_some(pause);
        }
        let ((_, topology), began) = (seen, Instant::now());
        let plans = fleet.catalog().lock().plans.clone();
        let planned = fleet.client.setup.host.blocking(move || {
            let moving = plans.groups.iter().filter(|(_, plan)| plan.is_automatic() && plan.is_moving);
            let moving = BTreeSet::from_iter(moving.map(|(id, plan)| (*id, plan.revision)));
            (next_moves(&plans, &topology), moving, plans.revision, topology)
        });
        let (moves, moving, basis, topology) = planned.await.ok()?;
        self.note_moves(&moving);
        let pause = pause.max(began.elapsed() * PAUSE_FACTOR);
        if moves.is_empty() {
            self.planned = Some((basis, topology));
            return (!moving.is_empty()).then_some(pause);
        }
        self.planned = None;
        let moves = Vec::from_iter(moves.into_iter().take(fleet.batch_size()));
        tracing::debug!(groups = moves.len(), "balancing groups");
        let (change, budget) =
            (CatalogCommand::Balance { basis, moves }, fleet.client.retry_budget(fleet.timeout));
        let stored = fleet.client.change(&change, &budget).await;
        stored.inspect_err(|error| tracing::debug!(%error, "cannot store moves; trying again")).ok()?;
        Some(pause)
    }

    fn note_moves(&mut self, moving: &BTreeSet<(GroupId, u64)>) {
        let now = Instant::now();
        if self.moves.keys().any(|known| !moving.contains(known)) {
            (self.move_ended, self.stalls) = (Some(now), 0);
        }
        self.moves = moving.iter().map(|id| (*id, self.moves.get(id).copied().unwrap_or(now))).collect();
        self.stalled.retain(|id| moving.contains(id));
    }

    fn find_stalled(&mut self, timeout: Duration) {
        let (now, known) = (Instant::now(), self.stalled.len());
        let is_older = |at: Instant, timeouts| now - at >= timeout.saturating_mul(timeouts);
        let is_blocked = self.move_ended.is_none_or(|at| is_older(at, STALL_TIMEOUTS));
        let timeouts = if is_blocked { STALL_TIMEOUTS << self.stalls.min(4) } else { MOVE_TIMEOUTS_MAX };
        self.stalled.extend(self.moves.iter().filter(|(_, at)| is_older(**at, timeouts)).map(|(id, _)| *id));
        if let Some((first_group, _)) = self.stalled.first().filter(|_| self.stalled.len() > known) {
            self.stalls = self.stalls.saturating_add(1);
            tracing::warn!(
                moves = self.stalled.len(),
                first_group,
                "automatic moves do not end; see the status of their groups"
            );
        }
    }

    /// The revision of the catalog, and the members. `None` while this leader has no quorum, and so cannot judge who is absent.
    fn observe(&mut self, fleet: &Fleet<()>) -> Option<(u64, Topology)> {
        if fleet.node().leader().is_none_or(|leader| leader.id != fleet.client.setup.node) {
            (self.observations, self.unfit_voters) = Default::default();
            return None;
        }
        let topology = fleet.topology(&fleet.node().members());
        let catalog = CatalogVoters::new(fleet.inner(), &topology);
        let others = catalog.voters.iter().copied().filter(|voter| *voter != fleet.client.setup.node);
        self.unfit_voters.sample(others.filter(|voter| catalog.is_unfit(*voter)));
        let topology =
            Topology { stalled: self.stalled.clone(), ..self.observations.add_to(fleet, topology) };
        Some((fleet.catalog().lock().plans.revision, topology))
    }
}
