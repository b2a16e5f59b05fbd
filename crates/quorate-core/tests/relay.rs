//! When a log-only voter returns a leadership that it has got by a transfer.

use quorate_core::{Options, VoterAttributes};
use quorate_sim::core::{Cluster, Std};

use crate::common::with_nodes;

/// The longest election timeout.
const TIMEOUT_MS: u64 = 300;

/// Node 1 leads, and node 3 is log-only. Node 2 is down, and lacks 20 entries.
fn cluster() -> Cluster<Std> {
    let options = Options { payload_entries_max: 2, inflight_entries_max: 2, ..Options::default() };
    let mut cluster = with_nodes(3, Cluster::new(options, 1, None));
    cluster.set_attributes(3, VoterAttributes { log_only: true, priority: 0 });
    cluster.initialize(1, [1, 2, 3].into());
    cluster.run(200);

    cluster.crash(2, 0, false);
    cluster.propose(1, 20).unwrap();
    cluster.run(200);
    cluster
}

/// Node 3 has led for a while, and waits for the disk of node 2.
fn waiting_cluster() -> Cluster<Std> {
    let mut cluster = cluster();
    cluster.restart(2);
    cluster.node_mut(2).disk_hangs = true;
    cluster.transfer(1, 3);
    cluster.run(TIMEOUT_MS);
    // Once it has stored the vote, it responds to heartbeats.
    cluster.node_mut(2).disk_hangs = false;
    cluster.flush(2, usize::MAX);
    cluster.node_mut(2).disk_hangs = true;
    cluster.run(30 * TIMEOUT_MS);
    assert_eq!(cluster.leader(), Some(3));
    cluster
}

#[test]
fn the_predecessor_waits_while_a_slow_voter_catches_up() {
    let mut cluster = waiting_cluster();
    cluster.node_mut(2).disk_hangs = false;
    cluster.run(100);
    assert_eq!(cluster.leader(), Some(2));
}

#[test]
fn the_predecessor_returns_when_the_request_to_that_voter_is_lost() {
    let mut cluster = waiting_cluster();
    cluster.crash(2, 0, false);
    cluster.run(TIMEOUT_MS);
    assert_eq!(cluster.leader(), Some(1));
}

#[test]
fn the_predecessor_returns_twenty_timeouts_after_that_voter_has_vanished() {
    let mut cluster = waiting_cluster();
    cluster.node_mut(2).paused_until = u64::MAX;
    cluster.run(19 * TIMEOUT_MS);
    assert_eq!(cluster.leader(), Some(3));
    cluster.run(2 * TIMEOUT_MS);
    assert_eq!(cluster.leader(), Some(1));
}

#[test]
fn the_predecessor_returns_after_twenty_timeouts_if_that_voter_is_down() {
    let mut cluster = cluster();
    cluster.transfer(1, 3);
    cluster.run(19 * TIMEOUT_MS);
    assert_eq!(cluster.leader(), Some(3));
    cluster.run(2 * TIMEOUT_MS);
    assert_eq!(cluster.leader(), Some(1));
}

#[test]
fn the_predecessor_returns_after_twenty_timeouts_if_that_voter_is_silent_and_no_request_fails() {
    let mut cluster = cluster();
    cluster.restart(2);
    cluster.node_mut(2).disk_hangs = true;
    cluster.transfer(1, 3);
    cluster.run(21 * TIMEOUT_MS);
    assert_eq!(cluster.leader(), Some(1));
}

#[test]
fn the_predecessor_returns_if_the_caller_sends_nothing_to_that_voter() {
    let mut cluster = cluster();
    cluster.node_mut(3).backoff.insert(2, u64::MAX);
    cluster.restart(2);
    cluster.transfer(1, 3);
    cluster.run(21 * TIMEOUT_MS);
    assert_eq!(cluster.leader(), Some(1));
}

#[test]
fn failures_are_forgotten_when_the_voter_gains_entries() {
    let mut cluster = cluster();
    cluster.transfer(1, 3);
    cluster.run(3 * TIMEOUT_MS);

    cluster.restart(2);
    cluster.node_mut(2).disk_hangs = true;
    for _ in 0..6 {
        cluster.run(TIMEOUT_MS);
        cluster.node_mut(2).disk_hangs = false;
        cluster.flush(2, usize::MAX);
        cluster.node_mut(2).disk_hangs = true;
    }
    cluster.run(30 * TIMEOUT_MS);
    assert_eq!(cluster.leader(), Some(3));
}

#[test]
fn the_predecessor_does_not_wait_for_another_log_only_voter() {
    let mut cluster = with_nodes(3, Cluster::<Std>::new(Options::default(), 1, None));
    for id in [2, 3] {
        cluster.set_attributes(id, VoterAttributes { log_only: true, priority: 0 });
    }
    cluster.initialize(1, [1, 2, 3].into());
    cluster.run(200);

    cluster.transfer(1, 3);
    cluster.run(TIMEOUT_MS);
    assert_eq!(cluster.leader(), Some(1));
}
