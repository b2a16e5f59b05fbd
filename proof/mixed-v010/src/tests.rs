//! The searches for 0.10.2.

use crate::search::{REQUESTS, REQUESTS_OF_010, assert_control, floors, search, search_upgrades};
use crate::{Story, Version, compare, openraft_default, quorate_default};

/// Minimum counts for each library, beyond those of all versions.
const FLOORS: &[(&str, u64)] = &[
    ("hints of the other", 10),
    ("reads confirmed by the other", 20),
    ("relaxed reads behind the commit", 10),
];

#[test]
fn faults_with_majorities() {
    search(Story::Faults, Version::V010, 12, floors(FLOORS, &[REQUESTS, REQUESTS_OF_010].concat()));
}

#[test]
fn faults_with_weights() {
    search(Story::Faults, Version::V010Weighted, 12, floors(FLOORS, &[REQUESTS, REQUESTS_OF_010].concat()));
}

#[test]
fn upgrade() {
    search_upgrades(Version::V010);
}

#[test]
fn comparison() {
    compare(Version::V010);
}

#[test]
fn openraft_alone_passes_and_a_seed_repeats() {
    assert_control(Version::V010);
    assert_control(Version::V010Weighted);
}

#[test]
fn formats_and_texts_agree() {
    quorate_default::samples::all().assert_same_as(&openraft_default::samples::all());
}
