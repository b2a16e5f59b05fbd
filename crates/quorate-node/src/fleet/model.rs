//! The data of a fleet: public types, log entries, messages and the catalog.
//!
//! | subject | modules |
//! |---|---|
//! | what applications see | `types`, `error` |
//! | which groups exist, and where | `catalog` |
//! | what a group stores | `entry`, `extras`, `timer` |
//! | what nodes send | `wire`, `reports` |
//! | waking the driver | `signal` |

pub(crate) mod catalog;
pub(crate) mod entry;
pub(crate) mod error;
pub(crate) mod extras;
pub(crate) mod reports;
pub(crate) mod signal;
pub(crate) mod timer;
pub(crate) mod types;
pub(crate) mod wire;
