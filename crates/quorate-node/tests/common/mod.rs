//! Clusters of whole nodes, in a simulated [`world`].
//!
//! A test whose subject is the real machine gets a temporary directory and the loopback interface. There, an election or an alarm can
//! come at any moment: assert only what calls return, and what holds with any leader.
//!
//! Each state type compiles the node's generic code again. Use one of this module, unless the type is the subject of the test.
#![allow(dead_code, missing_docs, unreachable_pub, unused_imports, unused_macros)]

pub mod account;
pub mod book;
pub mod damage;
pub mod engine;
pub mod fleet;
pub mod machines;
pub mod recovery;
pub mod sums;
pub mod timers;
pub mod world;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::str::FromStr as _;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use quorate_host::{Host, fs};
use quorate_node::{Builder, Leader, Node, NodeId, StartError, StateMachine};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::net::TcpSocket;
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
    dir: PathBuf,
    ports: Vec<u16>,
    heartbeat: Duration,
    /// What is held on the real machine.
    _real: Option<(TempDir, Vec<TcpSocket>)>,
}

impl Place {
    pub fn new() -> Self {
        Self::with_heartbeat(Duration::from_millis(60))
    }

    /// For a test that lets many seconds pass. Heartbeats take most of its CPU time, so they are as rare as the election timeout allows.
    pub fn for_long_waits() -> Self {
        Self::with_heartbeat(Duration::from_millis(100))
    }

    fn with_heartbeat(heartbeat: Duration) -> Self {
        // Prints the log of the nodes if a test fails, at the level in RUST_LOG.
        let _ = tracing_subscriber::fmt()
            .with_max_level(
                LevelFilter::from_str(&std::env::var("RUST_LOG").unwrap_or_default())
                    .unwrap_or(LevelFilter::ERROR),
            )
            .with_test_writer()
            .try_init();
        if !Host::default().has_threads() {
            static NEXT_PORT: AtomicU16 = AtomicU16::new(10_000);
            let first = NEXT_PORT.fetch_add(8, Ordering::Relaxed);
            let dir = PathBuf::from(format!("/place{first}"));
            fs::create_dir(&dir).unwrap();
            return Self { dir, ports: (first..first + 8).collect(), heartbeat, _real: None };
        }
        let (dir, sockets): (_, Vec<_>) = (TempDir::new().unwrap(), (0..8).map(|_| hold_port()).collect());
        let ports = sockets.iter().map(|socket| socket.local_addr().unwrap().port()).collect();
        Self { dir: dir.path().to_owned(), ports, heartbeat, _real: Some((dir, sockets)) }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    pub fn dir(&self, id: NodeId) -> PathBuf {
        self.path(&format!("node{id}"))
    }

    pub fn addr(&self, id: NodeId) -> String {
        format!("127.0.0.1:{}", self.ports[usize::try_from(id).unwrap()])
    }

    pub fn builder(&self, id: NodeId) -> Builder {
        Node::builder(id, self.dir(id), self.addr(id))
            .heartbeat(self.heartbeat)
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

/// A socket that does not listen. The system does not give its port away as a free one, but a node can listen on it.
fn hold_port() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket
}

/// Waits for a future, and panics after the deadline.
pub async fn within<F: Future>(future: F) -> F::Output {
    timeout(DEADLINE + Duration::from_secs(5), future).await.expect("it takes longer than anything may take")
}

/// Waits on virtual time until a condition holds. Nothing else runs between that check and the next `await`.
pub async fn until(condition: impl Fn() -> bool) {
    within(async {
        while !condition() {
            world::pause().await;
        }
    })
    .await;
}

/// Repeats a call on virtual time until its result is final.
pub async fn repeat<T>(call: impl AsyncFn() -> T, is_final: impl Fn(&T) -> bool) -> T {
    within(async {
        loop {
            match call().await {
                result if is_final(&result) => return result,
                _ => world::pause().await,
            }
        }
    })
    .await
}

/// Waits until a node knows a leader for which `accepted` returns true.
pub async fn leader_of<S: StateMachine>(node: &Node<S>, accepted: impl Fn(&Leader) -> bool) -> Leader {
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
    match within(node.read(|words| words.0.clone())).await {
        Ok(words) => words,
        Err(error) => panic!("{error}; {:?}; {:?}", node.status(), node.fetch_members().await),
    }
}

pub fn numbered(prefix: &str, count: usize) -> impl Iterator<Item = String> {
    let prefix = prefix.to_owned();
    (0..count).map(move |number| format!("{prefix}{number}"))
}

/// Copies a file, or a directory with its contents.
pub fn copy(from: &Path, to: &Path) {
    if !fs::is_dir(from) {
        return fs::write(to, fs::read(from).unwrap()).unwrap();
    }
    fs::create_dir_all(to).unwrap();
    fs::list(from).unwrap().iter().for_each(|entry| copy(&entry.path, &to.join(entry.name())));
}

/// Empty if the file does not exist.
pub fn text_of(file: &Path) -> String {
    String::from_utf8(fs::read(file).unwrap_or_default()).unwrap()
}

/// Returns the error with which a node fails to start.
pub async fn refused(builder: Builder) -> StartError {
    within(builder.start(Words::default())).await.expect_err("it must not start")
}

/// The only backup that a move from memory to disk has left in a data directory.
pub fn backup_before_conversion(dir: &Path) -> PathBuf {
    let mut files = quorate_host::fs::list(dir).unwrap();
    files.retain(|file| file.name().starts_with("before-conversion-"));
    assert_eq!(files.len(), 1);
    files.remove(0).path
}
