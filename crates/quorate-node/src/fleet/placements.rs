//! Tells the node which groups its members hold, where their replicas go when members leave, and whether its own have caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate::watch;

use super::catalog::{Catalog, CatalogMachine, Change};
use super::ready::Starting;
use super::types::{GroupId, Placement};
use crate::group::placements::{Drain, DrainPlan, Placements};
use crate::state::command::Command;
use crate::state::raft_types::KnownMembers;
use crate::types::member::NodeId;

pub(super) struct CatalogPlacements {
    pub(super) node: NodeId,
    pub(super) catalog: Arc<Catalog>,
    pub(super) starting: watch::Receiver<Starting>,
}

impl Placements for CatalogPlacements {
    fn nodes(&self) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::new();
        self.catalog.lock().plans.groups.values().for_each(|plan| nodes.extend(plan.placement.nodes()));
        nodes
    }

    fn groups_on(&self, nodes: &BTreeSet<NodeId>) -> Vec<GroupId> {
        let groups = &self.catalog.lock().plans.groups;
        let held = groups.iter().filter(|(_, plan)| plan.seats.iter().any(|seat| nodes.contains(&seat.node)));
        held.map(|(group, _)| *group).collect()
    }

    fn drain(&self, drain: &Drain) -> DrainPlan {
        let (mut load, mut concerned) = (BTreeMap::new(), Vec::new());
        for (group, plan) in &self.catalog.lock().plans.groups {
            plan.placement.nodes().for_each(|node| *load.entry(node).or_default() += 1);
            if plan.placement.nodes().any(|node| drain.from.contains(&node)) {
                concerned.push((*group, plan.clone()));
            }
        }
        let mut drained = DrainPlan::default();
        for (group, plan) in concerned {
            let change = without(&plan.placement, drain, &mut load)
                .map(|placement| Change::Place { group, placement });
            match change.and_then(|change| Command::of::<CatalogMachine<()>>(&change, false).ok()) {
                Some(command) => drained.moves.push(command),
                None => drained.stuck.push(group),
            }
        }
        drained
    }

    fn explain(&self, members: &KnownMembers, silent: &BTreeSet<NodeId>) -> Vec<String> {
        let lines = super::health::explain(&self.catalog, members, |node| !silent.contains(&node));
        let verdict = "If all its replicas run, each group survives the loss of any one node.";
        if lines.is_empty() { vec![verdict.to_owned()] } else { lines }
    }

    fn catch_up(&self, within: Duration) -> BoxFuture<'_, Result<(), Vec<GroupId>>> {
        let mut starting = self.starting.clone();
        Box::pin(async move {
            let is_done = |starting: &Starting| starting.as_ref().is_some_and(BTreeSet::is_empty);
            // The value tells the result.
            drop(tokio::time::timeout(within, starting.wait_for(is_done)).await);
            let pending = starting.borrow().clone();
            let groups = pending.map_or_else(|| self.groups_on(&[self.node].into()), Vec::from_iter);
            if groups.is_empty() { Ok(()) } else { Err(groups) }
        })
    }
}

/// A placement without the drained nodes, and with as many voters. `load` counts the replicas of each node.
///
/// The successor takes a role if it has none or a lesser one. Otherwise the spare member with the fewest replicas does, or for a voter
/// one of the group's learners. A learner that no member can take is left out.
fn without(placement: &Placement, drain: &Drain, load: &mut BTreeMap<NodeId, usize>) -> Option<Placement> {
    let mut next = placement.clone();
    for old in placement.nodes().filter(|node| drain.from.contains(node)) {
        let is_voter = next.voters.remove(&old);
        next.learners.remove(&old);
        let may_take =
            |node: &NodeId| !next.voters.contains(node) && (is_voter || !next.learners.contains(node));
        let spare = drain.spare.iter().copied().filter(may_take);
        let spare = spare.min_by_key(|node| (next.learners.contains(node), load.get(node).copied()));
        let Some(new) = drain.successor.filter(may_take).or(spare) else {
            if is_voter {
                return None;
            }
            continue;
        };
        *load.entry(new).or_default() += 1;
        next.learners.remove(&new);
        if is_voter { &mut next.voters } else { &mut next.learners }.insert(new);
        next.preferred = next.preferred.map(|preferred| if preferred == old { new } else { preferred });
    }
    Some(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn without_3(placement: &Placement, successor: Option<NodeId>, spare: &[NodeId]) -> Option<Placement> {
        let drain = Drain { from: [3].into(), successor, spare: spare.iter().copied().collect() };
        without(placement, &drain, &mut [(4, 9), (5, 1), (6, 0)].into())
    }

    #[test]
    fn a_voter_goes_to_the_successor_then_to_the_emptiest_member_then_to_a_learner() {
        let old = Placement::voters([1, 2, 3]).with_learners([6]).preferring(3);
        let to = |node| Placement::voters([1, 2, node]).with_learners([6]).preferring(node);
        assert_eq!(without_3(&old, Some(4), &[1, 2, 4, 5, 6]), Some(to(4)));
        assert_eq!(without_3(&old, Some(2), &[1, 2, 4, 5, 6]), Some(to(5)));
        assert_eq!(without_3(&old, None, &[1, 2, 6]), Some(Placement::voters([1, 2, 6]).preferring(6)));
        assert_eq!(without_3(&old, None, &[1, 2]), None);
    }

    #[test]
    fn a_learner_moves_or_is_left_out() {
        let old = Placement::voters([1]).with_learners([2, 3]);
        assert_eq!(without_3(&old, Some(2), &[1, 2, 4]), Some(Placement::voters([1]).with_learners([2, 4])));
        assert_eq!(without_3(&old, None, &[1, 2]), Some(Placement::voters([1]).with_learners([2])));
    }
}
