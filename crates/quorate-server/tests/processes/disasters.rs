//! Failures of data and machines. The error names the problem and the remedy, and nothing is lost.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_server::api::{RangePage, SnapshotReply};
use quorate_server::client::{ClientError, Consistency, RangeQuery};
use tempfile::TempDir;
use tokio::task::JoinSet;

use crate::cluster::{Cluster, Server, Writer, copy_dir, stderr, until};

/// Copies the data of a node that is down.
fn backup(server: &Server) -> TempDir {
    let to = tempfile::tempdir().unwrap();
    copy_dir(&server.data, to.path());
    to
}

/// Replaces the data of a node that is down by a copy, and starts it.
fn restore(server: &mut Server, backup: &TempDir) {
    fs::remove_dir_all(&server.data).unwrap();
    copy_dir(backup.path(), &server.data);
    server.start();
}

async fn fill(cluster: &Cluster, prefix: &str) {
    for number in 0..30 {
        cluster.put(&format!("{prefix}/{number:02}"), "v").await;
    }
}

async fn count(server: &Server, prefix: &str) -> usize {
    server.ok(&["range", prefix]).await.lines().count()
}

/// A cluster of two voters does not promote a third node that is down. With it, the loss of any other voter
/// would stop the cluster.
#[tokio::test]
async fn a_third_voter_that_is_down() {
    let mut cluster = Cluster::steady(2).await;
    cluster.fresh(3).await;
    cluster.join(3).await.unwrap();
    cluster.server(3).caught_up().await;
    cluster.server(3).kill().await;
    cluster.silent(3).await;
    let said = cluster.servers[0].fails(1, &["member", "promote", "3"]).await;
    assert!(said.contains("not ready") && said.contains("check that it runs"), "{said}");
    assert_eq!(cluster.voters().await, [1, 2]);
    cluster.put("k", "v").await;
    cluster.server(3).start();
    cluster.promote(3).await;
    assert_eq!(cluster.voters().await, [1, 2, 3]);
}

/// A member whose log is damaged fetches it again from the others, while clients write.
#[tokio::test]
async fn a_disk_that_returns_wrong_data() {
    let mut cluster = Cluster::of(3).await;
    fill(&cluster, "before").await;
    let writer = Writer::start(&cluster);
    cluster.server(3).kill().await;
    let log = cluster.server(3).data.join("log/log-0000000000000001.seg");
    let mut bytes = fs::read(&log).unwrap();
    bytes[5000] ^= 1;
    fs::write(&log, bytes).unwrap();
    cluster.server(3).start();
    cluster.server(3).caught_up().await;
    writer.check(cluster.server(3)).await;
    assert_eq!(count(cluster.server(3), "before").await, 30);
    until("the alarms end", async || cluster.servers[2].status().await.node.alarms.is_empty()).await;
}

/// The other members refuse a member with old data, which may lack votes and entries that they rely on.
#[tokio::test]
async fn an_old_backup_of_one_member() {
    let mut cluster = Cluster::of(3).await;
    fill(&cluster, "before").await;
    let id = cluster.leader().await % 3 + 1;
    assert_eq!(cluster.server(id).terminate().await, Some(0));
    let copy = backup(cluster.server(id));
    cluster.server(id).start();
    cluster.server(id).caught_up().await;
    fill(&cluster, "after").await;
    cluster.server(id).kill().await;
    restore(cluster.server(id), &copy);
    assert_eq!(cluster.server(id).ended().await, Some(3));
    let again = cluster.server(id).run().await;
    assert_eq!(again.status.code(), Some(3));
    assert!(stderr(&again).contains("older copy"), "{}", stderr(&again));
    let new = cluster.fresh(4).await.client_addr.clone();
    let other = cluster.servers.iter().find(|server| server.id != id).unwrap();
    other.ok(&["member", "replace", &id.to_string(), &new]).await;
    assert_eq!(count(cluster.server(4), "").await, 60);
}

