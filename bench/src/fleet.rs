//! Measures three fleets in this process, with default settings, over loopback and on the disk of the working directory.
//!
//! `cargo run --release --features fleet --bin quorate-bench-fleet -- idle|writes|failover GROUPS [SECONDS]`
//!
//! This is a program of its own, so that its memory and its build time include no other library.
#![forbid(unsafe_code)]

use std::process::ExitCode;

use quorate_bench::groups::{self, Nodes};
use quorate_node::fleet::{Fleet, Placement};
use quorate_node::{Node, StateMachine};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

struct Fleets {
    fleets: Vec<Fleet<Sum>>,
    _folder: TempDir,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Sum(u64);

impl StateMachine for Sum {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _index: u64, add: u64) -> u64 {
        self.0 = self.0.wrapping_add(add);
        self.0
    }
}

impl Fleets {
    fn on(&self, node: u64) -> &Fleet<Sum> {
        &self.fleets[node as usize - 1]
    }
}

impl Nodes for Fleets {
    async fn start(_groups: u64) -> Self {
        let folder = tempfile::tempdir_in(".").unwrap();
        let mut fleets: Vec<Fleet<Sum>> = Vec::new();
        for id in 1..=3_u64 {
            let builder = Node::builder(id, folder.path().join(id.to_string()), "127.0.0.1:0");
            let builder = match fleets.first() {
                None => builder.bootstrap(),
                Some(first) => builder.join(&first.node().member().peer_addr),
            };
            fleets.push(Fleet::start(builder, |_| Sum::default()).await.unwrap());
        }
        Self { fleets, _folder: folder }
    }

    async fn create(&self, group: u64, leader: u64) {
        self.on(leader).create(group, Placement::voters([1, 2, 3]).preferring(leader)).await.unwrap();
    }

    async fn write(&self, node: u64, group: u64, value: u64) -> bool {
        self.on(node).group(group).propose(value).await.is_ok()
    }

    async fn leading(&self, node: u64) -> u64 {
        self.on(node).status().await.unwrap().leading as u64
    }

    async fn elections(&self, node: u64) -> Option<u64> {
        Some(self.on(node).status().await.unwrap().counters.elections)
    }

    async fn leader(&self, group: u64) -> Option<(u64, u64)> {
        let status = self.on(2).group(group).status().await.unwrap();
        Some((status.leader.unwrap_or(0), status.term))
    }

    async fn abort(&self, node: u64) {
        self.on(node).abort().await;
    }
}

fn main() -> ExitCode {
    groups::main::<Fleets>(&std::env::args().skip(1).collect::<Vec<_>>())
}
