//! All integration tests in one program, so that the libraries are linked once.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod cluster;
#[cfg(feature = "serde")]
mod json;
mod network;
mod receiver;
mod sender;
mod storage_v1;
mod store;
