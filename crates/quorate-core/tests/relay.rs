//! When a log-only voter returns a leadership that it has got by a transfer.

use quorate_core::{Options, VoterAttributes};
use quorate_sim::core::{Cluster, Std};

use crate::common::with_nodes;

/// Node 2 is down, and lacks 20 entries. Node 1 has just transferred its leadership to the log-only node 3.
fn cluster() -> Cluster<Std> {
    let options = Options { payload_entries_max: 2, inflight_entries_max: 2, ..Options::default() };
    let mut cluster = with_nodes(3, Cluster::new(options, 1, None));
    cluster.set_attributes(3, VoterAttributes { log_only: true, priority: 0 });
    cluster.initialize(1, [1, 2, 3].into());
    cluster.run(200);

    cluster.crash(2, 0, false);
    cluster.propose(1, 20).unwrap();
    cluster.run(200);

    cluster.transfer(1, 3);
    cluster.stabilize();
    assert_eq!(cluster.leader(), Some(3));
    cluster
}

#[test]
fn the_former_leader_waits_while_a_slow_voter_catches_up() {
    let mut cluster = cluster();
    cluster.restart(2);
    cluster.node_mut(2).disk_hangs = true;
    // One sync in 100 ms. All of them together take longer than the relay waits for the next one.
    for _ in 0..9 {
        cluster.run(100);
        cluster.node_mut(2).disk_hangs = false;
        cluster.flush(2, usize::MAX);
        cluster.node_mut(2).disk_hangs = true;
        assert_eq!(cluster.leader(), Some(3));
    }

    cluster.node_mut(2).disk_hangs = false;
    cluster.run(100);
    assert_eq!(cluster.leader(), Some(2));
}

#[test]
fn the_former_leader_returns_if_no_voter_catches_up() {
    let mut cluster = cluster();
    cluster.run(700);
    assert_eq!(cluster.leader(), Some(1));
}
