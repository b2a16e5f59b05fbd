//! A log-only leader waits after a transfer that has failed, and only then.

use quorate_core::{Options, VoterAttributes};
use quorate_sim::core::{Cluster, Std};

use crate::common::with_nodes;

/// Node 1 leads, and node 3 is log-only.
fn cluster(voters: u64) -> Cluster<Std> {
    let options = Options { pre_vote: true, ..Options::default() };
    let mut cluster = with_nodes(voters, Cluster::new(options, 1, None));
    cluster.set_attributes(3, VoterAttributes { log_only: true, priority: 0 });
    cluster.initialize(1, (1..=voters).collect());
    cluster.run(200);
    cluster
}

/// Runs for 100 ms, which is one round trip between the nodes 2 and 3 and the nodes 4 and 5.
fn run_one_round_trip(cluster: &mut Cluster<Std>) {
    for site in [[2, 3], [4, 5]] {
        let arrives = |cluster: &Cluster<Std>| cluster.net.iter().position(|it| site.contains(&it.to));
        while let Some(at) = arrives(cluster) {
            cluster.deliver(at);
        }
        cluster.run_among(50, &site.into());
    }
}

#[test]
fn distant_voters_catch_up_although_the_only_ready_one_cannot_win() {
    let mut cluster = cluster(5);
    for id in [4, 5] {
        cluster.crash(id, 0, false);
    }
    cluster.propose(1, 200).unwrap();
    cluster.run(500);

    // Voter 2 has all entries, but reaches only the log-only voter. It deposes that one at each transfer.
    cluster.crash(1, 0, false);
    for id in [4, 5] {
        cluster.restart(id);
        cluster.cut.extend([(2, id), (id, 2)]);
    }
    for _ in 0..200 {
        run_one_round_trip(&mut cluster);
    }
    assert!(matches!(cluster.leader(), Some(4 | 5)), "the leader is {:?}", cluster.leader());
}

#[test]
fn transfers_that_succeed_do_not_delay_the_next_one() {
    let mut cluster = cluster(3);
    for (from, to) in [(1, 2), (2, 1), (1, 2), (2, 1)] {
        cluster.transfer(from, 3);
        cluster.run(200);
        assert_eq!(cluster.leader(), Some(to));
    }
}
