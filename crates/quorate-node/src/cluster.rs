//! This node as a member of its cluster: leadership, membership changes, joining, and cluster time.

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
pub(crate) mod wire;
