//! All tests in one program.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod linearizability;
mod revisions;
mod runner;
