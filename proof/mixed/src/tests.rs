//! The searches for 0.9 and 0.10.2, and the controls of the checks.

use crate::search::{REQUESTS, REQUESTS_OF_010, assert_control, floors, search, search_upgrades};
use crate::{
    Risk, Settings, Story, Version, compare, openraft_09, openraft_010, quorate_09, quorate_010, run,
};

/// Minimum counts for each library in 0.10, beyond those of all versions.
const EVENTS_OF_010: &[(&str, u64)] = &[
    ("hints of the other", 10),
    ("reads confirmed by the other", 20),
    ("relaxed reads behind the commit", 10),
];

#[test]
fn faults_in_09() {
    search(Story::Faults, Version::V09, 12, floors(&[], REQUESTS));
}

#[test]
fn faults_in_010() {
    search(Story::Faults, Version::V010, 12, floors(EVENTS_OF_010, &[REQUESTS, REQUESTS_OF_010].concat()));
}

#[test]
fn faults_with_weights() {
    search(
        Story::Faults,
        Version::V010Weighted,
        12,
        floors(EVENTS_OF_010, &[REQUESTS, REQUESTS_OF_010].concat()),
    );
}

#[test]
fn upgrade_of_09() {
    search_upgrades(Version::V09);
}

#[test]
fn upgrade_of_010() {
    search_upgrades(Version::V010);
}

#[test]
fn comparison_with_09() {
    compare(Version::V09);
}

#[test]
fn comparison_with_010() {
    compare(Version::V010);
}

#[test]
fn openraft_alone_passes_and_a_seed_repeats() {
    assert_control(Version::V09);
    assert_control(Version::V010);
    assert_control(Version::V010Weighted);
}

#[test]
fn stale_reads_are_found() {
    assert!(finds(Risk::LocalReads, "not linearizable"));
}

#[test]
fn lost_entries_are_found() {
    assert!(finds(Risk::EarlyFlush, "states differ"));
}

#[test]
fn formats_and_texts_of_09_agree() {
    quorate_09::samples::all().assert_same_as(&openraft_09::samples::all());
}

#[test]
fn formats_and_texts_of_010_agree() {
    quorate_010::samples::all().assert_same_as(&openraft_010::samples::all());
}

fn finds(risk: Risk, problem: &str) -> bool {
    (0..100).any(|seed| {
        let outcome =
            run(Story::Faults, Settings { risks: vec![risk], ..Settings::new(Version::V010, seed) });
        outcome.problems.iter().any(|found| found.starts_with(problem))
    })
}
