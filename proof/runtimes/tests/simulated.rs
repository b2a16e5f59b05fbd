//! A runtime that was published for openraft, `openraft-rt-sim`, runs Quorate without a change of its source.

use std::time::Duration;

use openraft::type_config::TypeConfigExt;
use openraft::{AsyncRuntime, Config};
use openraft_rt_sim::SimRuntime;
use quorate_kit::{Cluster, Kind};

openraft::declare_raft_types!(pub Types: D = u64, R = u64, Node = openraft::EmptyNode, AsyncRuntime = SimRuntime);

impl Kind for Types {
    type Image = u64;

    fn node(_number: u64) -> Self::Node {
        openraft::EmptyNode::default()
    }
}

fn run(seed: u64) -> (Vec<u64>, Vec<String>) {
    let mut runtime = SimRuntime::with_seed(seed);
    runtime.record_trace(true);
    let sums = runtime.block_on(async {
        let mut cluster = Cluster::<Types>::new(Config::default());
        let mut leader = cluster.found(1..=3).await;
        for _ in 0..3 {
            for _ in 0..50 {
                leader.client_write(1).await.unwrap();
            }

            let isolated = cluster.number_of(&leader);
            cluster.isolate(&[isolated]);
            Types::sleep(Duration::from_secs(5)).await;
            let mut others = cluster.nodes.iter().filter(|(number, _)| **number != isolated);
            assert!(others.any(|(_, node)| node.is_leader()), "seed {seed}: no other node has taken over");

            cluster.isolate(&[]);
            Types::sleep(Duration::from_secs(5)).await;
            leader = cluster.leader().await;
        }
        let index = leader.client_write(0).await.unwrap().log_id.index;
        cluster.applied(index).await;
        for node in cluster.nodes.values() {
            node.shutdown().await.unwrap();
        }
        cluster.sums()
    });
    (sums, runtime.take_trace())
}

#[test]
fn a_cluster_runs_on_the_simulated_runtime_and_a_seed_repeats() {
    for seed in 0..5 {
        let (sums, trace) = run(seed);
        assert_eq!(sums, [150; 3]);
        assert!(trace == run(seed).1, "seed {seed} gave two different runs");
    }
}

/// openraft's suite for runtimes does not require `spawn_blocking`, so ours must accept a runtime that refuses it.
#[test]
fn the_suite_for_runtimes_accepts_it() {
    openraft_rt::testing::Suite::<SimRuntime>::test_all();
}
