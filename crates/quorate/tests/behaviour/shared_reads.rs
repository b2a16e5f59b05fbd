//! Reads share heartbeats, and a copy of the lease. Neither may make a read stale.

use std::time::Duration;

use futures_util::future::join_all;
use quorate::ReadPolicy::{LeaseRead, ReadIndex};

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
