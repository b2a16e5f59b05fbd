//! Clusters of real nodes, with disks in a temporary directory and sockets on the loopback interface.
#![allow(dead_code, missing_docs, unreachable_pub)]

pub mod book;

use std::collections::BTreeSet;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::str::FromStr as _;
use std::sync::Mutex;
use std::time::Duration;

use quorate_node::{Builder, Leader, Node, NodeId, StartError, StateMachine};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::time::timeout;
use tracing_subscriber::filter::LevelFilter;

/// Much longer than any step of these tests. Exceeding it is a failure.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// A set of words. Responds with their number.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Words(pub BTreeSet<String>);

impl StateMachine for Words {
    type Command = String;
    type Response = usize;

    fn apply(&mut self, _index: u64, word: String) -> usize {
        assert_ne!(word, "panic", "asked to panic");
        self.0.insert(word);
        self.0.len()
    }
}

/// A directory for nodes, with a port for each id that stays the same after restarts.
pub struct Place {
    dir: TempDir,
    ports: Vec<u16>,
}

impl Place {
    pub fn new() -> Self {
        // Prints the log of the nodes if a test fails, at the level in RUST_LOG.
        let _ = tracing_subscriber::fmt()
            .with_max_level(
                LevelFilter::from_str(&std::env::var("RUST_LOG").unwrap_or_default())
                    .unwrap_or(LevelFilter::ERROR),
            )
            .with_test_writer()
            .try_init();
        Self { dir: TempDir::new().unwrap(), ports: (0..8).map(|_| free_port()).collect() }
    }

    pub fn dir(&self, id: NodeId) -> PathBuf {
        self.dir.path().join(format!("node{id}"))
    }

    pub fn addr(&self, id: NodeId) -> String {
        format!("127.0.0.1:{}", self.ports[usize::try_from(id).unwrap()])
    }

    /// A node with timeouts that are short enough for a test, and long enough for a busy machine.
    pub fn builder(&self, id: NodeId) -> Builder {
        Node::builder(id, self.dir(id), self.addr(id))
            .heartbeat(Duration::from_millis(60))
            .election_timeout(Duration::from_millis(500), Duration::from_millis(900))
            .request_timeout(DEADLINE / 2)
    }

    pub async fn start(&self, builder: Builder) -> Node<Words> {
        within(builder.start(Words::default())).await.unwrap()
    }

    /// Restarts a node.
    pub async fn restart(&self, id: NodeId) -> Node<Words> {
        self.start(self.builder(id)).await
    }

    /// Bootstraps a cluster with node 1, and lets the others join as voters.
    pub async fn cluster(&self, size: NodeId) -> Vec<Node<Words>> {
        self.cluster_of(size, |builder| builder).await
    }

    pub async fn cluster_of(&self, size: NodeId, with: impl Fn(Builder) -> Builder) -> Vec<Node<Words>> {
        let first = self.start(with(self.builder(1)).bootstrap()).await;
        let mut nodes = vec![first.clone()];
        for id in 2..=size {
            nodes.push(self.start(with(self.builder(id)).join(self.addr(1))).await);
            within(first.promote_within(id, DEADLINE)).await.unwrap();
        }
        nodes
    }
}

/// Returns a port that is free, and that no other test of this process uses.
fn free_port() -> u16 {
    static GIVEN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    loop {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        if GIVEN.lock().unwrap().insert(port) {
            return port;
        }
    }
}

/// Waits for a future, and panics after the deadline.
pub async fn within<F: Future>(future: F) -> F::Output {
    timeout(DEADLINE + Duration::from_secs(5), future).await.expect("it takes longer than anything may take")
}

/// Waits until a condition holds.
pub async fn until(condition: impl Fn() -> bool) {
    within(async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

/// Waits until a node knows a leader for which `accepted` returns true.
pub async fn leader_of(node: &Node<Words>, accepted: impl Fn(&Leader) -> bool) -> Leader {
    let mut watch = node.leadership();
    within(async {
        loop {
            if let Some(leader) = watch.current().filter(&accepted) {
                return leader;
            }
            watch.changed().await.unwrap();
        }
    })
    .await
}

/// Adds words one after the other, and returns the acknowledged ones.
pub async fn add(node: &Node<Words>, words: impl IntoIterator<Item = String>) -> BTreeSet<String> {
    let mut acknowledged = BTreeSet::new();
    for word in words {
        if within(node.propose(word.clone())).await.is_ok() {
            acknowledged.insert(word);
        }
    }
    acknowledged
}

/// Returns the words of a linearizable read on this node. Retries during elections.
pub async fn words(node: &Node<Words>) -> BTreeSet<String> {
    match within(node.read_within(|words| words.0.clone(), DEADLINE)).await {
        Ok(words) => words,
        Err(error) => panic!("{error}; {:?}; {:?}", node.status(), node.fetch_members().await),
    }
}

pub fn numbered(prefix: &str, count: usize) -> impl Iterator<Item = String> {
    let prefix = prefix.to_owned();
    (0..count).map(move |number| format!("{prefix}{number}"))
}

/// Copies a directory with its contents.
pub fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// Returns the error with which a node fails to start.
pub async fn refused(builder: Builder) -> StartError {
    within(builder.start(Words::default())).await.expect_err("it must not start")
}
