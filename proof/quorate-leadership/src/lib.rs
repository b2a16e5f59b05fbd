//! Tests the policy that decides who leads, on a model of a cluster without messages in flight.
//!
//! The policy is private to `quorate-node`, and has no I/O. This package compiles its file again, with optimization, so that the search
//! through millions of states takes seconds.
#![cfg(test)]

#[expect(dead_code, reason = "the model has no requests, and no fleet")]
#[path = "../../../crates/quorate-node/src/leadership/policy.rs"]
mod policy;

mod cluster;
mod scripts;
mod search;
mod world;
