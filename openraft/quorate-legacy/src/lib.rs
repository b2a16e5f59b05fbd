//! Older interfaces of openraft, for applications that still use them.
//!
//! # The network of version 1
//!
//! [`network_v1`] sends snapshots in chunks, one call for each. The library itself only uses
//! [`RaftNetworkV2`](openraft::RaftNetworkV2), which sends a snapshot as a whole. This crate connects the two:
//!
//! - On the sender, [`Adapter`](network_v1::Adapter) splits the snapshot into chunks. It goes back or starts over if
//!   the receiver asks for it. Create one with [`RaftNetwork::into_v2`](network_v1::RaftNetwork::into_v2).
//! - On the receiver, [`ChunkedSnapshotReceiver`](network_v1::ChunkedSnapshotReceiver) adds the method
//!   `install_snapshot` to [`Raft`](openraft::Raft). It joins the chunks and installs the complete snapshot.
//!
//! # The storage trait of openraft 0.8 and 0.9
//!
//! [`storage_v1`] keeps a store that holds the log and the state machine behind the single trait `RaftStorage`.
//! [`Adaptor`](storage_v1::Adaptor) provides the two parts that [`Raft::new`](openraft::Raft::new) needs.
#![forbid(unsafe_code)]

pub mod network_v1;
pub mod storage_v1;

/// The sender of chunks by itself, for networks with other types than those of [`network_v1`].
pub mod chunks {
    pub use crate::network_v1::sender::{ChunkResult, Link, send};
}

/// Re-exports [`network_v1`].
///
/// [`storage_v1`] is not included, because its `RaftLogReader` has the name of a trait of the library.
pub mod prelude {
    pub use crate::network_v1::*;
}
