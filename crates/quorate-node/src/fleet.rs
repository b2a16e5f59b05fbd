//! Multi-Raft: many Raft groups on the same nodes, for applications that shard their data.
//!
//! A [`Fleet`] is a [`Node`](crate::Node) with many groups. Each group has its own state, log order, leader and
//! members. All share the node's connections, certificates and log file, and one heartbeat for each pair of nodes. An
//! idle group costs memory, and almost no time.
//!
//! ```
//! use quorate_node::fleet::{Fleet, Placement};
//! use quorate_node::{Node, StateMachine};
//!
//! #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
//! struct Counter(u64);
//!
//! impl StateMachine for Counter {
//!     type Command = u64;
//!     type Response = u64;
//!     fn apply(&mut self, _index: u64, add: u64) -> u64 {
//!         self.0 += add;
//!         self.0
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> anyhow::Result<()> {
//!     let data = tempfile::tempdir()?;
//!     let node = Node::builder(1, data.path(), "127.0.0.1:0").bootstrap();
//!     let fleet = Fleet::start(node, |_group| Counter::default()).await?;
//!     let apples = fleet.create(1, Placement::voters([1])).await?;
//!     let pears = fleet.create(2, Placement::voters([1])).await?;
//!     assert_eq!(apples.propose(40).await?, 40);
//!     assert_eq!(pears.read(|counter| counter.0).await?, 0);
//!     Ok(())
//! }
//! ```
//!
//! The node's own Raft group, the *main group*, holds the catalog: which groups exist, and where. To create, move or
//! remove a group takes a quorum of the cluster. Commands and reads take only that of their group, once their node
//! knows the group, unless they need the time (`docs/reference/groups.md#time-and-timers`).

// This file only documents and re-exports. The layers, from the top down; each uses only those below it:
//
//     handle       `Fleet` and `Group`, with the documentation for users, and the start
//     operations   components for placement, backups, recovery, repair and surveys
//     client       a call in the caller's task: admission, the search for the leader, retries
//     runtime      the driver, one task that steps all replicas, and its links to other nodes
//     store        the state of a replica, in memory or in a slot of a storage engine
//     model        the shared types: the catalog, log entries, messages, errors
//
// `fleet/runtime.rs` names the functions along a write, a move of a replica, and a checkpoint.
// `fleet/operations/queries.rs` says how to add a query between nodes.
//
// Inside this folder, import an item from the module that defines it, not from here.

mod client;
#[cfg(feature = "testing")]
pub(crate) mod decoders;
#[cfg(test)]
mod golden_tests;
mod handle;
mod model;
mod operations;
mod runtime;
mod store;

pub use self::handle::Fleet;
pub use self::handle::group::{Group, GroupLocation};
pub use self::model::error::GroupError;
pub use self::model::types::{
    Balancing, BalancingChange, Counters, FleetStatus, GroupId, GroupLoad, GroupSnapshot, GroupStatus,
    HealthProblem, Limits, ListedGroup, Placement,
};
pub use self::operations::backup::import::StreamedImport;
#[doc(hidden)]
pub use self::operations::backup::options::GroupRestore;
pub use self::operations::backup::options::RestoreOptions;
#[doc(hidden)]
pub use self::operations::backup::restore::{Origin, SavedGroups};
pub use self::operations::backup::restore::{Restored, recover, rejoin};
#[doc(hidden)]
pub use self::operations::backup::states::read_saved_states;
#[doc(hidden)]
pub use self::operations::backup_writer::SavedGroup;
pub use self::operations::observe::impact::Impact;
pub use self::operations::observe::survey::{FleetSurvey, GroupMove, GroupSurvey};
pub use self::operations::relay::{RELAY_REQUEST_BYTES_MAX, RELAY_RESPONSE_BYTES_MAX, RelayError};
pub use self::operations::replay::replay;
#[cfg(feature = "testing")]
pub(crate) use self::runtime::probe;
pub use self::store::engine::check::check_storage_engine;
pub use self::store::engine::{Slot, StorageEngine};
#[doc(hidden)]
pub use crate::storage::{spool::Spool, state_bytes::EncodedState};
