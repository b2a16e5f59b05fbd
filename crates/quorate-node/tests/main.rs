//! All integration tests in one program, so that the libraries are linked once.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod alarms;
mod backup;
mod bad_input;
mod batch_proposals;
mod cluster;
mod cluster_version;
mod command_types;
mod commands;
mod common;
mod damage;
mod data_directory;
mod divergence;
mod encodings;
mod exactly_once;
mod failed_requests;
mod failover;
mod feed;
mod fleet;
#[allow(dead_code)]
#[path = "../../quorate-codec/tests/generators.rs"]
mod generators;
mod history;
mod idempotency;
mod idempotency_upgrades;
mod identity;
mod leadership;
mod lifecycle;
mod links;
mod members;
mod memory_budget;
mod metrics;
mod names;
mod on_disk;
mod operators;
mod quorums;
mod released_data;
mod repair;
mod replay;
mod serde_snapshots;
mod simulated;
mod simulated_host;
mod slow_machines;
mod space;
mod state_types;
mod test_cluster;
mod time;
mod tls;
