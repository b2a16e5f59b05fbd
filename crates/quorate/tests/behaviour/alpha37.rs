//! What only `quorate` does, since openraft changed it after 0.10.0-alpha.37. `v010.rs` has the counterparts.

use futures_util::FutureExt;
use quorate::async_runtime::WatchReceiver;
use quorate::errors::{ChangeMembershipError, ClientWriteError, ForwardReason, RaftError};
use quorate::raft::Precondition;
use quorate::{Config, ServerState};

use super::cluster::{Cluster, LONG, WAIT_MAX, config, elapse, last_log, soon, spawn, term, write};
use super::membership::{change_error, ids, node};
use super::network::Kind;
use super::settings::heartbeats;
use super::startup::members;

#[tokio::test(start_paused = true)]
async fn whether_a_change_makes_sense_comes_before_whether_a_quorum_is_heard() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1, 2, 3]).await;
    for id in cluster.others(&leader) {
        cluster.router.isolate(id);
    }
    elapse(LONG).await;
    let end = last_log(&leader);
    let stale = Precondition::LastLogId { last_log_id: None };
    let refused = leader.change_membership_if(ids(&[]), false, [stale]).await.unwrap_err();
    assert!(matches!(refused, RaftError::APIError(ClientWriteError::PreconditionFailed(_))), "{refused}");
    let empty_change = leader.change_membership(ids(&[]), false).await.unwrap_err();
    assert!(matches!(change_error(empty_change), ChangeMembershipError::EmptyMembership(_)));
    let unheard = leader.change_membership([1, 2], false).await.unwrap_err();
    let forward = unheard.forward_to_leader().unwrap();
    assert_eq!((forward.leader_id, forward.reason), (None, ForwardReason::LeaseExpired));
    assert_eq!(last_log(&leader), end, "nothing was written");
}

#[tokio::test(start_paused = true)]
async fn what_is_in_flight_comes_before_whether_a_change_makes_sense() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1, 2, 3]).await;
    for id in cluster.others(&leader) {
        cluster.router.isolate(id);
        cluster.nodes[&id].runtime_config().elect(false);
    }
    let changer = leader.clone();
    let first = spawn(async move { changer.add_learner(4, node(4), false).await });
    let end = last_log(&leader).unwrap();
    leader.wait(WAIT_MAX).log_index(Some(end + 1), "in flight").await.unwrap();
    elapse(std::time::Duration::from_millis(700)).await;
    let empty_change = leader.change_membership(ids(&[]), false).await.unwrap_err();
    assert!(
        matches!(change_error(empty_change), ChangeMembershipError::InProgress(_)),
        "also without a quorum"
    );
    for id in cluster.others(&leader) {
        cluster.router.restore(id);
    }
    soon(first).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_learner_that_lags_a_little_is_up_to_date() {
    let mut cluster = Cluster::new(Config { replication_lag_threshold: 200, ..config() });
    let leader = cluster.found([1]).await;
    write(&leader, 100).await;
    soon(leader.add_learner(2, quorate::BasicNode::new("nowhere"), true)).await.unwrap();
    write(&leader, 200).await;
    let waiter = leader.clone();
    let waits = spawn(async move { waiter.add_learner(3, quorate::BasicNode::new("nowhere"), true).await });
    elapse(LONG).await;
    assert!(!waits.is_finished());
    waits.abort();
}

#[tokio::test(start_paused = true)]
async fn without_ticks_nothing_happens_by_time_until_they_are_switched_on() {
    let mut cluster = Cluster::new(Config { enable_tick: false, ..config() });
    let leader = cluster.found([1, 2, 3]).await;
    elapse(LONG).await;
    let before = heartbeats(&cluster);
    elapse(LONG).await;
    assert_eq!(heartbeats(&cluster), before, "no heartbeats");
    leader.runtime_config().tick(true);
    elapse(LONG).await;
    assert!(heartbeats(&cluster) > before + 2 * LONG.as_millis() as u64 / 60);

    let (_, others) = (cluster.router.isolate(*leader.node_id()), cluster.others(&leader));
    elapse(LONG).await;
    let silent = others.iter().all(|id| term(&cluster.nodes[id]) == 1);
    assert!(silent, "no elections");
    cluster.nodes[&others[0]].runtime_config().tick(true);
    cluster.nodes[&others[0]].wait(WAIT_MAX).state(ServerState::Leader, "its time has come").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn ticks_may_be_switched_off_on_a_running_node() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1, 2, 3]).await;
    for node in cluster.nodes.values() {
        node.runtime_config().tick(false);
    }
    let before = heartbeats(&cluster);
    elapse(LONG).await;
    assert!(heartbeats(&cluster) <= before + 2, "at most those that were due already");
    assert_eq!([1, 2, 3].map(|id| term(&cluster.nodes[&id])), [1, 1, 1]);
    assert!(leader.is_leader());
}

#[tokio::test(start_paused = true)]
async fn without_ticks_neither_elections_nor_heartbeats_begin() {
    let mut cluster = Cluster::new(Config { enable_tick: false, ..config() });
    for id in [1, 2, 3] {
        cluster.start(id).await;
    }
    cluster.nodes[&1].initialize(members([1, 2, 3])).await.unwrap();
    let leader = cluster.leader().await;
    let heartbeats = || {
        cluster.others(&leader).into_iter().map(|id| cluster.router.count(id, Kind::Heartbeat)).sum::<u64>()
    };
    elapse(LONG).await;
    let before = heartbeats();
    elapse(LONG).await;
    assert_eq!(heartbeats(), before);
    let (_, before) = (cluster.router.isolate(*leader.node_id()), term(&leader));
    elapse(LONG).await;
    for node in cluster.nodes.values() {
        assert_eq!(term(node), before);
    }
}

#[tokio::test(start_paused = true)]
async fn a_tick_does_what_is_due_although_the_timers_are_off() {
    let mut cluster = Cluster::new(Config { enable_tick: false, ..config() });
    cluster.found([1]).await;
    cluster.stop(1).await;
    let node = cluster.start(1).await;
    let switches = node.runtime_config();
    assert!(!switches.is_tick_enabled() && switches.is_heartbeat_enabled());
    assert!(switches.is_elect_enabled() && switches.is_pre_vote_enabled());
    elapse(LONG).await;
    assert_ne!(node.metrics().borrow_watched().state, ServerState::Leader);
    node.trigger().tick().await.unwrap();
    node.wait(WAIT_MAX).state(ServerState::Leader, "its timeout was over").await.unwrap();
    node.try_shutdown().await.unwrap();
    assert!(node.trigger().tick().await.is_err());
}

#[tokio::test(start_paused = true)]
async fn all_metrics_tick_with_what_the_node_does_and_the_others_with_what_is_new() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1, 2, 3]).await;
    let follower = cluster.nodes[&cluster.others(&leader)[0]].clone();
    elapse(LONG).await;
    let (mut all, mut data, mut server) =
        (follower.metrics(), follower.data_metrics(), follower.server_metrics());
    let before = all.borrow_and_update().clone();
    drop((data.borrow_and_update(), server.borrow_and_update()));
    for _ in 0..3 {
        soon(all.changed()).await.unwrap();
        assert_eq!(*all.borrow_watched(), before, "heartbeats bring nothing new");
    }
    for changed in [data.changed().now_or_never(), server.changed().now_or_never()] {
        assert_eq!(changed, None);
    }
}
