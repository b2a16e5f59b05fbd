//! Changes through a joint membership whose goal only the leader knows.

use std::time::Duration;

use quorate::ServerState;
use quorate::membership::{NodeRole, RaftMembership};
use quorate::raft::ChangeMembershipRequest;
use quorate_kit::WAIT_MAX;

use super::entry::Payload;
use super::weighted::{Edit, Weighted, majority};
use super::{Cluster, Node, effective, metrics, settled};
use crate::behaviour::cluster::{LONG, elapse, soon};

/// Begins a change from three voters, with these of them stopped, and drops the call. Returns the joint membership and the goal. Both
/// need node 4, which does not run yet.
async fn stuck_in_joint(stopped: &[u64]) -> (Cluster, Node, Weighted, Weighted) {
    let (old, goal) = (majority(&[1, 2, 3]), majority(&[1, 2, 4, 4, 4]));
    let (mut cluster, leader) = Cluster::of(&old).await;
    for id in stopped {
        cluster.stop(*id).await;
    }
    let change = leader.change_membership(&goal, false);
    assert!(tokio::time::timeout(Duration::from_millis(10), change).await.is_err());
    let joint = old.joint_with(&goal);
    assert_eq!(effective(&leader), joint);
    (cluster, leader, joint, goal)
}

#[tokio::test(start_paused = true)]
async fn a_change_writes_the_goal_after_a_joint_only_if_it_needs_one() {
    let (cluster, leader) = Cluster::of(&majority(&[1, 2, 3])).await;
    let change = async |goal: &Weighted, retain| {
        let request =
            ChangeMembershipRequest::new(goal, retain).with_payload(Payload(10, None), Payload(1, None));
        let outcome = soon(leader.change_membership_with_payload(request)).await.unwrap();
        (outcome.joint.map(|joint| joint.membership.unwrap()), outcome.uniform.membership.unwrap())
    };
    let heavier = majority(&[1, 1, 2, 3]);
    assert_eq!(change(&heavier, false).await, (None, heavier.clone()));
    assert_eq!(cluster.sums()[0], 1, "the uniform payload");
    let moved = majority(&[1, 2, 2]);
    let goal = moved.clone().with_role(3, NodeRole::ReceiveLogs);
    assert_eq!(change(&moved, true).await, (Some(heavier.joint_with(&goal)), goal.clone()));
    settled(&cluster.nodes[&3], &goal).await;
    assert_eq!((metrics(&leader).last_log_index, cluster.sums()[0]), (Some(4), 12));
}

#[tokio::test(start_paused = true)]
async fn the_leader_writes_the_goal_although_the_caller_is_gone() {
    let (mut cluster, leader, _, goal) = stuck_in_joint(&[]).await;
    let second = leader.change_membership(Edit::Fail, false).await.unwrap_err();
    assert!(format!("{second:?}").contains("InProgress"), "before the error of the edit: {second}");
    settled(&cluster.start(4).await, &goal).await;
    assert!(metrics(&leader).replication.unwrap().into_keys().eq([1, 2, 4]));
}

#[tokio::test(start_paused = true)]
async fn a_new_or_restarted_leader_keeps_the_joint_until_the_change_is_repeated() {
    for restarts in [false, true] {
        let (mut cluster, _, joint, goal) = stuck_in_joint(&[]).await;
        cluster.stop(1).await;
        let added = cluster.start(4).await;
        if restarts {
            cluster.start(1).await;
        }
        let next = cluster.leader().await;
        assert_eq!(*next.node_id() == 1, restarts);
        elapse(LONG).await;
        settled(&added, &joint).await;
        let written = soon(next.client_write(1)).await.unwrap();
        let changed = soon(next.change_membership(&goal, false)).await.unwrap();
        assert_eq!(changed.log_id.index, written.log_id.index + 1);
        settled(&added, &goal).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_elected_again_writes_its_goal() {
    let (mut cluster, leader, joint, goal) = stuck_in_joint(&[]).await;
    leader.trigger().transfer_leader(2).await.unwrap();
    let (added, next) = (cluster.start(4).await, cluster.nodes[&2].clone());
    next.wait(WAIT_MAX).state(ServerState::Leader, "takes over").await.unwrap();
    elapse(LONG).await;
    settled(&added, &joint).await;
    next.trigger().transfer_leader(1).await.unwrap();
    settled(&added, &goal).await;
}

#[tokio::test(start_paused = true)]
async fn a_truncated_joint_loses_its_quorums_and_its_goal() {
    let (mut cluster, leader, ..) = stuck_in_joint(&[2, 3]).await;
    cluster.isolate(&[1]);
    cluster.nodes.remove(&1);
    for id in [2, 3] {
        cluster.start(id).await;
    }
    let next = cluster.leader().await;
    cluster.isolate(&[]);
    settled(&leader, &majority(&[1, 2, 3])).await;
    next.trigger().transfer_leader(1).await.unwrap();
    elapse(LONG).await;
    soon(leader.client_write(1)).await.unwrap();
    assert_eq!(effective(&leader), majority(&[1, 2, 3]));
}

#[tokio::test(start_paused = true)]
async fn weights_hold_after_a_snapshot_and_a_restart() {
    let (mut cluster, leader) = Cluster::of(&majority(&[1, 2, 3])).await;
    cluster.stop(3).await;
    // Node 3 and either of the others are a quorum.
    let goal = majority(&[1, 1, 1, 2, 2, 2, 3, 3, 3, 4, 5]);
    let last = soon(leader.change_membership(&goal, false)).await.unwrap().log_id;
    leader.trigger().snapshot().await.unwrap();
    leader.wait(WAIT_MAX).purged(Some(last), "purged").await.unwrap();
    cluster.start(3).await.wait(WAIT_MAX).snapshot(last, "installed").await.unwrap();
    cluster.nodes[&2].runtime_config().elect(false);
    cluster.stop(1).await;
    for sum in [1, 2] {
        let next = cluster.leader().await;
        assert_eq!((*next.node_id(), effective(&next)), (3, goal.clone()));
        assert_eq!(soon(next.client_write(1)).await.unwrap().data, sum);
        cluster.stop(3).await;
        cluster.start(3).await;
    }
}
