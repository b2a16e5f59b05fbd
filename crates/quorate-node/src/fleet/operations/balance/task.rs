//! The balancer: a task on the leader of the catalog, which observes the members and stores the moves of the planner.
//!
//! Its moves and settings are in the catalog, so the next leader continues them. Only its observations begin again: after an election,
//! an absent node gets the whole time to return.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::observations::Observations;
use super::planner::{Topology, next_moves};
use super::topology_of;
use super::voters::{CatalogVoters, heal_voters};
use crate::api::member::NodeId;
use crate::fleet::client::timed::{TimedClient, WeakClient};
use crate::fleet::model::catalog::{CatalogCommand, Plans};
use crate::fleet::model::types::{GroupId, Placement};
use crate::leadership::Lasting;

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

/// The observations and the moves of one term as the leader.
#[derive(Default)]
pub(crate) struct Balancer {
    observations: Observations,
    unfit_voters: Lasting<NodeId>,
    /// The revision of the catalog and the members for which no move was to begin. While these stay, the planner does not run.
    planned: Option<PlannerInput>,
    /// The moves in flight, by their group and revision, and when each was first seen. Their targets are watched.
    moves: BTreeMap<(GroupId, u64), Instant>,
    move_ended: Option<Instant>,
    /// How often moves have stalled since then. Each time doubles the wait, because they may only be slow.
    stalls: u32,
    stalled: BTreeSet<(GroupId, u64)>,
}

/// All that the decisions of the planner depend on.
#[derive(PartialEq)]
struct PlannerInput {
    /// The revision of the catalog.
    revision: u64,
    topology: Topology,
}

/// The result of one run of the planner.
struct Decision {
    input: PlannerInput,
    new_moves: BTreeMap<GroupId, Placement>,
    /// The automatic moves in flight, by their group and revision.
    moving: BTreeSet<(GroupId, u64)>,
}

impl Decision {
    /// Visits all groups, so it needs a thread that may block.
    fn new(plans: &Plans, topology: Topology) -> Self {
        let moving = plans.groups.iter().filter(|(_, plan)| plan.is_automatic() && plan.is_moving);
        Self {
            moving: moving.map(|(id, plan)| (*id, plan.revision)).collect(),
            new_moves: next_moves(plans, &topology),
            input: PlannerInput { revision: plans.revision, topology },
        }
    }
}

impl Balancer {
    /// Runs a balancer whenever this node leads the catalog, until the node stops.
    pub(crate) fn spawn(client: &TimedClient) {
        let weak = client.with_timeout(client.setup.options.election_timeout_max).downgrade();
        let leadership = client.node.leadership();
        client.inner().local.lifecycle().spawn(async move {
            leadership.run_on_leader(|_| Self::default().run(&weak)).await;
        });
    }

    async fn run(mut self, weak: &WeakClient) {
        if let Some(client) = weak.upgrade() {
            client.catalog.lock().silent_since.clear();
        }
        // At first, a new leader has heard only from a quorum.
        sleep(weak.timeout).await;
        while let Some(client) = weak.upgrade() {
            let pause = self.round(&client).await.unwrap_or(weak.timeout);
            drop(client);
            sleep(pause).await;
        }
    }

    /// Returns the pause until the next round, if that should follow soon.
    async fn round(&mut self, client: &TimedClient) -> Option<Duration> {
        let seen = self.observe(client)?;
        let balancing = client.balancing();
        let has_groups = client.catalog.lock().shares.automatic > 0;
        if balancing.is_paused || !has_groups {
            client.catalog.lock().without_room.clear();
            self.planned = None;
            return None;
        }

        heal_voters(client, self.unfit_voters.older_than(balancing.absence_max).copied().collect()).await;

        let is_idle = self.is_idle(client, &seen);
        let idle_interval = (balancing.absence_max / IDLE_SURVEYS).min(SURVEY_INTERVAL_MAX);
        let interval = if is_idle { idle_interval } else { client.timeout };
        if self.observations.surveyed.is_none_or(|at| at.elapsed() >= interval) {
            self.observations.survey(client, &seen.topology).await;
        } else if is_idle {
            return None;
        }

        self.find_stalled(client.timeout);
        self.begin_moves(client).await
    }

