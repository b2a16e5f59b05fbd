//! What a node owes its application and its clients when it stops leading.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate::errors::{ClientWriteError, ForwardToLeader, LinearizableReadError, RaftError};
use quorate::raft::linearizable_read::LinearizerOption;
use quorate::raft::{AppendEntriesRequest, WatchChangeHandle};
use quorate::{BasicNode, ReadPolicy, ServerState, Vote};

use super::cluster::{Cluster, LONG, WAIT_MAX, config, elapse, soon, spawn, term};
use super::network::{Kind, Node};
use super::shorthands::Calls;
use super::stores::{Add, Types};

type Reported = Arc<Mutex<Vec<&'static str>>>;

/// Records the calls of `on_leader_change`.
fn tell_leadership(node: &Node) -> (Reported, WatchChangeHandle<Types>) {
    let reported = Reported::default();
    let tell = |what| {
        let reported = reported.clone();
        move |_| {
            reported.lock().unwrap().push(what);
            async {}
        }
    };
    let handle = node.on_leader_change(tell("start"), tell("stop"));
    (reported, handle)
}

/// Checks that the application of `node` knows that this node does not lead.
fn leads_no_more(node: &Node, reported: &Reported) {
    assert_eq!(*reported.lock().unwrap(), ["start", "stop"]);
    assert!(!node.is_leader());
    let forward = node.as_leader().unwrap_err();
    assert_ne!(forward.leader_id, Some(*node.node_id()));
}

/// A removed leader keeps its durable vote, which no node replaces.
#[tokio::test(start_paused = true)]
async fn a_removed_leader_stops_the_jobs_of_the_leader() {
    let (_cluster, leader, others) = Cluster::of_three(config()).await;
    let (reported, _handle) = tell_leadership(&leader);
    soon(leader.change_membership(others, false)).await.unwrap();
    leader.wait(WAIT_MAX).state(ServerState::Learner, "removed").await.unwrap();
    elapse(LONG).await;
    leads_no_more(&leader, &reported);
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_hangs_stops_the_jobs_of_the_leader() {
    let (cluster, leader, _) = Cluster::of_three(config()).await;
    let (reported, _handle) = tell_leadership(&leader);
    cluster.disks[leader.node_id()].log.append_gate.close();
    leader.client_write_ff(Add(1), None).await.unwrap();
    leader.wait(WAIT_MAX).metrics(|m| !m.state.is_leader(), "steps down").await.unwrap();
    elapse(LONG).await;
    leads_no_more(&leader, &reported);
}

#[tokio::test(start_paused = true)]
async fn a_stopped_node_does_not_lead() {
    let (_cluster, leader, _) = Cluster::of_three(config()).await;
    leader.as_leader().unwrap();
    soon(leader.shutdown()).await.unwrap();
    assert_eq!(leader.as_leader().unwrap_err(), ForwardToLeader::empty());
}

fn discarded(written: super::cluster::Written) {
    let error = written.unwrap_err();
    assert!(matches!(error, RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))), "{error}");
}

/// The others commit the entry, but they send nothing to a node that is no member.
#[tokio::test(start_paused = true)]
async fn a_write_through_a_leader_that_is_removed_is_answered() {
    let (cluster, leader, others) = Cluster::of_three(config()).await;
    soon(leader.change_membership(others, false)).await.unwrap();
    let (_, write) = cluster.write_unanswered(&leader, Add(1)).await;
    leader.wait(WAIT_MAX).state(ServerState::Learner, "removed").await.unwrap();
    discarded(soon(write).await.unwrap());
}

/// By its own log, the old leader is still a member.
#[tokio::test(start_paused = true)]
async fn a_write_through_a_leader_that_does_not_know_of_its_removal_is_answered() {
    let (mut cluster, leader, others) = Cluster::of_three(config()).await;
    let (_, write) = cluster.write_unanswered(&leader, Add(1)).await;
    let (old, next) = cluster.depose(*leader.node_id()).await;
    soon(next.change_membership(others, false)).await.unwrap();
    assert!(!write.is_finished());
    cluster.router.restore(*old.node_id());
    discarded(soon(write).await.unwrap());
}

/// The next leader commits the entry, but this node cannot apply it before its disk has saved the commit.
#[tokio::test(start_paused = true)]
async fn a_write_through_a_former_leader_whose_disk_hangs_is_answered() {
    let (mut cluster, leader, _) = Cluster::of_three(config()).await;
    let (at, write) = cluster.write_unanswered(&leader, Add(1)).await;
    cluster.disks[leader.node_id()].log.commit_gate.close();
    let (old, _) = cluster.depose(*leader.node_id()).await;
    cluster.router.restore(*old.node_id());
    old.wait(WAIT_MAX).committed_index_at_least(Some(at), "committed").await.unwrap();
    discarded(soon(write).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_read_through_a_leader_that_steps_down_is_answered() {
    let (mut cluster, leader, _) = Cluster::of_three(config()).await;
    cluster.disks[leader.node_id()].machine.apply_gate.close();
    leader.client_write_ff(Add(1), None).await.unwrap();
    leader.wait(WAIT_MAX).committed_index_at_least(Some(2), "committed").await.unwrap();
    let reader = leader.clone();
    let read = spawn(async move { reader.ensure_linearizable(ReadPolicy::ReadIndex).await });
    elapse(LONG).await;
    assert!(!read.is_finished(), "it waits until the entry is applied");
    let (old, next) = cluster.depose(*leader.node_id()).await;
    cluster.router.restore(*old.node_id());
    let refused = soon(read).await.unwrap().unwrap_err();
    assert_eq!(refused.forward_to_leader().unwrap().leader_id, Some(*next.node_id()));
}

/// No quorum had ever responded to this leader, so the step-down did not change what the node looks at.
#[tokio::test(start_paused = true)]
async fn a_read_that_waits_for_a_first_response_hears_at_once_that_leadership_ended() {
    let (cluster, old, [next, other]) = Cluster::of_three(config()).await;
    for id in [*old.node_id(), other] {
        cluster.router.hang_kind(id, Kind::Append);
        cluster.router.hang_kind(id, Kind::Heartbeat);
    }
    old.trigger().transfer_leader(next).await.unwrap();
    let leader = cluster.nodes[&next].clone();
    leader.wait(WAIT_MAX).state(ServerState::Leader, "elected").await.unwrap();
    let patient = LinearizerOption::new(None, false).with_wait_timeout(LONG);
    let reader = leader.clone();
    let read = spawn(async move { reader.ensure_linearizable(patient).await });
    elapse(Duration::from_millis(1)).await;
    let now = tokio::time::Instant::now();
    let greater = AppendEntriesRequest::<Types> {
        vote: Vote::new_committed(term(&leader) + 1, other),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    leader.append(greater).await.unwrap();
    let refused = soon(read).await.unwrap().unwrap_err();
    let RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)) = refused else {
        panic!("{refused}")
    };
    assert_eq!((forward.leader_id, now.elapsed()), (Some(other), Duration::ZERO));
    assert_eq!(forward.leader_node, Some(BasicNode::new(format!("node {other}"))));
}
