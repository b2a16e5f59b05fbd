//! Simulates the storage of one node: the real log, snapshots and state machine over a simulated disk, checked
//! against a model of what was acknowledged. Runs hundreds of seeds per second.
//!
//! Acknowledged data survives any crash. Unacknowledged data may survive or not, and nothing else may ever appear. A
//! start may be refused only if the disk was damaged, or if a power cut left garbage where it was writing.
//!
//! Each seed also runs a history of the table of client sessions, which is a part of the stored state. Every eighth seed
//! begins with a schedule of [many groups in one log](groups).

use crate::library::world::{self, World};
use crate::plan::Plan;
use crate::run::Outcome;
use crate::storage::chaos::Chaos;
use crate::trace::Trace;
use quorate_check::rng::SeededRng;

pub mod chaos;
pub mod faults;
pub mod groups;
pub mod ledger;
pub mod machine;
pub mod model;
pub mod node;
pub mod reuse;
pub mod sessions;

/// Runs one seed to its end. Panics if an invariant is broken.
pub fn run_seed(seed: u64, plan: &Plan, trace: Option<Trace>) -> Outcome {
    let before = (seed % 8 == 7).then(|| groups::run_seed(seed, plan, trace.clone()));
    let first = before.as_ref().map_or(0, |before| before.steps);
    world::install(World::new(seed, false));
    let _ended = crate::library::WorldGuard;
    let mut rng = SeededRng(seed);
    let steps = plan.steps(first + 20 + rng.below(150));
    let mut chaos = Chaos::new(seed, rng, trace);
    for step in 0..steps - first {
        if chaos.is_over() {
            break;
        }
        plan.begin_step();
        // Each step has its own random numbers, so that leaving one out does not change the others.
        chaos.rng = SeededRng(seed ^ (step + 1).rotate_left(40));
        if plan.does(first + step) {
            chaos.step();
        }
    }
    chaos.finish();
    chaos.tally.requests = sessions::run(SeededRng::of(seed, 0, 1));
    let mut outcome = Outcome { tally: chaos.tally.clone(), hash: chaos.hash(), steps, acts: steps };
    if let Some(before) = before {
        outcome.tally.add(&before.tally);
        outcome.hash ^= before.hash;
    }
    outcome
}
