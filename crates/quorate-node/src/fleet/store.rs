//! The replicated state of each replica, in memory or in a slot of the storage engine.

pub(crate) mod deduplication;
pub(crate) mod engine;
pub(crate) mod replica_state;
