//! All integration tests in one program, so that the libraries are linked once.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod blocks;
mod common;
mod crash;
mod damage;
mod edges;
mod golden;
mod reuse;
mod salvage;
mod shared;
mod snapshot;
mod space;
mod store;
mod suite;
mod thread;
