//! Simulates the core alone: replicas as values over simulated disks and a list of messages. Every effect (one
//! write, one flush, one message) is a separate step, so a schedule can crash a node between any two.

pub mod actions;
pub mod bars;
pub mod client;
pub mod cluster;
pub mod deliver;
pub mod exhaustive;
pub mod failover;
pub mod node;
pub mod rules;
pub mod script;
pub mod tables;
pub mod wire;

mod acts;
mod checks;
mod duties;
mod faults;
mod fetch;
mod late;
mod outages;
mod recovery;
mod settings;
mod swarm;

pub use crate::ids::{Adv, Ids, Std};
pub use cluster::Cluster;

use crate::core::swarm::Chaos;
use crate::plan::Plan;
use crate::run::Outcome;
use crate::trace::Trace;
use quorate_check::rng::SeededRng;

/// Steps of a seed: the minimum, and the range of the random part.
const STEPS_MIN: u64 = 300;
const STEPS_MORE: u64 = 2500;
/// One in this many seeds is this many times as long, because some bugs show only in an old cluster.
const LONG_ONE_IN: u64 = 8;
const LONG_TIMES: u64 = 10;

/// Runs one seed to its end. Panics if an invariant is broken.
pub fn run_seed(seed: u64, plan: &Plan, trace: Option<Trace>) -> Outcome {
    let mut rng = SeededRng(seed);
    if rng.chance(1, 2) {
        run_as::<Adv>(seed, plan, rng, trace)
    } else {
        run_as::<Std>(seed, plan, rng, trace)
    }
}

fn run_as<L: Ids>(seed: u64, plan: &Plan, rng: SeededRng, trace: Option<Trace>) -> Outcome {
    let mut chaos: Chaos<L> = Chaos::new(seed, rng, plan, trace);
    let mut steps = STEPS_MIN + chaos.rng.below(STEPS_MORE);
    if chaos.rng.chance(1, LONG_ONE_IN) {
        steps *= LONG_TIMES;
    }
    let steps = plan.steps(steps);
    for _ in 0..steps {
        chaos.step();
    }
    chaos.recover();
    let acts = chaos.acts;
    let cluster = chaos.cluster;
    let mut tally = cluster.tally;
    tally.elections = cluster.oracle.elections;
    tally.commits = cluster.oracle.committed_log.end();
    tally.changes = cluster.oracle.changes;
    tally.simulated_us = cluster.now_us;
    Outcome { tally, hash: cluster.hash, steps, acts }
}