/// Copies of all members, restored together, form the cluster as it was, and it continues from there.
#[tokio::test]
async fn backups_of_all_members() {
    let mut cluster = Cluster::of(3).await;
    fill(&cluster, "before").await;
    // Stop all nodes before the first copy. Otherwise the others could commit entries that most copies would lack.
    for id in 1..=3 {
        cluster.server(id).kill().await;
    }
    let copies: Vec<TempDir> = cluster.servers.iter().map(backup).collect();
    cluster.servers.iter_mut().for_each(Server::start);
    fill(&cluster, "after").await;
    for id in 1..=3 {
        cluster.server(id).kill().await;
    }
    cluster.servers.iter_mut().zip(&copies).for_each(|(server, copy)| restore(server, copy));
    for server in &cluster.servers {
        server.caught_up().await;
        assert_eq!(
            (count(server, "before").await, count(server, "after").await),
            (30, 0),
            "node {}",
            server.id
        );
    }
    fill(&cluster, "later").await;
    assert_eq!(count(&cluster.servers[2], "later").await, 30);
}

/// Without a majority, nothing is accepted, and the error says so. With a majority, all data is back.
#[tokio::test]
async fn a_majority_that_is_gone() {
    let mut cluster = Cluster::of(3).await;
    cluster.put("k", "v").await;
    let (left, gone) = (1, [2, 3]);
    assert_eq!(cluster.server(left).terminate().await, Some(0));
    cluster.server(left).flags = ["--request-timeout-ms", "1000"].map(str::to_owned).to_vec();
    cluster.server(left).start();
    cluster.server(left).caught_up().await;
    if cluster.leader().await == left {
        cluster.server(left).transfer_to(2).await;
    }
    for id in gone {
        cluster.server(id).kill().await;
    }
    for command in [
        "get k",
        "range",
        "put k w",
        "delete k",
        "cas k w --absent",
        "watch",
        "status",
        "member promote 2",
        "member remove 2",
        "transfer-leader 1",
        "bench --seconds 1",
    ] {
        let args: Vec<&str> = command.split(' ').collect();
        let said = cluster.server(left).gives_up(&args).await;
        assert!(said.contains("quorum of the voters"), "{command}: {said}");
        assert!(!said.contains(['{', '}']), "{command} prints a structure of the program: {said}");
    }
    assert_eq!(cluster.server(left).ok(&["get", "k", "--stale"]).await, "v");
    cluster.server(gone[0]).start();
    assert_eq!(cluster.get("k").await.as_deref(), Some("v"));
    cluster.put("k", "x").await;
}

/// Clients only get spare descriptors. The log and the snapshots always have enough.
#[tokio::test]
async fn more_idle_connections_than_descriptors() {
    let mut cluster = Cluster::of(1).await;
    assert_eq!(cluster.server(1).terminate().await, Some(0));
    cluster.server(1).descriptors = Some(200);
    cluster.server(1).start();
    cluster.put("k", "v").await;
    let server = &cluster.servers[0];
    let mut idle = Vec::new();
    for _ in 0..300 {
        idle.push(tokio::net::TcpStream::connect(&server.client_addr).await.unwrap());
    }
    let said = server.fails(5, &["get", "k", "--timeout", "10"]).await;
    assert!(said.contains("limit of client connections"), "{said}");
    // This client still has its connection.
    let SnapshotReply { index } = cluster.client.admin("snapshot", &serde_json::json!({})).await.unwrap();
    assert!(index > 0);
    drop(idle);
    cluster.put("k", "w").await;
    assert_eq!(server.ok(&["get", "k"]).await, "w");
}

/// A node that cannot use its data directory names it at the start, with what to do.
#[tokio::test]
async fn a_directory_that_cannot_be_used() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    fs::write(&file, "").unwrap();
    // Not even root can create these directories.
    for place in [file.join("data"), Path::new("/sys/quorate-data").to_owned()] {
        let output = Server::new(1, place.clone()).run().await;
        assert_eq!(output.status.code(), Some(1));
        let said = stderr(&output);
        assert!(said.contains(place.to_str().unwrap()) && said.contains("another directory"), "{said}");
    }
}

/// A node warns if other users can read its data directory.
#[tokio::test]
async fn a_directory_that_is_open_to_others() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::new(1, dir.path().join("data"));
    fs::create_dir(&server.data).unwrap();
    fs::set_permissions(&server.data, fs::Permissions::from_mode(0o755)).unwrap();
    let mut lines = server.start_listening();
    while !lines.next_line().await.unwrap().expect("the process ended").contains("chmod 0700") {}
    server.status().await;
}

