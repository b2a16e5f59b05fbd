//! The way of an application's requests: admission, forwarding to the leader, and retries.

pub(crate) mod admission;
pub(crate) mod proposals;
pub(crate) mod queries;
pub(crate) mod reads;
pub(crate) mod window;
