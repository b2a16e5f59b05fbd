//! Latencies and counts of what nodes do.

use std::time::Duration;

use quorate_node::{AlarmKind, Builder, ProposeError};

use crate::common::{Place, add, leader_of, numbered, within, words, world};

#[tokio::test(crate = "world")]
async fn operations_are_measured_where_their_callers_are() {
    let place = Place::new();
    let nodes = place.cluster_of(3, |builder| builder.command_bytes_max(1000)).await;
    let leader = leader_of(&nodes[0], |_| true).await;
    let at = |leads| nodes.iter().find(|node| (node.status().id == leader.id) == leads).unwrap();
    let (led, follower) = (at(true), at(false));
    let (at_leader, at_follower) = (led.metrics(), follower.metrics());

    assert_eq!(add(follower, numbered("word", 10)).await.len(), 10);
    follower.propose_many(numbered("more", 5).collect()).await;
    words(follower).await;
    let too_large = follower.propose("x".repeat(1001)).await;
    assert!(matches!(too_large, Err(ProposeError::TooLarge { .. })), "{too_large:?}");

    let now = follower.metrics();
    let writes = now.writes.since(&at_follower.writes);
    assert_eq!((writes.count(), now.failed_writes - at_follower.failed_writes), (15, 1));
    assert!(writes.quantile(0.5).unwrap() <= writes.quantile(0.99).unwrap());
    assert_eq!(now.reads.since(&at_follower.reads).count(), 1);
    // The leader has the work, but not the callers.
    let now = led.metrics();
    assert_eq!(now.writes.since(&at_leader.writes).count(), 0);
    for done in [now.syncs.since(&at_leader.syncs), now.applies.since(&at_leader.applies)] {
        assert!((1..=15).contains(&done.count()), "{done:?}");
    }
    let traffic = led.peer_counters().traffic;
    assert_eq!(traffic.len(), 2);
    assert!(traffic.iter().all(|peer| peer.sent_bytes > 100 && peer.received_bytes > 10), "{traffic:?}");

    let text = follower.prometheus();
    let count = follower.metrics().writes.count();
    for end in ["bucket{le=\"+Inf\"}", "count"] {
        assert!(text.contains(&format!("\nquorate_write_seconds_{end} {count}\n")), "{text}");
    }
}

/// On virtual time, they take none.
#[tokio::test(flavor = "multi_thread")]
async fn syncs_and_applies_take_time() {
    let place = Place::new();
    let node = place.cluster(1).await.remove(0);
    add(&node, numbered("word", 10)).await;
    let now = node.metrics();
    assert!(!now.syncs.total().is_zero() && !now.applies.total().is_zero(), "{now:?}");
}

#[tokio::test(crate = "world")]
async fn a_new_leader_is_an_election() {
    let place = Place::new();
    // The follower must ask the old leader before it notices that there is none.
    let patient = |builder: Builder| builder.election_timeout(Duration::from_secs(3), Duration::from_secs(4));
    let nodes = place.cluster_of(3, patient).await;
    let first = leader_of(&nodes[0], |_| true).await;
    assert_eq!(nodes[0].metrics().elections, 0);
    let at = |leads| nodes.iter().find(|node| (node.status().id == first.id) == leads).unwrap();
    let follower = at(false);
    let before = follower.metrics();
    within(at(true).abort()).await;
    within(follower.propose("kept".to_owned())).await.unwrap();
    let now = follower.metrics();
    let terms = follower.status().term - first.term;
    assert!(terms > 0 && now.elections - before.elections == terms, "{now:?}");
    assert!(now.retries > before.retries, "{now:?}");
}

#[tokio::test(crate = "world")]
async fn an_alarm_of_the_application_has_a_series() {
    let place = Place::new();
    let node = place.start(place.builder(1).bootstrap()).await;
    assert!(node.prometheus().contains("\nquorate_alarm{kind=\"other\"} 0\n"));
    node.raise_while(AlarmKind::Other, || Some("the queue is long".to_owned()));
    assert!(node.prometheus().contains("\nquorate_alarm{kind=\"other\"} 1\n"));
}
