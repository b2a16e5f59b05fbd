//! What runs in the background until the node stops.

pub(crate) mod announce;
#[cfg(feature = "tls")]
pub(crate) mod certificates;
pub(crate) mod clocks;
pub(crate) mod damage;
pub(crate) mod fitness;
pub(crate) mod repair;
pub(crate) mod rule;
pub(crate) mod space;
pub(crate) mod standings;
pub(crate) mod supervise;
