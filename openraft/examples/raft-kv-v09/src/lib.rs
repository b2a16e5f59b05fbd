//! A replicated key-value store over HTTP, written for the interface of openraft 0.9.
#![forbid(unsafe_code)]

// In your `Cargo.toml`: `openraft = { package = "quorate-v09", … }`. In this workspace, that name is taken.
extern crate quorate_v09 as openraft;

use std::io::Cursor;
use std::sync::Arc;

use axum::Router;
use openraft::Config;
use serde::{Deserialize, Serialize};

pub mod api;
mod log_store;
pub mod network;
mod state_machine;

pub use log_store::LogStore;
pub use state_machine::{SnapshotBuilder, StateMachine};

/// A change of the map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Sets a key to a value.
    Set {
        /// The key.
        key: String,
        /// The new value.
        value: String,
    },
}

/// The response to a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// The new value of the key; `None` for entries that the library itself writes.
    pub value: Option<String>,
}

/// The id of a node.
pub type NodeId = u64;

openraft::declare_raft_types!(
    /// The types of a key-value store. The others keep their defaults.
    pub TypeConfig:
        D = Request,
        R = Response,
        Node = openraft::BasicNode,
        SnapshotData = Cursor<Vec<u8>>,
);

/// A node of the cluster.
pub type Raft = openraft::Raft<TypeConfig>;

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
            install_snapshot_timeout: 5000,
            ..Config::default()
        };
        let config = Arc::new(config.validate()?);
        let machine = StateMachine::default();
        let (network, log) = (network::Network::default(), LogStore::default());
        let raft = Raft::new(id, config, network, log, machine.clone()).await?;
        Ok(Self { id, addr, raft, machine })
    }

    /// All HTTP routes, to be served at the node's address.
    pub fn router(&self) -> Router {
        network::routes().merge(api::routes()).with_state(self.clone())
    }
}
