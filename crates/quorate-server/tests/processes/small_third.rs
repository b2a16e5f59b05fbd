//! Two machines with all data, and a small third that only stores the log.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_server::api::{Done, MemberId};
use quorate_server::client::{Client, Consistency};

use crate::cluster::{Cluster, LONG, PROGRAM, Server, Writer, fetch, stderr, until, write_script};
use crate::prerequisites::can_mount;

/// Short logs, so that snapshots replace them all the time. The third must keep what one of the others lacks all the same.
const SHORT_LOG: [&str; 4] = ["--snapshot-every", "50", "--snapshot-keep", "0"];

/// The third is the last server.
async fn start() -> Cluster {
    start_with(PROGRAM.into()).await
}

/// The third runs this program.
async fn start_with(program: PathBuf) -> Cluster {
    let mut cluster = Cluster::with(2, PROGRAM.into(), &SHORT_LOG).await;
    let member = cluster.servers[0].peer_addr.clone();
    let mut third = Server::new(3, cluster.servers[0].data.with_file_name("third"));
    third.program = program;
    third.flags = SHORT_LOG.map(str::to_owned).to_vec();
    third.flags.extend(["--log-only".to_owned(), "--join".to_owned(), member]);
    third.start();
    // Repeated until the change is finished. While it is not, both machines are needed.
    until("three voters", async || {
        cluster.voters().await == [1, 2, 3]
            && cluster.client.admin::<Done>("promote", &MemberId { id: 3 }).await.is_ok()
    })
    .await;
    cluster.servers.push(third);
    cluster.client = Client::new(cluster.servers.iter().map(|server| server.client_addr.clone()), LONG);
    cluster
}

#[tokio::test]
async fn each_of_two_machines_can_fail_beside_a_small_third() {
    let mut cluster = start().await;
    let writer = Writer::start(&cluster);
    for id in [1, 2, 1, 2] {
        cluster.server(id).kill().await;
        // The writer continues at the same time.
        cluster.put("without", &id.to_string()).await;
        assert_eq!(cluster.get("without").await, Some(id.to_string()));
        cluster.server(id).start();
        cluster.server(id).caught_up().await;
        writer.compare(cluster.server(id)).await;
    }
    // The number of writes so far depends on the machine.
    until("a snapshot", async || snapshot_bytes(&cluster.servers[2]) > 0).await;
    cluster.server(3).kill().await;
    cluster.put("without", "3").await;
    // The directory remembers that the node is log-only.
    cluster.server(3).flags.retain(|flag| flag != "--log-only");
    cluster.server(3).start();
    cluster.server(1).kill().await;
    cluster.put("without", "1").await;
    writer.check(cluster.server(2)).await;

    until("the third follows", async || {
        let status = cluster.servers[1].ok(&["status"]).await;
        status.lines().any(|line| line.trim_start().starts_with("3  follower"))
    })
    .await;
    let (code, refused) = fetch(cluster.server(3), "/v1/kv/without").await;
    assert!(code == 503 && refused.contains("only stores the log"), "{refused}");
    let bytes = snapshot_bytes(cluster.server(3));
    assert!(bytes < 16 * 1024, "it has a snapshot of {bytes} bytes");
}

/// The size of the largest snapshot of a node, which may be deleting others.
fn snapshot_bytes(server: &Server) -> u64 {
    let files = std::fs::read_dir(server.data.join("snapshots")).unwrap();
    files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).max().unwrap_or(0)
}

#[tokio::test]
async fn the_small_third_is_ready_names_the_leader_and_guards_its_metrics() {
    let mut cluster = start().await;
    let [first, _, third] = &cluster.servers[..] else { panic!() };
    until("ready", async || fetch(third, "/readyz").await.0 == 200).await;
    until("metrics", async || fetch(third, "/metrics").await.1.contains("quorate_up 1")).await;
    third.ok(&["put", "key", "value"]).await;

    let file = first.data.with_extension("token");
    let created =
        first.quorate(&["token", "create", "--role", "admin", "--to", file.to_str().unwrap()]).await;
    assert!(created.status.success(), "{}", stderr(&created));
    let token = std::fs::read_to_string(file).unwrap();
    let url = format!("http://{}/metrics", third.client_addr);
    let with = async |token: &str| {
        reqwest::Client::new().get(&url).bearer_auth(token.trim()).send().await.unwrap().status()
    };
    until("no metrics without a token", async || fetch(third, "/metrics").await.0 == 401).await;
    until("no status either", async || fetch(third, "/v1/status").await.0 == 401).await;
    until("none with a wrong one", async || with("wrong").await == 401).await;
    until("metrics with a token", async || with(&token).await == 200).await;
    // A client of another cluster learns neither that its token is wrong, nor who leads here.
    for server in [first, third] {
        let request = reqwest::Client::new().get(format!("http://{}/v1/kv/key", server.client_addr));
        let response = request.header("quorate-cluster", "another").send().await.unwrap();
        assert!(
            response.status() == 421 && !response.headers().contains_key("quorate-leader"),
            "{response:?}"
        );
    }

    cluster.server(1).kill().await;
    cluster.server(2).kill().await;
    assert_eq!(with(&token).await, 200);
    assert_eq!(with("wrong").await, 503);
    assert_eq!(fetch(cluster.server(3), "/metrics").await.0, 503);
    assert_eq!(fetch(cluster.server(3), "/readyz").await.0, 503);
}

