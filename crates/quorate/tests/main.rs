//! All integration tests in one program, so that generic code is compiled once for each type config.
//!
//! Each further type config, store or network that runs a node compiles the engine again. Reuse one where you can.
//!
//! `quorate-v010` runs this program too, with `cfg(v010)`.
#![cfg(not(feature = "single-threaded"))]
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing, missing_docs)]
#![allow(unreachable_pub, reason = "shared by the modules of one test binary")]

#[cfg(v010)]
extern crate quorate_v010 as quorate;
#[cfg(v010)]
extern crate quorate_v010_kit as quorate_kit;

mod behaviour;
#[cfg(not(v010))]
mod custom;
#[cfg(not(v010))]
mod guide;
#[cfg(feature = "compat-07")]
mod old_data;
#[cfg(v010)]
mod own_membership;
mod scenarios;
mod suites;
mod surface;
mod thin;
mod types;
