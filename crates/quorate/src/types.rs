//! Data types that applications, peers and stores exchange with a node.

pub(crate) mod append_result;
pub(crate) mod backoff;
pub mod base;
pub mod batch;
#[cfg(feature = "compat")]
pub mod compat;
#[cfg(feature = "compat-07")]
pub mod compat07;
pub(crate) mod display;
pub mod entry;
pub(crate) mod extensions;
pub mod membership;
pub(crate) mod messages;
pub(crate) mod node;
pub(crate) mod raft_state;
pub(crate) mod requests;
pub(crate) mod responder;
pub(crate) mod results;
pub(crate) mod snapshot;
pub mod vote;

/// Rules for the quorums of a configuration, other than a majority of its voters.
///
/// The default [`Membership`](crate::Membership) follows them. Set one with [`with_rule`](crate::raft::ChangeMembershipRequest::with_rule).
pub mod rule {
    pub use quorate_core::rule::{GROUPS_MAX, Group, InvalidRule, Rule, Thresholds};
}

/// Log ids and the arithmetic on their indexes.
pub mod log_id {
    pub use quorate_core::ids::{LogId, LogIdOptionExt, LogIndexOptionExt, RaftLogId};
}
