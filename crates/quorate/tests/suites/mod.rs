//! Tests of the suites for stores: correct stores pass, and every kind of bug is caught.

mod application;
// The suite for crashes and its disk are the same in both packages, and their tests are slow.
#[cfg(not(v010))]
mod crash;
#[cfg(not(v010))]
mod file_store;
mod log;
#[cfg(not(v010))]
mod look_alike;
mod memory;
mod state;
