//! The data of a fleet: public types, log entries, messages and the catalog.

pub(crate) mod catalog;
pub(crate) mod entry;
pub(crate) mod error;
pub(crate) mod extras;
pub(crate) mod failure;
pub(crate) mod reports;
pub(crate) mod signal;
pub(crate) mod timer;
pub(crate) mod types;
pub(crate) mod wire;
