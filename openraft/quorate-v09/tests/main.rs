//! What an application for openraft 0.9 relies on. `proof/mixed` compares with the real package.
#![allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, clippy::result_large_err)]

mod calls;
mod cluster;
mod order;
mod own_types;
mod replication;
