//! Lets each method of the application block, wait, fail and panic, and checks that Quorate serves as well as openraft.

use std::collections::{BTreeMap, BTreeSet};

use crate::hooks::Behavior::{self, Blocks, Fails, Panics, Waits};
use crate::hooks::Site::{self, Everywhere, On, Toward};
use crate::hooks::{Fault, Phase};
use crate::scenario::Scenario::{self, *};
use crate::scenario::{FOLLOWER, LEADER, LEARNER, Observation, SUCCESSOR, Symptom};
use crate::settings::Library::{self, Openraft, Quorate};
use crate::settings::Version;

/// A difference with the first seed may be the luck of an election. It counts if Quorate has the symptom with another of these
/// seeds too, and openraft with none.
const SEEDS: u64 = 3;

/// The scenarios and sites in which a method gets its faults.
type Cases = &'static [(Scenario, Site)];

const WRITING: Cases = &[(Steady, On(LEADER)), (Steady, On(FOLLOWER))];
const COMPACTING: Cases = &[(Compaction, On(LEADER)), (Compaction, On(FOLLOWER))];
const STARTING: Cases = &[(Restart, On(FOLLOWER))];
const REPLICATING: Cases = &[(Steady, Toward(FOLLOWER)), (Steady, Everywhere), (Join, Toward(LEARNER))];
const CONNECTING: Cases =
    &[(Join, Toward(LEARNER)), (Failover, Toward(LEADER)), (Transfer, Toward(FOLLOWER))];
const ELECTING: Cases = &[(Failover, Toward(LEADER)), (Failover, Everywhere)];

const ALL: &[Behavior] = &[Blocks, Waits, Fails, Panics];
const INFALLIBLE: &[Behavior] = &[Blocks, Waits, Panics];

/// The methods, by their names in 0.10. `flush` is the callback of `append`; a panic drops it.
const TABLE: &[(&str, &[Behavior], Cases)] = &[
    // Log reader
    ("try_get_log_entries", ALL, WRITING),
    ("try_get_log_entries", ALL, STARTING),
    ("limited_get_log_entries", ALL, &[(Steady, On(LEADER)), (Join, On(LEADER))]),
    ("read_vote", ALL, STARTING),
    // Log store
    ("get_log_state", ALL, STARTING),
    ("get_log_reader", INFALLIBLE, &[(Restart, On(FOLLOWER)), (Join, On(LEADER)), (Join, On(FOLLOWER))]),
    ("get_log_reader", INFALLIBLE, &[(Failover, Everywhere)]),
    ("save_vote", ALL, &[(Failover, On(FOLLOWER)), (Transfer, On(SUCCESSOR)), (Join, On(LEARNER))]),
    ("save_committed", ALL, WRITING),
    ("read_committed", ALL, STARTING),
    ("append", ALL, WRITING),
    ("append", ALL, &[(Join, On(LEARNER))]),
    ("flush", &[Waits, Fails, Panics], WRITING),
    ("flush", &[Waits], &[(Steady, Everywhere), (Join, On(LEARNER))]),
    ("truncate_after", ALL, &[(Conflict, On(LEADER))]),
    ("purge", ALL, COMPACTING),
    ("purge", ALL, &[(LateJoin, On(LEARNER))]),
    // State machine and snapshot builder
    ("applied_state", ALL, STARTING),
    ("apply", ALL, WRITING),
    ("apply", ALL, STARTING),
    ("get_snapshot_builder", INFALLIBLE, COMPACTING),
    ("build_snapshot", ALL, COMPACTING),
    ("get_current_snapshot", ALL, &[(LateJoin, On(LEADER)), (Restart, On(FOLLOWER))]),
    ("begin_receiving_snapshot", ALL, &[(LateJoin, On(LEARNER))]),
    ("install_snapshot", ALL, &[(LateJoin, On(LEARNER))]),
    // Network factory
    ("new_client", INFALLIBLE, CONNECTING),
    ("new_heartbeat_client", INFALLIBLE, CONNECTING),
    ("new_snapshot_client", INFALLIBLE, &[(LateJoin, Toward(LEARNER))]),
    // Network
    ("append_entries", ALL, REPLICATING),
    ("stream_append", ALL, REPLICATING),
    ("vote", ALL, ELECTING),
    ("pre_vote", ALL, ELECTING),
    ("full_snapshot", ALL, &[(LateJoin, Toward(LEARNER))]),
    ("transfer_leader", ALL, &[(Transfer, Toward(SUCCESSOR)), (Transfer, Toward(FOLLOWER))]),
    ("backoff", &[Blocks, Panics], &[(Outage, Toward(FOLLOWER))]),
];

