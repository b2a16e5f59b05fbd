//! Nodes in one process, which a test can start, stop and crash.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use quorate::async_runtime::{Instant, WatchReceiver};
use quorate::errors::{ClientWriteError, Fatal, RaftError};
use quorate::raft::ClientWriteResponse;
use quorate::type_config::TypeConfigExt;
use quorate::{BasicNode, Config, SnapshotPolicy};
use tokio::task::JoinHandle;

use super::network::{Network, Node, Router};
use super::stores::{Add, Id, Machine, MemLog, Types};

/// The result of a client's write.
pub type Written = Result<ClientWriteResponse<Types>, RaftError<Types, ClientWriteError<Types>>>;

/// A timeout that only a hang can exceed.
pub const WAIT_MAX: Option<Duration> = Some(Duration::from_secs(20));

/// Many election timeouts.
pub const LONG: Duration = Duration::from_secs(5);

/// The default config of the tests.
pub fn config() -> Config {
    Config { enable_pre_vote: Some(true), ..Config::default() }
}

/// For tests on the real clock: no pause of a busy machine causes an election.
pub fn steady() -> Config {
    Config { election_timeout_min: 60_000, election_timeout_max: 120_000, ..config() }
}

/// Takes snapshots only on request, and keeps no log entries that a snapshot covers.
pub fn by_hand() -> Config {
    Config { snapshot_policy: SnapshotPolicy::Never, max_in_snapshot_log_to_keep: 0, ..config() }
}

/// Lets this much time pass on the paused clock.
pub async fn elapse(time: Duration) {
    if !time.is_zero() {
        tokio::time::sleep(time).await;
    }
}

/// Waits for a future, and panics if it hangs.
pub async fn soon<T>(future: impl Future<Output = T> + Send) -> T {
    let future: Pin<&mut (dyn Future<Output = T> + Send)> = pin!(future);
    tokio::time::timeout(WAIT_MAX.unwrap(), future).await.expect("it hangs")
}

/// As `tokio::spawn`, which would compile slowly for so many types of futures.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    Types::spawn(future)
}

/// The part of a node that survives a restart.
#[derive(Clone, Default)]
pub struct Disk {
    pub log: MemLog,
    pub machine: Machine,
}

pub struct Cluster {
    pub router: Router,
    pub config: Arc<Config>,
    pub nodes: BTreeMap<u64, Node>,
    pub disks: BTreeMap<u64, Disk>,
}

impl Cluster {
    pub fn new(config: Config) -> Self {
        let config = Arc::new(config.validate().unwrap());
        Self { router: Router::default(), config, nodes: BTreeMap::new(), disks: BTreeMap::new() }
    }

    /// Starts a node with the contents of its disk.
    pub async fn start(&mut self, id: u64) -> Node {
        self.try_start(id).await.unwrap()
    }

    pub async fn try_start(&mut self, id: u64) -> Result<Node, Fatal<Types>> {
        let disk = self.disks.entry(id).or_default().clone();
        let network = Network { from: id, router: self.router.clone() };
        let started = Node::new(id, self.config.clone(), network, disk.log, disk.machine).await;
        let node = started.map_err(|error| error.into_fatal().unwrap())?;
        self.router.add(id, node.clone());
        self.nodes.insert(id, node.clone());
        Ok(node)
    }

    pub async fn stop(&mut self, id: u64) {
        let node = self.nodes.remove(&id).unwrap();
        self.router.remove(id);
        soon(node.shutdown()).await.unwrap();
    }

    /// Stops the node, which loses everything that was not flushed.
    pub async fn crash(&mut self, id: u64) {
        self.stop(id).await;
        self.disks[&id].log.crash();
    }

    /// Starts these nodes and bootstraps a cluster with them. Returns the leader.
    pub async fn found(&mut self, ids: impl IntoIterator<Item = u64>) -> Node {
        let mut members = BTreeMap::new();
        for id in ids {
            self.start(id).await;
            members.insert(id, BasicNode::new(format!("node {id}")));
        }
        let first = *members.keys().next().unwrap();
        self.nodes[&first].initialize(members).await.unwrap();
        let leader = self.leader().await;
        self.applied(last_log(&leader).unwrap()).await;
        leader
    }

