//! What a node does for all others while it leads: proposals, reads and membership changes.

pub(crate) mod change;
pub(crate) mod hand_over;
pub(crate) mod many;
pub(crate) mod members;
pub(crate) mod plan;
pub(crate) mod propose;
pub(crate) mod respond;
