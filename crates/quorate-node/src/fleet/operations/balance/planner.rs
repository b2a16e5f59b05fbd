//! Decides where replicas and leaders go. These are pure functions of the placements and the states of the members.
//!
//! A move replaces one voter, adds one, or changes the preferred leader. The group drops a voter only once the new one has caught up
//! (`fleet/runtime/replica/moves.rs`), so no move costs a healthy copy.
//!
//! The moves end while the members stay as they are. Each lowers one of these numbers, and raises none before it: missing copies, replicas
//! on leaving nodes, replicas on overfull nodes, pairs of a group's voters in one zone, the sum of the squared replicas of each node, leaders
//! on leaving nodes, and the sum of the squared leaders.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::space::FleetSpace;
use crate::api::member::NodeId;
use crate::fleet::model::catalog::shares::{Shares, count, others_in_zone};
use crate::fleet::model::catalog::{GroupPlan, Plans};
use crate::fleet::model::types::{GroupId, Placement};
use crate::state::application::fingerprint::mix;

/// The members, as the leader of the catalog sees them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Topology {
    /// Any other node is [`Availability::Gone`].
    pub(crate) nodes: BTreeMap<NodeId, Availability>,
    pub(crate) zones: BTreeMap<NodeId, String>,
    /// Replicas that have stopped, although their node responds.
    pub(crate) stopped: BTreeSet<(GroupId, NodeId)>,
    /// Replicas that have stored nothing for too long, although their node responds.
    pub(crate) lost: BTreeSet<(GroupId, NodeId)>,
    /// Nodes that have been full or nearly full for too long.
    pub(crate) overfull: BTreeSet<NodeId>,
    pub(crate) space: FleetSpace,
    /// Nodes whose directory a late disk [may hide](crate::fleet::model::catalog::locations::may_be_hidden).
    pub(crate) may_be_hidden: BTreeSet<NodeId>,
    /// Moves that do not end for an unknown reason, by their group and revision.
    pub(crate) stalled: BTreeSet<(GroupId, u64)>,
}

/// Whether a node takes replicas, keeps them, or gives them up. Ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Availability {
    Up,
    /// It has no space for more replicas.
    Full,
    /// It does not respond, its link is broken, or its disk hangs. It keeps its replicas because it may be restarting.
    Silent,
    /// It responds, and gives up its replicas.
    Draining,
    /// It does not respond, and gives up its replicas.
    Gone,
}

/// Counts replicas and preferred leaders by node, including the decisions that it has made.
pub(crate) struct Planner<'a> {
    topology: &'a Topology,
    shares: Shares,
    space: FleetSpace,
    /// The replicas of the emptiest healthy node, before the first decision.
    fewest: usize,
}

/// The moves to begin now, for the groups that have a number of copies.
pub(crate) fn next_moves(plans: &Plans, topology: &Topology) -> BTreeMap<GroupId, Placement> {
    let (mut planner, mut moves) = (Planner::new(Shares::of(plans), topology), BTreeMap::new());
    plans.groups.iter().filter(|(_, plan)| plan.is_moving).for_each(|(id, plan)| planner.reserve(*id, plan));
    // A group without a quorum cannot move, and a move to a failed node transfers nothing. If these counted against the limit, they could
    // block the repair of all other groups.
    let movable =
        plans.groups.iter().filter(|(id, plan)| plan.is_automatic() && topology.has_quorum(**id, plan));
    let (in_flight, idle): (Vec<_>, Vec<_>) =
        movable.partition(|(id, plan)| plan.is_moving && topology.failed_target(**id, plan).is_none());
    // The same holds for the first move of a group that is created from a state: it may never get that.
    let busy = in_flight.iter().filter(|(_, plan)| plan.move_began != Some(plan.generation));
    let busy = busy.filter(|(id, plan)| !topology.stalled.contains(&(**id, plan.revision))).count();
    let free = plans.balancing.moves_max.saturating_sub(busy);
    // In the order of their ids, the same groups would move to each new node, and the others would keep their partners.
    let mut shuffled = idle.clone();
    shuffled.sort_by_cached_key(|(id, _)| mix(mix(1, **id), plans.revision));
    let repairs = [Planner::redirect, Planner::refill, Planner::shed].map(|rule| (rule, &idle));
    let evenings = [Planner::even_replicas, Planner::even_leaders].map(|rule| (rule, &shuffled));
    for (rule, groups) in repairs.into_iter().chain(evenings) {
        for &(&id, plan) in groups {
            if moves.len() >= free {
                return moves;
            }
            if !moves.contains_key(&id)
                && let Some(voters) = rule(&planner, id, plan)
            {
                moves.insert(id, planner.assign(id, &plan.placement, voters));
            }
        }
    }
    moves
}