/// The differences that Quorate keeps because they are safer, and the versions in which they show.
const DELIBERATE: &[(&[Version], &str)] = &[
    // After a dropped callback, it is unknown whether the entries are durable.
    (V010, "flush Panics on the leader in Steady: {LeaderChanges, NodeStops, LagsAfter}"),
    (V010, "flush Panics on the follower in Steady: {NodeStops, LagsAfter}"),
    // A node with a broken state machine only appears to work. It stops, so that the operator sees the fault.
    (EVERY, "build_snapshot Panics on the leader in Compaction: {LeaderChanges, NodeStops, LagsAfter}"),
    (EVERY, "build_snapshot Panics on the follower in Compaction: {NodeStops, LagsAfter}"),
    (EVERY, "install_snapshot Panics on the learner in LateJoin: {NodeStops}"),
    // The leader logs the error and retries. openraft loses a voter instead, and the next leader sends its snapshot.
    (EVERY, "get_current_snapshot Fails on the leader in LateJoin: {LagsDuring}"),
    (EVERY, "get_current_snapshot Panics on the leader in LateJoin: {LagsDuring}"),
    // A leader that still commits stays, and writes are slow. If it gave way, no leader would last where all stores are that slow.
    (EVERY, "save_committed Waits on the leader in Steady: {WritesPause}"),
    // After a panic of the log store, the log may be damaged.
    (V09, "limited_get_log_entries Panics on the leader in Join: {NodeStops, LagsAfter}"),
    (V09, "limited_get_log_entries Panics on the leader in Steady: {NodeStops, LagsAfter}"),
    // Each node gets its readers early. A new leader that had to wait for them would lose its leadership.
    (EVERY, "get_log_reader Panics on the follower in Join: {NodeStops, LagsAfter}"),
    (V09, "get_log_reader is first called on the follower in Startup"),
    (V09, "get_log_reader is first called on the leader in Startup"),
    (V09, "get_log_reader is first called on the learner in Startup"),
    // The leader tries again, and learns of the follower's later term. openraft loses the follower.
    (V09, "append_entries Panics toward the follower in Steady: {LeaderChanges}"),
];

const EVERY: &[Version] = &[Version::V09, Version::V010];
const V09: &[Version] = &[Version::V09];
const V010: &[Version] = &[Version::V010];

/// Prints the table. Panics unless the rows in which Quorate does worse are exactly the listed ones.
pub fn compare(version: Version) {
    let filter = std::env::var("ROWS").unwrap_or_default();
    let mut differences = BTreeSet::new();
    let mut scenarios = BTreeSet::new();
    for &(method, behaviors, cases) in TABLE {
        for &(scenario, site) in cases.iter().filter(|case| exists(version, method, case.0)) {
            scenarios.insert(scenario);
            for &behavior in behaviors {
                let row = format!("{method} {behavior:?} {} in {scenario:?}", describe(site));
                if row.contains(&filter) {
                    differences.extend(compare_fault(
                        version,
                        scenario,
                        Fault { method, site, behavior },
                        &row,
                    ));
                }
            }
        }
    }
    if "first called".contains(&filter) {
        differences.extend(compare_first_calls(version, scenarios));
    }

    let deliberate =
        DELIBERATE.iter().filter(|(versions, row)| versions.contains(&version) && row.contains(&filter));
    let deliberate: BTreeSet<_> = deliberate.map(|(_, row)| row.to_string()).collect();
    let worse: Vec<_> = differences.difference(&deliberate).collect();
    let stale: Vec<_> = deliberate.difference(&differences).collect();
    assert!(
        worse.is_empty() && stale.is_empty(),
        "worse on Quorate: {worse:#?}\nstale in the list: {stale:#?}"
    );
}

fn exists(version: Version, method: &str, scenario: Scenario) -> bool {
    let new_in_010 = ["new_heartbeat_client", "new_snapshot_client", "stream_append", "pre_vote"];
    match version {
        Version::V09 => scenario != Transfer && !new_in_010.contains(&method),
        _ => method != "begin_receiving_snapshot",
    }
}

