//! The behaviour of a node, with in-memory stores and a network of function calls, on a paused clock.
//!
//! The tests run against `quorate` and `quorate-v010`, and `interface.rs` hides the signatures that differ. They follow openraft
//! 0.10.0-alpha.37 and 0.10.2, except for the deliberate differences in `docs/reference/openraft-differences.md`.
//! Random numbers are seeded. A test can cut, delay, hang, misroute, break and observe the network.

#[cfg(not(v010))]
mod alpha37;
mod blocked_stores;
mod broken_stores;
mod calls;
mod changes;
pub mod cluster;
mod compaction;
mod conditions;
mod elections;
mod everyday;
mod failures;
mod following;
mod hangs;
mod inspecting;
mod interface;
mod leading;
mod logging;
mod looking;
mod membership;
mod messages;
mod metrics;
pub mod network;
mod network_clients;
mod reads;
mod recorder;
mod replication;
mod restarts;
mod rpc_handlers;
#[cfg(not(v010))]
mod rules;
mod settings;
mod shared_reads;
mod single_steps;
mod snapshots;
mod startup;
#[cfg(feature = "runtime-stats")]
mod stats;
mod stepping_down;
mod stopping;
pub mod stores;
mod suite;
mod threads;
mod triggers;
#[cfg(v010)]
mod v010;
mod votes;
mod watching;
mod writes;
