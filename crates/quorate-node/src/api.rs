//! What applications see: options, errors, members, status and metrics.
//!
//! `lib.rs` re-exports the public types. The components of the node use them too, so these modules import no component. They hold data and
//! its validation. `builder` has the options of a node, and `attributes` and `membership_change` what operators ask for. `status`, `alarm`,
//! `metrics`, `history` and `verification` are what a node reports.

pub(crate) mod alarm;
pub(crate) mod attributes;
pub(crate) mod builder;
pub(crate) mod error;
pub(crate) mod history;
pub(crate) mod idempotency_key;
pub(crate) mod leadership_watch;
pub(crate) mod member;
pub(crate) mod membership_change;
pub(crate) mod metrics;
pub(crate) mod status;
pub(crate) mod time;
pub(crate) mod verification;
