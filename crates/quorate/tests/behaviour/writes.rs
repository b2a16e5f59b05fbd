//! Many writes at once, and writes whose result goes to another task.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use quorate::errors::{ClientWriteError, Fatal, ForwardReason, RaftError};
use quorate::impls::ProgressResponder;
use quorate::raft::WriteResult;
use quorate::{BasicNode, Config};
use tokio::task::JoinHandle;

use super::cluster::{Cluster, LONG, WAIT_MAX, Written, config, elapse, last_log, soon, spawn};
use super::network::Node;
use super::shorthands::{Calls, Results};
use super::stores::{Add, Types};

fn adds(count: u64) -> impl Iterator<Item = Add> {
    (0..count).map(|_| Add(1))
}

async fn collected(results: Results) -> Vec<Result<WriteResult<Types>, Fatal<Types>>> {
    soon(results.collect()).await
}

#[tokio::test(start_paused = true)]
async fn many_writes_stand_side_by_side_and_are_answered_in_order() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1, 2, 3]).await;
    let before = last_log(&leader).unwrap();
    let (one, other) = (leader.clone(), leader.clone());
    let (one, other) =
        tokio::join!(async move { collected(one.write_all(adds(700)).await.unwrap()).await }, async move {
            collected(other.write_all(adds(700)).await.unwrap()).await
        },);
    let mut firsts = Vec::new();
    for results in [one, other] {
        assert_eq!(results.len(), 700);
        let written: Vec<_> = results.into_iter().map(|result| result.unwrap().unwrap()).collect();
        for pair in written.windows(2) {
            assert_eq!(pair[0].log_id.index + 1, pair[1].log_id.index);
            assert_eq!(pair[0].response + 1, pair[1].response);
        }
        firsts.push(written[0].log_id.index);
    }
    firsts.sort_unstable();
    assert_eq!(firsts, [before + 1, before + 701], "no write of the one stands among those of the other");
    cluster.applied(before + 1400).await;
    assert_eq!([1, 2, 3].map(|id| cluster.sum(id)), [1400; 3]);
}

#[tokio::test(start_paused = true)]
async fn many_writes_of_nothing_are_an_empty_stream() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1]).await;
    let before = last_log(&leader);
    assert!(collected(leader.write_all([]).await.unwrap()).await.is_empty());
    assert_eq!(last_log(&leader), before);
}

#[tokio::test(start_paused = true)]
async fn a_follower_answers_each_of_many_writes_with_the_leader() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1, 2, 3]).await;
    let others = cluster.others(&leader);
    let follower = &cluster.nodes[&others[0]];
    let refused = collected(follower.write_all(adds(3)).await.unwrap()).await;
    assert_eq!(refused.len(), 3);
    for refused in refused {
        let ClientWriteError::ForwardToLeader(forward) = refused.unwrap().unwrap_err() else { panic!() };
        assert_eq!(forward.leader_id, Some(*leader.node_id()));
    }
    // A leader without responses from a quorum for the length of a lease rejects all of them.
    others.iter().for_each(|id| cluster.router.isolate(*id));
    elapse(LONG).await;
    let before = last_log(&leader);
    let refused = collected(leader.write_all(adds(2)).await.unwrap()).await;
    for refused in refused {
        let ClientWriteError::ForwardToLeader(forward) = refused.unwrap().unwrap_err() else { panic!() };
        assert_eq!((forward.leader_id, forward.reason), (None, ForwardReason::LeaseExpired));
    }
    assert_eq!(last_log(&leader), before);
}

#[tokio::test(start_paused = true)]
async fn when_the_node_stops_the_stream_says_so_and_ends() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1]).await;
    let machine = cluster.disks[&1].machine.clone();
    let mut results = leader.write_all(adds(2)).await.unwrap();
    assert!(soon(results.next()).await.unwrap().unwrap().is_ok());
    assert!(soon(results.next()).await.unwrap().unwrap().is_ok());
    machine.apply_gate.close();
    let results = leader.write_all(adds(5)).await.unwrap();
    let stopping = leader.clone();
    let stopped = spawn(async move { stopping.shutdown().await });
    let results = collected(results).await;
    assert_eq!(results.len(), 1, "{results:?}");
    assert!(matches!(results[0], Err(Fatal::Stopped)));
    machine.apply_gate.open();
    soon(stopped).await.unwrap().unwrap();
    assert!(matches!(leader.write_all(adds(1)).await, Err(Fatal::Stopped)));
}

