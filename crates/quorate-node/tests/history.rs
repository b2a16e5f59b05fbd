//! What members remember for an operator who looks after an incident.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_node::testing::World;
use quorate_node::{AlarmKind, Node, NodeId};
use serde_json::{Value, json};

use crate::common::{Place, Words, add, leader_of, numbered, within, world};

async fn history(node: &Node<Words>) -> Value {
    json!(within(node.history(Duration::MAX)).await)
}

/// The samples or events that a node has recorded.
fn records<'a>(history: &'a Value, node: NodeId, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    let runs = history["runs"].as_array().unwrap().iter().filter(move |run| run["node"] == node);
    runs.flat_map(move |run| run[kind].as_array().unwrap())
}

fn count(history: &Value, node: NodeId, event: &Value) -> usize {
    let is_wanted =
        |found: &&Value| event.as_object().unwrap().iter().all(|(key, value)| found[key] == *value);
    records(history, node, "events").filter(is_wanted).count()
}

fn writes(history: &Value, node: NodeId) -> u64 {
    let buckets =
        records(history, node, "samples").flat_map(|sample| sample["writes"].as_object().unwrap().values());
    buckets.map(|count| count.as_u64().unwrap()).sum()
}

async fn seconds(seconds: u64) {
    World::pass(Duration::from_secs(seconds)).await;
}

#[tokio::test(crate = "world")]
async fn the_records_of_a_leader_outlive_it_and_a_restart_of_all_members() {
    let place = Place::new();
    let mut nodes = place.cluster(3).await;
    assert_eq!(leader_of(&nodes[0], |_| true).await.id, 1);
    seconds(2).await;
    assert_eq!(add(&nodes[0], numbered("word", 20)).await.len(), 20);
    seconds(2).await;
    within(nodes.remove(0).abort()).await;
    let next = leader_of(&nodes[0], |leader| leader.id != 1).await;
    seconds(4).await;

    let check = |history: &Value| {
        assert_eq!(writes(history, 1), 20, "{history}");
        let commits = records(history, 2, "samples").map(|sample| sample["commits"].as_u64().unwrap());
        assert!(commits.sum::<u64>() >= 20, "{history}");
        for event in [
            json!({"event": "elected", "member": next.id, "term": next.term}),
            json!({"event": "silent", "member": 1}),
            json!({"event": "raised", "alarm": "no_successor"}),
        ] {
            assert_eq!(count(history, next.id, &event), 1, "{event} in {history}");
        }
    };
    let seen = history(&nodes[0]).await;
    check(&seen);
    assert!(seen["resources"].as_object().unwrap().keys().eq(["2", "3"]), "{seen}");

    nodes.push(place.restart(1).await);
    for id in [2, 3] {
        seconds(4).await;
        within(nodes.remove(0).abort()).await;
        nodes.push(place.restart(id).await);
    }
    seconds(4).await;
    check(&history(&nodes[2]).await);
}

#[tokio::test(crate = "world")]
async fn members_alarms_and_backups_are_recorded_and_load_is_forgotten() {
    let place = Place::new();
    let node = place.start(place.builder(1).bootstrap()).await;
    add(&node, numbered("word", 3)).await;
    seconds(2).await;
    let _small = place.start(place.builder(2).join(place.addr(1)).log_only()).await;
    seconds(2).await;
    assert_eq!(history(&node).await["resources"]["2"]["backup_age_ms"], Value::Null);
    assert_eq!(count(&history(&node).await, 2, &json!({"event": "started"})), 1);
    within(node.remove(2)).await.unwrap();

    let calls = Arc::new(AtomicU64::new(0));
    node.raise_while(AlarmKind::Other, move || {
        Some(calls.fetch_add(1, Ordering::Relaxed))
            .filter(|calls| *calls < 5)
            .map(|late| format!("{late} jobs are late"))
    });
    within(node.backup_to(place.path("backup"))).await.unwrap();
    node.note_backup(Duration::from_secs(3600));
    assert_eq!(writes(&history(&node).await, 1), 3);
    seconds(610).await;

    let seen = history(&node).await;
    for event in [
        json!({"event": "added", "member": 2}),
        json!({"event": "removed", "member": 2}),
        json!({"event": "raised", "alarm": "other"}),
        json!({"event": "ended", "text": "0 jobs are late"}),
    ] {
        assert_eq!(count(&seen, 1, &event), 1, "{event} in {seen}");
    }
    assert_eq!((writes(&seen, 1), records(&seen, 1, "samples").count()), (0, 1), "{seen}");
    assert_eq!(seen["resources"]["1"]["backup_age_ms"].as_u64().unwrap() / 10_000, 61);
}
