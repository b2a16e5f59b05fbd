//! A cluster of the key-value store in one process, for the examples of the guide.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use quorate::{BasicNode, Config, Raft};
use quorate_guide::{LogStore, Network, Node, Router, StateMachine};

/// Timeout for all waits: longer than any working example needs.
const WAIT_MAX: Option<Duration> = Some(Duration::from_secs(20));

/// Nodes with their stores, connected by a router.
#[derive(Default)]
pub struct Cluster {
    /// The network between the nodes.
    pub router: Router,
    /// The nodes, by id.
    pub nodes: BTreeMap<u64, Node>,
    /// The log store of each node.
    pub logs: BTreeMap<u64, LogStore>,
    /// The state machine of each node.
    pub machines: BTreeMap<u64, StateMachine>,
}

impl Cluster {
    /// Starts nodes `1` to `count` and bootstraps a cluster; returns when all have applied the first entries.
    pub async fn of(count: u64) -> Result<Self, Box<dyn Error>> {
        let mut cluster = Self::default();
        let mut members = BTreeMap::new();
        for id in 1..=count {
            cluster.start(id).await?;
            members.insert(id, BasicNode::new(format!("node-{id}")));
        }
        let first_node = cluster.nodes.get(&1).ok_or("a cluster has a node")?;
        first_node.initialize(members).await?;
        for node in cluster.nodes.values() {
            node.wait(WAIT_MAX).applied_index_at_least(Some(1), "founded").await?;
        }
        Ok(cluster)
    }

    /// Starts a node, on its existing stores if it ran before. A new node does not belong to a cluster yet.
    pub async fn start(&mut self, id: u64) -> Result<Node, Box<dyn Error>> {
        self.start_with(id, Config { enable_pre_vote: Some(true), ..Config::default() }).await
    }

    /// Like [`start`](Self::start), with custom settings.
    pub async fn start_with(&mut self, id: u64, config: Config) -> Result<Node, Box<dyn Error>> {
        let log = self.logs.entry(id).or_default().clone();
        let machine = self.machines.entry(id).or_default().clone();
        let network = Network { from: id, router: self.router.clone() };
        let node = Raft::new(id, Arc::new(config.validate()?), network, log, machine).await?;
        self.router.listen(id, node.clone());
        self.nodes.insert(id, node.clone());
        Ok(node)
    }

    /// The leader. Waits until there is a reachable one that has committed an entry of its own term.
    pub async fn leader(&self) -> Result<Node, Box<dyn Error>> {
        let nodes = self.nodes.iter().filter(|(id, _)| !self.router.is_cut_off(**id));
        let waits = nodes.map(|(_, node)| {
            Box::pin(async move {
                let wait = node.wait(WAIT_MAX);
                wait.metrics(|m| m.state.is_leader() && m.cluster_committed.is_some(), "leads").await?;
                Ok::<_, Box<dyn Error>>(node.clone())
            })
        });
        Ok(futures_util::future::select_ok(waits).await?.0)
    }

    /// All nodes except the leader, ordered by id.
    pub async fn followers(&self) -> Result<Vec<Node>, Box<dyn Error>> {
        let leader = *self.leader().await?.node_id();
        Ok(self.nodes.values().filter(|node| *node.node_id() != leader).cloned().collect())
    }
}