#[tokio::test(start_paused = true)]
async fn many_writes_that_another_leader_replaces_are_discarded_each() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1, 2, 3]).await;
    cluster.router.isolate(*leader.node_id());
    let results = leader.write_all(adds(3)).await.unwrap();
    let (old, new) = cluster.depose(*leader.node_id()).await;
    soon(new.client_write(Add(1))).await.unwrap();
    cluster.router.restore(*old.node_id());
    let results = collected(results).await;
    assert_eq!(results.len(), 3);
    for result in results {
        let ClientWriteError::LogEntryDiscarded(forward) = result.unwrap().unwrap_err() else { panic!() };
        assert_eq!(forward.leader_id, Some(*new.node_id()));
    }
}

#[tokio::test(start_paused = true)]
async fn many_writes_wait_for_capacity_and_then_go_as_one() {
    let mut cluster = Cluster::new(Config { api_channel_size: Some(10), ..config() });
    let leader = cluster.found([1]).await;
    let log = cluster.disks[&1].log.clone();
    log.append_gate.close();
    let before = last_log(&leader).unwrap();
    let first = soon(leader.write_all(adds(25))).await.unwrap();
    let writer = leader.clone();
    let waiting = spawn(async move { writer.write_all(adds(25)).await });
    elapse(LONG).await;
    assert!(!waiting.is_finished(), "there is no capacity for any before the first are done");
    leader.wait(WAIT_MAX).log_index(Some(before + 25), "only one call's").await.unwrap();
    log.append_gate.open();
    assert!(collected(first).await.iter().all(Result::is_ok));
    let second = collected(soon(waiting).await.unwrap().unwrap()).await;
    let indexes: Vec<u64> = second.into_iter().map(|result| result.unwrap().unwrap().log_id.index).collect();
    assert_eq!(indexes, (before + 26..=before + 50).collect::<Vec<_>>());
}

/// A cluster with one node, which accepts one write at a time and is busy with one. Also returns the task of
/// that write.
async fn full() -> (Cluster, Node, JoinHandle<Written>) {
    let mut cluster = Cluster::new(Config { api_channel_size: Some(1), ..config() });
    let leader = cluster.found([1]).await;
    cluster.disks[&1].log.append_gate.close();
    let (writer, before) = (leader.clone(), last_log(&leader).unwrap());
    let busy = spawn(async move { writer.client_write(Add(1)).await });
    leader.wait(WAIT_MAX).log_index(Some(before + 1), "taken").await.unwrap();
    (cluster, leader, busy)
}

#[tokio::test(start_paused = true)]
async fn writes_enter_the_log_in_the_order_of_their_calls() {
    let (cluster, leader, busy) = full().await;
    let mut early = Box::pin(leader.client_write(Add(1)));
    let mut dropped = Box::pin(leader.client_write(Add(100)));
    assert!((&mut early).now_or_never().is_none() && (&mut dropped).now_or_never().is_none());
    drop(dropped);
    cluster.disks[&1].log.append_gate.open();
    soon(busy).await.unwrap().unwrap();
    // The early call is not polled again before the late one has finished.
    let late = soon(leader.client_write(Add(1))).await.unwrap();
    let early = soon(early).await.unwrap();
    assert_eq!((early.log_id.index + 1, late.data), (late.log_id.index, 3));
}

