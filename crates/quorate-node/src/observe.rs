//! What a node reports to its operator: status, alarms, metrics and history. All are derived from the components of the main group.
//!
//! This layer is above that group, and changes only its history (`recorder`). `node_status`, `alarms` and `quorum` use what this node
//! knows, `survey` asks all members, and `ready` waits until the node has caught up. `explain` and `prometheus` write text.

pub(crate) mod alarms;
pub(crate) mod explain;
pub(crate) mod node_status;
pub(crate) mod prometheus;
pub(crate) mod quorum;
pub(crate) mod ready;
pub(crate) mod recorder;
pub(crate) mod survey;
