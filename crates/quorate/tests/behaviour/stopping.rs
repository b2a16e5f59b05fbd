//! What a node finishes when it is shut down, and how long it waits for that.

use std::time::Duration;

use futures_util::future::join;
use futures_util::{StreamExt, stream};
use quorate::errors::{Fatal, RaftError};
use quorate::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use quorate::{ServerState, Snapshot, SnapshotMeta};
use tokio::time::Instant;

use super::cluster::{Cluster, WAIT_MAX, config, elapse, last_log, soon, term};
use super::messages::{entry, id, vote};
use super::stores::Add;

const DELAY: Duration = Duration::from_millis(20);

/// Shuts a node down, and returns how long that took.
async fn stop(cluster: &mut Cluster, id: u64) -> Duration {
    let began = Instant::now();
    soon(cluster.nodes.remove(&id).unwrap().shutdown()).await.unwrap();
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn entries_in_flight_reach_the_followers() {
    for is_pipelined in [false, true] {
        let mut cluster = Cluster::new(config());
        if is_pipelined {
            cluster.router.pipeline();
        }
        let leader = cluster.found([1, 2, 3]).await;
        elapse(DELAY).await;
        cluster.router.delay(DELAY);
        leader.client_write_ff(Add(1), None).await.unwrap();
        elapse(DELAY / 2).await;
        assert!(stop(&mut cluster, *leader.node_id()).await <= DELAY);
        for follower in cluster.nodes.values() {
            assert_eq!(last_log(follower), last_log(&leader));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_transfer_in_flight_reaches_the_successor() {
    let by_hand = quorate::Config { enable_elect: false, ..config() };
    let (mut cluster, leader, [heir, _]) = Cluster::of_three(by_hand).await;
    cluster.router.delay(DELAY);
    leader.trigger().transfer_leader(heir).await.unwrap();
    elapse(DELAY / 2).await;
    stop(&mut cluster, *leader.node_id()).await;
    cluster.nodes[&heir].wait(WAIT_MAX).state(ServerState::Leader, "takes over").await.unwrap();
    assert_eq!(term(&cluster.nodes[&heir]), term(&leader) + 1);
}

#[tokio::test(start_paused = true)]
async fn a_call_of_the_log_store_is_finished_and_no_other_begins() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1]).await;
    let (log, before) = (cluster.disks[&1].log.clone(), last_log(&leader).unwrap());
    log.append_gate.close();
    for _ in 0..2 {
        leader.client_write_ff(Add(1), None).await.unwrap();
        elapse(DELAY).await;
    }
    let slow_disk = async {
        elapse(DELAY * 10).await;
        log.append_gate.open();
    };
    assert_eq!(join(stop(&mut cluster, 1), slow_disk).await.0, DELAY * 10);
    assert_eq!(log.last().unwrap().index, before + 1);
}

#[tokio::test(start_paused = true)]
async fn an_idle_node_stops_at_once() {
    let (mut cluster, leader, others) = Cluster::of_three(config()).await;
    for id in [others[0], *leader.node_id(), others[1]] {
        assert_eq!(stop(&mut cluster, id).await, Duration::ZERO);
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_hangs_delays_a_shutdown_by_a_heartbeat_interval() {
    let (mut cluster, leader, [hung, _]) = Cluster::of_three(config()).await;
    cluster.router.hang(hung);
    soon(leader.client_write(Add(1))).await.unwrap();
    let interval = Duration::from_millis(config().heartbeat_interval);
    assert_eq!(stop(&mut cluster, *leader.node_id()).await, interval);
}

#[tokio::test(start_paused = true)]
async fn a_log_store_that_hangs_delays_a_shutdown_by_a_second() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1]).await;
    cluster.disks[&1].log.append_gate.close();
    leader.client_write_ff(Add(1), None).await.unwrap();
    elapse(DELAY).await;
    assert_eq!(stop(&mut cluster, 1).await, Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn a_stopped_node_says_so_to_each_call_of_a_peer() {
    let node = Cluster::new(config()).start(1).await;
    soon(node.shutdown()).await.unwrap();
    let (leader, stopped) = (vote(1, 2, true), RaftError::Fatal(Fatal::Stopped));

    let with_a_gap = vec![entry(id(1, 2, 0)), entry(id(1, 2, 5))];
    for entries in [Vec::new(), vec![entry(id(1, 2, 0))], with_a_gap] {
        let append = AppendEntriesRequest { vote: leader, prev_log_id: None, entries, leader_commit: None };
        assert_eq!(node.append_entries(append.clone()).await, Err(stopped.clone()));
        let responses: Vec<_> = node.stream_append(stream::iter([append])).collect().await;
        assert_eq!(responses, [Err(Fatal::Stopped)]);
    }

    let asked = VoteRequest::new(vote(2, 2, false), None);
    assert_eq!(node.vote(asked.clone()).await, Err(stopped.clone()));
    assert_eq!(node.pre_vote(asked).await, Err(stopped));
    for to in [1, 3] {
        let transfer = TransferLeaderRequest::new(leader, to, None);
        assert_eq!(node.handle_transfer_leader(transfer).await, Err(Fatal::Stopped));
    }
    for last_log_id in [None, Some(id(1, 2, 3))] {
        let meta = SnapshotMeta { last_log_id, ..Default::default() };
        let snapshot = Snapshot { meta, snapshot: Default::default() };
        assert_eq!(node.install_full_snapshot(leader, snapshot).await, Err(Fatal::Stopped));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stopped_leader_gives_no_purge_watermark() {
    let leader = Cluster::new(config()).found([1]).await;
    assert!(leader.purge_watermark().is_some());
    soon(leader.shutdown()).await.unwrap();
    assert!(leader.purge_watermark().is_none());
}
