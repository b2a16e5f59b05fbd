//! The replicated state of the main group: everything that results from applying its log, and the snapshots of it.
//!
//! A committed entry goes from the library to `apply`, which batches it; to `replicated`, which drops duplicate requests and tracks the
//! position in the log; and to the application's state machine, through `application` (in memory) or `on_disk` (in a storage engine).
//!
//! | subject | modules |
//! |---|---|
//! | the traits that applications implement, and a check for them | `state_machine`, `disk_state_machine`, `check` |
//! | log entries and their encoding | `raft_types`, `entry`, `command`, `response`, `old_formats` |
//! | which programs read which commands | `command_types` |
//! | what the node replicates for itself | `settings`, `cluster_version`, `quorums`, `replicated_metadata`, `idempotency` |
//! | a state on disk | `on_disk`, `raft_metadata`, `read_ahead`, `damage` |
//! | limits for proposals that are not applied yet | `admission`, `window` |
//! | snapshots | `snapshots`, `header`, `serde_snapshot`, `transfers`, `stream` (sent without a file) |
//! | what members compare, and the result | `audit`, `divergences` |
//! | events for subscribers | `feed`, `evicted_keys` |
//! | utilities: a digest of serde values, a copy-on-write map | `fingerprint`, `shared_map` |

pub(crate) mod application;
pub(crate) mod checks;
pub(crate) mod records;
pub(crate) mod replicated;
