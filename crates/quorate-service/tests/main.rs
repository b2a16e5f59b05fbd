//! A small application with the whole command line, over real sockets.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod clients;
mod common;
mod embedded;
#[path = "../../quorate-node/tests/common/engine.rs"]
mod engine;
mod extension;
mod group_clients;
mod groups;
mod groups_on_disk;
mod guarantees;
mod operators;
mod types;
