//! What a node tells its operator: status, alarms, and metrics.

pub(crate) mod alarms;
pub(crate) mod explain;
pub(crate) mod prometheus;
mod quorum;
pub(crate) mod ready;
pub(crate) mod status;
pub(crate) mod survey;
