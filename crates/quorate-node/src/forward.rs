//! What a node asks of the leader and of other members for its own callers.

pub(crate) mod backup;
pub(crate) mod bootstrap;
pub(crate) mod call;
pub(crate) mod change;
pub(crate) mod join;
pub(crate) mod propose;
pub(crate) mod question;
pub(crate) mod read;
