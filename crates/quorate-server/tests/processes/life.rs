//! Normal operation: a cluster accepts writes, survives crashes, changes its members, and loses nothing.

use std::time::Duration;

use quorate_server::api::{Done, MemberId, WatchEvent};
use serde_json::Value;

use crate::cluster::{Cluster, LONG, Writer, quorate, stderr};

#[tokio::test]
async fn a_cluster_of_three_serves_every_command() {
    let cluster = Cluster::steady(3).await;
    let [one, two, three] = &cluster.servers[..] else { panic!("three servers") };
    assert!(one.ok(&["put", "greeting", "hello"]).await.starts_with("revision "));
    assert_eq!(two.ok(&["get", "greeting"]).await, "hello");
    let pair: Value = serde_json::from_str(&three.ok(&["get", "greeting", "--json"]).await).unwrap();
    let revision = pair["revision"].to_string();
    assert_eq!(pair["value"]["text"], "hello");

    two.ok(&["cas", "greeting", "bye", "--revision", &revision]).await;
    assert!(
        three.fails(4, &["cas", "greeting", "no", "--revision", &revision]).await.contains("not as expected")
    );
    three.ok(&["cas", "other", "new", "--absent"]).await;
    assert_eq!(one.ok(&["range"]).await, "greeting\tbye\nother\tnew\n");
    assert_eq!(one.ok(&["range", "--limit", "1", "--stale", "gre"]).await, "greeting\tbye\n");
    assert!(two.ok(&["delete", "other"]).await.contains("deleted"));
    assert!(one.fails(4, &["get", "other"]).await.contains("there is no key \"other\""));
    assert!(one.fails(4, &["delete", "other"]).await.contains("no key"));

    let status = three.ok(&["status"]).await;
    assert_eq!(status.matches("  leader  ").count(), 1, "{status}");
    assert_eq!(status.matches("  follower  ").count(), 2, "{status}");
    assert!(two.ok(&["snapshot"]).await.contains("a snapshot covers the log up to index"));
}

#[tokio::test]
async fn nothing_acknowledged_is_lost_when_the_leader_is_killed() {
    let mut cluster = Cluster::of(3).await;
    let writer = Writer::start(&cluster);
    cluster.put("before", "1").await;
    let leader = cluster.leader().await;
    cluster.server(leader).kill().await;
    cluster.put("without", "2").await;
    cluster.leader_after(leader).await;
    cluster.server(leader).start();
    cluster.server(leader).caught_up().await;
    writer.check(cluster.server(leader)).await;
    for key in ["before", "without"] {
        cluster.server(leader).ok(&["get", key, "--stale"]).await;
    }
}

#[tokio::test]
async fn everything_is_there_after_all_nodes_were_killed() {
    let mut cluster = Cluster::of(3).await;
    for number in 0..50 {
        cluster.put(&format!("k/{number:02}"), "v").await;
    }
    for id in 1..=3 {
        cluster.server(id).kill().await;
    }
    for id in 1..=3 {
        cluster.server(id).start();
    }
    assert_eq!(cluster.servers[2].ok(&["range", "k/"]).await.lines().count(), 50);
}

/// Checks that a leader has transferred leadership before it ended, and returns the next one. Only that one must know it by now.
async fn heir_of(cluster: &Cluster, old: u64) -> u64 {
    let mut named = Vec::new();
    for server in cluster.servers.iter().filter(|server| server.id != old) {
        named.push(server.status().await.node.leader);
    }
    assert_ne!(named, [Some(old); 2]);
    cluster.leader_after(old).await
}

/// On SIGTERM, the leader transfers leadership, so that the others do not have to wait for an election.
#[tokio::test]
async fn a_leader_that_is_terminated_transfers_leadership() {
    let mut cluster = Cluster::steady(3).await;
    let writer = Writer::start(&cluster);
    let leader = cluster.leader().await;
    assert_eq!(cluster.server(leader).terminate().await, Some(0));
    let heir = heir_of(&cluster, leader).await;
    cluster.put("after", "1").await;
    assert_eq!(cluster.get("after").await.as_deref(), Some("1"));
    writer.check(cluster.server(heir)).await;
}

