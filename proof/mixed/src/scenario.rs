//! Plays one scenario of `comparison` on one library, and observes how well the cluster serves.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, MACHINES};
use crate::hooks::{Fault, Phase, SLOW_CALL};
use crate::member::{Order, Put};
use crate::run::{seeded_runtime, take_panics};
use crate::settings::{Format, Library, Settings, Version};
use crate::world::{Running, World};

// The machines, by their roles before the scenario.
pub(crate) const LEADER: u64 = 1;
pub(crate) const SUCCESSOR: u64 = 2;
pub(crate) const FOLLOWER: u64 = 3;
pub(crate) const LEARNER: u64 = 4;

/// Time for a step of a healthy cluster.
const STEP: Duration = Duration::from_millis(500);
const FAULT_DURATION: Duration = Duration::from_secs(7);
const RECOVERY: Duration = Duration::from_secs(4);

/// Longer than a failover, and shorter than a slow call.
const PAUSE_MAX_MS: u64 = SLOW_CALL.as_millis() as u64 - 200;

/// What happens to three voters when the fault begins. A client writes throughout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scenario {
    Steady,
    /// Each voter builds a snapshot and purges its log.
    Compaction,
    /// `LEARNER` is added, and receives the log.
    Join,
    /// `LEARNER` is added after a compaction, and receives a snapshot.
    LateJoin,
    /// `FOLLOWER` is killed.
    Outage,
    /// `FOLLOWER` restarts after a compaction.
    Restart,
    /// `LEADER` is killed.
    Failover,
    /// `LEADER` transfers its leadership to `SUCCESSOR`.
    Transfer,
    /// `LEADER` returns from a partition, with entries that conflict with those of the new leader.
    Conflict,
}

/// A way in which a cluster serves worse than a healthy one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Symptom {
    /// No write was acknowledged for `PAUSE_MAX_MS`.
    WritesPause,
    /// No write was acknowledged in the second half of the fault.
    NoWritesDuring,
    NoWritesAfter,
    /// There were more leaderships than the scenario needs.
    LeaderChanges,
    /// A node has stopped, or does not start.
    NodeStops,
    /// When the fault ends, a member lacks entries from before the fault.
    LagsDuring,
    /// After the recovery, a member lacks entries from the time of the fault.
    LagsAfter,
}

pub(crate) struct Observation {
    pub(crate) symptoms: BTreeSet<Symptom>,
    pub(crate) has_injected: bool,
    pub(crate) first_calls: BTreeMap<(u64, &'static str), Phase>,
}

impl Scenario {
    pub(crate) fn play(
        self,
        version: Version,
        library: Library,
        seed: u64,
        fault: Option<Fault>,
    ) -> Observation {
        let settings = Settings {
            only: Some(library),
            format: Format::Postcard,
            heartbeat_ms: 100,
            flush_ms_max: 3,
            apply_ms_max: 0,
            durable_state: false,
            saves_committed: true,
            snapshot_every: 1000,
            entries_kept: 0,
            payload_entries_max: 300,
            chunk_bytes: 1 << 20,
            pre_vote: true,
            pipelined: fault.is_some_and(|fault| fault.method == "stream_append"),
            ..Settings::new(version, seed)
        };
        let (world, symptoms) = seeded_runtime(seed).block_on(async {
            let world = World::new(settings);
            let cluster = self.prepare(&world, library).await;
            let symptoms = self.observe(cluster, fault).await;
            // Members refer to the world.
            let _members = std::mem::take(&mut world.lock().running);
            (world, symptoms)
        });

        // Injected panics are not recorded, so these are the library's own.
        let panics = take_panics();
        assert!(library == Library::Openraft || panics.is_empty(), "{panics:?}");
        let mut shared = world.lock();
        assert_eq!(shared.problems.iter().find(|problem| problem.starts_with("states differ")), None);
        let hooks = std::mem::take(&mut shared.hooks);
        Observation { symptoms, has_injected: hooks.has_injected, first_calls: hooks.first_calls }
    }

    async fn prepare(self, world: &Arc<World>, library: Library) -> Cluster {
        let mut cluster = Cluster::uninitialized(world.clone(), || library).await;
        sleep(STEP).await;
        world.lock().hooks.phase = Phase::Formation;
        order(&cluster, LEADER, Order::Initialize([LEADER, SUCCESSOR, FOLLOWER].into()));
        tokio::spawn(write_forever(world.clone()));
        sleep(STEP).await;

        world.lock().hooks.phase = Phase::Scenario;
        // Idle machines only make the test slower.
        for id in MACHINES.into_iter().filter(|id| *id >= LEARNER && !self.members().contains(id)) {
            cluster.kill(id);
        }
        if matches!(self, Self::LateJoin | Self::Restart) {
            compact(&cluster);
            // Long enough for a durable commit after the snapshot, which a restart must apply.
            sleep(2 * STEP).await;
        }
        if self == Self::Restart {
            cluster.kill(FOLLOWER);
            world.lock().hooks.first_calls.retain(|(id, _), _| *id != FOLLOWER);
        }
        if self == Self::Conflict {
            world.lock().weather.cuts =
                MACHINES.iter().flat_map(|&id| [(LEADER, id), (id, LEADER)]).collect();
            tokio::spawn(write(world.clone()));
            sleep(4 * STEP).await;
        }
        cluster
    }

