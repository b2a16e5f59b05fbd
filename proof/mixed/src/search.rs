//! A search through seeds, with floors for what it must reach. `README.md` lists the variables that change it.

use std::collections::BTreeMap;
use std::env;

use serde::de::DeserializeOwned;

use crate::Library::{Openraft, Quorate};
use crate::{Outcome, Settings, Story, Version, run};

/// Maximum seeds of a search that has not reached its floors.
const SEEDS_MAX: u64 = 100;

/// Minimum counts for each library, in all versions.
const FLOORS: &[(&str, u64)] = &[
    ("writes", 300),
    ("reads", 200),
    ("starts on a disk of the other", 20),
    ("kills that lost entries", 1),
    ("truncations", 1),
    ("snapshots installed", 5),
    ("learners added", 5),
    ("changes of voters", 3),
    ("leaders that left", 1),
    ("leaders killed in a joint configuration", 1),
];

/// Minimum requests that were answered, from each library to the other.
pub(crate) const REQUESTS: &[(&str, u64)] = &[("Append", 1000), ("Vote", 20), ("Snapshot", 3)];
pub(crate) const REQUESTS_OF_010: &[(&str, u64)] =
    &[("PreVote", 10), ("Append in a stream", 300), ("Transfer", 1)];

/// Maximum time without a write if a follower restarts: clients pause, but no election takes place.
const FOLLOWER_PAUSE_MS: u64 = 450;

/// The same for a leader: its lease, and two election timeouts. One of them is longer for a node with a shorter log.
const LEADER_PAUSE_MS: u64 = FOLLOWER_PAUSE_MS + 300 + 300 + 900;

/// Runs at least `seeds_min` seeds, and more until the floors are reached. Fails if any seed does.
pub(crate) fn search(
    story: Story,
    version: Version,
    seeds_min: u64,
    mut floors: BTreeMap<String, u64>,
) -> Outcome {
    let chosen = env::var("SEEDS").ok().map(|text| {
        let (first, end) = text.split_once("..").expect("SEEDS is a range, such as 0..1000");
        first.parse().expect("a first seed")..end.parse().expect("an end of the seeds")
    });
    if chosen.is_some() || env::var_os("ONLY").is_some() {
        floors.clear();
    }
    let (mut sum, mut failed) = (Outcome::default(), Vec::new());
    for seed in chosen.clone().unwrap_or(0..SEEDS_MAX) {
        if chosen.is_none() && seed >= seeds_min && floors.is_empty() {
            break;
        }
        let settings =
            Settings { only: names("ONLY").pop(), risks: names("RISKS"), ..Settings::new(version, seed) };
        let outcome = run(story, settings.clone());
        if let Some(problem) = outcome.problems.first() {
            println!("seed {seed}: {problem}\n  {settings:?}");
            failed.push(seed);
        }
        for (event, count) in outcome.counts {
            *sum.counts.entry(event).or_default() += count;
        }
        sum.pauses_ms.extend(outcome.pauses_ms);
        floors.retain(|event, floor| sum.counts.get(event).is_none_or(|count| count < floor));
    }
    sum.counts.iter().for_each(|(event, count)| println!("{count:9} {event}"));
    assert!(failed.is_empty(), "{} seeds failed: {failed:?}", failed.len());
    assert!(floors.is_empty(), "below their floors: {floors:?}");
    sum
}

/// The variants that a variable names, separated by commas.
fn names<T: DeserializeOwned>(variable: &str) -> Vec<T> {
    let text = env::var(variable).unwrap_or_default();
    text.split_terminator(',').map(|name| serde_json::from_value(name.into()).expect(variable)).collect()
}

pub(crate) fn floors(events: &[(&str, u64)], requests: &[(&str, u64)]) -> BTreeMap<String, u64> {
    let mut floors = BTreeMap::new();
    for library in [Openraft, Quorate] {
        floors.extend(
            FLOORS.iter().chain(events).map(|(event, floor)| (format!("{library:?}: {event}"), *floor)),
        );
        let route = format!("{library:?} to {:?}", library.other());
        floors.extend(requests.iter().map(|(rpc, floor)| (format!("{route}: {rpc}"), *floor)));
    }
    let faults =
        ["cuts in both directions", "cuts in one direction", "kills of all members", "messages repeated"];
    floors.extend(faults.map(|fault| (fault.to_string(), 3)));
    floors
}

/// Searches rolling upgrades, and checks how long each restart stops writes.
pub(crate) fn search_upgrades(version: Version) {
    let sum = search(Story::Upgrade, version, 3, BTreeMap::new());
    for (role, led, limit) in [("follower", false, FOLLOWER_PAUSE_MS), ("leader", true, LEADER_PAUSE_MS)] {
        let mut pauses: Vec<u64> =
            sum.pauses_ms.iter().filter(|pause| pause.0 == led).map(|pause| pause.1).collect();
        pauses.sort_unstable();
        let longest = *pauses.last().expect("both roles restart");
        println!(
            "{} restarts of a {role}: median {} ms, longest {longest} ms",
            pauses.len(),
            pauses[pauses.len() / 2]
        );
        assert!(longest <= limit, "the restart of a {role} stopped writes for {longest} ms");
    }
}

/// The control: the checks ask nothing that openraft alone fails, and a seed repeats its outcome.
pub(crate) fn assert_control(version: Version) {
    let alone = run(Story::Faults, Settings { only: Some(Openraft), ..Settings::new(version, 0) });
    assert_eq!(alone.problems, [""; 0]);
    assert_eq!(run(Story::Faults, Settings::new(version, 0)), run(Story::Faults, Settings::new(version, 0)));
}
