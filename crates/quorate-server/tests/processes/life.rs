//! Normal operation: the commands of clients, and orderly stops.

use std::time::{Duration, Instant};

use quorate_server::api::{Done, MemberId};
use serde_json::Value;

use crate::cluster::{Cluster, LONG, Writer, until};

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

/// Checks that a leader has transferred leadership before it ended, and returns the next one. Only that one must know it by now.
async fn heir_of(cluster: &Cluster, old: u64) -> u64 {
    let mut named = Vec::new();
    for server in cluster.servers.iter().filter(|server| server.id != old) {
        named.push(server.status().await.node.leader);
    }
    assert_ne!(named, [Some(old); 2]);
    cluster.leader_after(old).await
}

/// The others do not have to wait for an election.
#[tokio::test]
async fn a_leader_transfers_leadership_on_demand_at_sigterm_and_before_its_removal() {
    let mut cluster = Cluster::steady(3).await;
    let writer = Writer::start(&cluster);
    cluster.server(1).ok(&["transfer-leader", "2"]).await;
    assert_eq!(cluster.leader_after(1).await, 2);
    assert_eq!(cluster.server(2).terminate().await, Some(0));
    let heir = heir_of(&cluster, 2).await;
    cluster.server(2).start();
    writer.check(cluster.server(2)).await;

    let _: Done = cluster.client.admin("remove", &MemberId { id: heir }).await.unwrap();
    assert_eq!(cluster.server(heir).ended().await, Some(8), "it is no longer a member");
    heir_of(&cluster, heir).await;
    cluster.put("after", "1").await;
}

/// Sends puts until the node refuses a connection.
async fn put_until_refused(address: String) {
    let client = reqwest::Client::new();
    loop {
        let begun = Instant::now();
        tokio::time::sleep(Duration::from_millis(5)).await;
        match client.put(format!("http://{address}/v1/kv/a")).body("1").send().await {
            Ok(response) => {
                assert_eq!(response.error_for_status().unwrap().bytes().await.unwrap().first(), Some(&b'{'))
            }
            Err(error) if error.is_connect() => return,
            // On a busy machine, this client may pause for so long that it counts as gone.
            Err(error) => return assert!(begun.elapsed() > Duration::from_millis(500), "{error:?}"),
        }
    }
}

#[tokio::test]
async fn a_stop_fails_no_request_of_busy_clients() {
    let mut cluster = Cluster::steady(3).await;
    let leader = cluster.leader().await;
    let address = cluster.server(leader).client_addr.clone();
    let clients = [(); 4].map(|()| tokio::spawn(put_until_refused(address.clone())));
    until("the clients write", async || cluster.get("a").await.is_some()).await;

    cluster.server(leader).signal("TERM").await;
    for client in clients {
        client.await.unwrap();
    }
    assert_eq!(cluster.server(leader).ended().await, Some(0));
    heir_of(&cluster, leader).await;
}

#[tokio::test]
async fn a_second_signal_stops_a_node_at_once() {
    let mut cluster = Cluster::of(1).await;
    let server = cluster.server(1);
    server.kill().await;
    let mut lines = server.start_listening();
    server.caught_up().await;

    // Both signals arrive before the node can act on the first.
    for signal in ["STOP", "TERM", "INT", "CONT"] {
        server.signal(signal).await;
    }
    while !lines.next_line().await.unwrap().expect("the process ended").contains("a second signal") {}
    assert_eq!(server.ended().await, Some(0));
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
