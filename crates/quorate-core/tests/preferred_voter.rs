//! When a leader with a quick failover hands over to a preferred voter.

use quorate_core::{Options, VoterAttributes};
use quorate_sim::core::failover::FailoverModes;
use quorate_sim::core::{Cluster, Std};

/// Node 1 has led for long, and node 3 has just got a priority.
fn cluster() -> Cluster<Std> {
    let mut cluster =
        Cluster::new(Options { pre_vote: true, payload_entries_max: 2, ..Options::default() }, 1, None);
    for _ in 0..3 {
        cluster.add_node(Default::default());
    }
    cluster.set_failover(FailoverModes::parse("at-lease-end"), 1);
    cluster.initialize(1, [1, 2, 3].into());
    cluster.run(2020);
    cluster.set_attributes(3, VoterAttributes { log_only: false, priority: 1 });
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