impl<'a> Planner<'a> {
    pub(crate) fn new(shares: Shares, topology: &'a Topology) -> Self {
        let healthy = topology.nodes_where(|it| it == Availability::Up);
        let fewest = healthy.map(|node| count(&shares.replicas, node)).min().unwrap_or(0);
        Self { topology, shares, space: topology.space.clone(), fewest }
    }

    /// Accounts for the space that a move in flight will take and free.
    fn reserve(&mut self, id: GroupId, plan: &GroupPlan) {
        for replica_id in &plan.replica_ids {
            let count = i128::from(plan.is_added(replica_id)) - i128::from(!plan.is_placed(*replica_id));
            self.space.add(id, replica_id.node, count);
        }
    }

    /// Chooses the nodes for a number of copies, and keeps the best of the `old` voters. `None` if there are too few members.
    ///
    /// Members that are full or silent are the last resort, so that three nodes can create groups while one of them restarts.
    pub(crate) fn place(&mut self, id: GroupId, old: &Placement, copies: usize) -> Option<Placement> {
        let mut voters = old.voters.clone();
        voters.retain(|node| self.topology.nodes.contains_key(node));
        while voters.len() > copies {
            let worst = voters.iter().copied().max_by_key(|node| {
                let availability = self.topology.of(id, *node);
                (!availability.responds(), availability, self.cost(*node, &voters))
            })?;
            voters.remove(&worst);
        }
        while voters.len() < copies {
            let candidates =
                self.topology.nodes.iter().filter(|(node, it)| !it.is_leaving() && !voters.contains(node));
            let is_at_risk = |node| copies == 1 && self.topology.may_be_hidden.contains(node);
            let best =
                candidates.min_by_key(|&(node, it)| (it, is_at_risk(node), self.rank(id, *node, &voters)));
            voters.insert(*best?.0);
        }
        Some(Placement { copies: Some(copies), ..self.assign(id, old, voters) })
    }

    /// Takes back a move whose target has failed. If the old voter cannot stay, another target takes over.
    fn redirect(&self, id: GroupId, plan: &GroupPlan) -> Option<BTreeSet<NodeId>> {
        let failed = self.topology.failed_target(id, plan)?;
        let mut voters = &plan.placement.voters - &[failed].into();
        // The oldest such replica is the voter. Later ones are the targets of earlier attempts.
        let old =
            plan.replica_ids.iter().map(|it| it.node).find(|node| !plan.placement.voters.contains(node));
        let old = old.filter(|node| self.topology.of(id, *node) <= Availability::Full);
        voters.insert(old.or_else(|| self.target(id, &voters))?);
        Some(voters)
    }

    /// Adds a missing copy, or replaces one on a leaving node: a lost copy before one that still works.
    fn refill(&self, id: GroupId, plan: &GroupPlan) -> Option<BTreeSet<NodeId>> {
        let mut voters = settled_voters(plan)?.clone();
        if Some(voters.len()) >= plan.placement.copies {
            let leaving = voters.iter().copied().filter(|node| self.topology.of(id, *node).is_leaving());
            let worst = leaving.max_by_key(|node| self.topology.of(id, *node))?;
            voters.remove(&worst);
        }
        voters.insert(self.target(id, &voters)?);
        Some(voters)
    }

    /// Moves a replica from an overfull node to one where it fits.
    fn shed(&self, id: GroupId, plan: &GroupPlan) -> Option<BTreeSet<NodeId>> {
        let voters = settled_voters(plan)?;
        let has_excess = |node: &NodeId| {
            self.topology.of(id, *node) == Availability::Full
                || self.space.room.get(node).is_some_and(|room| *room < 0)
        };
        let old = voters.intersection(&self.topology.overfull).copied().find(has_excess)?;
        let rest = voters - &[old].into();
        let new = self.target(id, &rest).filter(|new| self.space.fits(id, *new))?;
        Some(&rest | &[new].into())
    }

    /// Moves a replica of a healthy group to a zone with fewer of its voters, or to a node with at least two replicas fewer.
    fn even_replicas(&self, id: GroupId, plan: &GroupPlan) -> Option<BTreeSet<NodeId>> {
        let voters = settled_voters(plan)?;
        if voters.iter().any(|node| self.topology.of(id, *node) > Availability::Full) {
            return None;
        }
        // The search for a target visits all nodes, so skip the replicas that cannot have a better one.
        let crowded = voters.iter().filter(|old| self.cost(**old, voters) > (0, self.fewest + 1));
        let swaps = crowded.filter_map(|&old| {
            let mut rest = voters.clone();
            rest.remove(&old);
            let new = self.target(id, &rest).filter(|new| self.space.fits(id, *new))?;
            let (before, (in_zone, replicas)) = (self.cost(old, &rest), self.cost(new, &rest));
            rest.insert(new);
            ((in_zone, replicas + 1) < before).then_some((before, rest))
        });
        swaps.max().map(|(_, voters)| voters)
    }

