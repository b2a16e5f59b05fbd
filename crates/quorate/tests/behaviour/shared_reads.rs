//! Reads share heartbeats, and a copy of the lease. Neither may make a read stale.

use std::time::Duration;

use futures_util::future::join_all;
use quorate::ReadPolicy::{LeaseRead, ReadIndex};
use quorate::raft::linearizable_read::LinearizerOption;

use super::cluster::{Cluster, config, elapse, spawn, write};
use super::network::Kind;

#[tokio::test(start_paused = true)]
async fn many_readers_share_heartbeats() {
    let (cluster, leader, [peer, _]) = Cluster::of_three(config()).await;
    let before = cluster.router.count(peer, Kind::Heartbeat);
    let readers = (0..64).map(|_| {
        let leader = leader.clone();
        spawn(async move { leader.ensure_linearizable(ReadIndex).await.unwrap() })
    });
    assert!(join_all(readers).await.iter().all(Result::is_ok));
    assert!((1..=2).contains(&(cluster.router.count(peer, Kind::Heartbeat) - before)));
}

#[tokio::test(start_paused = true)]
async fn a_lease_read_sees_the_write_after_the_previous_read() {
    let (_cluster, leader, _) = Cluster::of_three(config()).await;
    for _ in 0..3 {
        let index = write(&leader, 1).await;
        for _ in 0..2 {
            assert_eq!(leader.ensure_linearizable(LeaseRead).await.unwrap().index(), index);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lease_reads_end_with_a_transfer_a_stop_or_the_lease() {
    for end in ["transfer", "stop", "expiry"] {
        let (cluster, leader, [peer, _]) = Cluster::of_three(config()).await;
        leader.runtime_config().tick(false);
        elapse(Duration::from_millis(5)).await;
        leader.ensure_linearizable(LeaseRead).await.unwrap();
        cluster.router.isolate(*leader.node_id());
        match end {
            "transfer" => leader.trigger().transfer_leader(peer).await.unwrap(),
            "stop" => leader.shutdown().await.unwrap(),
            _ => elapse(Duration::from_millis(config().election_timeout_max)).await,
        }
        assert!(leader.get_read_linearizer(LeaseRead).await.is_err(), "{end}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_read_without_a_quorum_ends_at_its_own_timeout() {
    let (cluster, leader, _) = Cluster::of_three(config()).await;
    leader.ensure_linearizable(ReadIndex).await.unwrap();
    cluster.router.isolate(*leader.node_id());
    let mut readers = Vec::new();
    for own_ms in [Some(5000), None, Some(20), None] {
        elapse(Duration::from_millis(30)).await;
        let plain = LinearizerOption::from(ReadIndex);
        let option = own_ms.map_or(plain.clone(), |ms| plain.with_wait_timeout(Duration::from_millis(ms)));
        let leader = leader.clone();
        readers.push(spawn(async move {
            let start = tokio::time::Instant::now();
            leader.ensure_linearizable(option).await.unwrap_err();
            assert_eq!(
                start.elapsed(),
                Duration::from_millis(own_ms.unwrap_or(config().election_timeout_max))
            );
        }));
    }
    assert!(join_all(readers).await.iter().all(Result::is_ok));
}
