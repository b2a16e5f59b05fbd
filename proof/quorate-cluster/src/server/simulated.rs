//! Plays a sequence on simulated machines: the server and its commands run in this program, in virtual time.

mod faults;
mod files;
mod hosts;

use std::path::Path;
use std::rc::Rc;

use quorate_check::{Run, Tally};

use self::hosts::{Hosts, ROOT};
use super::world::{Terms, World};
use crate::acts::{Verb, Workload};
use crate::promise::Trouble;

/// By how much `load` writes less. At its full size, it takes as long as a hundred other sequences.
const LOAD_DIVISOR: usize = 32;

/// The full size matters only beside `cramp`. There, it is used in sequences with up to this many acts, and for one of this many seeds.
const FULL_LOAD_ACTS_MAX: usize = 6;
const FULL_LOAD_SEEDS: u64 = 64;

pub(crate) fn simulate(workload: Workload, run: &Run, tally: &mut Tally) -> Result<(), Trouble> {
    let acts = workload.parse(&run.acts).map_err(Trouble::Cannot)?;
    let terms = Terms { workload, has_older: false, slowness: 1 };
    let mut world = World::new(terms, Rc::new(Hosts::new(run.seed, workload)), Path::new(ROOT))?;
    let is_full = acts.has(&[Verb::Cramp])
        && (acts.0.len() <= FULL_LOAD_ACTS_MAX || run.seed.is_multiple_of(FULL_LOAD_SEEDS));
    world.load_divisor = if is_full { 1 } else { LOAD_DIVISOR };
    let result = world.play(&acts);
    *tally = std::mem::take(&mut world.tally);
    tally.add("seconds of virtual time", world.backend.now().as_secs());
    // The process ends, which is faster than ending each node.
    std::mem::forget(world);
    result
}
