//! The cluster version, and members of unsupported releases. Nodes only imitate older releases here; `cargo xtask upgrade` runs a real one.

use std::time::Duration;

use quorate_host::fs;
use quorate_node::fleet::Placement;
use quorate_node::recovery::{recover, restore};
use quorate_node::testing::World;
use quorate_node::{AlarmKind, Builder, Node, NodeId};

use crate::common::{Place, Words, fleet, refused, until, within, words, world};

type Release = fn(Builder) -> Builder;
const CURRENT: Release = std::convert::identity;
const UNSUPPORTED: Release = Builder::imitate_unsupported_release;

#[track_caller]
pub(crate) fn assert_says(error: impl ToString, text: &str) {
    assert!(error.to_string().contains(text), "{}", error.to_string());
}

async fn restart_as(place: &Place, nodes: &mut [Node<Words>], id: NodeId, release: Release) {
    let node = &mut nodes[id as usize - 1];
    node.shutdown().await;
    *node = place.start(release(place.builder(id))).await;
}

fn has_alarm(node: &Node<Words>) -> bool {
    let mut alarms = node.status().alarms.into_iter();
    alarms.any(|alarm| {
        alarm.kind == AlarmKind::MixedVersions && alarm.text.contains("node 3 runs Quorate 0.1.3")
    })
}

#[tokio::test(crate = "world")]
async fn a_raise_needs_every_member() {
    let place = Place::new();
    let nodes = place.cluster_of(2, Builder::begin_as_upgraded).await;
    let third = place.start(place.builder(3).join_as_learner(place.addr(1)).log_only()).await;
    third.shutdown().await;
    assert_says(nodes[1].raise_cluster_version().await.unwrap_err(), "node 3 does not report");

    let third = place.start(place.builder(3).imitate_unsupported_release()).await;
    World::pass(Duration::from_secs(2)).await;
    for node in &nodes {
        assert_says(node.raise_cluster_version().await.unwrap_err(), "node 3 runs Quorate 0.1.3");
        assert_eq!(node.cluster_version(), 3);
    }
    third.shutdown().await;

    let third = place.restart(3).await;
    World::pass(Duration::from_secs(2)).await;
    nodes[1].raise_cluster_version().await.unwrap();
    until(|| nodes.iter().chain([&third]).all(|node| node.cluster_version() == 5)).await;
    assert_says(third.prometheus(), "quorate_cluster_version 5");
    third.shutdown().await;
    nodes[1].raise_cluster_version().await.expect("a repetition asks no member");
}

#[tokio::test(crate = "world")]
async fn the_version_survives_a_restore_and_a_recovery() {
    let place = Place::new();
    let node = place.cluster_of(1, Builder::begin_as_upgraded).await.remove(0);
    node.raise_cluster_version().await.unwrap();
    node.backup_to(place.path("backup")).await.unwrap();
    node.shutdown().await;
    recover(place.dir(1), &[], 0, Words::default()).unwrap();
    restore(place.path("backup"), place.dir(2), 2, Words::default()).unwrap();
    for id in [1, 2] {
        assert_eq!(place.restart(id).await.cluster_version(), 5);
    }
}

#[tokio::test(crate = "world")]
async fn an_unsupported_release_neither_joins_nor_is_joined() {
    for (first, second, text) in
        [(CURRENT, UNSUPPORTED, "node 2 runs Quorate 0.1.3"), (UNSUPPORTED, CURRENT, "runs Quorate 0.1.3")]
    {
        let place = Place::new();
        let node = place.start(first(place.builder(1)).begin_as_upgraded().bootstrap()).await;
        let error = refused(second(place.builder(2)).join(place.addr(1))).await;
        assert_says(&error, text);
        assert_says(&error, "to 0.1.4 first");
        assert_eq!(node.members().members.len(), 1);
    }
}

#[tokio::test(crate = "world")]
async fn an_unsupported_minority_raises_an_alarm_and_does_not_lead_and_a_majority_stops_the_node() {
    let place = Place::new();
    let mut nodes = place.cluster(3).await;
    World::pass(Duration::from_secs(2)).await;
    restart_as(&place, &mut nodes, 3, UNSUPPORTED).await;
    until(|| nodes[..2].iter().all(has_alarm)).await;
    assert_says(nodes[0].transfer_leader(3).await.unwrap_err(), "no longer supported");
    assert_says(nodes[2].propose("old".into()).await.unwrap_err(), "node 3 runs Quorate 0.1.3");
    assert_says(nodes[2].read(|_| ()).await.unwrap_err(), "node 3 runs Quorate 0.1.3");

    // Only node 3 has the last entry, so only node 3 could win an election.
    nodes[1].abort().await;
    nodes[0].propose("last".into()).await.unwrap();
    nodes[0].abort().await;
    nodes[1] = place.restart(2).await;
    World::pass(Duration::from_secs(5)).await;
    assert_eq!((nodes[2].status().leader, has_alarm(&nodes[1])), (None, true));
    restart_as(&place, &mut nodes, 3, CURRENT).await;
    words(&nodes[2]).await;
    assert!(!has_alarm(&nodes[1]));

    nodes[0] = place.start(place.builder(1).imitate_unsupported_release()).await;
    nodes[2].abort().await;
    nodes[2] = place.start(place.builder(3).imitate_unsupported_release()).await;
    assert_says(within(nodes[1].stopped()).await, "a majority of the voters, [1, 3], runs Quorate 0.1.3");
}

#[tokio::test(crate = "world")]
async fn a_new_node_is_not_blamed_for_the_release_of_a_removed_member_with_its_id() {
    let place = Place::new();
    let mut nodes = place.cluster(3).await;
    World::pass(Duration::from_secs(2)).await;
    restart_as(&place, &mut nodes, 3, UNSUPPORTED).await;
    until(|| nodes[..2].iter().all(has_alarm)).await;
    nodes[2].shutdown().await;
    nodes[0].remove(3).await.unwrap();
    fs::remove_dir_all(place.dir(3)).unwrap();
    assert_says(refused(place.builder(3).join(place.addr(1))).await, "id 3 was removed");
}

#[tokio::test(crate = "world")]
async fn the_first_number_of_copies_follows_a_command_that_stops_an_unsupported_release() {
    let place = Place::new();
    let [one] = fleet::fleets(&place).await;
    for (group, entries) in [(1, 2), (2, 1)] {
        let before = one.node().status().applied.unwrap();
        one.create(group, Placement::copies(1)).await.unwrap();
        assert_eq!(one.node().status().applied, Some(before + entries));
    }
}
