//! The searches for 0.10.2.

use std::collections::BTreeMap;

use crate::Library::Openraft;
use crate::search::{REQUESTS, REQUESTS_OF_010, assert_pauses, floors, search};
use crate::{Settings, Story, Version, openraft_default, quorate_default, run};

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
    assert_pauses(&search(Story::Upgrade, Version::V010, 3, BTreeMap::new()));
}

/// The control: the checks ask nothing that openraft alone fails.
#[test]
fn openraft_alone_passes_and_a_seed_repeats() {
    for version in [Version::V010, Version::V010Weighted] {
        let alone = run(Story::Faults, Settings { only: Some(Openraft), ..Settings::new(version, 0) });
        assert_eq!(alone.problems, [""; 0]);
        assert_eq!(
            run(Story::Faults, Settings::new(version, 0)),
            run(Story::Faults, Settings::new(version, 0))
        );
    }
}

#[test]
fn formats_and_texts_agree() {
    quorate_default::samples::all().assert_same_as(&openraft_default::samples::all());
}
