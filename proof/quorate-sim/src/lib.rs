//! The simulator: whole clusters in one thread, driven by one seed, with invariants checked after every step.
//!
//! [`tier_a`] simulates the core alone, `tier_b` the whole library, and `tier_s` the storage of one node; the last two need
//! the feature `library`. A schedule is a seed ([`run`]). For the core, it can also be a script ([`tier_a::script`]) or a test
//! that calls a [`tier_a::Cluster`]. A broken invariant panics; the message begins with the number of the invariant.

// This crate is a test tool: it reports failures by panicking.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

pub mod dice;
pub mod ids;
pub mod invariants;
#[allow(missing_docs, reason = "the fields say what they are")]
pub mod linearizability;
pub mod mutants;
pub mod plan;
#[allow(missing_docs, reason = "the fields say what they are")]
pub mod revisions;
pub mod run;
pub mod shrink;
pub mod tally;
pub mod tier;
#[allow(missing_docs, reason = "its parts are read rather than called")]
pub mod tier_a;
#[cfg(feature = "library")]
#[allow(missing_docs, reason = "its parts are read rather than called")]
pub mod tier_b;
#[cfg(feature = "library")]
#[allow(missing_docs, reason = "its parts are read rather than called")]
pub mod tier_s;
pub mod timeline;
pub mod trace;