/// A node that cannot write its identity says so at the start, and starts when it can.
#[tokio::test]
async fn a_start_on_a_disk_that_cannot_be_written() {
    let mut cluster = Cluster::of(1).await;
    cluster.put("k", "v").await;
    cluster.server(1).kill().await;
    let server = cluster.server(1);
    let new = server.data.join("identity.new");
    fs::remove_file(&new).unwrap();
    std::os::unix::fs::symlink(server.data.join("no folder/file"), &new).unwrap();
    let output = server.run().await;
    assert_eq!(output.status.code(), Some(1));
    let said = stderr(&output);
    assert!(said.contains("cannot write") && said.contains("identity"), "{said}");
    fs::remove_file(new).unwrap();
    server.start();
    assert_eq!(cluster.get("k").await.as_deref(), Some("v"));
}

/// A write without a response is not reported as failed, because it may still be applied. In contrast, a write
/// that was not accepted is never applied.
#[tokio::test]
async fn an_answer_that_never_came() {
    let cluster = Cluster::of(3).await;
    let mut unknown = None;
    for number in 0_u64.. {
        let leader = cluster.leader().await;
        let others: Vec<&Server> = cluster.servers.iter().filter(|server| server.id != leader).collect();
        for server in &others {
            server.signal("STOP").await;
        }
        let asked = cluster.servers.iter().find(|server| server.id == leader).unwrap();
        let key = format!("k/{number}");
        let output = asked.quorate(&["put", &key, "v", "--timeout", "1"]).await;
        for server in &others {
            server.signal("CONT").await;
        }
        match output.status.code() {
            Some(6) => {
                assert!(stderr(&output).contains("unknown"), "{}", stderr(&output));
                unknown = Some(key);
                break;
            }
            // The leader had already stepped down, or was too slow.
            Some(5 | 7) => assert_eq!(cluster.get(&key).await, None, "it was not accepted"),
            code => panic!("{code:?}: {}", stderr(&output)),
        }
    }
    // A conditional retry writes the key once, whether or not the first write was applied.
    let key = unknown.unwrap();
    let again = cluster.servers[0].quorate(&["cas", &key, "v", "--absent"]).await;
    assert!([Some(0), Some(4)].contains(&again.status.code()), "{}", stderr(&again));
    assert_eq!(cluster.get(&key).await.as_deref(), Some("v"));
}

/// Concurrent writes are sent in batches, to the leader and to followers. Each still has its own result: what was
/// acknowledged is there with the revision that its caller received, and what was not accepted is never applied.
#[tokio::test]
async fn a_leader_that_dies_during_batches() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let follower = &cluster.servers.iter().find(|server| server.id != leader).unwrap().client_addr;
    let client = cluster.client.with_timeout(Duration::from_secs(2));
    let (mut writers, answered) = (JoinSet::new(), Arc::new(AtomicUsize::new(0)));
    for writer in 0..64 {
        let client = if writer % 2 == 0 { client.clone() } else { client.pinned(follower) };
        let answered = answered.clone();
        writers.spawn(async move {
            let mut results = Vec::new();
            for number in 0..60 {
                let key = format!("b/{writer:02}/{number:02}");
                let result = client.put(&key, key.clone().into()).await;
                answered.fetch_add(usize::from(result.is_ok()), Ordering::SeqCst);
                results.push((key, result));
            }
            results
        });
    }
    until("acknowledged writes", async || answered.load(Ordering::SeqCst) > 600).await;
    cluster.server(leader).kill().await;
    let results = writers.join_all().await.concat();
    cluster.server(leader).start();
    cluster.server(leader).caught_up().await;

    let (mut found, mut start) = (BTreeMap::new(), Some("b/".to_owned()));
    while start.is_some() {
        let query = RangeQuery { prefix: "b/".to_owned(), start, ..RangeQuery::default() };
        let page: RangePage = cluster.client.range(&query, Consistency::Linearizable).await.unwrap();
        found.extend(page.entries.into_iter().map(|pair| (pair.key, (pair.value.text, pair.revision))));
        start = page.next;
    }
    let mut acknowledged = 0;
    for (key, result) in results {
        match result {
            Ok(written) => {
                assert_eq!(found.get(&key), Some(&(Some(key.clone()), written.revision)), "{key}");
                acknowledged += 1;
            }
            Err(ClientError::OutcomeUnknown { .. }) => {}
            Err(error @ (ClientError::NotAccepted { .. } | ClientError::Unavailable { .. })) => {
                assert_eq!(found.get(&key), None, "{key} was not accepted: {error:?}");
            }
            Err(error) => panic!("{key}: {error}"),
        }
    }
    assert!(acknowledged > 600, "{acknowledged}");
}