#[tokio::test(start_paused = true)]
async fn capacity_for_one_write_wakes_one_caller() {
    const WRITES: u64 = 200;
    let (cluster, leader, busy) = full().await;
    let polls = Arc::new(AtomicU64::new(0));
    let writes: Vec<_> = (0..WRITES)
        .map(|_| {
            let (writer, polls) = (leader.clone(), polls.clone());
            spawn(async move {
                let mut write = Box::pin(writer.client_write(Add(1)));
                let counted = std::future::poll_fn(|cx| {
                    polls.fetch_add(1, Ordering::Relaxed);
                    write.as_mut().poll(cx)
                });
                counted.await
            })
        })
        .collect();
    elapse(LONG).await;
    assert_eq!(polls.load(Ordering::Relaxed), WRITES, "all wait");
    cluster.disks[&1].log.append_gate.open();
    soon(busy).await.unwrap().unwrap();
    for write in writes {
        soon(write).await.unwrap().unwrap();
    }
    // One poll each to wait, to enter the log, and to get the response.
    assert!(polls.load(Ordering::Relaxed) <= 3 * WRITES, "{polls:?}");
}

/// These writes were never proposed, so they can be sent to another node.
#[tokio::test(start_paused = true)]
async fn writes_that_wait_for_capacity_are_refused_when_the_lease_expires() {
    let (mut cluster, leader, others) =
        Cluster::of_three(Config { api_channel_size: Some(1), ..config() }).await;
    for other in others {
        cluster.router.cut(other, *leader.node_id());
    }
    let (first, second) = (leader.clone(), leader.clone());
    let first = spawn(async move { first.client_write(Add(1)).await });
    let second = spawn(async move { second.client_write(Add(1)).await });
    let refused = soon(second).await.unwrap().unwrap_err();
    let RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) = refused else {
        panic!("{refused}")
    };
    assert_eq!(forward.reason, ForwardReason::LeaseExpired);
    assert!(!first.is_finished());
    cluster.stop(*leader.node_id()).await;
    assert!(soon(first).await.unwrap().is_err());
}

#[tokio::test(start_paused = true)]
async fn many_writes_are_applied_although_their_callers_gave_up() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1, 2, 3]).await;
    drop(leader.write_all(adds(50)).await.unwrap());
    assert_eq!(soon(leader.client_write(Add(1))).await.unwrap().data, 51);
}

#[tokio::test(start_paused = true)]
async fn a_blank_write_is_an_entry_without_data() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1, 2, 3]).await;
    let before = soon(leader.client_write(Add(4))).await.unwrap();
    let blank = soon(leader.write_blank()).await.unwrap();
    assert_eq!((blank.log_id.index, blank.data), (before.log_id.index + 1, 4));
    assert_eq!(blank.membership, None);
    let follower = &cluster.nodes[&cluster.others(&leader)[0]];
    assert!(follower.write_blank().await.unwrap_err().forward_to_leader().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_write_for_a_former_leader_names_the_present_one() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1, 2, 3]).await;
    let first = soon(leader.client_write(Add(1))).await.unwrap().log_id.leader_id;
    let (old, new) = cluster.depose(*leader.node_id()).await;
    cluster.router.restore(*old.node_id());
    old.wait(WAIT_MAX).current_leader(*new.node_id(), "it hears of the new one").await.unwrap();
    // On each node and for each expected leader, the error names the current leader.
    let second = soon(new.client_write(Add(1))).await.unwrap().log_id.leader_id;
    for (node, wanted) in [(&new, first), (&old, first), (&old, second)] {
        let (responder, completed) = ProgressResponder::complete_only();
        node.write(Add(1)).with_leader(wanted).responder(responder).await.unwrap();
        let ClientWriteError::ForwardToLeader(forward) = soon(completed).await.unwrap().unwrap_err() else {
            panic!()
        };
        assert_eq!(forward.leader_id, Some(*new.node_id()));
        assert!(forward.leader_node.is_some());
    }
    // Without a responder, a rejected write has no effect.
    new.write(Add(1)).with_leader(first).await.unwrap();
    new.write(Add(1)).with_leader(second).await.unwrap();
    assert_eq!(soon(new.client_write(Add(1))).await.unwrap().data, 4);
}

