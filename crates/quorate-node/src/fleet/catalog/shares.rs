//! Counts the replicas and the preferred leaders of each node, so that the creation of a group need not visit all others.

use std::collections::BTreeMap;

use super::Plans;
use crate::api::member::NodeId;
use crate::fleet::types::Placement;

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
