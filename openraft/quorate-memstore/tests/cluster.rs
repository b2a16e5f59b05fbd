//! Three nodes in one process, with these stores and an in-process network.

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use openraft::{Config, Raft, SnapshotPolicy};
use quorate_kit::WAIT_MAX;
use quorate_memstore::{
    ClientRequest, ClientResponse, IntoMemClientRequest, MemLogStore, MemNodeId, MemStateMachine, TypeConfig,
    new_mem_store,
};

type Node = Raft<TypeConfig, Arc<MemStateMachine>>;
type Router = quorate_kit::Router<TypeConfig, Arc<MemStateMachine>>;

/// The stores that a restarted node finds.
type Stores = (Arc<MemLogStore>, Arc<MemStateMachine>);

async fn start(router: &Router, id: MemNodeId, stores: &Stores, config: &Arc<Config>) -> Node {
    let (log, machine) = stores.clone();
    let node = Node::new(id, config.clone(), router.clone(), log, machine).await.unwrap();
    router.nodes.lock().unwrap().insert(id, node.clone());
    node
}

async fn write(node: &Node, client: &str, serial: u64) -> ClientResponse {
    node.client_write(ClientRequest::make_request(client, serial)).await.unwrap().data
}

async fn caught_up(node: &Node, with: &Node) {
    let index = with.metrics().borrow_watched().last_applied.map(|applied| applied.index);
    node.wait(WAIT_MAX).applied_index_at_least(index, "caught up").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn three_nodes_agree_also_after_a_restart_and_a_snapshot() {
    let config = Config {
        snapshot_policy: SnapshotPolicy::LogsSinceLast(20),
        max_in_snapshot_log_to_keep: 5,
        ..Config::default()
    };
    let config = Arc::new(config.validate().unwrap());
    let router = Router::default();
    let stores: BTreeMap<_, _> = (1..=3).map(|id| (id, new_mem_store())).collect();
    let mut nodes = BTreeMap::new();
    for (&id, stores) in &stores {
        nodes.insert(id, start(&router, id, stores, &config).await);
    }
    nodes[&1].initialize(BTreeMap::from([(1, ()), (2, ()), (3, ())])).await.unwrap();
    let metrics = nodes[&1].wait(WAIT_MAX).metrics(|m| m.current_leader.is_some(), "a leader").await.unwrap();
    let leader = nodes[&metrics.current_leader.unwrap()].clone();
    assert_eq!(write(&leader, "a", 1).await, ClientResponse(None));
    assert_eq!(write(&leader, "a", 2).await, ClientResponse(Some("request-1".to_string())));

    // A node that was away while the log was purged catches up with a snapshot.
    let away = nodes.keys().copied().find(|id| id != leader.node_id()).unwrap();
    router.nodes.lock().unwrap().remove(&away);
    nodes.remove(&away).unwrap().shutdown().await.unwrap();
    for serial in 3..60 {
        write(&leader, "a", serial).await;
    }
    let purged = |m: &openraft::RaftMetrics<TypeConfig>| m.purged.is_some_and(|purged| purged.index > 20);
    leader.wait(WAIT_MAX).metrics(purged, "the log is purged").await.unwrap();
    nodes.insert(away, start(&router, away, &stores[&away], &config).await);

    for (id, node) in &nodes {
        caught_up(node, &leader).await;
        let state = stores[id].1.get_state_machine().await;
        assert_eq!(state.client_status["a"], "request-59", "node {id}");
        assert_eq!(state.last_membership.voter_ids().collect::<Vec<_>>(), [1, 2, 3]);
    }
    for node in nodes.values() {
        node.shutdown().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_state_machine_that_panics_stops_its_node() {
    let router = Router::default();
    let config = Arc::new(Config::default().validate().unwrap());
    let stores = new_mem_store();
    let node = start(&router, 1, &stores, &config).await;
    node.initialize(BTreeMap::from([(1, ())])).await.unwrap();
    node.wait(WAIT_MAX).current_leader(1, "is the leader").await.unwrap();
    write(&node, "a", 1).await;

    stores.1.panic_on_apply(true);
    let error = node.client_write(ClientRequest::make_request("a", 2)).await.unwrap_err();
    assert_eq!(error.into_fatal(), Some(Fatal::Panicked));
}
