//! Connections to other nodes, and what is sent on them.

pub(crate) mod batches;
pub(crate) mod clocks;
pub(crate) mod contact;
pub(crate) mod fitness;
pub(crate) mod messages;
pub(crate) mod roster;
pub(crate) mod rounds;
pub(crate) mod serve;
