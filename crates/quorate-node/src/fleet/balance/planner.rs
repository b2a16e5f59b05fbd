//! Decides where replicas and leaders go. These are pure functions of the placements and the states of the members.
//!
//! A move replaces one voter, adds one, or changes the preferred leader. The group drops a voter only once the new one has caught up
//! (`replica/moves.rs`), so no move costs a healthy copy.
//!
//! The moves end while the members stay as they are. Each lowers one of these numbers, and raises none before it: missing copies, replicas
//! on leaving nodes, pairs of a group's voters in one zone, the sum of the squared replicas of each node, leaders on leaving nodes, and the
//! sum of the squared leaders.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use crate::api::member::NodeId;
use crate::fleet::catalog::{GroupPlan, Plans};
use crate::fleet::types::{GroupId, Placement};

/// The members, as the leader of the catalog sees them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Topology {
    /// Any other node is [`Availability::Gone`].
    pub(crate) nodes: BTreeMap<NodeId, Availability>,
    pub(crate) zones: BTreeMap<NodeId, String>,
    /// Replicas that have stopped, although their node responds.
    pub(crate) stopped: BTreeSet<(GroupId, NodeId)>,
    /// Moves that do not end for an unknown reason, by their group and revision.
    pub(crate) stalled: BTreeSet<(GroupId, u64)>,
}

/// Whether a node takes replicas, keeps them, or gives them up. Ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Availability {
    Up,
    /// It keeps its replicas, and has no space for more.
    Full,
    /// It does not respond, and keeps its replicas because it may be restarting.
    Silent,
    /// It responds, and gives up its replicas.
    Draining,
    /// It does not respond, and gives up its replicas.
    Gone,
}

/// Counts replicas and preferred leaders by node, including the decisions that it has made.
pub(crate) struct Planner<'a> {
    topology: &'a Topology,
    replicas: BTreeMap<NodeId, usize>,
    leaders: BTreeMap<NodeId, usize>,
}

/// The moves to begin now, for the groups that have a number of copies.
pub(crate) fn next_moves(plans: &Plans, topology: &Topology) -> BTreeMap<GroupId, Placement> {
    let (mut planner, mut moves) = (Planner::new(plans, topology), BTreeMap::new());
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
    for rule in [Planner::redirect, Planner::refill, Planner::even_replicas, Planner::even_leaders] {
        for &(&id, plan) in &idle {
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

impl<'a> Planner<'a> {
    pub(crate) fn new(plans: &Plans, topology: &'a Topology) -> Self {
        let mut planner = Self { topology, replicas: BTreeMap::new(), leaders: BTreeMap::new() };
        plans.groups.values().for_each(|plan| planner.add(&plan.placement, 1));
        planner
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
            let choices = [Availability::Up, Availability::Full, Availability::Silent];
            voters.insert(choices.into_iter().find_map(|choice| self.target(id, &voters, choice))?);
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
        voters.insert(old.or_else(|| self.target(id, &voters, Availability::Up))?);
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
        voters.insert(self.target(id, &voters, Availability::Up)?);
        Some(voters)
    }

    /// Moves a replica of a healthy group to a zone with fewer of its voters, or to a node with at least two replicas fewer.
    fn even_replicas(&self, id: GroupId, plan: &GroupPlan) -> Option<BTreeSet<NodeId>> {
        let voters = settled_voters(plan)?;
        if voters.iter().any(|node| self.topology.of(id, *node) > Availability::Full) {
            return None;
        }
        let swaps = voters.iter().filter_map(|&old| {
            let mut rest = voters.clone();
            rest.remove(&old);
            let new = self.target(id, &rest, Availability::Up)?;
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
        let best = up.min_by_key(|node| count(&self.leaders, *node));
        let Some(old) = old.filter(|old| voters.contains(old)) else { return best };
        let is_better = |best: &NodeId| count(&self.leaders, *best) + 1 < count(&self.leaders, old);
        best.filter(|best| self.topology.of(id, old).is_leaving() || is_better(best)).or(Some(old))
    }

    fn target(&self, id: GroupId, voters: &BTreeSet<NodeId>, wanted: Availability) -> Option<NodeId> {
        let candidates =
            self.topology.nodes.keys().copied().filter(|node| self.topology.of(id, *node) == wanted);
        choose_target(candidates, voters, &self.topology.zones, &self.replicas)
    }

    fn cost(&self, node: NodeId, voters: &BTreeSet<NodeId>) -> (usize, usize) {
        (others_in_zone(node, voters, &self.topology.zones), count(&self.replicas, node))
    }

    /// Gives a group these voters and a preferred leader, and counts them instead of the old ones.
    fn assign(&mut self, id: GroupId, old: &Placement, voters: BTreeSet<NodeId>) -> Placement {
        let preferred = self.leader(id, old.preferred, &voters);
        let new = Placement { voters, learners: BTreeSet::new(), preferred, copies: old.copies };
        self.add(old, -1);
        self.add(&new, 1);
        new
    }

    fn add(&mut self, placement: &Placement, summand: isize) {
        let add = |count: &mut usize| *count = count.saturating_add_signed(summand);
        placement.nodes().for_each(|node| add(self.replicas.entry(node).or_default()));
        placement.preferred.into_iter().for_each(|node| add(self.leaders.entry(node).or_default()));
    }
}

impl Topology {
    /// The availability of a node for one group.
    fn of(&self, id: GroupId, node: NodeId) -> Availability {
        match self.nodes.get(&node).copied().unwrap_or(Availability::Gone) {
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

/// The number of other voters that fail together with a node; 0 if it has no zone.
fn others_in_zone(node: NodeId, voters: &BTreeSet<NodeId>, zones: &BTreeMap<NodeId, String>) -> usize {
    let Some(zone) = zones.get(&node).filter(|zone| !zone.is_empty()) else { return 0 };
    voters.iter().filter(|voter| **voter != node && zones.get(voter) == Some(zone)).count()
}

fn count(counts: &BTreeMap<NodeId, usize>, node: NodeId) -> usize {
    counts.get(&node).copied().unwrap_or(0)
}
