//! Runs a few seeds with all assertions of the core enabled; `cargo xtask sim` runs many more.

use quorate_sim::layer::Layer;
use quorate_sim::plan::Plan;
use quorate_sim::run;
use quorate_sim::run::Search;

/// Seeds in an ordinary test run. The last one is run twice.
const SEEDS: u64 = 40;

#[test]
fn every_seed_keeps_the_invariants_and_recovers() {
    let search = Search { layer: Layer::Core, first: 61, seeds: SEEDS, time: None, jobs: 2, violations: 1 };
    let found = search.run(|_| {});
    if let Some(violation) = found.violations.first() {
        let (lines, _) = run::explain(Layer::Core, violation.seed, &Plan::default());
        for line in lines.iter().rev().take(100).rev() {
            println!("{line}");
        }
        panic!("seed {}: {}", violation.seed, violation.what);
    }
    assert!(found.repeated > 0, "no seed was run twice");
    assert!(
        found.tally.elections > SEEDS && found.tally.commits > SEEDS,
        "the schedules make no progress: {:?}",
        found.tally
    );
}

/// A snapshot replaces entries of a log-only voter that were never committed. Others were acknowledged at their indexes.
#[test]
fn a_log_only_voter_may_drop_entries_that_were_never_committed() {
    for first in [3_012_451, 3_013_053] {
        let search = Search { layer: Layer::Core, first, seeds: 1, time: None, jobs: 1, violations: 1 };
        let broken = search.run(|_| {}).violations.first().map(|violation| format!("{violation:?}"));
        assert_eq!(broken, None);
    }
}

#[test]
fn a_seed_repeats_itself() {
    let (first, outcome) = run::explain(Layer::Core, 12, &Plan::default());
    let (second, again) = run::explain(Layer::Core, 12, &Plan::default());
    assert!(first.len() > 100);
    assert_eq!(first, second);
    assert_eq!(outcome, again);
}

/// Seeds of the whole library in an ordinary test run.
#[cfg(feature = "library")]
const LIBRARY_SEEDS: u64 = 3;

#[cfg(feature = "library")]
#[test]
fn the_whole_library_keeps_the_invariants_and_recovers() {
    let search =
        Search { layer: Layer::Library, first: 6, seeds: LIBRARY_SEEDS, time: None, jobs: 2, violations: 1 };
    let found = search.run(|_| {});
    let broken = found.violations.first().map(|violation| format!("{violation:?}"));
    assert_eq!(broken, None);
    assert!(found.tally.elections > LIBRARY_SEEDS && found.tally.operations() > 500, "{:?}", found.tally);
}

#[cfg(feature = "library")]
#[test]
fn a_seed_of_the_whole_library_repeats_itself() {
    let (first, outcome) = run::explain(Layer::Library, 7, &Plan::default());
    let (second, again) = run::explain(Layer::Library, 7, &Plan::default());
    assert_eq!(first, second);
    assert_eq!(outcome, again);
}

/// Seeds of the storage of one node in an ordinary test run.
#[cfg(feature = "library")]
const STORAGE_SEEDS: u64 = 100;

#[cfg(feature = "library")]
#[test]
fn the_storage_of_one_node_keeps_what_was_acknowledged() {
    let search =
        Search { layer: Layer::Storage, first: 1, seeds: STORAGE_SEEDS, time: None, jobs: 2, violations: 1 };
    let found = search.run(|_| {});
    let broken = found.violations.first().map(|violation| format!("{violation:?}"));
    assert_eq!(broken, None);
    assert!(found.repeated > 0, "no seed was run twice");
    assert!(found.tally.crashes > STORAGE_SEEDS && found.tally.writes > STORAGE_SEEDS, "{:?}", found.tally);
}
