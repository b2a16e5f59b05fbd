//! Members that differ: a flipped bit in the key-value server, and a changed `apply` in another application.

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;
use quorate_log::{DiskDirectory, SnapshotStore};
use quorate_node::StateMachine;
use quorate_service::{Client, Command, Global, Service};
use serde::{Deserialize, Serialize};

use crate::cluster::{Cluster, LONG, Server, fetch, output, quorate, stderr, until, write_script};

/// Changes "apple" to "cpple" below the checksum, as faulty memory does before a snapshot.
fn flip_bit(data: &Path) {
    let store = SnapshotStore::open(DiskDirectory::open(data.join("snapshots")).unwrap(), 1).unwrap();
    let (mut old, mut bytes) = (store.newest().unwrap().snapshot.unwrap(), Vec::new());
    old.read_to_end(&mut bytes).unwrap();
    let at = bytes.windows(5).rposition(|window| window == b"apple").unwrap();
    bytes[at] ^= 2;
    let mut new = store.create(old.meta()).unwrap();
    new.write_all(&bytes).unwrap();
    new.finish().unwrap();
}

#[tokio::test]
async fn a_flipped_bit_is_found_and_refilled() {
    let mut cluster = Cluster::steady(3).await;
    cluster.put("fruit", "apple").await;
    let third = cluster.server(3);
    third.caught_up().await;
    third.ok(&["verify"]).await;
    third.ok(&["snapshot"]).await;
    third.kill().await;
    flip_bit(&third.data);
    third.flags.extend(["--stop-serving-if-diverged", "--verify-every", "never"].map(str::to_owned));
    third.start();
    third.caught_up().await;
    assert_eq!(fetch(third, "/v1/kv/fruit").await, (200, "cpple".to_owned()));
    let watch = reqwest::get(format!("http://{}/v1/watch", third.client_addr)).await.unwrap();

    until("a difference", async || third.quorate(&["verify"]).await.status.code() == Some(4)).await;
    third.says("member refill 3").await;
    third.fails(1, &["status", "--check", "--timeout", "30"]).await;
    assert_eq!(fetch(third, "/v1/kv/fruit?stale").await.0, 503);
    assert!(fetch(third, "/metrics").await.1.contains("\nquorate_diverged_replicas 1\n"));
    let events = tokio::time::timeout(LONG, watch.text()).await.unwrap().unwrap();
    assert!(events.contains("differs from that of the majority"), "{events}");

    // The node that has stopped serving still takes these requests, and only from an admin.
    let token = third.data.with_extension("token");
    let token = token.to_str().unwrap();
    third.ok(&["token", "create", "--role", "admin", "--to", token]).await;
    until("the token", async || fetch(third, "/v1/status").await.0 == 401).await;
    let client = Client::<()>::new([], LONG).pinned(&third.client_addr);
    assert!(
        client
            .admin::<()>("refill", &serde_json::json!({ "id": 3 }))
            .await
            .unwrap_err()
            .to_string()
            .contains("token")
    );
    let client = client.with_token(&quorate_service::secret::Secret::read(Path::new(token)).unwrap());
    let refused = client.refill(2, None).await.unwrap_err().to_string();
    assert!(refused.contains("differs"), "it cannot check the token for another node: {refused}");

    let refilled = third.ok(&["member", "refill", "3", "--json", "--token-file", token]).await;
    let refilled: quorate_node::Refilled = serde_json::from_str(&refilled).unwrap();
    let saved = quorate(&["dump", "--from", refilled.saved.to_str().unwrap()]).await;
    assert!(String::from_utf8_lossy(&saved.stdout).contains("cpple"), "{saved:?}");
    third.ok(&["verify", "--token-file", token]).await;
    assert!(third.ok(&["get", "fruit", "--stale", "--token-file", token]).await.contains("apple"));
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Account<const FEE: u64>(u64);

impl<const FEE: u64> StateMachine for Account<FEE> {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _: u64, amount: u64) -> u64 {
        self.0 += amount - FEE;
        self.0
    }
}

#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

/// Writes a program that runs the next test as a version of the application.
async fn application(dir: &Path, version: &str) -> PathBuf {
    let (file, tests) = (dir.join(version), std::env::current_exe().unwrap());
    let run = format!("exec '{}' --nocapture divergence::a_changed_apply", tests.display());
    write_script(&file, &format!("#!/bin/sh\nexport ACCOUNT_ARGUMENTS=\"{version} $*\"\n{run}\n")).await;
    file
}

#[test]
fn a_changed_apply_is_found_before_and_after_its_deployment() -> ExitCode {
    let Ok(line) = std::env::var("ACCOUNT_ARGUMENTS") else {
        tokio::runtime::Runtime::new().unwrap().block_on(deploy_a_changed_apply());
        return ExitCode::SUCCESS;
    };
    let Arguments { global, command } = Arguments::parse_from(line.split(' '));
    match line.starts_with("old") {
        true => Service::new("account", Account::<0>::default).run(global, command),
        false => Service::new("account", Account::<1>::default).run(global, command),
    }
}

async fn deploy_a_changed_apply() {
    let dir = tempfile::tempdir().unwrap();
    let (old, new) = (application(dir.path(), "old").await, application(dir.path(), "new").await);
    let mut server = Server::new(1, dir.path().join("data"));
    (server.program, server.flags) = (old.clone(), crate::cluster::STEADY.map(str::to_owned).into());
    server.start();
    server.ok(&["init"]).await;
    assert_eq!(Client::<Account<0>>::new([server.client_addr.clone()], LONG).propose(&10).await.unwrap(), 10);
    assert_eq!(server.terminate().await, Some(0));

    for (program, is_same, says) in
        [(&old, true, "the state is the same"), (&new, false, "the response to log entry")]
    {
        let replayed =
            output(tokio::process::Command::new(program).args(["replay", "--data"]).arg(&server.data)).await;
        let text = String::from_utf8_lossy(&replayed.stdout).into_owned() + &stderr(&replayed);
        assert!(replayed.status.success() == is_same && text.contains(says), "{text}");
    }
    server.program = new;
    server.start();
    server.says("than before its restart").await;
    assert!(server.fails(1, &["status", "--check", "--timeout", "30"]).await.contains("alarm"));
    let backup = server.quorate(&["backup", "--to", dir.path().join("backup").to_str().unwrap()]).await;
    assert!(backup.status.success() && stderr(&backup).contains("may hold a wrong state"), "{backup:?}");
}
