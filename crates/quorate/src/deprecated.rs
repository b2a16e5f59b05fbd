//! Deprecated names that older applications still import, and removed features. The library uses none of them.
#![allow(deprecated, reason = "they name each other")]

use std::marker::PhantomData;

use crate::errors::StorageError;
use crate::type_config::RaftTypeConfig;

/// Sent snapshots in chunks. Snapshots are now sent as a whole.
#[deprecated(note = "implement `RaftNetworkV2`")]
pub trait RaftNetwork<C: RaftTypeConfig> {}

/// Identified a chunk of a snapshot.
#[deprecated(note = "snapshots have no pieces any more")]
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SnapshotSegmentId;

/// Why a chunk of a snapshot was not installed.
#[deprecated(note = "snapshots have no pieces any more")]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[error("never")]
pub enum InstallSnapshotError {}

/// A chunk of a snapshot arrived out of order.
#[deprecated(note = "snapshots have no pieces any more")]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[error("snapshot segments do not match")]
pub struct SnapshotMismatch {}

/// A chunk of a snapshot.
#[deprecated(note = "use `Raft::install_full_snapshot`")]
#[derive(Debug, Clone)]
pub struct InstallSnapshotRequest<C: RaftTypeConfig> {
    _types: PhantomData<C>,
}

/// Response to a chunk of a snapshot.
#[deprecated(note = "use `SnapshotResponse`")]
#[derive(Debug, Clone)]
pub struct InstallSnapshotResponse<C: RaftTypeConfig> {
    _types: PhantomData<C>,
}

/// Received the responses of the state machine, before each entry had its own
/// [`ApplyResponder`](crate::storage::ApplyResponder). The library no longer creates any.
pub struct LogApplied<C: RaftTypeConfig> {
    _types: PhantomData<C>,
}

impl<C: RaftTypeConfig> LogApplied<C> {
    /// Drops the responses. No caller waits for them.
    pub fn completed(self, answers: Result<Vec<C::R>, StorageError<C>>) {
        drop(answers);
    }
}

#[cfg(feature = "single-term-leader")]
compile_error!(
    "the feature `single-term-leader` is gone, since one leader per term is a matter of types now: \
     turn it off, and say `LeaderId = quorate::impls::leader_id_std::LeaderId<u64, u64>` in `declare_raft_types!`"
);

#[cfg(feature = "adapt-network-v1")]
compile_error!(
    "the feature `adapt-network-v1` is gone: turn it off, depend on `quorate-legacy`, implement its \
     `network_v1::RaftNetwork`, and let `into_v2()` make the network that the library asks for"
);

#[cfg(feature = "singlethreaded")]
compile_error!("the feature `singlethreaded` is called `single-threaded`: turn that one on instead");

#[cfg(feature = "loosen-follower-log-revert")]
compile_error!(
    "the feature `loosen-follower-log-revert` is gone: turn it off, and set `Config::allow_log_reversion` to \
     `Some(true)` on the nodes of a test that wipes its followers"
);

#[cfg(any(feature = "storage-v2", feature = "generic-snapshot-data"))]
compile_error!(
    "`storage-v2` and `generic-snapshot-data` are features of openraft 0.9, and `quorate` has the interface of 0.10: \
     depend on `quorate-v09` to keep your code, or turn them off to port it"
);
