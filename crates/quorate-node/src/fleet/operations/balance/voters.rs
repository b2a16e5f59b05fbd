//! Replaces the unfit voters of the catalog by learners.
//!
//! The former voter stays a member. A removed node could never return, and it may hold the only copy of a group.

use std::collections::BTreeSet;

use super::planner::{Availability, Topology};
use super::topology_of;
use crate::api::attributes::QuorumRule;
use crate::api::member::NodeId;
use crate::api::membership_change::MembershipChange;
use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::catalog::CatalogCommand;
use crate::fleet::model::catalog::shares::others_in_zone;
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

/// The decision that an unfit voter becomes a learner.
struct Demotion {
    /// The learner to promote first, if any.
    successor: Option<NodeId>,
}

/// On the leader: replaces one of these voters, or else regains one that was not replaced. After a failure, the next round tries again.
pub(super) async fn heal_voters(client: &TimedClient, unfit: Vec<NodeId>) -> Option<()> {
    let wanted = client.catalog.lock().plans.voters_wanted;
    let group = client.inner();
    if unfit.is_empty() && wanted == 0 || group.local.state().members().settings.rule != QuorumRule::Majority
    {
        return None;
    }

    let topology = topology_of(client, &client.node.members());
    let catalog = CatalogVoters::new(group, &topology);
    let within = client.timeout.saturating_mul(2);
    let promote =
        async |id| group.members.change_here(MembershipChange::Promote { id }, within).await.ok()?.ok();

    let Some(old) = unfit.into_iter().max_by_key(|voter| catalog.has_failed(*voter)) else {
        return match catalog.voters.len() < wanted {
            // One more voter alone would only raise the quorum.
            true if catalog.voters.len() % 2 == 1 && catalog.learners().count() < 2 => None,
            true => promote(catalog.successor(None)?).await,
            false => want_voters(client, 0).await,
        };
    };

    let widest = client.catalog.lock().plans.groups.values().map(|plan| plan.placement.voters.len()).max();
    let Demotion { successor: new } = catalog.demotion(old, widest?)?;
    match new {
        Some(new) => promote(new).await?,
        None if catalog.voters.len() % 2 == 1 => {
            want_voters(client, catalog.voters.len().max(wanted)).await?
        }
        None => {}
    }

    let is_demoted = group.members.demote_here(old, within).await;
    is_demoted
        .then(|| tracing::warn!(node = old, successor = new, "a voter of the catalog has become a learner"))
}

async fn want_voters(client: &TimedClient, count: usize) -> Option<()> {
    client.change_catalog(&CatalogCommand::WantVoters(count)).await.ok().map(drop)
}

impl<'a> CatalogVoters<'a> {
    pub(super) fn new(group: &MainGroup, topology: &'a Topology) -> Self {
        let stalled = group.leadership.stalled(&group.local.metrics(), STALL_TIMEOUTS);
        Self { voters: group.local.state().members().membership.voter_ids().collect(), stalled, topology }
    }

    /// Whether a voter has failed, or shares its zone with more voters than a learner would.
    pub(super) fn is_unfit(&self, voter: NodeId) -> bool {
        let is_better = |new| self.in_zone(new, Some(voter)) < self.in_zone(voter, None);
        self.has_failed(voter) || self.successor(Some(voter)).is_some_and(is_better)
    }

    fn has_failed(&self, voter: NodeId) -> bool {
        self.stalled.contains(&voter)
            || self.topology.nodes.get(&voter).is_none_or(|it| !it.responds() || *it == Availability::Full)
    }

    /// How an unfit voter is demoted. `None` if that voter must stay. The catalog keeps as many healthy
    /// voters as the largest group has, which is `group_voters`.
    ///
    /// A leader may fail between the promotion and the demotion, and leave an even number of voters. Its successor then only demotes.
    /// That is right for any even number: it survives no more failures than the odd number below it.
    fn demotion(&self, old: NodeId, group_voters: usize) -> Option<Demotion> {
        let healthy = self.voters.iter().filter(|voter| !self.has_failed(**voter)).count();
        let may_shrink = self.has_failed(old) && healthy >= group_voters.max(VOTERS_MIN);
        if may_shrink && self.voters.len().is_multiple_of(2) {
            return Some(Demotion { successor: None });
        }
        let successor = self.successor(Some(old));
        (successor.is_some() || may_shrink).then_some(Demotion { successor })
    }

    fn successor(&self, old: Option<NodeId>) -> Option<NodeId> {
        self.learners().min_by_key(|node| self.in_zone(*node, old))
    }

    /// The learners that could vote.
    fn learners(&self) -> impl Iterator<Item = NodeId> {
        let healthy = self.topology.nodes_where(|it| it == Availability::Up);
        healthy.filter(|node| !self.voters.contains(node) && !self.stalled.contains(node))
    }

    /// The other voters in the zone of a node, without `old`.
    fn in_zone(&self, node: NodeId, old: Option<NodeId>) -> usize {
        others_in_zone(node, &(&self.voters - &BTreeSet::from_iter(old)), &self.topology.zones)
    }
}
