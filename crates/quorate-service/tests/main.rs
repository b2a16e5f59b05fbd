//! A small application with the whole command line, over real sockets.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

#[expect(dead_code, reason = "the server's tests use the rest")]
#[path = "../../quorate-server/tests/processes/browser.rs"]
mod browser;
mod clients;
mod common;
mod embedded;
#[path = "../../quorate-node/tests/common/engine.rs"]
mod engine;
mod exposure;
mod extension;
mod group_clients;
mod groups;
mod groups_on_disk;
mod guarantees;
mod operators;
mod page;
#[expect(dead_code, reason = "the server's tests use the rest")]
#[path = "../../quorate-server/tests/processes/prerequisites.rs"]
mod prerequisites;
mod restores;
mod tables;
mod types;

/// The browser takes its timeout from a module with this name.
mod cluster {
    pub(crate) use crate::common::LONG;
}
