//! Counts the replicas and the preferred leaders of each node, so that the creation of a group need not visit all others.

use std::collections::{BTreeMap, BTreeSet};

use super::Plans;
use crate::api::member::NodeId;
use crate::fleet::model::types::Placement;

/// The sums of some placements.
#[derive(Debug, Clone, Default)]
pub(crate) struct Shares {
    pub(crate) replicas: BTreeMap<NodeId, usize>,
    pub(crate) leaders: BTreeMap<NodeId, usize>,
    /// Placements with a number of copies.
    pub(crate) automatic: usize,
}

impl Shares {
    pub(crate) fn of(plans: &Plans) -> Self {
        let mut shares = Self::default();
        plans.groups.values().for_each(|plan| shares.add(&plan.placement, 1));
        shares
    }

    pub(crate) fn add(&mut self, placement: &Placement, summand: isize) {
        let add = |count: &mut usize| *count = count.saturating_add_signed(summand);
        placement.nodes().for_each(|node| add(self.replicas.entry(node).or_default()));
        placement.preferred.into_iter().for_each(|node| add(self.leaders.entry(node).or_default()));
        if placement.copies.is_some() {
            add(&mut self.automatic);
        }
    }
}

/// The candidate that should join these voters: from the zone with the fewest of them, and then with the fewest replicas.
pub(crate) fn choose_target(
    candidates: impl Iterator<Item = NodeId>,
    voters: &BTreeSet<NodeId>,
    zones: &BTreeMap<NodeId, String>,
    replicas: &BTreeMap<NodeId, usize>,
) -> Option<NodeId> {
    let unused = candidates.filter(|node| !voters.contains(node));
    unused.min_by_key(|node| (others_in_zone(*node, voters, zones), count(replicas, *node)))
}

/// The number of other voters that fail together with a node; 0 if it has no zone.
pub(crate) fn others_in_zone(
    node: NodeId,
    voters: &BTreeSet<NodeId>,
    zones: &BTreeMap<NodeId, String>,
) -> usize {
    let Some(zone) = zones.get(&node).filter(|zone| !zone.is_empty()) else { return 0 };
    voters.iter().filter(|voter| **voter != node && zones.get(voter) == Some(zone)).count()
}

pub(crate) fn count(counts: &BTreeMap<NodeId, usize>, node: NodeId) -> usize {
    counts.get(&node).copied().unwrap_or(0)
}
