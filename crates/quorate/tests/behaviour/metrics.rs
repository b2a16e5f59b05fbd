//! When metrics change, and when they must not.

use std::time::Duration;

use futures_util::FutureExt;
use quorate::async_runtime::WatchReceiver;
use quorate::metrics::RaftDataMetrics;
use quorate::raft::{AppendEntriesRequest, FlushPoint};
use quorate::{Config, RaftMetrics, ServerState, Vote};

use super::cluster::{
    Cluster, LONG, WAIT_MAX, acknowledged, by_hand, config, elapse, soon, spawn, steady, term, write,
};
use super::messages::{id, request, vote};
use super::network::Node;
use super::shorthands::Calls;
use super::stores::{Add, Id, Types};

async fn found() -> (Cluster, Node, [u64; 2]) {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1, 2, 3]).await;
    acknowledged(&leader).await;
    let others = cluster.others(&leader);
    (cluster, leader, [others[0], others[1]])
}

fn shown(node: &Node) -> RaftMetrics<Types> {
    node.metrics().borrow_watched().clone()
}

#[tokio::test(start_paused = true)]
async fn the_last_log_index_counts_what_is_not_durable_yet_and_replication_does_not() {
    let (cluster, leader, _) = found().await;
    let id = *leader.node_id();
    cluster.disks[&id].log.fail(|faults| faults.withhold = true);
    let writer = leader.clone();
    let write = spawn(async move { writer.client_write(Add(1)).await });
    leader.wait(WAIT_MAX).log_index(Some(2), "in the log").await.unwrap();
    let own = |node: &Node| shown(node).replication.unwrap()[&id].map(|last| last.index);
    assert_eq!(own(&leader), Some(1), "its own share is what its disk has");
    cluster.disks[&id].log.release();
    soon(write).await.unwrap().unwrap();
    assert_eq!(own(&leader), Some(2));
}

#[tokio::test(start_paused = true)]
async fn what_shows_as_applied_the_state_machine_has() {
    let (cluster, leader, _) = found().await;
    let machine = cluster.disks[leader.node_id()].machine.clone();
    machine.apply_gate.close();
    let writer = leader.clone();
    let write = spawn(async move { writer.client_write(Add(1)).await });
    leader.wait(WAIT_MAX).committed_index(Some(2), "committed").await.unwrap();
    elapse(Duration::from_millis(100)).await;
    assert_eq!((shown(&leader).last_applied.map(|last| last.index), machine.sum()), (Some(1), 0));
    machine.apply_gate.open();
    leader.wait(WAIT_MAX).applied_index(Some(2), "applied").await.unwrap();
    assert_eq!(machine.sum(), 1);
    soon(write).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn server_metrics_do_not_move_with_data_and_data_metrics_do() {
    let (_cluster, leader, _) = found().await;
    let (mut server, mut data) = (leader.server_metrics(), leader.data_metrics());
    drop((server.borrow_and_update(), data.borrow_and_update()));
    for _ in 0..10 {
        soon(leader.client_write(Add(1))).await.unwrap();
    }
    soon(data.changed()).await.unwrap();
    assert!(tokio::time::timeout(LONG, server.changed()).await.is_err());
    leader.trigger().snapshot().await.unwrap();
    leader.wait(WAIT_MAX).metrics(|m| m.snapshot.is_some(), "built").await.unwrap();
    assert!(tokio::time::timeout(LONG, server.changed()).await.is_err());
    soon(leader.add_learner(9, quorate::BasicNode::new("nine"), false)).await.unwrap();
    soon(server.changed()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn heartbeat_times_move_with_answers_alone_and_the_quorums_with_a_majority_alone() {
    let (cluster, leader, [one, other]) = found().await;
    let heartbeat = |id: u64| shown(&leader).heartbeat.unwrap()[&id].map(|at| at.into_inner());
    let quorum = || shown(&leader).last_quorum_acked.map(|at| at.into_inner());
    cluster.router.isolate(one);
    elapse(Duration::from_millis(100)).await;
    let (of_one, of_other, of_both) = (heartbeat(one), heartbeat(other), quorum());
    elapse(Duration::from_millis(200)).await;
    assert_eq!(heartbeat(one), of_one, "it does not answer");
    assert!(heartbeat(other) > of_other && quorum() > of_both, "two of three are a quorum");
    cluster.router.isolate(other);
    elapse(Duration::from_millis(100)).await;
    let (of_other, of_both) = (heartbeat(other), quorum());
    elapse(Duration::from_millis(200)).await;
    assert_eq!((heartbeat(other), quorum()), (of_other, of_both), "one of three is none");
    assert!(leader.is_leader());
}

#[tokio::test(start_paused = true)]
async fn a_lone_voter_is_always_its_own_quorum() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1]).await;
    elapse(LONG).await;
    soon(leader.client_write(Add(1))).await.unwrap();
    #[expect(deprecated, reason = "kept for those who still use it")]
    let since = shown(&leader).millis_since_quorum_ack;
    assert_eq!(since, Some(0));
}

