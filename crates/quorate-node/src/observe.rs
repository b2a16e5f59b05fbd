//! What a node reports to its operator: status, alarms, metrics and history. All are derived from the components of the main group.

pub(crate) mod alarms;
pub(crate) mod explain;
pub(crate) mod node_status;
pub(crate) mod prometheus;
pub(crate) mod quorum;
pub(crate) mod ready;
pub(crate) mod recorder;
pub(crate) mod survey;