#[tokio::test]
async fn the_last_writes_survive_on_the_small_third() {
    let mut cluster = start().await;
    let leader = cluster.leader_after(3).await;
    let other = 3 - leader;
    cluster.server(other).kill().await;
    for number in 0..200 {
        cluster.put(&format!("w/{number}"), "only on the leader and the third").await;
    }
    cluster.server(leader).kill().await;
    cluster.server(other).start();
    cluster.server(other).caught_up().await;
    for number in 0..200 {
        let read =
            cluster.server(other).client().get(&format!("w/{number}"), Consistency::Linearizable).await;
        assert!(read.unwrap().is_some(), "write {number} is lost");
    }
    cluster.put("after", "all").await;
    cluster.server(leader).start();
    cluster.server(leader).caught_up().await;
    assert_eq!(cluster.get("after").await.as_deref(), Some("all"));
}

#[tokio::test]
async fn the_small_third_is_replaced_only_when_both_machines_hold_all_writes() {
    let mut cluster = start().await;
    let leader = cluster.leader_after(3).await;
    let other = 3 - leader;
    cluster.server(other).kill().await;
    for number in 0..120 {
        cluster.put(&format!("w/{number}"), "only on the leader and the third").await;
    }
    let mut new = Server::new(4, cluster.servers[0].data.with_file_name("fourth"));
    new.flags = vec!["--log-only".to_owned()];
    new.start();
    new.status().await;
    let replace = ["member", "replace", "3", &new.client_addr];
    let refused = cluster.server(leader).quorate(&replace).await;
    assert!(stderr(&refused).contains(&format!("node {other} must come back")), "{}", stderr(&refused));

    cluster.server(other).start();
    cluster.server(other).caught_up().await;
    cluster.server(leader).ok(&replace).await;
    cluster.server(leader).kill().await;
    assert!(cluster.get("w/119").await.is_some());
}

/// While one machine is away, the third keeps everything for it, until its disk is full.
#[tokio::test]
async fn writes_are_rejected_while_the_disk_of_the_small_third_is_full() {
    if !can_mount() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = start_with(on_small_disk(dir.path()).await).await;
    let leader = cluster.leader_after(3).await;
    cluster.server(3 - leader).kill().await;
    let hasty = cluster.client.with_timeout(Duration::from_secs(2));
    let mut written = 0;
    loop {
        match hasty.put("large", "v".repeat(500_000).into()).await {
            Ok(_) => written += 1,
            Err(error) if error.to_string().contains("those of too many voters") => break,
            Err(_) => {}
        }
        assert!(written < 500, "it has no space for that");
    }
    assert_eq!(cluster.get("large").await.map(|value| value.len()), Some(500_000));
    cluster.server(leader).says("node 3: the disk is full").await;

    cluster.server(3 - leader).start();
    cluster.server(3 - leader).caught_up().await;
    cluster.put("after", "1").await;
    // The third deletes its log once both machines have it. Until then, it cannot replace one of them.
    until("space on the third", async || {
        let alarms = cluster.servers[2].status().await.node.alarms;
        !alarms.iter().any(|alarm| alarm.text.contains("the disk is full"))
    })
    .await;
    cluster.server(leader).kill().await;
    cluster.put("after", "2").await;
    assert_eq!(cluster.get("after").await.as_deref(), Some("2"));
}

/// A program that runs the server with its data on a disk of 64 MiB in memory.
async fn on_small_disk(dir: &Path) -> PathBuf {
    let program = dir.join("server");
    // The arguments are `serve --id ID --data DIR …`.
    let script = format!(
        r#"#!/bin/sh
exec unshare -r -m sh -c 'mkdir -p "$5" && mount -t tmpfs -o size=64m tmpfs "$5" && exec "$0" "$@"' {PROGRAM} "$@"
"#
    );
    write_script(&program, &script).await;
    program
}