    /// A cluster of three. Returns the leader, after a quorum has answered it, and the two other ids.
    pub async fn of_three(config: Config) -> (Self, Node, [u64; 2]) {
        let mut cluster = Self::new(config);
        let leader = cluster.found([1, 2, 3]).await;
        acknowledged(&leader).await;
        let others = cluster.others(&leader);
        (cluster, leader, [others[0], others[1]])
    }

    /// Writes through a leader whose followers receive the entry, but whose responses are lost. Returns the index, and
    /// the task of the waiting client.
    pub async fn write_unanswered(&self, leader: &Node, add: Add) -> (u64, JoinHandle<Written>) {
        let others = self.others(leader);
        for other in &others {
            self.router.cut(*other, *leader.node_id());
        }
        let at = last_log(leader).unwrap() + 1;
        let writer = leader.clone();
        let waits = spawn(async move { writer.client_write(add).await });
        for other in &others {
            self.nodes[other].wait(WAIT_MAX).log_index_at_least(Some(at), "taken").await.unwrap();
        }
        (at, waits)
    }

    /// Waits until a node leads and has committed an entry of its own term.
    pub async fn leader(&self) -> Node {
        let waits = self.nodes.values().map(|node| {
            Box::pin(async move {
                let wait = node.wait(WAIT_MAX);
                let leads = wait.metrics(
                    |m| {
                        m.state.is_leader()
                            && m.cluster_committed.is_some()
                            && m.last_applied >= m.cluster_committed
                    },
                    "leads",
                );
                leads.await.map(|_| node.clone())
            })
        });
        futures_util::future::select_ok(waits).await.unwrap().0
    }

    /// Isolates node `id` and removes it from `nodes`. Returns it, and the leader of the rest.
    pub async fn depose(&mut self, id: u64) -> (Node, Node) {
        self.router.isolate(id);
        let old = self.nodes.remove(&id).unwrap();
        (old, self.leader().await)
    }

    /// The ids of all nodes except `leader`.
    pub fn others(&self, leader: &Node) -> Vec<u64> {
        self.nodes.keys().copied().filter(|id| id != leader.node_id()).collect()
    }

    /// Waits until all nodes have applied up to `index`.
    pub async fn applied(&self, index: u64) {
        for node in self.nodes.values() {
            node.wait(WAIT_MAX).applied_index_at_least(Some(index), "applied").await.unwrap();
        }
    }

    pub fn sum(&self, id: u64) -> u64 {
        self.disks[&id].machine.sum()
    }
}

/// Writes the number 1 `count` times. Returns the index of the last write.
pub async fn write(leader: &Node, count: u64) -> u64 {
    for _ in 0..count {
        soon(leader.client_write(Add(1))).await.unwrap();
    }
    last_log(leader).unwrap()
}

/// Builds a snapshot of everything that is applied, and waits for it.
pub async fn build(node: &Node) -> Id {
    let applied = node.metrics().borrow_watched().last_applied.unwrap();
    node.trigger().snapshot().await.unwrap();
    node.wait(WAIT_MAX).snapshot(applied, "built").await.unwrap();
    applied
}

/// Builds a snapshot, and waits until the log entries that it covers are purged.
pub async fn compact(node: &Node) -> u64 {
    let applied = build(node).await;
    node.wait(WAIT_MAX).purged(Some(applied), "purged").await.unwrap();
    applied.index
}

/// Waits until a quorum has answered the leader within the last 100 ms.
pub async fn acknowledged(leader: &Node) {
    let lately = |m: &quorate::RaftMetrics<Types>| {
        m.last_quorum_acked.is_some_and(|acked| acked.elapsed() < Duration::from_millis(100))
    };
    leader.wait(WAIT_MAX).metrics(lately, "a quorum answers").await.unwrap();
}

/// The current term of a node.
pub fn term(node: &Node) -> u64 {
    node.metrics().borrow_watched().current_term
}

/// The index of the last entry of a node's log.
pub fn last_log(node: &Node) -> Option<u64> {
    node.metrics().borrow_watched().last_log_index
}

/// The voter sets of a node's membership.
pub fn configs(node: &Node) -> Vec<BTreeSet<u64>> {
    node.metrics().borrow_watched().membership_config.membership().get_joint_config().clone()
}
