//! Failures of data and machines. The error names the problem and the remedy, and nothing is lost.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use quorate_server::api::SnapshotReply;
use tempfile::TempDir;

use crate::cluster::{Cluster, Server, copy_dir, stderr};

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

/// Copies of all members, restored together, form the cluster as it was. The other members refuse the copy of a single member, which
/// may lack votes and entries that they rely on.
#[tokio::test]
async fn copies_of_all_members_continue_and_an_old_copy_of_one_is_refused() {
    let mut cluster = Cluster::of(3).await;
    cluster.put("before", "v").await;
    // Stop all nodes before the first copy. Otherwise the others could commit entries that most copies would lack.
    cluster.kill_all().await;
    let copies: Vec<TempDir> = cluster.servers.iter().map(backup).collect();
    cluster.servers.iter_mut().for_each(Server::start);
    cluster.put("after", "v").await;
    cluster.kill_all().await;
    cluster.servers.iter_mut().zip(&copies).for_each(|(server, copy)| restore(server, copy));
    cluster.put("later", "v").await;
    for server in &cluster.servers {
        assert_eq!(server.ok(&["range"]).await, "before\tv\nlater\tv\n", "node {}", server.id);
    }

    let leader = cluster.leader().await;
    let id = leader % 3 + 1;
    cluster.server(id).kill().await;
    restore(cluster.server(id), &copies[id as usize - 1]);
    assert_eq!(cluster.server(id).ended().await, Some(3));
    let again = cluster.server(id).run().await;
    assert!(again.status.code() == Some(3) && stderr(&again).contains("older copy"), "{again:?}");
    let new = cluster.fresh(4).await.client_addr.clone();
    cluster.server(leader).ok(&["member", "replace", &id.to_string(), &new]).await;
    assert_eq!(cluster.server(4).ok(&["range"]).await, "before\tv\nlater\tv\n");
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
    let said = server.gives_up(&["get", "k"]).await;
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
    let in_sysfs = cfg!(target_os = "linux").then(|| Path::new("/sys/quorate-data").to_owned());
    for place in [file.join("data")].into_iter().chain(in_sysfs) {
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
