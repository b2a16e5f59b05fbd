//! The replicated state of each replica, in memory or in a slot of the storage engine.
//!
//! | subject | modules |
//! |---|---|
//! | applies entries once, and freezes and installs snapshots | `replica_state` |
//! | the application's storage engine, its slots and their markers | `engine` |
//! | the memory of keys and sessions on a node | `deduplication` |

pub(crate) mod deduplication;
pub(crate) mod engine;
pub(crate) mod replica_state;
