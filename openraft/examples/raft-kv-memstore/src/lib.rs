//! A replicated key-value store over HTTP, as a complete example application.
//!
//! - the type config, the log store and the state machine come from `example-mem-store`;
//! - [`network`]: requests between nodes, client and server side;
//! - [`api`]: requests from operators and clients;
//! - [`client`]: a client that finds the leader.
#![forbid(unsafe_code)]

use std::sync::Arc;

use axum::Router;
use example_mem_store::{LogStore, StateMachine, TypeConfig};
use openraft::errors::Fatal;
use openraft::{Config, SnapshotPolicy};

pub mod api;
pub mod client;
pub mod network;

/// The id of a node.
pub type NodeId = u64;

/// A node of the cluster.
pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// The state that every request handler can access.
#[derive(Clone)]
pub struct App {
    /// The id of this node.
    pub id: NodeId,
    /// The address of this node: `host:port`.
    pub addr: String,
    /// The Raft node.
    pub raft: Raft,
    /// The replicated map, for reads.
    pub machine: StateMachine,
}

impl App {
    /// Starts a node without a cluster.
    ///
    /// Fails if the config is invalid or the stores contradict each other; neither happens here.
    pub async fn start(id: NodeId, addr: String) -> Result<Self, Box<dyn std::error::Error>> {
        let config = Config {
            heartbeat_interval: 250,
            election_timeout_min: 1000,
            election_timeout_max: 2000,
            // A snapshot is one request here. The default of 200 ms is meant for a chunk.
            install_snapshot_timeout: 30_000,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(1000),
            ..Config::default()
        };
        let config = Arc::new(config.validate()?);
        let machine = StateMachine::default();
        let (network, log) = (network::Network::default(), LogStore::default());
        let raft = Raft::new(id, config, network, log, machine.clone()).await?;
        Ok(Self { id, addr, raft, machine })
    }

    /// The value of a key on this node, which may lag. Reading a map in memory cannot fail; reading a disk can.
    pub async fn read(&self, key: &str) -> Result<Option<String>, Fatal<TypeConfig>> {
        Ok(self.machine.get(key))
    }

    /// All HTTP routes, to be served at the node's address.
    pub fn router(&self) -> Router {
        network::routes().merge(api::routes()).with_state(self.clone())
    }
}
