//! The simulator: whole clusters in one thread, driven by one seed, with invariants checked after every step.
//!
//! [`core`] simulates the core alone, `library` the whole library, and `storage` the storage of one node; the last two need
//! the feature `library`. A schedule is a seed ([`run`]). For the core, it can also be a script ([`core::script`]) or a test
//! that calls a [`core::Cluster`]. [`core::exhaustive`] plays all schedules of a script up to a bound.
//! A broken invariant panics; the message begins with the number of the invariant.

// This crate is a test tool: it reports failures by panicking.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

#[allow(missing_docs, reason = "its parts are read rather than called")]
pub mod core;
pub mod ids;
pub mod invariants;
pub mod layer;
#[cfg(feature = "library")]
#[allow(missing_docs, reason = "its parts are read rather than called")]
pub mod library;
pub mod plan;
pub mod run;
pub mod shrink;
#[cfg(feature = "library")]
#[allow(missing_docs, reason = "its parts are read rather than called")]
pub mod storage;
pub mod tally;
pub mod timeline;
pub mod trace;
