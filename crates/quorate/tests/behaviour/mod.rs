//! The behaviour of a node, with in-memory stores and a network of function calls, on a paused clock.

#[cfg(not(v010))]
mod alpha37;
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
mod looking;
mod membership;
mod messages;
mod metrics;
pub mod network;
mod reads;
mod recorder;
mod replication;
mod restarts;
mod rpc_handlers;
#[cfg(not(v010))]
mod rules;
mod settings;
mod single_steps;
mod snapshots;
mod startup;
#[cfg(feature = "runtime-stats")]
mod stats;
mod stepping_down;
mod stopping;
pub mod stores;
mod suite;
mod table;
mod threads;
mod triggers;
#[cfg(v010)]
mod v010;
mod votes;
mod watching;
mod writes;
