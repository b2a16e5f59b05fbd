//! This node as a member of its cluster, and its calls to the other members.
//!
//! All components of the [main group](crate::main_group) build on this layer. [`local_member`] holds the node's identity, its state and
//! its `Raft` of "the library" (the crate `quorate`). [`calls`] lists the calls between nodes, [`peers`] sends them, and
//! [`roster`] decides which nodes may connect.

pub(crate) mod calls;
mod down_members;
pub(crate) mod fleet_hooks;
pub(crate) mod foreign_nodes;
pub(crate) mod health;
pub(crate) mod history_store;
pub(crate) mod local_member;
pub(crate) mod messages;
pub(crate) mod peers;
pub(crate) mod readers;
pub(crate) mod removal_notice;
pub(crate) mod roster;
pub(crate) mod seeds;
pub(crate) mod type_exchange;
pub(crate) mod wire;
