//! What a fleet reports: health, readiness and metrics.
//!
//! The catalog says where replicas belong, but not whether they run. So `survey` asks the nodes, and `health` counts the groups that lack
//! a quorum or a copy. `impact` attributes them to the nodes that are absent or full.
//! `ready` tells when this node's replicas have caught up after its start. Until then, it also asks the
//! leader for the replicas of this machine's earlier node ids, which changes the catalog.
//! `prometheus` has the metrics, and `alarms` the alarms.

pub(crate) mod alarms;
pub(crate) mod health;
pub(crate) mod impact;
pub(crate) mod prometheus;
pub(crate) mod ready;
pub(crate) mod survey;
