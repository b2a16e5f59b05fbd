//! What all members hold alike: commands, the application's state, and its snapshots.

pub(crate) mod application;
pub(crate) mod apply;
pub(crate) mod check;
pub(crate) mod command;
pub(crate) mod disk_state_machine;
pub(crate) mod entry;
mod evicted_keys;
pub(crate) mod feed;
pub(crate) mod fingerprint;
pub(crate) mod header;
pub(crate) mod old_formats;
pub(crate) mod on_disk;
pub(crate) mod quorums;
pub(crate) mod raft_metadata;
pub(crate) mod raft_types;
pub(crate) mod read_ahead;
pub(crate) mod replicated;
pub(crate) mod replicated_metadata;
pub(crate) mod settings;
pub(crate) mod snapshots;
pub(crate) mod state_machine;
pub(crate) mod stream;
pub(crate) mod transfers;
