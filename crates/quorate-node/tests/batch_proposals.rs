//! Several commands in one call.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_node::errors::NotAccepted;
use quorate_node::testing::{Program, TestCluster};
use quorate_node::{Builder, Node, ProposeError};

use crate::common::{Place, Words, leader_of, numbered, until, within, words, world};

async fn propose(node: &Node<Words>, words: &[&str]) -> Vec<Result<usize, ProposeError>> {
    within(node.propose_many(words.iter().map(|word| (*word).to_owned()).collect())).await
}

/// Each response is the number of words so far, which shows the order.
#[tokio::test(crate = "world")]
async fn each_command_has_its_own_result_on_every_node() {
    let place = Place::new();
    let nodes = place.cluster_of(3, |builder| builder.command_bytes_max(100)).await;
    let long = "x".repeat(200);
    for (number, node) in nodes.iter().enumerate() {
        let [first, second] = ["a", "b"].map(|word| format!("{word}{number}"));
        let results = propose(node, &[&first, &long, &second, &first]).await;
        let before = 2 * number;
        assert_eq!((&results[0], &results[2]), (&Ok(before + 1), &Ok(before + 2)));
        assert!(matches!(results[1], Err(ProposeError::TooLarge { max: 100, .. })), "{:?}", results[1]);
        assert_eq!(results[3], Ok(before + 2));
    }
    assert!(propose(&nodes[0], &[]).await.is_empty());
}

#[tokio::test(crate = "world")]
async fn more_commands_than_fit_into_one_message_keep_their_order() {
    let place = Place::new();
    let nodes = place.cluster(3).await;
    for (node, prefix) in nodes.iter().zip(["a", "b", "c"]) {
        let before = words(node).await.len();
        let results = within(node.propose_many(numbered(prefix, 1300).collect())).await;
        let expected: Vec<_> = (before + 1..=before + 1300).map(Ok).collect();
        assert_eq!(results, expected);
    }
}

#[tokio::test(crate = "world")]
async fn the_limit_for_commands_in_flight_counts_each_of_them() {
    let place = Place::new();
    let node = place.start(place.builder(1).in_flight_max(3, 8 * 1024 * 1024).bootstrap()).await;
    let results = propose(&node, &["a", "b", "c", "d", "e"]).await;
    assert_eq!(results[..3], [Ok(1), Ok(2), Ok(3)]);
    for result in &results[3..] {
        assert!(matches!(result, Err(ProposeError::Overloaded { .. })), "{result:?}");
    }
    assert_eq!(propose(&node, &["d", "e"]).await, [Ok(4), Ok(5)], "the places are free again");
    assert_eq!((node.status().in_flight, node.status().in_flight_bytes), (0, 0));
}

#[tokio::test(crate = "world")]
async fn a_node_without_a_cluster_rejects_each_command() {
    let place = Place::new();
    let node = place.start(place.builder(1).uninitialized()).await;
    let refused = Err(ProposeError::Uninitialized);
    assert_eq!(propose(&node, &["a", "b"]).await, [refused.clone(), refused]);
}

/// What was acknowledged stays, what was not accepted is never applied, and nothing stays unknown.
#[tokio::test(crate = "world")]
async fn the_leader_dies_while_others_forward_to_it() {
    let place = Place::new();
    let mut nodes = place.cluster(3).await;
    let old = leader_of(&nodes[0], |_| true).await;
    let dying = nodes.remove(nodes.iter().position(|node| node.status().id == old.id).unwrap());
    let mut callers = tokio::task::JoinSet::new();
    for (number, node) in nodes.iter().enumerate() {
        for caller in 0..4 {
            let node = node.clone();
            callers.spawn(async move {
                let mut results = Vec::new();
                for round in 0..40 {
                    let commands: Vec<_> = numbered(&format!("{number}-{caller}-{round}-"), 8).collect();
                    results.extend(commands.clone().into_iter().zip(node.propose_many(commands).await));
                }
                results
            });
        }
    }
    until(|| dying.read_stale(|words| words.0.len()) >= 100).await;
    within(dying.abort()).await;
    let (mut acknowledged, mut refused) = (BTreeSet::new(), BTreeSet::new());
    for (word, result) in within(callers.join_all()).await.into_iter().flatten() {
        match result {
            Ok(_) => drop(acknowledged.insert(word)),
            Err(ProposeError::OutcomeUnknown(unknown)) => panic!("{unknown}"),
            Err(ProposeError::NotAccepted(NotAccepted::Invalid { cause })) => panic!("{cause}"),
            Err(_) => drop(refused.insert(word)),
        }
    }
    let back = place.restart(old.id).await;
    for node in nodes.iter().chain([&back]) {
        let found = words(node).await;
        assert!(found.is_superset(&acknowledged), "node {} lost a word", node.status().id);
        assert!(found.is_disjoint(&refused), "node {} applied a rejected word", node.status().id);
    }
    assert!(acknowledged.len() > 8 * 8, "{}", acknowledged.len());
}

/// The leader fails while both followers wait. The next one has space for only one of the two large commands, but for both small ones.
#[test]
fn a_batch_keeps_its_order_in_a_failover() {
    let mut overtaken = 0;
    for seed in 1..=4 {
        let limited = |_, builder: Builder| builder.command_bytes_max(1000).in_flight_max(100, 1000);
        let mut cluster = TestCluster::start(seed, 3, Program::new(Words::default).options(limited));
        cluster.run(1, async |node| node.transfer_leader(1).await).unwrap();
        cluster.pass(Duration::from_secs(1));
        cluster.halt(1);
        let batches = [2, 3].map(|id| {
            let batch = vec![id.to_string().repeat(600), id.to_string()];
            cluster.spawn(id, async move |node| node.propose_many(batch).await)
        });
        for batch in batches {
            match cluster.wait(batch).unwrap()[..] {
                [Ok(large), Ok(small)] => assert!(large < small, "seed {seed}"),
                _ => overtaken += 1,
            }
        }
    }
    assert!(overtaken > 0, "no leader has refused a large command");
}
