//! All integration tests in one program, so that the libraries are linked once.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod common;
mod conformance;
mod frame_streams;
mod golden;
mod raw_connections;
mod requests;
mod slow;
mod snapshots;
