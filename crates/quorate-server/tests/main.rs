//! All integration tests in one program, so that the libraries are linked once.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod access;
mod client;
mod gathering;
mod golden;
mod http;
mod leases;
#[cfg(all(feature = "disk", feature = "testing"))]
mod locks;
#[cfg(all(feature = "disk", feature = "testing"))]
mod operators;
#[cfg(all(feature = "disk", feature = "testing"))]
mod simulated;
#[cfg(all(feature = "disk", feature = "testing"))]
mod verify_groups;
