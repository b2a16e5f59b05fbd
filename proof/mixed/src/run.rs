//! One run from its settings to its verdict.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic::{self, AssertUnwindSafe};
use std::sync::{Arc, Once};

use futures_util::FutureExt;
use quorate_check::linearizability::{self, Verdict};
use quorate_check::rng::SeededRng;
use tokio::runtime::{Builder, RngSeed, Runtime};

use crate::cluster::Cluster;
use crate::settings::{Library, Settings};
use crate::wire::Weather;
use crate::world::{World, digest};
use crate::{clients, faults};

const CLIENTS: u64 = 3;
const STEPS: u64 = 30;

/// What happens to the cluster.
#[derive(Clone, Copy, Debug)]
pub enum Story {
    /// Random faults, switches of the library, and orders of an operator.
    Faults,
    /// Without faults, each member in turn moves to Quorate, and then each moves back.
    Upgrade,
}

/// The result of a run.
#[derive(Debug, Default, PartialEq)]
pub struct Outcome {
    /// Failed checks, fatal errors and panics, in their order.
    pub problems: Vec<String>,
    /// How often each event happened.
    pub counts: BTreeMap<String, u64>,
    /// For each restart of an upgrade: whether the member led, and the longest time without an acknowledged write.
    pub pauses_ms: Vec<(bool, u64)>,
    /// Covers what clients saw, and when.
    pub digest: u64,
}

thread_local! {
    /// The panics of the run on this thread; tokio catches those of tasks.
    static PANICS: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
    /// The source of the libraries' random numbers.
    static RNG: RefCell<SeededRng> = const { RefCell::new(SeededRng(0)) };
}

/// Runs a story, and checks it.
pub fn run(story: Story, settings: Settings) -> Outcome {
    let mut outcome = seeded_runtime(settings.seed).block_on(async {
        let world = World::new(settings);
        let pauses_ms = AssertUnwindSafe(tell(story, &world)).catch_unwind().await.unwrap_or_default();
        let mut shared = world.lock();
        // Members refer to the world.
        let _members = std::mem::take(&mut shared.running);
        let digest = digest((&shared.writes_ms, format!("{:?}", shared.history)));
        let outcome =
            Outcome { problems: shared.problems.clone(), counts: shared.counts.clone(), pauses_ms, digest };
        drop(shared);
        outcome
    });
    let mut panics = take_panics();
    if panics.first().is_some_and(|panic| is_fault_of_openraft(panic)) {
        // A member is lost, so only safety can be asked for.
        outcome
            .problems
            .retain(|problem| problem.starts_with("not linear") || problem.starts_with("states differ"));
        let place = panics[0].split(['/', '\n']).find(|part| part.contains(".rs:")).unwrap_or_default();
        outcome.counts.insert(format!("assertions of openraft: {place}"), 1);
        panics.retain(|panic| !is_in_openraft(panic));
    }
    outcome.problems.splice(..0, panics);
    outcome
}

/// Begins a run on this thread: seeds its random numbers, pauses its clock, and records its panics.
pub(crate) fn seeded_runtime(seed: u64) -> Runtime {
    record_panics();
    RNG.set(SeededRng::of(seed, 0, 2));
    let seed = RngSeed::from_bytes(&seed.to_le_bytes());
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).rng_seed(seed).build();
    runtime.expect("a runtime without I/O starts")
}

/// Ends the recording of panics.
pub(crate) fn take_panics() -> Vec<String> {
    PANICS.take().unwrap_or_default()
}

fn is_in_openraft(panic: &str) -> bool {
    panic.contains("openraft-0.")
}

/// A debug assertion of openraft 0.9 also fails in clusters without Quorate, when a leader that has removed itself gets another
/// change of the membership.
fn is_fault_of_openraft(panic: &str) -> bool {
    panic.contains("openraft-0.9.") && panic.contains("update_effective_membership")
}

/// A seed for a library's random number generator.
pub(crate) fn random() -> u64 {
    RNG.with_borrow_mut(SeededRng::next_u64)
}

fn record_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            let recorded =
                PANICS.with_borrow_mut(|panics| panics.as_mut().map(|all| all.push(panic.to_string())));
            if recorded.is_none() || std::env::var_os("TRACE").is_some() {
                print(panic);
            }
        }));
    });
    PANICS.set(Some(Vec::new()));
}

async fn tell(story: Story, world: &Arc<World>) -> Vec<(bool, u64)> {
    let clients: Vec<_> = (1..=CLIENTS).map(|id| tokio::spawn(clients::client(world.clone(), id))).collect();
    let (cluster, pauses_ms) = match story {
        Story::Faults => (suffer(world).await, Vec::new()),
        Story::Upgrade => upgrade(world).await,
    };
    clients.iter().for_each(|client| client.abort());
    check_members(&cluster).await;
    let verdict = linearizability::check(&world.lock().history);
    match verdict {
        Verdict::Linearizable => {}
        Verdict::Violation(example) => world.problem(format!("not linearizable: {example}")),
        Verdict::Undecided { limit, .. } => world.problem(format!("the checker met its limit of {limit}")),
    }
    pauses_ms
}

async fn suffer(world: &Arc<World>) -> Cluster {
    let library = || if world.percent(50) { Library::Openraft } else { Library::Quorate };
    let mut cluster = Cluster::form(world.clone(), world.settings.voters, library).await;
    for _ in 0..STEPS {
        world.pause(10, 600).await;
        faults::step(&mut cluster).await;
    }
    world.trace(format_args!("the faults end"));
    world.lock().weather = Weather::default();
    cluster.start_all().await;
    // Late messages and orders may still change the members.
    world.pause(1000, 1000).await;
    cluster
}

async fn upgrade(world: &Arc<World>) -> (Cluster, Vec<(bool, u64)>) {
    let voters = world.settings.voters.max(3);
    let mut cluster = Cluster::form(world.clone(), voters, || Library::Openraft).await;
    let mut pauses_ms = Vec::new();
    cluster.settle().await;
    for id in (1..=voters).chain(1..=voters) {
        let led = world.leaders().iter().any(|leader| leader.process.id == id);
        let first = world.lock().writes_ms.len().saturating_sub(1);
        cluster.stop(id).await;
        world.pause(10, 1500).await;
        cluster.start(id, true).await;
        cluster.settle().await;
        let longest = world.lock().writes_ms[first..].windows(2).map(|pair| pair[1] - pair[0]).max();
        world.trace(format_args!("longest pause: {longest:?}"));
        pauses_ms.push((led, longest.unwrap_or(u64::MAX)));
    }
    (cluster, pauses_ms)
}

/// Checks that the cluster makes progress, and that its members end with the same log and state.
async fn check_members(cluster: &Cluster) {
    let world = &cluster.world;
    let Some(members) = cluster.settle().await else { return };
    world.all_running().iter().for_each(|running| cluster.check_health(running));
    let mut states = BTreeMap::new();
    for running in members {
        let (state, log) = (running.disk.state(), running.disk.encoded_entries());
        let same_log = log.range(..state.next_index).all(|(index, entry)| {
            world.lock().applied.get(index).is_some_and(|(applied, _)| applied == entry)
        });
        if !same_log || *states.entry(state.next_index).or_insert(state.clone()) != state {
            world.problem(format!(
                "states differ: {:?} {} at the end",
                running.process.library, running.process.id
            ));
        }
    }
    let Some((_, last)) = states.pop_last() else { return };
    for key in 0..clients::KEYS {
        linearizability::read_at_the_end(&mut world.lock().history, key, last.registers.get(&key).copied());
    }
}
