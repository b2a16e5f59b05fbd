//! A leader whose log store hangs must give way, although its heartbeats have tasks of their own.

use std::time::Duration;

use super::cluster::{Cluster, config, elapse};
use super::stores::Add;

#[tokio::test(start_paused = true)]
async fn a_leader_steps_down_if_its_flushes_and_its_reads_hang() {
    let (cluster, leader, _) = Cluster::of_three(config()).await;
    let log = &cluster.disks[leader.node_id()].log;
    log.fail(|faults| faults.withhold = true);
    log.read_gate.close();
    leader.client_write_ff(Add(1), None).await.unwrap();
    elapse(Duration::from_secs(5)).await;
    assert!(!leader.is_leader());
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_flushes_hang_stays_while_it_is_busy_reading() {
    let (cluster, leader, _) = Cluster::of_three(config()).await;
    let log = &cluster.disks[leader.node_id()].log;
    log.fail(|faults| faults.withhold = true);
    *log.read_time.lock().unwrap() = Some(Duration::from_millis(10));
    for _ in 0..600 {
        leader.client_write_ff(Add(1), None).await.unwrap();
        elapse(Duration::from_millis(5)).await;
    }
    assert!(leader.is_leader());
}

/// Runs on the real clock, because a thread blocks. Any delay only lets the read fail earlier.
#[cfg(not(feature = "single-threaded"))]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_do_not_keep_a_leader_whose_store_blocks_its_thread() {
    let (cluster, leader, _) = Cluster::of_three(super::cluster::by_hand()).await;
    let _blocked = cluster.disks[leader.node_id()].log.thread_gate.lock().await;
    let reads = async {
        while leader.ensure_linearizable(quorate::ReadPolicy::ReadIndex).await.is_ok() {
            leader.client_write_ff(Add(1), None).await.unwrap();
            elapse(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(300), reads)
        .await
        .expect("heartbeats end, and a read times out");
}
