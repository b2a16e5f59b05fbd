//! What a fleet reports: health, readiness and metrics.

pub(crate) mod health;
pub(crate) mod prometheus;
pub(crate) mod ready;
pub(crate) mod survey;
