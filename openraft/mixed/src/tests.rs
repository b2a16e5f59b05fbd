//! The searches for 0.9 and alpha.37, and the controls of the checks.

use std::collections::BTreeMap;

use crate::Library::Openraft;
use crate::search::{REQUESTS, REQUESTS_OF_010, assert_pauses, floors, search};
use crate::{Risk, Settings, Story, Version, openraft_09, quorate_09, run};

#[test]
fn faults_in_09() {
    search(Story::Faults, Version::V09, 12, floors(&[], REQUESTS));
}

#[test]
fn faults_in_010() {
    search(Story::Faults, Version::Alpha37, 12, floors(&[], &[REQUESTS, REQUESTS_OF_010].concat()));
}

#[test]
fn upgrade_of_09() {
    assert_pauses(&search(Story::Upgrade, Version::V09, 3, BTreeMap::new()));
}

#[test]
fn upgrade_of_010() {
    assert_pauses(&search(Story::Upgrade, Version::Alpha37, 3, BTreeMap::new()));
}

/// The control: the checks ask nothing that openraft alone fails.
#[test]
fn openraft_alone_passes_and_a_seed_repeats() {
    for version in [Version::V09, Version::Alpha37] {
        let alone = run(Story::Faults, Settings { only: Some(Openraft), ..Settings::new(version, 0) });
        assert_eq!(alone.problems, [""; 0]);
        assert_eq!(
            run(Story::Faults, Settings::new(version, 0)),
            run(Story::Faults, Settings::new(version, 0))
        );
    }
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

fn finds(risk: Risk, problem: &str) -> bool {
    (0..100).any(|seed| {
        let outcome =
            run(Story::Faults, Settings { risks: vec![risk], ..Settings::new(Version::Alpha37, seed) });
        outcome.problems.iter().any(|found| found.starts_with(problem))
    })
}