    /// Whether no move is in flight, and the last decision still holds.
    fn is_idle(&self, client: &TimedClient, seen: &PlannerInput) -> bool {
        let Some(planned) = &self.planned else { return false };
        // A survey and the planner visit all groups. If each creation caused them, it would cost more with each group.
        let is_recent = self.observations.surveyed.is_some_and(|at| at.elapsed() < client.scan_interval());
        self.moves.is_empty()
            && planned.topology == seen.topology
            && (planned.revision == seen.revision || is_recent)
    }

    /// Runs the planner if its input has changed, and stores its moves. Returns a pause as [`round`](Self::round) does.
    async fn begin_moves(&mut self, client: &TimedClient) -> Option<Duration> {
        let seen = self.observe(client)?;
        let pause = client.setup.options.heartbeat_interval;
        if self.planned.as_ref() == Some(&seen) {
            return (!self.moves.is_empty()).then_some(pause);
        }

        let began = Instant::now();
        let plans = client.catalog.lock().plans.clone();
        let decision = client.setup.host.blocking(move || Decision::new(&plans, seen.topology)).await.ok()?;
        self.note_moves(&decision.moving);
        let pause = pause.max(began.elapsed() * PAUSE_FACTOR);
        if decision.new_moves.is_empty() {
            self.planned = Some(decision.input);
            return (!decision.moving.is_empty()).then_some(pause);
        }

        self.planned = None;
        let moves = Vec::from_iter(decision.new_moves.into_iter().take(client.batch_size()));
        tracing::debug!(groups = moves.len(), "balancing groups");
        let change = CatalogCommand::Balance { basis: decision.input.revision, moves };
        if let Err(error) = client.change_catalog(&change).await {
            tracing::debug!(%error, "cannot store moves; trying again");
            return None;
        }
        Some(pause)
    }

    fn note_moves(&mut self, moving: &BTreeSet<(GroupId, u64)>) {
        let now = Instant::now();
        if self.moves.keys().any(|known| !moving.contains(known)) {
            self.move_ended = Some(now);
            self.stalls = 0;
        }
        self.moves = moving.iter().map(|id| (*id, self.moves.get(id).copied().unwrap_or(now))).collect();
        self.stalled.retain(|id| moving.contains(id));
    }

    fn find_stalled(&mut self, timeout: Duration) {
        let now = Instant::now();
        let known = self.stalled.len();
        let is_older = |at: Instant, timeouts| now - at >= timeout.saturating_mul(timeouts);
        let is_blocked = self.move_ended.is_none_or(|at| is_older(at, STALL_TIMEOUTS));
        let timeouts = if is_blocked { STALL_TIMEOUTS << self.stalls.min(4) } else { MOVE_TIMEOUTS_MAX };
        self.stalled.extend(self.moves.iter().filter(|(_, at)| is_older(**at, timeouts)).map(|(id, _)| *id));

        if self.stalled.len() > known
            && let Some((first_group, _)) = self.stalled.first()
        {
            self.stalls = self.stalls.saturating_add(1);
            tracing::warn!(
                moves = self.stalled.len(),
                first_group,
                "automatic moves do not end; see the status of their groups"
            );
        }
    }

    /// The revision of the catalog, and the members. `None` while this leader has no quorum, and so cannot judge who is absent.
    fn observe(&mut self, client: &TimedClient) -> Option<PlannerInput> {
        if client.node.leader().is_none_or(|leader| leader.id != client.setup.node) {
            self.observations = Observations::default();
            self.unfit_voters = Lasting::default();
            return None;
        }

        let topology = topology_of(client, &client.node.members());
        let catalog = CatalogVoters::new(client.inner(), &topology);
        let others = catalog.voters.iter().copied().filter(|voter| *voter != client.setup.node);
        self.unfit_voters.sample(others.filter(|voter| catalog.is_unfit(*voter)));

        let topology =
            Topology { stalled: self.stalled.clone(), ..self.observations.add_to(client, topology) };
        Some(PlannerInput { revision: client.catalog.lock().plans.revision, topology })
    }
}