#[tokio::test(start_paused = true)]
async fn term_and_leader_show_before_the_vote_is_durable() {
    let (cluster, leader, [one, _]) = found().await;
    let before = shown(&leader).vote;
    cluster.disks[&one].log.vote_gate.close();
    let greater = quorate::Vote::new_committed(50, 77);
    let heartbeat = quorate::raft::AppendEntriesRequest {
        vote: greater,
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    let node = cluster.nodes[&one].clone();
    let receiver = node.clone();
    let answer = spawn(async move { receiver.append(heartbeat).await });
    let metrics = node.wait(WAIT_MAX).metrics(|m| m.current_term == 50, "in memory").await.unwrap();
    assert_eq!((metrics.current_leader, metrics.vote), (Some(77), before));
    assert!(!answer.is_finished());
    cluster.disks[&one].log.vote_gate.open();
    assert!(soon(answer).await.unwrap().unwrap().is_success());
    node.wait(WAIT_MAX).vote(greater, "durable").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_time_since_a_quorum_answered_goes_on_without_heartbeats() {
    let quiet = Config { enable_heartbeat: false, enable_elect: false, ..config() };
    let mut cluster = Cluster::new(quiet);
    let leader = cluster.found([1, 2, 3]).await;
    elapse(LONG).await;
    #[expect(deprecated, reason = "kept for existing users")]
    let since = shown(&leader).millis_since_quorum_ack.unwrap();
    assert!(since + leader.config().heartbeat_interval >= LONG.as_millis() as u64, "{since} ms");
}

/// The durable vote and the current leader name a leader that never existed, until the disk has saved the new vote.
#[tokio::test(start_paused = true)]
async fn the_watched_leader_is_no_mix_of_two() {
    let (cluster, leader, [follower, next]) = found().await;
    let node = cluster.nodes[&follower].clone();
    cluster.disks[&follower].log.vote_gate.close();
    let greater = AppendEntriesRequest::<Types> {
        vote: Vote::new_committed(term(&leader) + 1, next),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    let mut watch = node.watch_leader();
    let first = *watch.borrow_and_update();
    assert_eq!(first.map(|first| (first.term, first.node_id)), Some((term(&leader), *leader.node_id())));
    let impatient = tokio::time::timeout(Duration::from_millis(1), node.append(greater.clone()));
    assert!(impatient.await.is_err(), "it waits for the disk");
    soon(watch.changed()).await.unwrap();
    assert_eq!(*watch.borrow_watched(), Some(greater.vote.leader_id));
    let server = node.server_metrics().borrow_watched().clone();
    assert_eq!((server.vote.leader_id.term, server.current_leader), (term(&leader), Some(next)));
}

#[tokio::test(start_paused = true)]
async fn a_receiver_that_is_created_after_a_time_without_readers_is_current_and_follows() {
    let (_cluster, leader, _) = found().await;
    macro_rules! follows {
        ($watch:ident, $shown:expr) => {{
            soon(leader.client_write(Add(1))).await.unwrap();
            elapse(LONG).await;
            let before = soon(leader.client_write(Add(1))).await.unwrap().log_id;
            elapse(LONG).await;
            let mut receiver = leader.$watch();
            let current = receiver.wait_until(|value| $shown(value) == Some(before)).now_or_never();
            assert!(current.is_some(), stringify!($watch));
            let next = soon(leader.client_write(Add(1))).await.unwrap().log_id;
            elapse(LONG).await;
            let followed = receiver.wait_until(|value| $shown(value) == Some(next)).now_or_never();
            assert!(followed.is_some(), stringify!($watch));
        }};
    }
    follows!(metrics, |metrics: &RaftMetrics<Types>| metrics.last_applied);
    follows!(data_metrics, |data: &RaftDataMetrics<Types>| data.last_applied);
    follows!(watch_log_progress, |point: &Option<FlushPoint<Types>>| point.as_ref()?.last_log_id);
    follows!(watch_commit_progress, |commit: &Option<Id>| *commit);
    follows!(watch_apply_progress, |applied: &Option<Id>| *applied);
}

#[tokio::test(start_paused = true)]
async fn followers_apply_although_no_metrics_are_read() {
    let (cluster, leader, others) = Cluster::of_three(steady()).await;
    leader.runtime_config().heartbeat(false);
    for sum in 1..=3 {
        elapse(Duration::from_millis(100)).await;
        soon(leader.client_write(Add(1))).await.unwrap();
        elapse(Duration::from_millis(10)).await;
        assert_eq!(others.map(|id| cluster.sum(id)), [sum; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_reader_sees_the_last_complete_snapshot_while_a_purge_waits() {
    let (cluster, leader, _) = Cluster::of_three(by_hand()).await;
    let mut written = Vec::new();
    for _ in 0..2 {
        written.push(soon(leader.client_write(Add(1))).await.unwrap().log_id);
        elapse(Duration::from_millis(10)).await;
        leader.trigger().snapshot().await.unwrap();
        elapse(Duration::from_millis(10)).await;
        cluster.disks[leader.node_id()].log.purge_gate.close();
    }
    assert_eq!(shown(&leader).snapshot, Some(written[0]));
}

#[tokio::test(start_paused = true)]
async fn server_metrics_alone_show_a_candidate_that_gives_up() {
    let (cluster, _, [id, other]) = Cluster::of_three(Config::default()).await;
    cluster.router.isolate(id);
    elapse(LONG).await;
    // The next campaign takes the last term.
    let node = &cluster.nodes[&id];
    let vote = Vote::new_committed(u64::MAX - 1, other);
    let heartbeat =
        AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    node.append(heartbeat).await.unwrap();
    let mut server = node.server_metrics();
    for state in [ServerState::Candidate, ServerState::Follower] {
        soon(server.wait_until(|server| server.state == state)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn the_metrics_show_the_last_contact_even_by_a_conflict() {
    let (mut cluster, leader, _) = Cluster::of_three(config()).await;
    assert_eq!(leader.metrics().borrow_watched().last_leader_contact, None);
    cluster.router.isolate(2);
    cluster.stop(2).await;
    let node = cluster.start(2).await;
    let server = node.server_metrics();
    elapse(Duration::from_millis(10)).await;
    assert_eq!(server.borrow_watched().last_leader_contact, None);
    let beyond =
        AppendEntriesRequest { vote: vote(1, 1, true), prev_log_id: Some(id(1, 1, 9)), ..request(None, []) };
    assert!(node.append(beyond).await.unwrap().is_conflict());
    elapse(Duration::from_millis(10)).await;
    let contact = server.borrow_watched().last_leader_contact;
    assert!(contact.is_some() && contact == node.metrics().borrow_watched().last_leader_contact);
}

#[tokio::test(start_paused = true)]
async fn the_role_metrics_are_quiet_while_entries_are_replicated() {
    let (cluster, leader, [follower, _]) = Cluster::of_three(config()).await;
    elapse(LONG).await;
    let follower = &cluster.nodes[&follower];
    let (mut role, mut server) = (follower.role_metrics(), follower.server_metrics());
    assert_eq!(role.borrow_and_update().current_leader.as_ref(), Some(leader.node_id()));
    drop(server.borrow_and_update());

    write(&leader, 3).await;
    elapse(LONG).await;
    assert!(server.changed().now_or_never().is_some(), "the last contact has changed");
    assert!(role.changed().now_or_never().is_none());

    leader.trigger().transfer_leader(*follower.node_id()).await.unwrap();
    soon(role.wait_until(|role| role.state.is_leader())).await.unwrap();
}
