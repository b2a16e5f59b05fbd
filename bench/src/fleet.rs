//! Measures three fleets in this process, with default settings, over loopback and on the disk of the working directory.
//!
//! `cargo run --release --features fleet --bin quorate-bench-fleet -- idle|writes|failover|join GROUPS [SECONDS]`
//!
//! This is a program of its own, so that its memory and its build time include no other library.
#![forbid(unsafe_code)]

use std::cell::Cell;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use quorate_bench::groups::{self, Nodes, cpu_seconds, for_each_group, print};
use quorate_node::fleet::{Fleet, Placement};
use quorate_node::{Node, StateMachine, Time};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::time::sleep;

/// The timer with which each group begins: the year 2100.
const FIRST_TIMER: Time = Time::from_millis(4_102_444_800_000);
/// The command that sets the timer of a group, and the duration of that.
const SET_TIMER: u64 = u64::MAX;
const DAY: Duration = Duration::from_secs(86_400);
/// Interval at which the share of a new node is counted.
const POLL: Duration = Duration::from_millis(250);

struct Fleets {
    fleets: Vec<Fleet<Sum>>,
    folder: TempDir,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Sum {
    sum: u64,
    now: Time,
    due: Option<Time>,
}

impl StateMachine for Sum {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _index: u64, add: u64) -> u64 {
        if add == SET_TIMER {
            self.due = Some(self.now + DAY);
        }
        self.sum = self.sum.wrapping_add(add);
        self.sum
    }

    fn clock(&mut self) -> Option<&mut Time> {
        Some(&mut self.now)
    }

    fn needs_time(add: &u64) -> bool {
        *add == SET_TIMER
    }

    fn next_wake(&self) -> Option<Time> {
        self.due
    }

    fn wake(&mut self, _index: u64) {
        self.due.take_if(|due| *due <= self.now);
    }
}

impl Fleets {
    fn on(&self, node: u64) -> &Fleet<Sum> {
        &self.fleets[node as usize - 1]
    }

    async fn start_node(&self, id: u64) -> Fleet<Sum> {
        let builder = Node::builder(id, self.folder.path().join(id.to_string()), "127.0.0.1:0");
        let builder = match self.fleets.first() {
            None => builder.bootstrap(),
            Some(first) => builder.join(&first.node().member().peer_addr),
        };
        Fleet::start(builder, |_| Sum { due: Some(FIRST_TIMER), ..Sum::default() }).await.unwrap()
    }

    /// Starts node 4, and waits until it has a quarter of the replicas and of the leaders.
    async fn add_fourth(&self, groups: usize) -> Fleet<Sum> {
        let (begun, cpu) = (Instant::now(), cpu_seconds());
        let fourth = self.start_node(4).await;
        for (what, leaders) in [("replicas", 0), ("leaders", groups / 4)] {
            while let status = fourth.status().await.unwrap()
                && (status.replicas < groups * 3 / 4 || status.moving > 0 || status.leading + 1 < leaders)
            {
                sleep(POLL).await;
            }
            print(&format!("node 4 has its share of {what} after"), begun.elapsed().as_secs_f64(), 1, "s");
        }
        print("CPU time of all nodes until then", cpu_seconds() - cpu, 1, "s");
        fourth
    }

    /// Writes to one group after the other, through the first three nodes in turn.
    async fn write_until(&self, groups: u64, is_done: &Cell<bool>) {
        let (mut writes, mut errors, mut slowest) = (0, 0, Duration::ZERO);
        while !is_done.get() {
            let begun = Instant::now();
            // Groups move in the order of their ids. With this stride, the client meets those that are moving.
            if let Err(error) = self.on(writes % 3 + 1).group(writes * 7919 % groups).propose(1).await {
                eprintln!("{error}");
                errors += 1;
            }
            (writes, slowest) = (writes + 1, slowest.max(begun.elapsed()));
        }
        print("one client has sent", writes as f64, 0, "writes");
        print("it has seen", f64::from(errors), 0, "errors");
        print("its slowest write took", slowest.as_secs_f64(), 2, "s");
    }
}

impl Nodes for Fleets {
    async fn start(_groups: u64) -> Self {
        let mut nodes = Self { fleets: Vec::new(), folder: tempfile::tempdir_in(".").unwrap() };
        for id in 1..=3 {
            let fleet = nodes.start_node(id).await;
            nodes.fleets.push(fleet);
        }
        nodes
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

    async fn renew_timer(&self, node: u64, group: u64) {
        self.on(node).group(group).propose(SET_TIMER).await.unwrap();
    }

    async fn measure_join(&self, groups: u64) {
        let (begun, is_done) = (Instant::now(), Cell::new(false));
        self.on(1).create_many(0..groups, Placement::copies(3)).await.unwrap();
        for_each_group(groups, |group| async move { assert!(self.write(1, group, 1).await) }).await;
        print("all groups are created and written after", begun.elapsed().as_secs_f64(), 2, "s");
        let fourth = async { (self.add_fourth(groups as usize).await, is_done.set(true)) };
        tokio::join!(fourth, self.write_until(groups, &is_done));
    }

    async fn abort(&self, node: u64) {
        self.on(node).abort().await;
    }
}

fn main() -> ExitCode {
    groups::main::<Fleets>(&std::env::args().skip(1).collect::<Vec<_>>())
}
