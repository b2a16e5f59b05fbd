//! The path of an application's requests to the main group, on any node.
//!
//! [`proposals`] forwards and retries writes, within the limits of [`admission`] and [`window`]. [`reads`] makes reads linearizable.
//! [`queries`] lets a log-only node consult a member that has a state.

pub(crate) mod admission;
pub(crate) mod proposals;
pub(crate) mod queries;
pub(crate) mod reads;
pub(crate) mod shared_rounds;
pub(crate) mod window;
