//! Fuzz targets: one function for each decoder of data from the network, disks or operators, and two in which nodes
//! exchange messages with lying peers.
//!
//! A target takes any bytes and panics if the product breaks a promise:
//!
//! - Invalid input leads to a typed error, never a panic.
//! - Memory is allocated for data that exists, not for lengths that the input claims.
//! - Decoded values are the same after they are encoded and decoded again.
//!
//! The same functions run under a fuzzer (`fuzzer/`), which searches for inputs, and in this crate's tests, which run
//! every input of `corpus/` and thousands of mutations.
//!
//! An input that once revealed a bug stays in the corpus under a descriptive name. The files named `seed-…` are written
//! by [`seeds`] with the current encoders.

// This crate is a test tool: it reports failures by panicking.
#![allow(missing_docs)]
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]
#![forbid(unsafe_code)]

pub mod batch;
pub mod codec;
pub mod conversation;
pub mod family;
pub mod input;
pub mod log;
pub mod mutations;
pub mod node;
pub mod patches;
pub mod raft;
pub mod seeds;
pub mod server;
pub mod types;
pub mod wire;

/// One fuzz target.
pub struct Target {
    /// The name of the target and of its folder in `corpus`.
    pub name: &'static str,
    pub run: fn(&[u8]),
    /// Maximum bytes of memory that one input may hold at a time: twice the limit declared in the code for such input.
    pub memory_max: usize,
    /// How many mutations of each corpus file the tests run; fewer if an input takes long.
    pub mutants: u32,
}

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

const fn target(name: &'static str, run: fn(&[u8]), memory_max: usize, mutants: u32) -> Target {
    Target { name, run, memory_max, mutants }
}

pub const TARGETS: &[Target] = &[
    target("wire_append", wire::append, MIB, 3000),
    target("wire_message", wire::message, MIB, 2000),
    target("wire_snapshot", wire::snapshot, MIB, 2000),
    target("wire_hello", wire::hello, MIB, 3000),
    target("wire_handshake", wire::handshake, MIB, 500),
    target("wire_frames", wire::frames, MIB, 2000),
    target("wire_call", wire::call, MIB, 2000),
    target("log_codec", log::codec, MIB, 3000),
    target("log_directory", log::directory, 8 * MIB, 40),
    target("log_votes", log::votes, 8 * MIB, 60),
    target("log_shared", log::shared, 4 * MIB, 100),
    target("snapshot_file", log::snapshot, 4 * MIB, 100),
    target("snapshot_content", node::snapshot_content, 8 * MIB, 1000),
    target("node_identity", node::identity, MIB, 3000),
    target("node_call", node::call, MIB, 3000),
    target("node_groups", node::groups, MIB, 2000),
    target("node_entries", node::entries, 8 * MIB, 1000),
    target("server_config", server::config, MIB, 300),
    target("server_request", server::request, MIB, 2000),
    target("batch_request", batch::request, 4 * MIB, 2000),
    target("batch_response", batch::response, MIB, 2000),
    target("codec_value", codec::value, 4 * MIB, 500),
    target("codec_json", codec::json, 4 * MIB, 500),
    target("codec_state", codec::state, 8 * MIB, 200),
    target("codec_versions", codec::versions, 4 * MIB, 30),
    target("family_forms", family::forms, MIB, 1000),
    target("family_chunk", family::chunk, MIB, 2000),
    target("conversation", conversation::run, 8 * MIB, 300),
    target("raft_handlers", raft::handlers, 16 * MIB, 30),
];

/// The target with this name.
pub fn target_named(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}
