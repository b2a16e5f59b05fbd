//! The interface of openraft 0.9.
//!
#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![allow(
    clippy::large_enum_variant,
    clippy::result_large_err,
    reason = "the errors are those of openraft 0.9"
)]

pub mod async_runtime;
mod bridge;
mod chunks;
mod config;
pub mod entry;
pub mod error;
pub mod log_id;
mod membership;
pub mod metrics;
pub mod network;
pub mod raft;
pub mod storage;
mod summary;
pub mod testing;
pub mod type_config;
mod vote;
mod wait;

/// The default types of a type config.
pub mod impls {
    pub use crate::raft::responder::OneshotResponder;
    pub use crate::{BasicNode, EmptyNode, Entry, TokioRuntime};
}

/// Points in time.
pub mod instant {
    pub use crate::async_runtime::clock::{Instant, TokioInstant};
}

/// Reads data in an old or a new format.
#[cfg(feature = "compat")]
pub mod compat {
    pub use quorate::compat::{Compat, Upgrade};
}

pub extern crate quorate_macros as openraft_macros;

pub use anyerror;
pub use anyerror::AnyError;
pub use quorate::{
    EmptyNode, OptionalSend, OptionalSerde, OptionalSync, ServerState, SnapshotId, SnapshotPolicy, TryAsRef,
};
pub use quorate_legacy::network_v1::SnapshotSegmentId;
pub use quorate_macros::add_async_trait;

pub use crate::async_runtime::{AsyncRuntime, TokioRuntime};
pub use crate::config::{Config, ConfigError};
pub use crate::entry::{Entry, EntryPayload};
pub use crate::error::storage::{
    DefensiveError, ErrorSubject, ErrorVerb, StorageError, StorageIOError, ToStorageResult, Violation,
};
pub use crate::instant::{Instant, TokioInstant};
pub use crate::log_id::{LogId, LogIdOptionExt, LogIndexOptionExt, RaftLogId};
pub use crate::membership::{
    BasicNode, ChangeMembers, EffectiveMembership, Membership, MembershipState, StoredMembership,
};
pub use crate::metrics::RaftMetrics;
pub use crate::network::{RPCTypes, RaftNetwork, RaftNetworkFactory};
pub use crate::raft::Raft;
pub use crate::raft::state::RaftState;
pub use crate::storage::{
    LogState, RaftLogReader, RaftSnapshotBuilder, RaftStorage, Snapshot, SnapshotMeta, StorageHelper,
};
pub use crate::summary::MessageSummary;
pub use crate::type_config::RaftTypeConfig;
pub use crate::type_config::bounds::{AppData, AppDataResponse, Node, NodeId};
pub use crate::vote::{CommittedLeaderId, LeaderId, Vote};
