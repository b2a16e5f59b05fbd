//! What the node replicates beside the application's state.
//!
//! | subject | modules |
//! |---|---|
//! | log entries, and the position of a state | `raft_types`, `entry`, `old_formats` |
//! | settings, time and metadata | `settings`, `quorums`, `replicated_metadata` |
//! | applying each request once | `client_sessions`, `idempotency` |
//! | these records in a snapshot, and in a state on disk | `header`, `raft_metadata` |
//! | limits for proposals that are not applied yet | `admission`, `window` |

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
pub(crate) mod window;
