//! What an application implements, and how its commands, responses and states become bytes.

pub(crate) mod cluster_version;
pub(crate) mod command;
pub(crate) mod compression;
pub(crate) mod digest;
pub(crate) mod disk_state_machine;
pub(crate) mod erased;
pub(crate) mod evicted_keys;
pub(crate) mod feed;
pub(crate) mod fingerprint;
pub(crate) mod layout;
pub(crate) mod response;
pub(crate) mod serde_snapshot;
pub(crate) mod state_machine;
pub(crate) mod store;
pub(crate) mod stream;
pub(crate) mod transaction_lock;
