//! This node as a member of its cluster: leadership, membership changes, joining, and cluster time.
//!
//! These modules add policy around the Raft protocol, which is in "the library" (the crate `quorate`). Most hold one component of the
//! [main group](crate::main_group). A request for the leader has two functions. For example, `change` runs on any node, finds the leader
//! and retries, and `change_here` does the work if this node leads. A parameter `within` is a timeout.
//!
//! Safety depends on this folder too: for example, [`purge_watermark`] protects acknowledged writes. The modules are in several layers,
//! below and above those of `requests/`; `xtask/src/tidy/imports.rs` lists them.

pub(crate) mod backups;
pub(crate) mod compaction;
pub(crate) mod eligibility;
pub(crate) mod foreign_nodes;
pub(crate) mod history_store;
pub(crate) mod joining;
pub(crate) mod leadership;
pub(crate) mod local_member;
pub(crate) mod members;
pub(crate) mod peers;
pub(crate) mod purge_watermark;
pub(crate) mod roster;
pub(crate) mod time;
pub(crate) mod type_exchange;
pub(crate) mod wire;
