//! Nodes on stores of the old trait, connected by a version 1 network: all that an application of openraft 0.9 keeps.

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::async_runtime::WatchReceiver;
use openraft::{Config, RaftMetrics, ReadPolicy, SnapshotPolicy};
use openraft_memstore::{ClientRequest, ClientResponse, IntoMemClientRequest};

use crate::network::{self, Node, Router, WAIT_MAX};
use crate::store::{Fault, Store, TypeConfig};

async fn start(router: &Router, id: u64, store: &Arc<Store>) -> Node {
    let config = Config {
        snapshot_policy: SnapshotPolicy::LogsSinceLast(20),
        max_in_snapshot_log_to_keep: 5,
        snapshot_max_chunk_size: 16,
        ..Config::default()
    };
    network::start(router, id, store, config).await
}

async fn write(node: &Node, serial: u64) -> ClientResponse {
    node.client_write(ClientRequest::make_request("a", serial)).await.unwrap().data
}

async fn leader_of(nodes: &BTreeMap<u64, Node>) -> Node {
    let node = nodes.values().next().unwrap();
    let led =
        |m: &RaftMetrics<TypeConfig>| m.current_leader.is_some_and(|leader| nodes.contains_key(&leader));
    let metrics = node.wait(WAIT_MAX).metrics(led, "a leader").await.unwrap();
    let leader = nodes[&metrics.current_leader.unwrap()].clone();
    // A restarted leader rejects writes until a quorum has confirmed it.
    leader.ensure_linearizable(ReadPolicy::ReadIndex).await.unwrap();
    leader
}

async fn expect_status(nodes: &BTreeMap<u64, Node>, stores: &BTreeMap<u64, Arc<Store>>, serial: u64) {
    let applied = leader_of(nodes).await.metrics().borrow_watched().last_applied.map(|last| last.index);
    for (id, node) in nodes {
        node.wait(WAIT_MAX).applied_index_at_least(applied, "caught up").await.unwrap();
        assert_eq!(stores[id].lock().status["a"], format!("request-{serial}"), "node {id}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_cluster_catches_up_by_a_snapshot_and_restarts() {
    let router = Router::default();
    let stores: BTreeMap<_, _> = (1..=3).map(|id| (id, Store::new())).collect();
    let mut nodes = BTreeMap::new();
    for (&id, store) in &stores {
        nodes.insert(id, start(&router, id, store).await);
    }
    nodes[&1].initialize(BTreeMap::from([(1, ()), (2, ()), (3, ())])).await.unwrap();
    let leader = leader_of(&nodes).await;
    assert_eq!(write(&leader, 1).await, ClientResponse(None));
    assert_eq!(write(&leader, 2).await, ClientResponse(Some("request-1".to_string())));

    // A node that was away while the log was purged needs a snapshot.
    let away = nodes.keys().copied().find(|id| id != leader.node_id()).unwrap();
    router.nodes.lock().unwrap().remove(&away);
    nodes.remove(&away).unwrap().shutdown().await.unwrap();
    for serial in 3..60 {
        write(&leader, serial).await;
    }
    let purged = |m: &RaftMetrics<TypeConfig>| m.purged.is_some_and(|purged| purged.index > 20);
    leader.wait(WAIT_MAX).metrics(purged, "the log is purged").await.unwrap();
    nodes.insert(away, start(&router, away, &stores[&away]).await);
    expect_status(&nodes, &stores, 59).await;

    // All nodes restart on what the stores hold.
    router.nodes.lock().unwrap().clear();
    for node in std::mem::take(&mut nodes).into_values() {
        node.shutdown().await.unwrap();
    }
    for (&id, store) in &stores {
        nodes.insert(id, start(&router, id, store).await);
    }
    let leader = leader_of(&nodes).await;
    assert_eq!(write(&leader, 60).await, ClientResponse(Some("request-59".to_string())));
    expect_status(&nodes, &stores, 60).await;
}

/// Writes to a single node whose store has a fault. Returns the error that the client receives.
async fn write_with(fault: Fault) -> String {
    let store = Store::new();
    let node = start(&Router::default(), 1, &store).await;
    node.initialize(BTreeMap::from([(1, ())])).await.unwrap();
    node.wait(WAIT_MAX).current_leader(1, "is the leader").await.unwrap();
    write(&node, 1).await;
    store.lock().fault = fault;
    let error = node.client_write(ClientRequest::make_request("a", 2)).await.unwrap_err();
    error.into_fatal().expect("the node has stopped").to_string()
}

#[tokio::test(start_paused = true)]
async fn a_wrong_number_of_responses_stops_the_node() {
    for count in [0, 2] {
        let error = write_with(Fault::Responses(count)).await;
        assert!(error.contains(&format!("it returned {count} for 1 entries")), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_learns_why_the_store_failed() {
    for method in ["append_to_log", "apply_to_state_machine"] {
        let error = write_with(Fault::Error(method)).await;
        assert!(error.contains(&format!("no space for {method}")), "{error}");
    }
}
