//! What the switch for ticks stops, and what a manual tick does.

use std::time::Duration;

use quorate::{Config, ServerState};

use super::cluster::{Cluster, LONG, WAIT_MAX, config, elapse};
use super::network::Kind;

const MOMENT: Duration = Duration::from_millis(10);

#[tokio::test(start_paused = true)]
async fn ticks_switch_only_heartbeats_and_a_manual_tick_sends_one_that_is_due() {
    let (cluster, leader, _) =
        Cluster::of_three(Config { enable_tick: false, enable_elect: false, ..config() }).await;
    let switches = leader.runtime_config();
    assert!(!switches.is_tick_enabled() && switches.is_heartbeat_enabled());
    assert!(!switches.is_elect_enabled() && switches.is_pre_vote_enabled());
    elapse(MOMENT).await;
    let heartbeats = async |ticks: bool, time| {
        let before = cluster.router.count(2, Kind::Heartbeat);
        if ticks {
            leader.trigger().tick().await.unwrap();
        }
        elapse(time).await;
        cluster.router.count(2, Kind::Heartbeat) - before
    };
    assert_eq!(heartbeats(false, LONG).await, 0);
    assert_eq!((heartbeats(true, MOMENT).await, heartbeats(true, LONG).await), (1, 0));
    switches.heartbeat(false);
    assert_eq!(heartbeats(true, LONG).await, 0);
    switches.heartbeat(true);
    switches.tick(true);
    assert!(heartbeats(false, LONG).await > 90);
    switches.tick(false);
    cluster.nodes[&2].runtime_config().elect(true);
    cluster.nodes[&2].wait(WAIT_MAX).state(ServerState::Leader, "without ticks").await.unwrap();
}

/// Ticks every node from one clock, for a long time.
async fn tick_all(cluster: &Cluster) {
    for _ in 0..LONG.as_millis() / MOMENT.as_millis() {
        for node in cluster.nodes.values() {
            node.trigger().tick().await.unwrap();
        }
        elapse(MOMENT).await;
    }
}

#[tokio::test(start_paused = true)]
async fn with_manual_ticks_a_leader_without_a_quorum_is_replaced() {
    for enable_tick in [true, false] {
        let mut cluster = Cluster::new(Config { enable_tick, ..config() });
        cluster.found(1..=5).await;
        // Nodes 2 to 4 reach each other, and only node 2 hears the leader.
        cluster.router.isolate(5);
        for id in [3, 4] {
            cluster.router.cut(1, id);
            cluster.router.cut(id, 1);
        }
        tick_all(&cluster).await;
        assert!((2..=4).any(|id| cluster.nodes[&id].is_leader()), "enable_tick: {enable_tick}");
    }
}

#[tokio::test(start_paused = true)]
async fn manual_ticks_skip_a_follower_that_has_just_responded() {
    for enable_tick in [true, false] {
        let (cluster, _, _) =
            Cluster::of_three(Config { enable_tick, heartbeat_min_interval: Some(80), ..config() }).await;
        tick_all(&cluster).await;
        let sent = cluster.router.count(2, Kind::Heartbeat);
        assert!((45..60).contains(&sent), "{sent} heartbeats, enable_tick: {enable_tick}");
    }
}
