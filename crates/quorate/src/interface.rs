//! What differs between the two packages that are built from these sources.
//!
//! `quorate` has the interface of openraft 0.10.0-alpha.37. `quorate-v010` has that of 0.10.2, and its build script sets `cfg(v010)`.
//! Both modules below define the same names, so the engine needs no conditions. Elsewhere, `v010` selects only public items, their
//! texts, and single steps of their behaviour.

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
