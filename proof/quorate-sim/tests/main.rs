//! All integration tests in one program, so that the libraries are linked once.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod blocks;
mod command;
#[cfg(feature = "library")]
mod on_disk;
mod seeds;
