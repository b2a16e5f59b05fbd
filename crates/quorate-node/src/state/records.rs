//! What the node replicates beside the application's state.

pub(crate) mod admission;
pub(crate) mod client_sessions;
pub(crate) mod entry;
pub(crate) mod header;
pub(crate) mod idempotency;
pub(crate) mod old_formats;
pub(crate) mod quorums;
pub(crate) mod raft_metadata;
pub(crate) mod raft_types;
pub(crate) mod replicated_metadata;
pub(crate) mod settings;
pub(crate) mod shared_map;
pub(crate) mod window;