/// Returns the row with the symptoms that only Quorate has, if there are any.
fn compare_fault(version: Version, scenario: Scenario, fault: Fault, row: &str) -> Option<String> {
    let play = |library, seed| scenario.play(version, library, seed, Some(fault));
    let ours = play(Quorate, 0);
    // openraft cannot do better than this, and its debug build takes most of the test's time.
    if ours.symptoms.is_empty() && ours.has_injected && std::env::var_os("ROWS").is_none() {
        println!("{version:?} fine   {row}");
        return None;
    }

    let theirs = play(Openraft, 0);
    let mut worse = disadvantages(&ours, &theirs);
    let verdict = if ours.symptoms == theirs.symptoms {
        "same"
    } else if worse.is_empty() {
        "better"
    } else {
        "varies"
    };
    if !worse.is_empty() {
        let repeated: BTreeSet<_> = (1..SEEDS).flat_map(|seed| play(Quorate, seed).symptoms).collect();
        let shared: BTreeSet<_> = (1..SEEDS).flat_map(|seed| play(Openraft, seed).symptoms).collect();
        worse.retain(|symptom| repeated.contains(symptom) && !shared.contains(symptom));
    }

    let verdict = if worse.is_empty() { verdict } else { "worse" };
    let [theirs, ours] = [theirs, ours].map(|seen| match seen.has_injected {
        true => format!("{:?}", seen.symptoms),
        false => "not called".to_string(),
    });
    println!("{version:?} {verdict:6} {row}: openraft {theirs}, Quorate {ours}");
    (!worse.is_empty()).then(|| format!("{row}: {worse:?}"))
}

/// The symptoms that only Quorate has. They do not count if only Quorate ever takes writes again.
fn disadvantages(ours: &Observation, theirs: &Observation) -> BTreeSet<Symptom> {
    let recovers = |seen: &Observation| !seen.symptoms.contains(&Symptom::NoWritesAfter);
    if recovers(ours) && !recovers(theirs) {
        return BTreeSet::new();
    }
    &ours.symptoms - &theirs.symptoms
}

/// Returns the calls that Quorate makes in an earlier phase than openraft, or in a role in which openraft makes none.
fn compare_first_calls(version: Version, scenarios: BTreeSet<Scenario>) -> BTreeSet<String> {
    let mut earlier = BTreeSet::new();
    let mut lines = BTreeSet::new();
    let mut called = BTreeSet::new();
    for scenario in scenarios {
        let [theirs, ours] = [Openraft, Quorate].map(|library| first_calls(version, library, scenario));
        for call @ (method, role) in theirs.keys().chain(ours.keys()) {
            let (theirs, ours) = (theirs.get(call), ours.get(call));
            let name = |phase: Option<&Phase>| match phase {
                Some(Phase::Scenario) => format!("in {scenario:?}"),
                Some(phase) => format!("in {phase:?}"),
                None => "never".to_string(),
            };
            let row = format!("{method} is first called on the {role}");
            lines.insert(format!("{row}: openraft {}, Quorate {}", name(theirs), name(ours)));
            if ours.is_some() && (theirs.is_none() || ours < theirs) {
                earlier.insert(format!("{row} {}", name(ours)));
            }
            called.insert(*method);
        }
    }
    lines.iter().for_each(|line| println!("{version:?} {line}"));

    let listed = TABLE.iter().filter(|(method, _, cases)| exists(version, method, cases[0].0));
    assert_eq!(called, listed.map(|row| row.0).collect(), "the hooks and the table name the same methods");
    earlier
}

/// The phase of the first call by method and role, in a run without a fault.
fn first_calls(
    version: Version,
    library: Library,
    scenario: Scenario,
) -> BTreeMap<(&'static str, &'static str), Phase> {
    let seen = scenario.play(version, library, 0, None);
    assert!(seen.symptoms.is_empty(), "{library:?} in {scenario:?} without a fault: {:?}", seen.symptoms);
    let mut calls = BTreeMap::new();
    for ((id, method), phase) in seen.first_calls {
        let role = match (scenario, id) {
            (Restart, FOLLOWER) => "restarted follower",
            // Either follower may win an election.
            (_, SUCCESSOR) => role(FOLLOWER),
            _ => role(id),
        };
        let first = calls.entry((method, role)).or_insert(phase);
        *first = phase.min(*first);
    }
    calls
}

fn describe(site: Site) -> String {
    match site {
        On(id) => format!("on the {}", role(id)),
        Toward(id) => format!("toward the {}", role(id)),
        Everywhere => "everywhere".to_string(),
    }
}

fn role(id: u64) -> &'static str {
    match id {
        LEADER => "leader",
        SUCCESSOR => "successor",
        FOLLOWER => "follower",
        _ => "learner",
    }
}