    /// Returns the same voters if another one of them should lead.
    fn even_leaders(&self, id: GroupId, plan: &GroupPlan) -> Option<BTreeSet<NodeId>> {
        let (voters, preferred) = (settled_voters(plan)?, plan.placement.preferred);
        (self.leader(id, preferred, voters) != preferred).then(|| voters.clone())
    }

    /// The voter that should lead. The `old` one stays, unless it is leaving or leads at least two groups more than another.
    fn leader(&self, id: GroupId, old: Option<NodeId>, voters: &BTreeSet<NodeId>) -> Option<NodeId> {
        let up = voters.iter().copied().filter(|node| self.topology.of(id, *node) == Availability::Up);
        let best = up.min_by_key(|node| count(&self.shares.leaders, *node));
        let Some(old) = old.filter(|old| voters.contains(old)) else { return best };
        let is_better =
            |best: &NodeId| count(&self.shares.leaders, *best) + 1 < count(&self.shares.leaders, old);
        best.filter(|best| self.topology.of(id, old).is_leaving() || is_better(best)).or(Some(old))
    }

    /// The healthy node to which a replica should move, beside these voters. One that lacks the room is the last resort.
    fn target(&self, id: GroupId, voters: &BTreeSet<NodeId>) -> Option<NodeId> {
        let is_at_risk = |node: &NodeId| voters.is_empty() && self.topology.may_be_hidden.contains(node);
        let unused =
            self.topology.nodes.keys().copied().filter(|node| !voters.contains(node) && !is_at_risk(node));
        let healthy = unused.filter(|node| self.topology.of(id, *node) == Availability::Up);
        healthy.min_by_key(|node| (!self.space.fits(id, *node), self.rank(id, *node, voters)))
    }

    /// A hash decides among equal nodes. By their ids, the nodes would form fixed sets, and only two would repair the loss of a third.
    fn rank(&self, id: GroupId, node: NodeId, voters: &BTreeSet<NodeId>) -> ((usize, usize), u64) {
        (self.cost(node, voters), mix(mix(mix(1, id), node), 0))
    }

    fn cost(&self, node: NodeId, voters: &BTreeSet<NodeId>) -> (usize, usize) {
        (others_in_zone(node, voters, &self.topology.zones), count(&self.shares.replicas, node))
    }

    /// Gives a group these voters and a preferred leader, and counts them instead of the old ones.
    fn assign(&mut self, id: GroupId, old: &Placement, voters: BTreeSet<NodeId>) -> Placement {
        let preferred = self.leader(id, old.preferred, &voters);
        let new = Placement { voters, learners: BTreeSet::new(), preferred, copies: old.copies };
        for (placement, summand) in [(old, -1), (&new, 1)] {
            self.shares.add(placement, summand);
            placement.nodes().for_each(|node| self.space.add(id, node, summand as i128));
        }
        new
    }
}

impl Topology {
    pub(super) fn nodes_where(&self, accept: impl Fn(Availability) -> bool) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().filter(move |(_, it)| accept(**it)).map(|(node, _)| *node)
    }

    /// The availability of a node for one group.
    fn of(&self, id: GroupId, node: NodeId) -> Availability {
        match self.nodes.get(&node).copied().unwrap_or(Availability::Gone) {
            _ if self.lost.contains(&(id, node)) => Availability::Gone,
            availability if !self.stopped.contains(&(id, node)) => availability,
            availability if availability.is_leaving() => Availability::Gone,
            _ => Availability::Silent,
        }
    }

    /// Whether a majority responds, without the nodes that a move adds. During a move, the catalog does not know the voters exactly.
    fn has_quorum(&self, id: GroupId, plan: &GroupPlan) -> bool {
        let old = plan.replica_ids.iter().filter(|it| !plan.is_added(it));
        let responding = old.clone().filter(|it| self.of(id, it.node).responds()).count();
        responding >= quorate_core::quorum::majority(old.count().min(plan.placement.voters.len()))
    }

    /// A voter for which a move may wait in vain.
    fn failed_target(&self, id: GroupId, plan: &GroupPlan) -> Option<NodeId> {
        let is_new = |node| plan.replica_ids.iter().all(|it| it.node != node || plan.is_added(it));
        let mut voters = plan.placement.voters.iter().copied();
        // The group may have changed its voters before the move was taken back. It then waits for the old voter as for a new one.
        let is_taken_back =
            plan.is_moving && plan.replica_ids.len() > voters.len() && !voters.clone().any(is_new);
        voters.find(|node| match self.of(id, *node) {
            Availability::Up => false,
            Availability::Gone if is_taken_back => true,
            _ => is_new(*node),
        })
    }
}

impl Availability {
    pub(crate) fn responds(self) -> bool {
        !matches!(self, Self::Silent | Self::Gone)
    }

    fn is_leaving(self) -> bool {
        self >= Self::Draining
    }
}

fn settled_voters(plan: &GroupPlan) -> Option<&BTreeSet<NodeId>> {
    (!plan.is_moving).then_some(&plan.placement.voters)
}