/// A watch misses nothing and reports its progress, even if its keys did not change for longer than changes are kept.
#[tokio::test]
async fn a_quiet_watch_goes_on_after_a_restart() {
    let mut cluster = Cluster::of(1).await;
    let mut watch = cluster.client.watch("quiet/", None);
    watch.started().await.unwrap();
    let last = cluster.client.put("busy", "v".into()).await.unwrap().revision;
    let progress = async {
        while watch.revision() < Some(last) {
            let early = tokio::time::timeout(Duration::from_millis(20), watch.next()).await;
            assert!(early.is_err(), "nothing has changed there: {early:?}");
        }
    };
    tokio::time::timeout(LONG, progress).await.expect("no progress events");
    cluster.server(1).ok(&["snapshot"]).await;
    assert_eq!(cluster.server(1).terminate().await, Some(0));
    cluster.server(1).start();
    cluster.put("quiet/k", "v").await;
    let event = tokio::time::timeout(LONG, watch.next()).await.expect("the watch does not resume").unwrap();
    assert!(event.revision() > last, "{event:?}");
}

/// A process that hangs keeps its connections open, so the watch must notice that progress events are missing.
#[tokio::test]
async fn a_watch_leaves_a_node_that_hangs() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let hanging = leader % 3 + 1;
    let addresses = [hanging, leader].map(|id| cluster.server(id).client_addr.clone());
    let client = quorate_server::client::Client::new(addresses, LONG);
    let mut watch = client.watch("k", None);
    watch.started().await.unwrap();
    cluster.server(hanging).signal("STOP").await;
    cluster.put("k", "v").await;
    let event = tokio::time::timeout(LONG, watch.next()).await.expect("the watch does not resume").unwrap();
    assert!(matches!(event, WatchEvent::Put(pair) if pair.key == "k"));
    cluster.server(hanging).signal("CONT").await;
}

#[tokio::test]
async fn leadership_is_transferred_on_demand() {
    let cluster = Cluster::steady(3).await;
    let leader = cluster.leader().await;
    let target = leader % 3 + 1;
    cluster.servers[0].ok(&["transfer-leader", &target.to_string()]).await;
    assert_eq!(cluster.leader_after(leader).await, target);
}

/// Grows from one node to five and shrinks back to one during writes.
#[tokio::test]
async fn a_cluster_grows_and_shrinks_while_it_is_written_to() {
    let mut cluster = Cluster::steady(1).await;
    let writer = Writer::start(&cluster);
    for id in 2..=5 {
        let address = cluster.fresh(id).await.client_addr.clone();
        let said = cluster.servers[0].ok(&["member", "add", "--voter", &address]).await;
        assert!(said.contains(&format!("node {id} is a voter")), "{said}");
    }
    assert_eq!(cluster.voters().await, [1, 2, 3, 4, 5]);
    let kept = cluster.leader().await;
    for id in (1..=5).filter(|id| *id != kept) {
        let said = cluster.server(kept).ok(&["member", "remove", &id.to_string()]).await;
        assert!(said.contains("no longer a member"), "{said}");
    }
    assert_eq!(cluster.voters().await, [kept]);
    writer.check(cluster.server(kept)).await;
}

/// A new node with a new id replaces a dead member.
#[tokio::test]
async fn a_dead_member_is_replaced() {
    let mut cluster = Cluster::of(3).await;
    cluster.put("kept", "1").await;
    let dead = cluster.leader().await % 3 + 1;
    cluster.server(dead).kill().await;
    let address = cluster.fresh(4).await.client_addr.clone();
    let alive = dead % 3 + 1;
    let said = cluster.server(alive).ok(&["member", "replace", &dead.to_string(), &address]).await;
    assert!(said.contains("replaced node"), "{said}");
    let mut expected: Vec<u64> = (1..=4).filter(|id| *id != dead).collect();
    expected.sort_unstable();
    assert_eq!(cluster.voters().await, expected);
    assert_eq!(cluster.server(4).ok(&["get", "kept"]).await, "1");
}

/// A leader that removes itself transfers leadership first.
#[tokio::test]
async fn a_leader_removes_itself() {
    let mut cluster = Cluster::steady(3).await;
    let leader = cluster.leader().await;
    let _: Done = cluster.client.admin("remove", &MemberId { id: leader }).await.unwrap();
    assert_eq!(cluster.server(leader).ended().await, Some(8), "it is no longer a member");
    heir_of(&cluster, leader).await;
    cluster.put("after", "1").await;
}

#[tokio::test]
async fn the_demo_loses_nothing() {
    let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/data/sample.csv");
    let output = quorate(&["demo", "--load", sample, "--clients", "8"]).await;
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{printed}\n{}", stderr(&output));
    assert!(
        printed.lines().any(|line| line.split_whitespace().collect::<Vec<_>>() == ["lost", "0"]),
        "{printed}"
    );
}
