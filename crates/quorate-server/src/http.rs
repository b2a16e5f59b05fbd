//! HTTP server of a node: key-value API, admin API, metrics and health checks, all usable with `curl`, and a page for
//! browsers.
//!
//! The routes for keys are here. [`quorate_service`] has the others, and what a request passes before its handler.

mod app;
mod authorize;
mod batch;
mod conditions;
mod error;
mod events;
mod kv;
mod leases;
mod places;
mod query;
mod range;
mod routes;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod testing;
mod transaction;
mod watch;

pub use self::routes::PROFILE;
