//! All integration tests in one program, so that the libraries are linked once.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod access;
mod client;
mod fleet_status;
mod gathering;
mod http;
mod leases;
mod locks;
mod operators;
mod planned_stops;
mod ranges;
mod simulated;
mod verify_groups;
