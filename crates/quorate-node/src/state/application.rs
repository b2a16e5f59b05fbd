//! What an application implements, and how its commands, responses and states become bytes.
//!
//! | subject | modules |
//! |---|---|
//! | the traits that applications implement | `state_machine`, `disk_state_machine` |
//! | calling them without their types, and why a call fails | `erased`, `store`, `transaction_lock`, `error` |
//! | commands and responses as bytes | `command`, `response`, `compression`, `cluster_version` |
//! | states as bytes | `serde_snapshot`, `stream` |
//! | checksums and shapes of values | `digest`, `fingerprint`, `layout` |
//! | events for subscribers | `feed`, `evicted_keys` |
//! | for `quorate-tables`: work on stored data, and the queries of operators | `migration`, `table_query` |

pub(crate) mod cluster_version;
pub(crate) mod command;
pub(crate) mod compression;
pub(crate) mod digest;
pub(crate) mod disk_state_machine;
pub(crate) mod erased;
pub(crate) mod error;
pub(crate) mod evicted_keys;
pub(crate) mod feed;
pub(crate) mod fingerprint;
pub(crate) mod layout;
pub(crate) mod migration;
pub(crate) mod response;
pub(crate) mod serde_snapshot;
pub(crate) mod state_machine;
pub(crate) mod store;
pub(crate) mod stream;
pub(crate) mod table_query;
pub(crate) mod transaction_lock;
