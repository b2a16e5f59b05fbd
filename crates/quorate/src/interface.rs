//! What differs between the two packages that are built from these sources.
//!
//! `quorate` has the interface of openraft 0.10.0-alpha.37. `quorate-v010` has that of 0.10.2, and its build script sets `cfg(v010)`.
//! Both modules below define the same names for the engine, and each has the items that only its package has. Elsewhere, `v010` selects
//! fields, variants, bounds and texts of shared items, and the methods of `raft` that differ.

#[cfg(not(v010))]
mod alpha37;
#[cfg(v010)]
mod v010;

#[cfg(not(v010))]
pub use alpha37::*;
#[cfg(v010)]
pub use v010::*;

use crate::type_config::alias::LogIdOf;

/// Result of one request in a stream of appends.
pub(crate) type StreamResult<C> = Result<Option<LogIdOf<C>>, StreamError<C>>;

/// Whether a configuration may have a rule instead of a majority.
#[cfg(feature = "serde")]
pub(crate) const HAS_RULES: bool = cfg!(not(v010));

/// Whether `enable_tick` switches all timers, and not only that of heartbeats.
pub(crate) const TICK_DRIVES_ALL_TIMERS: bool = cfg!(not(v010));

/// Whether the server metrics have `last_leader_contact`, and so change with each request of the leader.
pub(crate) const SERVER_METRICS_SHOW_CONTACT: bool = cfg!(v010);

/// Whether `change_membership` checks the leader's lease and first entry before it applies the edit.
pub(crate) const CHANGE_CHECKS_LEASE_FIRST: bool = cfg!(v010);
