//! What all checkers share.
//!
//! A [`Checker`] draws a run from a seed and plays it. The [`runner`] does the rest in the same way for all: options, threads,
//! fixed cases, counts, shrinking, and the search for [seeded bugs](mutants). [`linearizability`] and [`revisions`] check the histories
//! of clients.

// This crate is a test tool: it may fail by panicking.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod checker;
#[allow(missing_docs, reason = "the fields say what they are")]
pub mod linearizability;
pub mod mutants;
#[allow(missing_docs, reason = "the fields say what they are")]
pub mod revisions;
pub mod rng;
pub mod runner;
pub mod shrink;

pub use self::checker::{Checker, Outcome, Run, Tally, Violation, cases};
