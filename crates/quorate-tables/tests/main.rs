//! Tests of tables through their public interface. The storage engine has its own, beside its code.
#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

mod clusters;
mod keys;
mod mail;
mod migrations;
mod notes;
mod one_table;
mod pages;
mod real_nodes;
mod released_data;
mod replacements;
mod row_check;
#[allow(dead_code, reason = "the tests of `state.rs` use the rest")]
mod stock;
mod types;
