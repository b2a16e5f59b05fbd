//! Decides which voter of the catalog gives up its vote, and which learner gets it.
//!
//! The former voter stays a member. A removed node could never return, and it may hold the only copy of a group.

use std::collections::BTreeSet;

use super::planner::{Availability, Topology, others_in_zone};
use crate::api::member::NodeId;
use crate::leadership::eligibility::STALL_TIMEOUTS;
use crate::main_group::MainGroup;

/// Voters that the catalog keeps, even if no learner can replace a failed one.
const VOTERS_MIN: usize = 3;

/// The voters of the catalog, as its leader sees them.
pub(super) struct CatalogVoters<'a> {
    pub(super) voters: BTreeSet<NodeId>,
    /// The members whose logs of the catalog stand still.
    stalled: BTreeSet<NodeId>,
    topology: &'a Topology,
}

impl<'a> CatalogVoters<'a> {
    pub(super) fn new(group: &MainGroup, topology: &'a Topology) -> Self {
        let stalled = group.leadership.stalled(&group.local.metrics(), STALL_TIMEOUTS);
        Self { voters: group.local.state().members().membership.voter_ids().collect(), stalled, topology }
    }

    /// Whether a voter has failed, or shares its zone with more voters than a learner would.
    pub(super) fn is_unfit(&self, voter: NodeId) -> bool {
        let is_better = |new| self.in_zone(new, voter) < self.in_zone(voter, voter);
        self.has_failed(voter) || self.successor(voter).is_some_and(is_better)
    }

    pub(super) fn has_failed(&self, voter: NodeId) -> bool {
        self.stalled.contains(&voter)
            || self.topology.nodes.get(&voter).is_none_or(|it| !it.responds() || *it == Availability::Full)
    }

    /// The learner to promote before an unfit voter is demoted, if any. `None` if that voter must stay. The catalog keeps as many healthy
    /// voters as the largest group has, which is `group_voters`.
    ///
    /// A leader may fail between the promotion and the demotion, and leave an even number of voters. Its successor then only demotes.
    /// That is right for any even number: it survives no more failures than the odd number below it.
    pub(super) fn replacement(&self, old: NodeId, group_voters: usize) -> Option<Option<NodeId>> {
        let healthy = self.voters.iter().filter(|voter| !self.has_failed(**voter)).count();
        let may_shrink = self.has_failed(old) && healthy >= group_voters.max(VOTERS_MIN);
        let new = self.successor(old).filter(|_| !may_shrink || self.voters.len() % 2 == 1);
        (new.is_some() || may_shrink).then_some(new)
    }

    fn successor(&self, old: NodeId) -> Option<NodeId> {
        let healthy = self.topology.nodes_where(|it| it == Availability::Up);
        let learners = healthy.filter(|node| !self.voters.contains(node) && !self.stalled.contains(node));
        learners.min_by_key(|node| self.in_zone(*node, old))
    }

    /// The other voters in the zone of a node, without `old`.
    fn in_zone(&self, node: NodeId, old: NodeId) -> usize {
        others_in_zone(node, &(&self.voters - &[old].into()), &self.topology.zones)
    }
}
