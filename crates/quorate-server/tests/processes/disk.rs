//! Nodes with their state on disk, also beside nodes with their state in memory.

use std::fs;
use std::path::Path;

use quorate_node::AlarmKind;

use crate::cluster::{
    Cluster, PROGRAM, Server, Writer, free_address, output, pairs_of, quorate, stderr, until,
};

/// A short log, so that members that lag receive the whole state.
const SHORT_LOG: [&str; 4] = ["--snapshot-every", "5", "--snapshot-keep", "0"];

fn flags(flags: &[&str]) -> Vec<String> {
    flags.iter().map(|flag| (*flag).to_owned()).collect()
}

fn is_on_disk(server: &Server) -> bool {
    server.data.join("state").is_dir()
}

/// Runs a command without a server, which must succeed.
async fn offline(args: &[&str]) -> String {
    let output = quorate(args).await;
    assert!(output.status.success(), "{args:?}: {}", stderr(&output));
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test]
async fn a_node_without_a_working_directory_says_so() {
    let place = tempfile::tempdir().unwrap();
    let mut shell = tokio::process::Command::new("sh");
    shell
        .current_dir(place.path())
        .args(["-c", r#"mkdir gone && cd gone && rmdir ../gone && exec "$0" "$@""#, PROGRAM])
        .args(["serve", "--id", "1", "--state", "disk", "--listen", &free_address()])
        .args(["--peer-listen", &free_address(), "--data"])
        .arg(place.path().join("data"));
    let error = stderr(&output(&mut shell).await);
    assert!(error.contains("start the node from a directory that exists"), "{error}");
    assert!(!error.contains("panicked"), "{error}");
}

#[tokio::test]
async fn members_move_from_memory_to_disk_one_by_one_and_back() {
    let mut cluster = Cluster::with(3, PROGRAM.into(), &SHORT_LOG).await;
    let writer = Writer::start(&cluster);
    for server in &cluster.servers {
        until("a purged log", async || server.status().await.node.purged.is_some()).await;
    }
    for id in 1..=3 {
        assert_eq!(cluster.server(id).terminate().await, Some(0));
        cluster.server(id).flags = flags(&[&SHORT_LOG[..], &["--state", "disk"]].concat());
        cluster.server(id).start();
        cluster.server(id).caught_up().await;
        writer.compare(cluster.server(id)).await;
    }
    // Each has what it had synced, and its log. The directory remembers where the state is.
    cluster.kill_all().await;
    cluster.server(3).flags = flags(&["--state", "memory"]);
    let refused = cluster.server(3).run().await;
    assert!(stderr(&refused).contains("member replace"), "{}", stderr(&refused));
    cluster.server(3).flags = flags(&SHORT_LOG);
    cluster.servers.iter_mut().for_each(Server::start);
    for server in &cluster.servers {
        writer.compare(server).await;
        assert!(is_on_disk(server));
    }

    // A new member receives the whole state from one on disk.
    let new = cluster.fresh(4).await.client_addr.clone();
    cluster.servers[0].ok(&["member", "replace", "3", &new]).await;
    assert!(!is_on_disk(cluster.server(4)));
    cluster.server(4).caught_up().await;
    writer.compare(cluster.server(4)).await;
    writer.check(cluster.server(1)).await;
    let dumps = [cluster.server(1).ok(&["dump"]).await, cluster.server(4).ok(&["dump"]).await];
    assert!(dumps[0] == dumps[1] && dumps[0].contains("w/000000"));
}

#[tokio::test]
async fn a_backup_is_restored_to_disk_and_to_memory() {
    let place = tempfile::tempdir().unwrap();
    let at = |name: &str| place.path().join(name).to_str().unwrap().to_owned();
    let [first, second, disk, memory] = ["first", "second", "disk", "memory"].map(at);
    let cluster = Cluster::of(1).await;
    for number in 0..30 {
        cluster.put(&format!("k{number:02}"), "v").await;
    }
    cluster.servers[0].ok(&["backup", "--to", &first]).await;
    let expected = offline(&["dump", "--from", &first]).await;
    assert_eq!(pairs_of(&expected).lines().count(), 30);

    offline(&["restore", "--from", &first, "--data", &disk, "--state", "disk"]).await;
    let mut server = Server::new(1, disk.clone().into());
    server.start();
    server.caught_up().await;
    assert!(is_on_disk(&server));
    server.ok(&["backup", "--to", &second]).await;
    assert_eq!(offline(&["dump", "--from", &second]).await, expected);
    server.ok(&["put", "later", "v"]).await;
    server.kill().await;

    // The last write is only in the log.
    assert!(offline(&["inspect", &disk]).await.contains("the newest log is in"));
    offline(&["recover", "--data", &disk]).await;
    server.start();
    server.caught_up().await;
    assert_eq!(server.ok(&["get", "later"]).await, "v");
    assert_eq!(server.status().await.keys, 31);

    offline(&["restore", "--from", &second, "--data", &memory]).await;
    assert!(!Path::new(&memory).join("state").exists());
    let mut server = Server::new(1, memory.into());
    server.start();
    server.caught_up().await;
    assert_eq!(server.ok(&["dump"]).await, expected);
}

/// They are in the state, and the log that created them is gone.
#[tokio::test]
async fn access_tokens_outlast_a_restart() {
    let mut cluster =
        Cluster::with(1, PROGRAM.into(), &[&SHORT_LOG[..], &["--state", "disk"]].concat()).await;
    let token = cluster.server(1).data.join("admin.token");
    let token = token.to_str().unwrap();
    cluster.put("k", "v").await;
    cluster.server(1).ok(&["token", "create", "--role", "admin", "--to", token]).await;
    cluster.server(1).ok(&["snapshot", "--token-file", token]).await;
    for _ in 0..2 {
        cluster.server(1).kill().await;
        cluster.server(1).start();
        assert_eq!(cluster.server(1).ok(&["get", "k", "--token-file", token]).await, "v");
        let refused = cluster.server(1).fails(1, &["get", "k"]).await;
        assert!(refused.contains("needs a token"), "{refused}");
    }
}

/// Writes the keys `a` and `b`, and restarts node 1 with a wrong byte in the value of `a`. Returns that value.
async fn with_damaged_value(cluster: &mut Cluster, has_quorum: bool) -> String {
    // Large values are in files of their own.
    let value = format!("precious{}", "0".repeat(5000));
    cluster.put("a", &value).await;
    cluster.put("b", "intact").await;
    let server = cluster.server(1);
    server.caught_up().await;
    server.ok(&["snapshot"]).await;
    assert_eq!(server.terminate().await, Some(0));
    for file in fs::read_dir(server.data.join("state/1/blobs")).unwrap() {
        let (file, mut bytes) = file.map(|file| (file.path(), fs::read(file.path()).unwrap())).unwrap();
        let at = bytes.windows(8).position(|bytes| bytes == b"precious").unwrap();
        bytes[at] ^= 1;
        fs::write(file, bytes).unwrap();
    }
    if has_quorum {
        server.start();
        server.caught_up().await;
    } else {
        cluster.server(2).kill().await;
        cluster.server(1).start();
    }
    value
}

async fn is_damaged(server: &Server) -> bool {
    server.status().await.node.alarms.iter().any(|alarm| alarm.kind == AlarmKind::DamagedState)
}

#[tokio::test]
async fn a_damaged_value_is_fetched_again_without_a_restart_and_a_damaged_state_at_the_start() {
    let mut cluster = Cluster::with(3, PROGRAM.into(), &["--state", "disk"]).await;
    let value = with_damaged_value(&mut cluster, true).await;
    let server = cluster.server(1);
    // Until its state is replaced, another member may answer.
    while !server.data.join("state/2.whole").exists() || is_damaged(server).await {
        server.quorate(&["get", "a", "--stale"]).await;
    }
    assert_eq!(server.ok(&["get", "a", "--stale"]).await, value);
    assert_eq!(server.ok(&["get", "b"]).await, "intact");

    until("the repair ends", async || server.status().await.node.alarms.is_empty()).await;
    server.kill().await;
    fs::write(server.data.join("state/2/current"), "no database").unwrap();
    server.start();
    server.caught_up().await;
    assert_eq!(server.ok(&["get", "a", "--stale"]).await, value);
}

#[tokio::test]
async fn a_write_of_a_damaged_key_does_not_wait_for_a_leader() {
    let mut cluster = Cluster::with(2, PROGRAM.into(), &["--state", "disk"]).await;
    with_damaged_value(&mut cluster, false).await;
    let server = cluster.server(1);
    while !is_damaged(server).await {
        server.quorate(&["get", "a", "--stale"]).await;
    }
    // The node may be the next leader, and could apply nothing after this write.
    let refusal = stderr(&server.briefly(&["put", "a", "new"]).await);
    assert!(refusal.contains("needs a damaged part"), "{refusal}");
}

#[tokio::test]
async fn a_node_that_is_alone_serves_all_but_its_damaged_key() {
    let mut cluster = Cluster::with(1, PROGRAM.into(), &["--state", "disk"]).await;
    with_damaged_value(&mut cluster, true).await;
    let server = cluster.server(1);
    for round in ["first", "second"] {
        for args in [&["get", "a"][..], &["put", "a", "new"]] {
            let output = server.briefly(args).await;
            assert!(!output.status.success(), "{args:?}");
        }
        until("the alarm", async || is_damaged(server).await).await;
        let said = server.fails(1, &["backup", "--to", "-", "--timeout", "60"]).await;
        assert!(said.contains("cannot read its state"), "{said}");
        server.ok(&["put", "c", round]).await;
        assert_eq!([server.ok(&["get", "b"]).await, server.ok(&["get", "c"]).await], ["intact", round]);
        // The damaged key is the first one after this range.
        server.ok(&["put", "A", round]).await;
        assert!(server.ok(&["range", "A"]).await.contains(round));
        server.kill().await;
        server.start();
        server.caught_up().await;
    }
}
