//! Everything at the same time: scenario 40.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate::async_runtime::WatchReceiver;
use quorate::errors::{ClientWriteError, RaftError};
use quorate::{BasicNode, Config, ServerState, SnapshotPolicy};

use crate::behaviour::cluster::{Cluster, WAIT_MAX, config, elapse, soon};
use crate::behaviour::network::Node;
use crate::behaviour::stores::{Machine, Types};
use crate::scenarios::load::Load;

const NODES: u64 = 5;

/// A random number generator with a seed.
struct SeededRng(u64);

impl SeededRng {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }

    fn node(&mut self) -> u64 {
        1 + self.below(NODES)
    }

    /// Picks at least three of the nodes.
    fn voters(&mut self) -> BTreeSet<u64> {
        let mut voters: BTreeSet<u64> = (1..=NODES).collect();
        for _ in 0..2 {
            let node = self.node();
            voters.remove(&node);
        }
        voters
    }
}

/// Makes exactly these nodes the voters. If a new leader completed a change of the previous one, removed voters must
/// first be added as learners again.
async fn make_voters(
    leader: &Node,
    voters: BTreeSet<u64>,
) -> Result<(), RaftError<Types, ClientWriteError<Types>>> {
    let known = leader.metrics().borrow_watched().membership_config.membership().clone();
    for id in voters.iter().filter(|id| known.get_node(id).is_none()) {
        leader.add_learner(*id, BasicNode::new(format!("node {id}")), false).await?;
    }
    leader.change_membership(voters, true).await.map(drop)
}

struct Trouble {
    cluster: Cluster,
    load: Load,
    rng: SeededRng,
    changes: tokio::task::JoinSet<bool>,
}

impl Trouble {
    /// Freezes the node: nothing reaches it, and its disk hangs, until [`heal`](Self::heal).
    fn pause(&mut self, id: u64) {
        self.cluster.router.hang(id);
        for peer in 1..=NODES {
            self.cluster.router.cut(id, peer);
        }
        let disk = &self.cluster.disks[&id];
        disk.log.append_gate.close();
        disk.log.vote_gate.close();
        disk.machine.apply_gate.close();
    }

    async fn kill(&mut self, id: u64) {
        if self.cluster.nodes.contains_key(&id) {
            // Writes that a closed gate holds back are lost in the power failure.
            let machine = self.cluster.disks[&id].machine.clone();
            machine.apply_gate.open();
            self.cluster.disks[&id].log.append_gate.open();
            self.cluster.disks[&id].log.vote_gate.open();
            self.cluster.crash(id).await;
            if self.rng.below(2) == 0 {
                self.cluster.disks.get_mut(&id).unwrap().machine = Machine::default();
            }
            self.load.see(&self.cluster);
        }
    }

    async fn heal(&mut self) {
        for id in 1..=NODES {
            self.cluster.router.restore(id);
            let disk = &self.cluster.disks[&id];
            disk.log.append_gate.open();
            disk.log.vote_gate.open();
            disk.machine.apply_gate.open();
            if !self.cluster.nodes.contains_key(&id) {
                self.cluster.start(id).await;
            }
        }
        self.load.see(&self.cluster);
    }

    fn leaders(&self) -> Vec<Node> {
        self.cluster.nodes.values().filter(|node| node.is_leader()).cloned().collect()
    }

    async fn round(&mut self) {
        for _ in 0..=self.rng.below(2) {
            let id = self.rng.node();
            match self.rng.below(7) {
                0 => self.cluster.router.isolate(id),
                1 => self.cluster.router.cut(id, 1 + id % NODES),
                2 => self.kill(id).await,
                3 => self.pause(id),
                4 => {
                    for leader in self.leaders() {
                        leader.trigger().transfer_leader(id).await.unwrap();
                    }
                }
                _ => {
                    for leader in self.leaders() {
                        let voters = self.rng.voters();
                        self.changes.spawn(async move {
                            let change = make_voters(&leader, voters);
                            let changed = tokio::time::timeout(Duration::from_secs(2), change).await;
                            changed.is_ok_and(|changed| changed.is_ok())
                        });
                    }
                }
            }
        }
        elapse(Duration::from_millis(50 + self.rng.below(700))).await;
        if self.rng.below(3) == 0 {
            self.heal().await;
            elapse(Duration::from_millis(self.rng.below(1500))).await;
        }
    }

    /// Makes all nodes voters again.
    async fn everyone(&mut self) {
        let all: BTreeSet<u64> = (1..=NODES).collect();
        let changed = async {
            loop {
                let leader = self.cluster.leader().await;
                match make_voters(&leader, all.clone()).await {
                    Ok(_) => return,
                    Err(RaftError::Fatal(fatal)) => panic!("{fatal}"),
                    Err(_) => elapse(Duration::from_millis(100)).await,
                }
            }
        };
        soon(changed).await;
    }
}

/// Membership changes, cut links, killed and frozen nodes and leadership transfers happen concurrently and in random
/// order, while clients write and read. No acknowledged write is lost, none is applied twice, all nodes agree, and the
/// cluster works again at the end.
#[tokio::test(start_paused = true)]
async fn scenario_40_changes_partitions_kills_and_pauses_together_lose_and_fork_nothing() {
    let mut done = (0, 0, 0);
    // `cargo xtask sim --layer library` plays many more such schedules.
    for seed in 1..=2 {
        // Keep the whole log, so that a state machine that lost its state can be rebuilt.
        let settings = Config { snapshot_policy: SnapshotPolicy::Never, ..config() };
        let mut cluster = Cluster::new(settings);
        cluster.router.delay(Duration::from_millis(1 + seed % 3));
        cluster.found(1..=NODES).await;
        let load = Load::start(&cluster, 3);
        let mut trouble = Trouble { cluster, load, rng: SeededRng(seed), changes: Default::default() };
        for _ in 0..25 {
            trouble.round().await;
        }
        trouble.heal().await;
        trouble.everyone().await;
        while let Some(changed) = soon(trouble.changes.join_next()).await {
            done.0 += u64::from(changed.unwrap());
        }
        let (writes, reads) = trouble.load.finish(&trouble.cluster).await;
        done = (done.0, done.1 + writes, done.2 + reads);
        for node in trouble.cluster.nodes.values() {
            node.wait(WAIT_MAX)
                .metrics(|m| m.state != ServerState::Learner && m.running_state.is_ok(), "a voter, and well")
                .await
                .unwrap();
        }
    }
    let (changes, writes, reads) = done;
    assert!(changes > 5 && writes > 1000 && reads > 1000, "they got somewhere: {done:?}");
}
