//! Three processes that are killed at once, and continue with their data.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use example_mem_store::Request;
use raft_kv_rocksdb::client::Client;
use tokio::time::{interval, timeout};

/// Timeout that only a hang can exceed.
const WAIT_MAX: Duration = Duration::from_secs(30);

struct Node {
    id: u64,
    addr: String,
    dir: PathBuf,
    process: Child,
}

impl Node {
    fn start(id: u64, addr: String, dir: &Path) -> Self {
        let process = Command::new(env!("CARGO_BIN_EXE_raft-kv-rocksdb"))
            .args(["--id", &id.to_string(), "--addr", &addr, "--dir"])
            .arg(dir)
            .spawn()
            .unwrap();
        Self { id, addr, dir: dir.to_owned(), process }
    }

    fn client(&self) -> Client {
        Client::new(self.id, self.addr.clone())
    }

    fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Repeats a call until it returns a value.
async fn until<T>(what: &str, call: impl AsyncFn() -> Option<T>) -> T {
    let mut attempts = interval(Duration::from_millis(50));
    let found = timeout(WAIT_MAX, async {
        loop {
            attempts.tick().await;
            if let Some(value) = call().await {
                return value;
            }
        }
    });
    found.await.expect(what)
}

#[tokio::test]
async fn a_cluster_survives_the_loss_of_all_processes() {
    let dir = tempfile::tempdir().unwrap();
    // Hold all ports at once, so that they differ.
    let ports = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let addrs = ports.map(|port| port.local_addr().unwrap().to_string());
    let mut nodes: Vec<Node> =
        (1..).zip(addrs).map(|(id, addr)| Node::start(id, addr, &dir.path().join(id.to_string()))).collect();
    for node in &nodes {
        until("the node starts", async || node.client().metrics().await.ok()).await;
    }
    let client = nodes[0].client();
    client.init().await.unwrap();
    until("node 1 leads", async || client.metrics().await.ok()?.current_leader).await;
    for node in &nodes[1..] {
        client.add_learner(node.id, &node.addr).await.unwrap();
    }
    client.change_membership(&BTreeSet::from([1, 2, 3])).await.unwrap();
    for number in 0..20 {
        client.write(&Request::set(format!("key {number}"), number)).await.unwrap();
    }

    nodes.iter_mut().for_each(Node::kill);
    nodes = nodes.iter().map(|node| Node::start(node.id, node.addr.clone(), &node.dir)).collect();

    for node in &nodes {
        for number in 0..20 {
            let key = format!("key {number}");
            let value =
                until("a leader is elected", async || node.client().linearizable_read(&key).await.ok());
            assert_eq!(value.await, Some(number.to_string()), "node {}", node.id);
        }
    }
    let answer = nodes[2].client().write(&Request::set("key 0", "new")).await.unwrap();
    assert_eq!(answer.data.value.as_deref(), Some("new"));
    let voters: Vec<_> = nodes[1].client().metrics().await.unwrap().membership_config.voter_ids().collect();
    assert_eq!(voters, [1, 2, 3]);
}
