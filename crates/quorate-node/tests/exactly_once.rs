//! Each command is applied exactly once, also when the leader fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use quorate_node::errors::NotAccepted;
use quorate_node::sessions::Client;
use quorate_node::{Node, ProposeError};
use tokio::task::JoinSet;

use crate::common::sums::Sum;
use crate::common::{DEADLINE, Place, leader_of, repeat, until, within, world};

async fn start(place: &Place, id: u64) -> Node<Sum> {
    let builder = place.builder(id).request_timeout(DEADLINE).snapshot_every(500).snapshot_keep(10);
    let builder = if id == 1 { builder.bootstrap() } else { builder.join(place.addr(1)) };
    within(builder.start(Sum::default())).await.unwrap()
}

async fn cluster(place: &Place) -> Vec<Node<Sum>> {
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(start(place, id).await);
        within(nodes[0].promote_within(id, DEADLINE)).await.unwrap();
    }
    nodes
}

async fn total(node: &Node<Sum>) -> u64 {
    within(node.read(|counter| counter.0)).await.unwrap()
}

/// Callers on two nodes count while leadership moves, and the third node dies and comes back whenever it leads.
#[tokio::test(crate = "world")]
async fn a_counter_equals_the_number_of_calls_although_leaders_fail() {
    let place = Place::new();
    let mut nodes = cluster(&place).await;
    world::slow_down();
    let (counted, is_over) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
    let mut callers = JoinSet::new();
    for caller in 0..12 {
        let (node, counted, is_over) = (nodes[caller % 2].clone(), counted.clone(), is_over.clone());
        callers.spawn(async move {
            while !is_over.load(Ordering::Relaxed) {
                let results = if caller < 8 {
                    vec![node.propose(1).await]
                } else {
                    node.propose_many(vec![1; 5]).await
                };
                for result in results {
                    result.unwrap();
                    counted.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
    }
    for _ in 0..4 {
        let before = counted.load(Ordering::Relaxed);
        // The node may still be catching up.
        repeat(async || nodes[0].transfer_leader(3).await, Result::is_ok).await.unwrap();
        within(nodes[2].abort()).await;
        nodes.truncate(2);
        until(|| counted.load(Ordering::Relaxed) >= before + 200).await;
        nodes.push(start(&place, 3).await);
    }
    is_over.store(true, Ordering::Relaxed);
    within(callers.join_all()).await;
    for node in &nodes {
        assert_eq!(total(node).await, counted.load(Ordering::Relaxed), "node {}", node.status().id);
    }
}

#[tokio::test(crate = "world")]
async fn a_remote_client_may_send_its_request_to_every_node() {
    let place = Place::new();
    let nodes = cluster(&place).await;
    let client = Client::new(7);
    let request = client.begin(nodes[2].status().applied.unwrap());
    let id = Some(request.id());
    let copies = nodes.iter().map(|node| node.propose_for_client(id, 40));
    assert_eq!(within(futures_util::future::join_all(copies)).await, [Ok(40), Ok(40), Ok(40)]);
    assert_eq!(within(nodes[1].propose_many_for_clients(vec![(id, 40), (None, 1)])).await, [Ok(40), Ok(41)]);
    drop(request);
    assert_eq!(within(nodes[0].propose_for_client(Some(client.begin(0).id()), 1)).await, Ok(42));
    let late = within(nodes[0].propose_for_client(id, 40)).await;
    assert!(matches!(late, Err(ProposeError::Expired { .. })), "{late:?}");
    assert_eq!(total(&nodes[2]).await, 42);
}

#[tokio::test(crate = "world")]
async fn a_command_for_one_leader_is_never_applied_for_its_successor() {
    let place = Place::new();
    let nodes = cluster(&place).await;
    let old = leader_of(&nodes[0], |_| true).await;
    let leading = nodes.iter().find(|node| node.status().id == old.id).unwrap();
    assert_eq!(within(leading.propose_as(&old, 1)).await, Ok(1));
    let next = nodes.iter().find(|node| node.status().id != old.id).unwrap();
    within(leading.transfer_leader(next.status().id)).await.unwrap();
    let refused = Err(NotAccepted::NotLeader { term: old.term }.into());
    for node in &nodes {
        assert_eq!(within(node.propose_as(&old, 1)).await, refused);
    }
    assert_eq!(total(next).await, 1);
}

/// A client that waits too long for a large value sends it to another node. Over a slow link, each copy in the log would
/// delay all others.
#[tokio::test(crate = "world")]
async fn a_command_that_is_sent_again_is_written_once() {
    let place = Place::new();
    let builder = place.builder(1).request_timeout(DEADLINE).bootstrap();
    let node = place.start(builder).await;
    let (client, before) = (Client::new(7), node.status().last_log);
    let request = client.begin(before.unwrap());
    let (id, large) = (Some(request.id()), "x".repeat(100_000));
    world::machine().set_sync_time(place.dir(1), Duration::MAX);
    let first = tokio::spawn({
        let (node, large) = (node.clone(), large.clone());
        async move { node.propose_for_client(id, large).await.unwrap() }
    });
    until(|| node.status().in_flight > 0).await;
    let again = tokio::spawn({
        let node = node.clone();
        async move { node.propose_for_client(id, large).await.unwrap() }
    });
    world::pause().await;
    assert!(!first.is_finished() && !again.is_finished());
    world::machine().set_sync_time(place.dir(1), Duration::ZERO);
    assert_eq!((within(first).await.unwrap(), within(again).await.unwrap()), (1, 1));
    assert_eq!(within(node.propose(String::new())).await, Ok(2));
    assert_eq!(node.applied(), before.map(|index| index + 2), "one entry for each command");
}
