//! What a node reports to the balancer, in its answer to a survey.

use serde::{Deserialize, Serialize};

use super::types::GroupId;
use crate::api::member::NodeId;

/// Replicas whose sizes a node reports one by one.
const LARGEST_MAX: usize = 1000;

/// What a node tells the balancer besides its status.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct BalanceReport {
    pub(crate) space: SpaceReport,
    /// In the groups that it leads with a quorum: the replicas that do not respond, or whose logs stand still.
    pub(crate) away: Vec<(GroupId, NodeId)>,
}

/// The disk of the groups on one node, in bytes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SpaceReport {
    pub(crate) free: u64,
    pub(crate) used: u64,
    pub(crate) largest: Vec<(u64, GroupId)>,
    /// The mean size of the other replicas.
    pub(crate) others: u64,
}

impl SpaceReport {
    pub(crate) fn new(free: u64, mut sizes: Vec<(u64, GroupId)>) -> Self {
        let sum =
            |sizes: &[(u64, GroupId)]| sizes.iter().map(|(bytes, _)| *bytes).fold(0, u64::saturating_add);
        let used = sum(&sizes);
        sizes.sort_unstable();
        let largest = sizes.split_off(sizes.len().saturating_sub(LARGEST_MAX));
        Self { free, used, largest, others: sum(&sizes).checked_div(sizes.len() as u64).unwrap_or(0) }
    }
}
