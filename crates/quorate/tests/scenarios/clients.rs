//! Every client gets a result, and the right one: scenarios 39 and 41.

use quorate::async_runtime::WatchReceiver;
use quorate::errors::{ClientWriteError, Fatal, RaftError};
use quorate::{BasicNode, Config, ReadPolicy, ServerState};

use crate::behaviour::cluster::{Cluster, LONG, WAIT_MAX, config, elapse, last_log, soon, spawn};
use crate::behaviour::network::Kind;
use crate::behaviour::stores::Add;

/// A client's entry is truncated on the leader where the client waits. Later, another node that has the entry commits
/// it. So the client must not be notified that retrying is safe.
#[tokio::test(start_paused = true)]
async fn scenario_39_a_write_that_is_truncated_and_revived_is_not_called_safe_to_retry() {
    let mut cluster = Cluster::new(Config { enable_elect: false, ..config() });
    let a = cluster.found([1, 2, 3, 4, 5]).await;
    assert_eq!(*a.node_id(), 1);
    let (b, c) = (cluster.nodes[&2].clone(), cluster.nodes[&3].clone());
    // Nodes 4 and 5 receive no entries, and 3 receives none from 1.
    cluster.router.hang_kind(4, Kind::Append);
    cluster.router.hang_kind(5, Kind::Append);
    cluster.router.cut(1, 3);
    let at = last_log(&a).unwrap() + 1;
    let writer = a.clone();
    let write = spawn(async move { writer.client_write(Add(7)).await });
    b.wait(WAIT_MAX).log_index_at_least(Some(at), "taken").await.unwrap();
    // Node 3 leads, with the votes of 4 and 5. Its first entry replaces the entry of 1, but only on node 1.
    cluster.router.isolate(1);
    cluster.router.isolate(2);
    elapse(LONG).await;
    c.trigger().elect(false).await.unwrap();
    c.wait(WAIT_MAX).state(ServerState::Leader, "leads").await.unwrap();
    assert!(!write.is_finished(), "nothing is decided");
    cluster.router.restore(1);
    let reported = soon(write).await.unwrap().unwrap_err();
    // Nodes 3 and 1 are isolated. Node 2 leads, with the votes of 4 and 5, and commits its entries.
    cluster.router.isolate(1);
    cluster.router.isolate(3);
    for id in [2, 4, 5] {
        cluster.router.restore(id);
    }
    elapse(LONG).await;
    // In the first campaign, the node only learns the current term.
    b.trigger().elect(false).await.unwrap();
    elapse(LONG).await;
    b.trigger().elect(false).await.unwrap();
    b.wait(WAIT_MAX).state(ServerState::Leader, "leads").await.unwrap();
    for id in [1, 3] {
        cluster.router.restore(id);
    }
    cluster.applied(at).await;
    for id in 1..=5 {
        assert_eq!(cluster.disks[&id].machine.seen(), [7], "revived, and applied once");
    }
    assert!(matches!(reported, RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))), "{reported}");
    assert!(reported.to_string().contains("commit status unknown"), "{reported}");
}

/// The state machine panics while callers of every kind wait for it. Each of them gets an error.
#[tokio::test(start_paused = true)]
async fn scenario_41_callers_learn_that_the_state_machine_failed() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1, 2, 3]).await;
    let machine = cluster.disks[leader.node_id()].machine.clone();
    machine.apply_gate.close();
    machine.fail(|faults| faults.panic_at = Some(13));
    let node = leader.clone();
    let write = spawn(async move { node.client_write(Add(13)).await.map(|_| ()) });
    let at = last_log(&leader);
    leader.wait(WAIT_MAX).committed_index_at_least(at.map(|at| at + 1), "committed").await.unwrap();
    let node = leader.clone();
    let behind = spawn(async move { node.client_write(Add(1)).await.map(|_| ()) });
    let node = leader.clone();
    let read = spawn(async move { node.ensure_linearizable(ReadPolicy::ReadIndex).await.map(|_| ()) });
    let node = leader.clone();
    let look = spawn(async move { node.with_state_machine(|_| Box::pin(async {})).await });
    let node = leader.clone();
    let learn = spawn(async move { node.add_learner(4, BasicNode::new("4"), true).await.map(|_| ()) });
    let node = leader.clone();
    let change = spawn(async move { node.change_membership([1, 2], false).await.map(|_| ()) });
    let node = leader.clone();
    let wait = spawn(async move { node.wait(None).applied_index_at_least(Some(1_000), "never").await });
    elapse(LONG / 10).await;
    assert!(!write.is_finished() && !behind.is_finished() && !read.is_finished() && !look.is_finished());
    machine.apply_gate.open();
    assert_eq!(soon(write).await.unwrap().unwrap_err().fatal(), Some(&Fatal::Panicked));
    assert!(soon(behind).await.unwrap().is_err());
    assert!(soon(read).await.unwrap().is_err());
    assert!(soon(look).await.unwrap().is_err());
    assert!(soon(learn).await.unwrap().is_err());
    assert!(soon(change).await.unwrap().is_err());
    assert!(soon(wait).await.unwrap().is_err());
    assert!(leader.metrics().borrow_watched().running_state.is_err());
    // The others continue without this node.
    let dead = *leader.node_id();
    cluster.nodes.remove(&dead);
    cluster.router.remove(dead);
    let next = cluster.leader().await;
    soon(next.client_write(Add(5))).await.unwrap();
}

/// Two of five peers are half open: requests to the first never return, and the responses of the second are lost. The
/// other three nodes work normally. Writes whose clients give up are still applied.
#[tokio::test(start_paused = true)]
async fn scenario_41_half_open_peers_and_lost_clients_block_no_one() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1, 2, 3, 4, 5]).await;
    let id = *leader.node_id();
    let others = cluster.others(&leader);
    cluster.router.hang(others[0]);
    cluster.router.cut(others[1], id);
    for n in 1..=20 {
        let writer = leader.clone();
        // This client does not wait for the response.
        let gone = tokio::time::timeout(std::time::Duration::ZERO, writer.client_write(Add(1))).await;
        assert!(gone.is_err() || n > 0);
        soon(leader.client_write(Add(1))).await.unwrap();
        soon(leader.ensure_linearizable(ReadPolicy::ReadIndex)).await.unwrap();
    }
    soon(leader.change_membership([id, others[2], others[3]], false)).await.unwrap();
    soon(leader.trigger().snapshot()).await.unwrap();
    let written = soon(leader.client_write(Add(1))).await.unwrap();
    assert_eq!(written.data, 41, "also those whose clients went away");
    for other in [others[2], others[3]] {
        let node = &cluster.nodes[&other];
        node.wait(WAIT_MAX).applied_index_at_least(Some(written.log_id.index), "applied").await.unwrap();
    }
    assert!(leader.is_leader());
}
