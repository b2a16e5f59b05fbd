//! The same nodes on several threads and the real clock, to find races.

use std::time::Duration;

use quorate::errors::Fatal;

use super::cluster::{Cluster, WAIT_MAX, last_log, soon, spawn, steady};
use super::network::Node;
use super::stores::{Add, Types};

/// Runs `clients` tasks with `writes` writes each. Returns their errors.
async fn load(leader: &Node, clients: u64, writes: u64) -> Vec<Option<Fatal<Types>>> {
    let clients = (0..clients).map(|_| {
        let leader = leader.clone();
        spawn(async move {
            for n in 0..writes {
                if let Err(error) = leader.client_write(Add(n)).await {
                    return Err(error.fatal().cloned());
                }
            }
            Ok(())
        })
    });
    let ended = soon(futures_util::future::join_all(clients)).await;
    ended.into_iter().filter_map(|client| client.unwrap().err()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn many_clients_are_answered_and_all_nodes_agree() {
    for pipelined in [false, true] {
        let mut cluster = Cluster::new(steady());
        if pipelined {
            cluster.router.pipeline();
        }
        let leader = cluster.found([1, 2, 3]).await;
        assert_eq!(load(&leader, 64, 50).await, []);
        cluster.applied(64 * 50 + 1).await;
        let seen = cluster.disks[&1].machine.seen();
        assert_eq!(seen.len(), 64 * 50);
        for id in [2, 3] {
            assert_eq!(cluster.disks[&id].machine.seen(), seen);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_panic_of_the_state_machine_is_reported_to_every_client() {
    for _ in 0..10 {
        let mut cluster = Cluster::new(steady());
        let leader = cluster.found([1]).await;
        cluster.disks[&1].machine.fail(|faults| faults.panic_at = Some(20));
        let reported = load(&leader, 16, 50).await;
        assert_eq!(reported, vec![Some(Fatal::Panicked); 16]);
        leader.wait(WAIT_MAX).metrics(|m| m.running_state == Err(Fatal::Panicked), "stopped").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn shutdown_under_load_leaves_no_client_waiting() {
    for _ in 0..10 {
        let mut cluster = Cluster::new(steady());
        let leader = cluster.found([1, 2, 3]).await;
        let (victim, writer) = (leader.clone(), leader.clone());
        let clients = spawn(async move { load(&writer, 16, u64::MAX).await });
        leader.wait(WAIT_MAX).applied_index_at_least(Some(200), "under load").await.unwrap();
        soon(victim.shutdown()).await.unwrap();
        let reported =
            tokio::time::timeout(Duration::from_secs(20), clients).await.expect("it hangs").unwrap();
        assert_eq!(reported, vec![Some(Fatal::Stopped); 16]);
    }
}

/// With one follower, a write wakes one task after the other on the thread whose timer fired. The other thread sleeps.
#[test]
fn a_state_machine_that_blocks_its_thread_delays_no_heartbeat() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let mut cluster = Cluster::new(steady());
    let leader = runtime.block_on(cluster.found([1, 2]));
    let (commits, reported) = std::sync::mpsc::channel();
    cluster.router.listen(move |_, _, request| {
        let _ = commits.send(request.leader_commit.map(|commit| commit.index));
    });
    cluster.router.delay(Duration::from_millis(5));
    let index = last_log(&leader).map(|last| last + 1);
    let blocks = cluster.disks[leader.node_id()].machine.thread_gate.lock().unwrap();
    let write = runtime.spawn(async move { leader.client_write(Add(1)).await });
    let requests = std::iter::repeat_with(|| reported.recv_timeout(WAIT_MAX.unwrap()).expect("a heartbeat"));
    assert_eq!(requests.filter(|commit| *commit == index).take(4).count(), 4);
    assert!(!write.is_finished());
    drop(blocks);
    runtime.block_on(write).unwrap().unwrap();
}

#[test]
fn the_end_of_the_runtime_is_no_panic() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let leader = runtime().block_on(async { Cluster::new(steady()).found([1]).await });
    let error = runtime().block_on(leader.client_write(Add(1))).unwrap_err();
    assert_eq!(error.fatal(), Some(&Fatal::Stopped));
}