#[tokio::test(start_paused = true)]
async fn a_write_that_returned_comes_before_a_later_membership_change() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1]).await;
    for id in 2..5 {
        let (responder, completed) = ProgressResponder::complete_only();
        leader.client_write_ff(Add(1), Some(responder)).await.unwrap();
        let change = leader.add_learner(id, BasicNode::new("learner"), false).await.unwrap().log_id;
        assert_eq!(soon(completed).await.unwrap().unwrap().log_id.index + 1, change.index);
    }
}

#[tokio::test(start_paused = true)]
async fn a_responder_of_a_node_that_stops_is_dropped_without_a_result() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1]).await;
    cluster.disks[&1].log.append_gate.close();
    let (responder, completed) = ProgressResponder::complete_only();
    leader.client_write_ff(Add(1), Some(responder)).await.unwrap();
    let stopping = leader.clone();
    let stopped = spawn(async move { stopping.shutdown().await });
    assert!(soon(completed).await.is_err());
    cluster.disks[&1].log.append_gate.open();
    soon(stopped).await.unwrap().unwrap();
    assert_eq!(leader.client_write_ff(Add(1), None).await, Err(Fatal::Stopped));
    assert_eq!(leader.write(Add(1)).await, Err(Fatal::Stopped));
}

#[tokio::test(start_paused = true)]
async fn writes_may_wait_a_little_for_company() {
    let linger = Config { api_batch_linger_ms: Some(20), api_batch_capacity: Some(8), ..config() };
    let mut cluster = Cluster::new(linger);
    let leader = cluster.found([1]).await;
    let log = cluster.disks[&1].log.clone();
    let (appends, began) = (log.appends(), tokio::time::Instant::now());
    let write = |pause: u64| {
        let writer = leader.clone();
        async move {
            elapse(Duration::from_millis(pause)).await;
            soon(writer.client_write(Add(1))).await.unwrap()
        }
    };
    let written = tokio::join!(write(0), write(5), write(15));
    assert_eq!(log.appends(), appends + 1, "one append for all three");
    assert!(began.elapsed() >= Duration::from_millis(20));
    assert_eq!(written.0.log_id.index + 2, written.2.log_id.index);
    // A full batch is written at once, and no batch is larger.
    let (appends, began) = (log.appends(), tokio::time::Instant::now());
    let results = leader.write_all(adds(16)).await.unwrap();
    assert!(collected(results).await.iter().all(Result::is_ok));
    assert_eq!(log.appends(), appends + 2);
    assert!(began.elapsed() < Duration::from_millis(20));
}

#[tokio::test(start_paused = true)]
async fn a_responder_hears_of_the_commit_however_busy_the_state_machine_is() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1, 2, 3]).await;
    let gate = cluster.disks[leader.node_id()].machine.apply_gate.clone();
    gate.close();
    leader.client_write_ff(Add(1), None).await.unwrap();
    let (responder, committed, mut completed) = ProgressResponder::new();
    leader.client_write_ff(Add(2), Some(responder)).await.unwrap();
    let log_id = soon(committed).await.unwrap();
    assert!(tokio::time::timeout(LONG, &mut completed).await.is_err(), "it is not applied");
    gate.open();
    let written = soon(completed).await.unwrap().unwrap();
    assert_eq!((written.log_id, written.data), (log_id, 3));
}

#[tokio::test(start_paused = true)]
async fn a_responder_hears_of_no_commit_when_another_entry_took_the_place() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1, 2, 3]).await;
    let old = *leader.node_id();
    cluster.router.isolate(old);
    let (responder, committed, completed) = ProgressResponder::new();
    leader.client_write_ff(Add(100), Some(responder)).await.unwrap();
    let (_, next) = cluster.depose(old).await;
    soon(next.client_write(Add(1))).await.unwrap();
    cluster.router.restore(old);
    let lost = soon(completed).await.unwrap().unwrap_err();
    assert!(matches!(lost, ClientWriteError::LogEntryDiscarded(_)), "{lost}");
    assert!(soon(committed).await.is_err());
}
