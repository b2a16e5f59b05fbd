//! Simulates the whole library: the real loops, codec, log, snapshot files, state machine and clients, on a
//! runtime with virtual time, over a simulated disk and a simulated network. One thread and one seed produce the same
//! trace every time.

pub mod added;
pub mod client;
pub mod clock;
pub mod cluster;
pub mod damage;
pub mod engine;
pub mod frames;
pub mod net;
pub mod network;
pub mod node;
pub mod observer;
pub mod once;
pub mod recovery;
pub mod runtime;
pub mod schemes;
pub mod server;
pub mod settings;
pub mod swarm;
pub mod types;
pub mod watched;
pub mod world;

use crate::library::swarm::Swarm;
use crate::library::types::{Adv, Std, Types};
use crate::library::world::World;
use crate::plan::Plan;
use crate::run::Outcome;
use crate::trace::Trace;
use quorate_check::rng::SeededRng;

/// Ends the simulated world of a run, even after a panic.
pub struct WorldGuard;

impl Drop for WorldGuard {
    fn drop(&mut self) {
        world::end();
    }
}

/// Runs one seed to its end. Panics if an invariant is broken.
pub fn run_seed(seed: u64, plan: &Plan, trace: Option<Trace>) -> Outcome {
    let mut rng = SeededRng(seed ^ 0xB);
    world::install(World::new(rng.next_u64(), false));
    let _guard = WorldGuard;
    if rng.chance(1, 2) {
        run_as::<Adv>(seed, plan, rng, trace)
    } else {
        run_as::<Std>(seed, plan, rng, trace)
    }
}

fn run_as<C: Types>(seed: u64, plan: &Plan, rng: SeededRng, trace: Option<Trace>) -> Outcome {
    let mut swarm: Swarm<C> = Swarm::new(seed, rng, plan.clone(), trace);
    swarm.found();
    let steps = swarm.storm();
    swarm.recover();
    swarm.judge();
    let (_, hash) = world::progress();
    Outcome { tally: swarm.tally(), hash, steps, acts: swarm.acts() }
}
