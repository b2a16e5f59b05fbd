//! Many writes at once, writes with conditions, and the smaller additions to the handle of a node.

use quorate::BasicNode;
use quorate::errors::{ClientWriteError, PreconditionFailed};
use quorate::metrics::{ReplicationWaitError, WaitError};
use quorate::raft::WriteOption;
use quorate::raft::responder::ProgressResponder;

use super::cluster::{Cluster, WAIT_MAX, config, last_log, soon, write};
use super::stores::{Add, Types};

#[tokio::test(start_paused = true)]
async fn many_writes_are_proposed_in_one_step_each_with_its_own_receiver() {
    let (_cluster, leader, _) = Cluster::of_three(config()).await;
    let end = last_log(&leader).unwrap();
    let (first, first_done) = ProgressResponder::complete_only();
    let (last, last_done) = ProgressResponder::complete_only();
    leader.write_many([(Add(1), Some(first)), (Add(2), None)]).push(Add(3), Some(last)).await.unwrap();
    let (first, last) = (soon(first_done).await.unwrap().unwrap(), soon(last_done).await.unwrap().unwrap());
    assert_eq!((first.log_id.index, last.log_id.index), (end + 1, end + 3));
    assert_eq!((first.data, last.data), (1, 6));
    leader.write_many([]).await.unwrap();
    assert_eq!(last_log(&leader), Some(end + 3));
}

#[tokio::test(start_paused = true)]
async fn a_write_whose_condition_does_not_hold_is_not_proposed() {
    let (_cluster, leader, _) = Cluster::of_three(config()).await;
    let seen = soon(leader.client_write(Add(1))).await.unwrap().log_id;
    let after = || WriteOption::<Types>::expect_last_log_id(seen).with_leader(seen.leader_id);
    let (responder, done) = ProgressResponder::complete_only();
    leader.write(Add(1)).with_option(after()).responder(responder).await.unwrap();
    let next = soon(done).await.unwrap().unwrap().log_id;
    assert_eq!(next.index, seen.index + 1);

    let (responder, done) = ProgressResponder::complete_only();
    let late = [(Add(1), None), (Add(1), Some(responder))];
    leader.write_many(late).with_option(after()).await.unwrap();
    let refused = soon(done).await.unwrap().unwrap_err();
    let mismatch = PreconditionFailed::LastLogIdMismatch { expected: Some(seen), actual: Some(next) };
    assert_eq!(refused, ClientWriteError::PreconditionFailed(mismatch));
    assert_eq!(last_log(&leader), Some(next.index));
}

#[tokio::test(start_paused = true)]
async fn a_caller_waits_until_a_node_has_caught_up() {
    let (mut cluster, leader, others) = Cluster::of_three(config()).await;
    write(&leader, 5).await;
    let last = last_log(&leader);
    let on = |node: &super::network::Node| node.wait(WAIT_MAX);
    on(&leader).replication(others[0], last, 0).await.unwrap();
    on(&leader).replication(*leader.node_id(), last, 0).await.unwrap();
    assert_eq!(on(&leader).replication(9, last, 0).await.unwrap_err(), ReplicationWaitError::NodeNotFound);
    let follower = &cluster.nodes[&others[0]];
    assert_eq!(on(follower).replication(1, last, 0).await.unwrap_err(), ReplicationWaitError::NotLeader);

    cluster.start(4).await;
    cluster.router.isolate(4);
    soon(leader.add_learner(4, BasicNode::new("node 4"), false)).await.unwrap();
    let late = on(&leader).replication(4, None, 2).await.unwrap_err();
    assert!(matches!(late, ReplicationWaitError::Wait(_)), "{late}");
    cluster.router.restore(4);
    on(&leader).replication(4, last, 2).await.unwrap();

    leader.shutdown().await.unwrap();
    assert_eq!(on(&leader).replication(4, last, 2).await.unwrap_err(), WaitError::ShuttingDown.into());
}
