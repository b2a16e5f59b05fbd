//! The guide: how to build an application with this library, and why it works the way it does.
//!
//! These modules contain only text. The tests of this library compile every example and run almost all of them.
//! Examples that start with a running cluster use the one from [`getting_started`].
//! The move from openraft, and upgrades, are in the manual: `docs/how-to/from-openraft.md` and `docs/how-to/upgrade.md` in the repository.
//!
//! **Start here**
//!
//! - [`getting_started`]: build a replicated key-value store, step by step
//! - [`cluster_formation`]: bootstrap a cluster, restart it, start over
//!
//! **Using a cluster**
//!
//! - [`writing`]: responders, pipelining, retries, and writes with an unknown result
//! - [`linearizable_reads`]: read the latest data on any node
//! - [`dynamic_membership`]: add, remove and replace nodes
//! - [`leadership_transfer`]: choose the leader
//! - [`snapshots`]: keep the log short
//! - [`errors`]: what each error means, and what to do
//!
//! **Implementing your parts**
//!
//! - [`storage_contract`]: requirements for log stores and state machines
//! - [`network_contract`]: requirements for networks
//! - [`runtime`]: other async runtimes, and single-threaded ones
//! - [`testing`]: test suites for stores and networks; testing an application
//!
//! **Operations**
//!
//! - [`configuration`]: all settings, and how to tune them
//! - [`monitoring`]: metrics, waits, watches, recorders
//! - [`tracing`](mod@self::tracing): log lines and spans
//! - [`faq`]: questions and answers
//!
//! **How it works**
//!
//! - [`log_pointers`]: committed, applied, flushed and purged entries, and their order
//! - [`vote_and_leader_id`]: one leader per term or several; custom leader ids
//! - [`extended_joint_membership`] and [`single_step_membership`]: which membership may follow which

/// Builds a replicated key-value store, step by step, and runs it on three nodes.
///
#[doc = include_str!("../docs/getting_started.md")]
pub mod getting_started {}

#[doc = include_str!("../docs/cluster_formation.md")]
pub mod cluster_formation {}

#[doc = include_str!("../docs/writing.md")]
pub mod writing {}

#[doc = include_str!("../docs/linearizable_reads.md")]
pub mod linearizable_reads {}

#[doc = include_str!("../docs/dynamic_membership.md")]
pub mod dynamic_membership {}

#[doc = include_str!("../docs/leadership_transfer.md")]
pub mod leadership_transfer {}

#[doc = include_str!("../docs/snapshots.md")]
pub mod snapshots {}

#[doc = include_str!("../docs/storage_contract.md")]
pub mod storage_contract {}

#[doc = include_str!("../docs/network_contract.md")]
pub mod network_contract {}

#[doc = include_str!("../docs/runtime.md")]
pub mod runtime {}

#[doc = include_str!("../docs/log_pointers.md")]
pub mod log_pointers {}

#[doc = include_str!("../docs/vote_and_leader_id.md")]
pub mod vote_and_leader_id {}

#[doc = include_str!("../docs/extended_joint_membership.md")]
pub mod extended_joint_membership {}

#[doc = include_str!("../docs/single_step_membership.md")]
pub mod single_step_membership {}

#[doc = include_str!("../docs/configuration.md")]
pub mod configuration {}

#[doc = include_str!("../docs/monitoring.md")]
pub mod monitoring {}

#[doc = include_str!("../docs/tracing.md")]
pub mod tracing {}

#[doc = include_str!("../docs/errors.md")]
pub mod errors {}

#[doc = include_str!("../docs/faq.md")]
pub mod faq {}

#[doc = include_str!("../docs/testing.md")]
pub mod testing {}
