//! When a leader with a quick failover hands over to a preferred voter.

use quorate_core::{Options, VoterAttributes};
use quorate_sim::core::failover::FailoverModes;
use quorate_sim::core::{Cluster, Std};

use crate::common::with_nodes;

/// Node 1 has led for long, and node 3 has just got a priority.
fn cluster() -> Cluster<Std> {
    let mut cluster = with_nodes(
        3,
        Cluster::new(Options { pre_vote: true, payload_entries_max: 2, ..Options::default() }, 1, None),
    );
    cluster.set_failover(FailoverModes::parse("at-lease-end"), 1);
    cluster.initialize(1, [1, 2, 3].into());
    cluster.run(2020);
    cluster.set_attributes(3, VoterAttributes { log_only: false, priority: 1 });
    cluster
}

fn two_preferred() -> Cluster<Std> {
    let mut cluster = cluster();
    cluster.set_attributes(2, VoterAttributes { log_only: false, priority: 1 });
    cluster.set_attributes(3, VoterAttributes { log_only: false, priority: 2 });
    cluster
}

fn assert_no_transfer(mut cluster: Cluster<Std>) {
    for _ in 0..40 {
        cluster.run(50);
        assert_eq!(cluster.replica(1).leading().unwrap().transferring_to(), None);
    }
}

#[test]
fn a_voter_that_has_just_failed_gets_no_transfer() {
    let mut cluster = cluster();
    cluster.crash(3, 0, false);
    assert_no_transfer(cluster);
}

#[test]
fn a_voter_that_stores_no_entries_gets_no_transfer() {
    let mut cluster = cluster();
    cluster.node_mut(3).disk_hangs = true;
    cluster.propose(1, 1).unwrap();
    assert_no_transfer(cluster);
}

#[test]
fn a_voter_that_lags_at_every_second_heartbeat_gets_the_leadership() {
    let mut cluster = cluster();
    for round in 0..6 {
        cluster.node_mut(3).disk_hangs = round % 2 == 1;
        cluster.propose(cluster.leader().unwrap(), 4).unwrap();
        cluster.run(50);
    }
    assert_eq!(cluster.leader(), Some(3));
}

#[test]
fn a_voter_that_returns_with_a_hung_disk_gets_no_transfer() {
    let mut cluster = cluster();
    cluster.partition(&[3].into());
    cluster.run(1000);
    cluster.node_mut(3).disk_hangs = true;
    cluster.heal();
    // The entry is older than the heartbeat at which node 3 is ready again.
    cluster.propose(1, 1).unwrap();
    assert_no_transfer(cluster);
}

#[test]
fn two_preferred_voters_do_not_restart_each_others_wait() {
    let mut cluster = two_preferred();
    for round in 0..40 {
        cluster.node_mut(3).disk_hangs = round % 2 == 1;
        if cluster.leader() != Some(1) || cluster.propose(1, 4).is_err() {
            return;
        }
        cluster.run(50);
    }
    panic!("node 1 still leads");
}

#[test]
fn a_hung_disk_does_not_block_the_next_preferred_voter() {
    let mut cluster = two_preferred();
    cluster.node_mut(3).disk_hangs = true;
    cluster.propose(1, 1).unwrap();
    cluster.run(5000);
    assert_eq!(cluster.leader(), Some(2));
}
