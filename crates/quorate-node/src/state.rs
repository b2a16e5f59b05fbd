//! The replicated state: everything that results from applying a log, and the snapshots of it.
//!
//! The layers, from the top down. A file uses only its own layer and those below it, which `cargo xtask tidy` checks.
//!
//! | layer | subject |
//! |---|---|
//! | [`replicated`] | the state of the main group: in memory, on disk, or log-only |
//! | [`checks`] | whether programs read the same commands, and whether replicas compute the same |
//! | [`records`] | what the node replicates for itself: entries, members, settings, sessions, keys |
//! | [`application`] | the application's traits, the calls of them, and their values as bytes |
//!
//! The groups of a fleet share the lower three layers, and have `fleet/store` in place of the top one.

pub(crate) mod application;
pub(crate) mod checks;
pub(crate) mod records;
pub(crate) mod replicated;
