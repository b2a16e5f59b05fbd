//! Raft consensus: nodes agree on a log, and each applies it to its state machine.
//!
//! An application defines its types with [`declare_raft_types!`]. It implements a log store ([`RaftLogStorage`]), a
//! state machine ([`RaftStateMachine`]) and a network ([`RaftNetworkFactory`]). [`Raft`] is the handle of a node.
//!
//! **[The guide](docs)** builds an application [step by step](docs::getting_started). It covers
//! [writing](docs::writing), [reading](docs::linearizable_reads), the contracts for [stores](docs::storage_contract)
//! and [networks](docs::network_contract), and [common questions](docs::faq).
//!
//! [`RaftLogStorage`]: storage::RaftLogStorage
//! [`RaftStateMachine`]: storage::RaftStateMachine
#![forbid(unsafe_code)]

mod config;
mod deprecated;
// The guide's examples spawn tasks on tokio directly. With `single-threaded` they would need a `LocalSet`.
#[cfg(not(all(doctest, feature = "single-threaded")))]
pub mod docs;
mod engine;
pub mod errors;
mod initial_state;
pub mod metrics;
pub mod network;
pub mod raft;
pub mod sessions;
#[cfg(feature = "runtime-stats")]
pub mod stats;
#[cfg(not(feature = "runtime-stats"))]
mod stats;
pub mod storage;
pub mod testing;
pub mod type_config;
mod types;

/// Former name of [`errors`].
#[deprecated(note = "use `errors`")]
pub mod error {
    pub use crate::errors::*;
}

pub extern crate quorate_macros as macros;
pub extern crate quorate_rt as rt;

pub use anyerror::{self, AnyError};
#[deprecated(note = "use `macros`")]
pub use quorate_macros as openraft_macros;
pub use quorate_macros::add_async_trait;
pub use quorate_rt::{AsyncRuntime, Instant, WatchSender};
#[cfg(feature = "tokio-rt")]
#[doc(hidden)]
pub use quorate_rt_tokio::ordered_watch as watch;
#[cfg(feature = "tokio-rt")]
#[deprecated(note = "depend on `quorate-rt-tokio`")]
pub use quorate_rt_tokio::{TokioInstant, TokioRuntime};

/// The derives of serde if this crate has the feature `serde`, and else ones without effect.
///
/// That feature adds bounds to the traits here, and any crate of a build can turn it on. So the types of a crate that builds on these
/// traits must follow it, and not a feature of their own.
#[doc(hidden)]
pub mod optional_serde {
    #[cfg(not(feature = "serde"))]
    pub use quorate_macros::{NoSerde as Deserialize, NoSerde as Serialize};
    #[cfg(feature = "serde")]
    pub use serde::{Deserialize, Serialize};
}

pub use crate::base::{AppData, AppDataResponse, OptionalSend, OptionalSerde, OptionalSync, TryAsRef};
pub use crate::config::{Config, ConfigError, SnapshotPolicy, StepDownPolicy};
#[expect(deprecated, reason = "kept for those who still use it")]
pub use crate::deprecated::{RaftNetwork, SnapshotSegmentId};
pub use crate::entry::{Entry, EntryPayload};
#[expect(deprecated, reason = "kept for those who still use it")]
pub use crate::errors::StorageIOError;
pub use crate::errors::{ErrorSubject, ErrorVerb, StorageError, ToStorageResult};
pub use crate::log_id::{LogId, LogIdOptionExt, LogIndexOptionExt};
pub use crate::membership::{ChangeMembers, Membership, MembershipState, StoredMembership};
pub use crate::metrics::RaftMetrics;
pub use crate::network::{RPCTypes, RaftNetworkFactory, RaftNetworkV2};
pub use crate::raft::{Raft, WatchChangeHandle};
pub use crate::storage::{LogState, RaftLogReader, RaftSnapshotBuilder, StorageHelper};
#[cfg(feature = "type-alias")]
pub use crate::type_config::alias;
pub use crate::type_config::{RaftTypeConfig, async_runtime, impls};
#[cfg(feature = "compat")]
pub use crate::types::compat;
pub use crate::types::extensions::Extensions;
pub use crate::types::node::{BasicNode, EmptyNode, Node, NodeId, NodeInfo};
pub use crate::types::raft_state::RaftState;
pub use crate::types::requests::{LinearizerOption, Precondition, ReadPolicy};
pub use crate::types::snapshot::{ServerState, Snapshot, SnapshotId, SnapshotMeta};
pub use crate::types::{base, batch, entry, log_id, membership, rule, vote};
pub use crate::vote::Vote;

// Internal name of the runtime traits.
use quorate_rt as runtime;
