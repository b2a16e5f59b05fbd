//! Runs a few seeds with all assertions of the core enabled; `cargo xtask sim` runs many more.

use quorate_check::Tally;
use quorate_check::runner::{self, Options};
use quorate_sim::layer::Layer;
use quorate_sim::plan::Plan;
use quorate_sim::run;

const REPEATED: &str = "runs that were played twice";

/// Returns the counts of a search that finds no violation.
fn search(layer: Layer, seed: u64, seeds: u64) -> Tally {
    let options = Options { seed, seeds: Some(seeds), jobs: Some(2), ..Options::default() };
    let found = runner::search(&layer, options.runs(&layer), &options);
    assert_eq!((found.failures, found.runs), (Vec::new(), seeds));
    found.tally
}

#[test]
fn every_seed_keeps_the_invariants_and_recovers() {
    let tally = search(Layer::Core, 100, 14);
    assert!(tally.count(REPEATED) > 0, "no seed was run twice");
    assert!(tally.count("elections won") > 40 && tally.count("entries committed") > 40, "{tally}");
}

#[test]
fn a_seed_repeats_itself() {
    let (first, outcome) = run::explain(Layer::Core, 12, &Plan::default());
    let (second, again) = run::explain(Layer::Core, 12, &Plan::default());
    assert!(first.len() > 100);
    assert_eq!(first, second);
    assert_eq!(outcome, again);
}

#[cfg(feature = "library")]
#[test]
fn the_whole_library_keeps_the_invariants_and_recovers() {
    let tally = search(Layer::Library, 8, 1);
    let operations =
        ["writes acknowledged", "reads by a quorum", "reads by the lease"].map(|it| tally.count(it));
    assert!(tally.count("elections won") > 3 && operations.iter().sum::<u64>() > 500, "{tally}");
}

#[cfg(feature = "library")]
#[test]
fn a_seed_of_the_whole_library_repeats_itself() {
    let (first, outcome) = run::explain(Layer::Library, 7, &Plan::default());
    let (second, again) = run::explain(Layer::Library, 7, &Plan::default());
    assert_eq!(first, second);
    assert_eq!(outcome, again);
}

#[cfg(feature = "library")]
#[test]
fn the_storage_of_one_node_keeps_what_was_acknowledged() {
    let tally = search(Layer::Storage, 51, 50);
    assert!(tally.count(REPEATED) > 0, "no seed was run twice");
    assert!(tally.count("fault: crashes") > 100 && tally.count("writes acknowledged") > 100, "{tally}");
}

/// The only voter that can win is no campaigner, has drawn the longest timeout, and hears a leader without a quorum.
#[test]
fn a_lost_leader_is_silent_for_longer_than_a_last_resort_waits() {
    search(Layer::Core, 19_627_264_007_346, 1);
}

#[test]
fn a_spare_that_a_crash_has_cut_short_takes_no_space() {
    search(Layer::Storage, 7_542_847_083_055, 1);
}

/// A log-only voter leads, and the only campaigner with a state needs a snapshot.
#[test]
fn a_log_only_leader_hands_over_to_a_last_resort() {
    search(Layer::Core, 7_542_847_083_869, 1);
}
