//! Runs the replicas of a node.

pub(crate) mod context;
pub(crate) mod driver;
pub(crate) mod framed;
pub(crate) mod links;
#[cfg(feature = "testing")]
pub(crate) mod probe;
pub(crate) mod reclaim;
pub(crate) mod replica;
pub(crate) mod scheduling;
pub(crate) mod skip;
pub(crate) mod snapshot_files;
pub(crate) mod timer_queue;
pub(crate) mod transfers;
pub(crate) mod window;
