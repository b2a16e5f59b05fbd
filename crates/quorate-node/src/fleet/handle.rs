//! The public handles.

pub(crate) mod group;
#[cfg(feature = "testing")]
mod probe;
pub(crate) mod start;
pub(crate) mod tasks;
