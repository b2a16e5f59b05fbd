//! All integration tests in one program, so that the libraries are linked once.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod common;
mod conformance;
mod golden;
mod pipes;
mod requests;
mod shortcuts;
mod slow;
mod snapshots;
