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

pub(crate) mod admission;
pub(crate) mod application;
pub(crate) mod apply;
pub(crate) mod audit;
pub(crate) mod check;
pub(crate) mod client_sessions;
pub(crate) mod cluster_version;
pub(crate) mod command;
pub(crate) mod command_types;
mod compression;
pub(crate) mod damage;
pub(crate) mod disk_state_machine;
pub(crate) mod divergences;
pub(crate) mod entry;
mod evicted_keys;
pub(crate) mod feed;
pub(crate) mod fingerprint;
pub(crate) mod header;
pub(crate) mod idempotency;
pub(crate) mod old_formats;
pub(crate) mod on_disk;
pub(crate) mod quorums;
pub(crate) mod raft_metadata;
pub(crate) mod raft_types;
pub(crate) mod read_ahead;
pub(crate) mod replicated;
pub(crate) mod replicated_metadata;
pub(crate) mod response;
pub(crate) mod serde_snapshot;
pub(crate) mod settings;
mod shared_map;
pub(crate) mod snapshots;
pub(crate) mod state_machine;
pub(crate) mod stream;
pub(crate) mod transaction_lock;
pub(crate) mod transfers;
pub(crate) mod window;