    async fn begin(self, cluster: &mut Cluster) {
        match self {
            Self::Steady => {}
            Self::Compaction => compact(cluster),
            Self::Join | Self::LateJoin => add_learner(cluster).await,
            Self::Outage => cluster.kill(FOLLOWER),
            Self::Restart => drop(AssertUnwindSafe(cluster.start(FOLLOWER, false)).catch_unwind().await),
            Self::Failover => cluster.kill(LEADER),
            Self::Transfer => order(cluster, LEADER, Order::TransferTo(SUCCESSOR)),
            Self::Conflict => cluster.world.lock().weather.cuts.clear(),
        }
    }

    /// The members that should run at the end.
    fn members(self) -> &'static [u64] {
        match self {
            Self::Join | Self::LateJoin => &[LEADER, SUCCESSOR, FOLLOWER, LEARNER],
            Self::Outage => &[LEADER, SUCCESSOR],
            Self::Failover => &[SUCCESSOR, FOLLOWER],
            _ => &[LEADER, SUCCESSOR, FOLLOWER],
        }
    }

    async fn observe(self, mut cluster: Cluster, fault: Option<Fault>) -> BTreeSet<Symptom> {
        let world = cluster.world.clone();
        let members = || self.members().iter().map(|id| world.running(*id));
        let applied = || members().map(|member| member.map(|running| running.disk.state().next_index));
        let mut terms = BTreeSet::new();

        let began_ms = world.now_ms();
        let applied_before = applied().max();
        world.lock().hooks.fault = fault;
        tokio::spawn(async move { self.begin(&mut cluster).await });
        let _ = timeout(FAULT_DURATION, record_terms(&world, &mut terms)).await;

        let ended_ms = world.now_ms();
        let applied_during = applied().max();
        let lags_during = applied().min() < applied_before;
        world.lock().hooks.fault = None;
        let _ = timeout(RECOVERY, record_terms(&world, &mut terms)).await;

        let writes_ms = world.lock().writes_ms.clone();
        let is_silent = |from, to| !writes_ms.iter().any(|time| (from..to).contains(time));
        let leaderships =
            if matches!(self, Self::Failover | Self::Transfer | Self::Conflict) { 2 } else { 1 };
        let checks = [
            (
                Symptom::WritesPause,
                (began_ms..ended_ms).step_by(50).any(|from| is_silent(from, from + PAUSE_MAX_MS)),
            ),
            (Symptom::NoWritesDuring, is_silent(began_ms.midpoint(ended_ms), ended_ms)),
            (Symptom::NoWritesAfter, is_silent(world.now_ms() - PAUSE_MAX_MS, world.now_ms())),
            (Symptom::LeaderChanges, terms.len() > leaderships),
            (Symptom::NodeStops, join_all(members().map(has_stopped)).await.contains(&true)),
            (Symptom::LagsDuring, lags_during),
            (Symptom::LagsAfter, applied().min() < applied_during),
        ];
        checks.into_iter().filter_map(|(symptom, is_seen)| is_seen.then_some(symptom)).collect()
    }
}

fn order(cluster: &Cluster, id: u64, order: Order) {
    cluster.order(cluster.world.running(id).expect("the member runs"), order, "orders");
}

fn compact(cluster: &Cluster) {
    for id in [LEADER, SUCCESSOR, FOLLOWER] {
        order(cluster, id, Order::Snapshot);
    }
}

/// Repeats the order for as long as the leader does not know the learner. A change of the leader may lose it.
async fn add_learner(cluster: &Cluster) {
    loop {
        let leader = cluster.world.leaders().pop();
        if let Some(leader) = leader.filter(|leader| !leader.member.view().nodes.contains(&LEARNER)) {
            order(cluster, leader.process.id, Order::AddLearner(LEARNER));
        }
        sleep(STEP).await;
    }
}

async fn has_stopped(running: Option<Running>) -> bool {
    let Some(Running { member, .. }) = running else { return true };
    // The metrics of openraft do not show a panic of its main task, but calls fail after it.
    member.view().fatal.is_some() || timeout(STEP, member.obey(Order::Purge)).await == Ok(false)
}

/// Collects the terms that have a leader.
async fn record_terms(world: &World, terms: &mut BTreeSet<u64>) {
    loop {
        terms.extend(world.leaders().iter().map(|leader| leader.member.view().term));
        world.pause(100, 100).await;
    }
}

/// Writes at a fixed rate and without a timeout, so that slow writes count too.
async fn write_forever(world: Arc<World>) {
    loop {
        world.pause(400, 400).await;
        tokio::spawn(write(world.clone()));
    }
}

async fn write(world: Arc<World>) {
    let Some(leader) = world.leaders().pop() else { return };
    if leader.member.write(Put { key: 0, value: world.moment() }).await.is_some() {
        world.lock().writes_ms.push(world.now_ms());
    }
}
