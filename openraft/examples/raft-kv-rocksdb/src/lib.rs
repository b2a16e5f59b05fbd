//! A replicated key-value store over HTTP that keeps its data in RocksDB.
//!
//! - the log store and the state machine come from `quorate-rocksstore`; [`apply`] is all that the application adds;
//! - [`api`], [`network`] and [`client`] are the files of the example `raft-kv-memstore`: none depends on the stores.
#![forbid(unsafe_code)]

use std::io;
use std::path::Path;
use std::sync::Arc;

use axum::Router;
use example_mem_store::{Request, Response, TypeConfig};
use openraft::errors::{Fatal, StorageError};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::EntryOf;
use openraft::{Config, EntryPayload, SnapshotPolicy};
use quorate_rocksstore::{Changes, StateMachine};

#[path = "../../raft-kv-memstore/src/api.rs"]
pub mod api;
#[path = "../../raft-kv-memstore/src/client.rs"]
pub mod client;
#[path = "../../raft-kv-memstore/src/network.rs"]
pub mod network;

/// The id of a node.
pub type NodeId = u64;

/// A node of the cluster.
pub type Raft = openraft::Raft<TypeConfig, StateMachine<TypeConfig>>;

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
    pub machine: StateMachine<TypeConfig>,
}

/// Applies an entry to the map. Entries that the library itself writes change nothing.
pub fn apply(entry: &EntryOf<TypeConfig>, map: &mut Changes<'_>) -> io::Result<Response> {
    let EntryPayload::Normal(Request::Set { key, value }) = &entry.payload else {
        return Ok(Response { value: None });
    };
    map.put(key, value.as_str());
    Ok(Response { value: Some(value.clone()) })
}

impl App {
    /// Starts a node with the data in `dir`. If the node was in a cluster, it continues there.
    pub async fn start(id: NodeId, addr: String, dir: &Path) -> Result<Self, Box<dyn std::error::Error>> {
        let config = Config {
            heartbeat_interval: 250,
            election_timeout_min: 1000,
            election_timeout_max: 2000,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(1000),
            ..Config::default()
        };
        let config = Arc::new(config.validate()?);
        let (log, machine) = quorate_rocksstore::open(dir, apply)?;
        let raft = Raft::new(id, config, network::Network::default(), log, machine.clone()).await?;
        Ok(Self { id, addr, raft, machine })
    }

    /// The value of a key on this node, which may lag.
    pub async fn read(&self, key: &str) -> Result<Option<String>, Fatal<TypeConfig>> {
        let value = self.machine.get(key).await;
        let value =
            value.map_err(|error| StorageError::read_state_machine(TypeConfig::err_from_error(&error)))?;
        Ok(value.map(|value| String::from_utf8_lossy(&value).into_owned()))
    }

    /// All HTTP routes, to be served at the node's address.
    pub fn router(&self) -> Router {
        network::routes().merge(api::routes()).with_state(self.clone())
    }
}
