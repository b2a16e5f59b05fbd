//! Tests of the suites for stores: correct stores pass, and every kind of bug is caught.

mod application;
mod crash;
mod file_store;
mod log;
// The simulated disk is the same in both packages.
#[cfg(not(v010))]
mod look_alike;
mod memory;
mod state;
