//! Implements [`Placements`], through which the lower layers of the node use the catalog without depending on the fleet.
//!
//! Membership changes of the main group need the groups that a member holds, and new placements for them before it leaves (a drain). The
//! readiness check needs to know whether this node's replicas have caught up.
//!
//! The trait documents each method, in `cluster/fleet_hooks.rs`. A *silent* member has stopped responding to the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate::watch;

use super::locations::{hosting_node, may_be_hidden};
use super::{Catalog, CatalogCommand, CatalogMachine, GroupPlan};
use crate::api::member::NodeId;
use crate::cluster::fleet_hooks::{Drain, DrainPlan, Placements};
use crate::fleet::model::catalog::shares::choose_target;
use crate::fleet::model::types::{GroupId, Placement};
use crate::state::application::command::LogCommand;
use crate::state::records::raft_types::{KnownMembers, StoredMembership};

/// The groups whose replicas on this node have not caught up. `None` until the catalog itself has.
pub(crate) type Starting = Option<BTreeSet<GroupId>>;

pub(crate) struct CatalogPlacements {
    pub(crate) node: NodeId,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) starting: watch::Receiver<Starting>,
}

impl Placements for CatalogPlacements {
    fn nodes(&self) -> BTreeSet<NodeId> {
        self.catalog
            .lock()
            .shares
            .replicas
            .iter()
            .filter(|(_, count)| **count > 0)
            .map(|(node, _)| *node)
            .collect()
    }

    fn moves_ended(&self) -> u64 {
        self.catalog.lock().plans.moves_ended
    }

    fn groups_on(&self, nodes: &BTreeSet<NodeId>) -> Vec<GroupId> {
        let groups = &self.catalog.lock().plans.groups;
        let held = groups
            .iter()
            .filter(|(_, plan)| plan.replica_ids.iter().any(|replica_id| nodes.contains(&replica_id.node)));
        held.map(|(group, _)| *group).collect()
    }

    fn targets_of(&self, command: &LogCommand) -> Vec<NodeId> {
        match command.decode() {
            Ok(CatalogCommand::Create { placement, seeded_on, .. }) => {
                placement.nodes().chain(seeded_on).collect()
            }
            Ok(CatalogCommand::Replace { placement, seeded_on, .. }) => {
                placement.nodes().chain([seeded_on]).collect()
            }
            Ok(CatalogCommand::Place { placement, .. }) => placement.nodes().collect(),
            Ok(CatalogCommand::CreateMany { groups }) => {
                groups.iter().flat_map(|(_, placement)| placement.nodes()).collect()
            }
            // A move replaces one voter, so it may keep another one that is leaving too.
            Ok(CatalogCommand::Balance { moves, .. }) => {
                let added = |(group, new): (_, Placement)| {
                    Some(&new.voters - &self.catalog.plan(group)?.placement.voters)
                };
                moves.into_iter().filter_map(added).flatten().collect()
            }
            _ => Vec::new(),
        }
    }

    fn objection(
        &self,
        command: &LogCommand,
        applied: &KnownMembers,
        newest: &StoredMembership,
    ) -> Option<String> {
        // The recovery of a group deletes its old replicas, also those on the nodes that it has not asked for their logs.
        let Ok(CatalogCommand::Replace { unasked, .. }) = command.decode() else { return None };
        let logged = KnownMembers { membership: newest.clone(), ..applied.clone() };
        let node = unasked
            .into_iter()
            .find_map(|node| hosting_node(applied, node).or(hosting_node(&logged, node)))?;
        Some(format!("node {node} has joined during the recovery, and may have a newer replica; try again"))
    }

    fn barrier(&self) -> Option<LogCommand> {
        LogCommand::of::<CatalogMachine<()>>(&CatalogCommand::BARRIER, false).ok()
    }

    fn drain(&self, drain: &Drain) -> DrainPlan {
        let (mut load, mut concerned) = (BTreeMap::new(), Vec::new());
        for (group, plan) in &self.catalog.lock().plans.groups {
            plan.placement.nodes().for_each(|node| *load.entry(node).or_default() += 1);
            if plan.replica_ids.iter().any(|replica_id| drain.from.contains(&replica_id.node)) {
                concerned.push((*group, plan.clone()));
            }
        }
        let avoided = self.catalog.lock().plans.balancing.drained.clone();
        let mut drained = DrainPlan::default();
        for (group, plan) in concerned {
            let Some(placement) = without(&plan.placement, &drain.from, drain, &avoided, &mut load) else {
                drained.stuck.push(group);
                continue;
            };
            // An earlier attempt may have chosen a node that is now silent or leaving. That move would keep the group on the drained node.
            let failed = failed_targets(&plan, drain);
            let mut placement = without(&placement, &failed, drain, &avoided, &mut load).unwrap_or(placement);
            // A learner whose promotion is given up stays a learner.
            let given_up = &(&failed - &drain.from) - &placement.voters;
            let learners = plan.before_move().into_iter().flat_map(|before| &before.learners);
            placement
                .learners
                .extend(learners.map(|learner| learner.node).filter(|node| given_up.contains(node)));
            if placement != plan.placement {
                drained.moves.extend(LogCommand::of::<CatalogMachine<()>>(
                    &CatalogCommand::Place { group, placement },
                    false,
                ));
            }
        }
        drained
    }

    fn explain(&self, members: &KnownMembers, silent: &BTreeSet<NodeId>) -> Vec<String> {
        let lines = super::tolerance::explain(&self.catalog, members, |node| !silent.contains(&node));
        let verdict = "If all its replicas run, each group survives the loss of any one node.";
        if lines.is_empty() { vec![verdict.to_owned()] } else { lines }
    }

    fn catch_up(&self, within: Duration) -> BoxFuture<'_, Result<(), Vec<GroupId>>> {
        let mut starting = self.starting.clone();
        Box::pin(async move {
            let is_done = |starting: &Starting| starting.as_ref().is_some_and(BTreeSet::is_empty);
            // After a timeout, the watched value still names the pending groups.
            drop(tokio::time::timeout(within, starting.wait_for(is_done)).await);
            let pending = starting.borrow().clone();
            // `None` means that the catalog itself has not caught up, so all groups of this node are pending.
            let groups = pending.map_or_else(|| self.groups_on(&[self.node].into()), Vec::from_iter);
            if groups.is_empty() { Ok(()) } else { Err(groups) }
        })
    }
}

/// The voters that the move in progress adds or promotes, and that are not among the members which may take replicas.
///
/// A voter from before the move keeps its place, even if it is silent. It may only be restarting, and the move does not wait for it.
fn failed_targets(plan: &GroupPlan, drain: &Drain) -> BTreeSet<NodeId> {
    let Some(before) = plan.before_move() else { return BTreeSet::new() };
    let is_added = |node| before.voters.iter().flatten().all(|voter| Some(*voter) != plan.replica_id(node));
    // A drain that names only a successor has no spare members, and says nothing about which ones have failed.
    let may_take = |node| drain.spare.is_empty() || drain.spare.contains(&node);
    plan.placement.voters.iter().copied().filter(|node| is_added(*node) && !may_take(*node)).collect()
}

/// A placement without the nodes `from`, and with as many voters; `None` if too few remain. `load` counts the replicas of each node.
///
/// The successor takes a role if it has none or a lesser one. Otherwise a spare member does: one that is not `drained`, and
/// preferably no learner of the group, nor one where a late disk may hide a sole copy. A learner that no member can take is left out.
fn without(
    placement: &Placement,
    from: &BTreeSet<NodeId>,
    drain: &Drain,
    drained: &BTreeSet<NodeId>,
    load: &mut BTreeMap<NodeId, usize>,
) -> Option<Placement> {
    let mut next = placement.clone();
    for old in placement.nodes().filter(|node| from.contains(node)) {
        let is_voter = next.voters.remove(&old);
        next.learners.remove(&old);
        let may_take =
            |node: &NodeId| !next.voters.contains(node) && (is_voter || !next.learners.contains(node));
        let spare = drain.spare.difference(drained).copied().filter(may_take);
        let is_at_risk = |node| next.voters.is_empty() && may_be_hidden(&drain.members, node);
        let unused = spare.clone().filter(|node| !next.learners.contains(node) && !is_at_risk(*node));
        let spare = choose_target(unused, &next.voters, &drain.zones, load)
            .or_else(|| choose_target(spare, &next.voters, &drain.zones, load));
        let Some(new) = drain.successor.filter(|node| may_take(node) && !from.contains(node)).or(spare)
        else {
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
        let zones = [(1, "a"), (7, "a")].map(|(node, zone)| (node, zone.to_owned())).into();
        let drain = Drain {
            from: [3].into(),
            successor,
            spare: spare.iter().copied().collect(),
            zones,
            ..Drain::default()
        };
        without(placement, &drain.from, &drain, &[8].into(), &mut [(4, 9), (5, 1), (6, 0)].into())
    }

    #[test]
    fn a_voter_goes_to_the_successor_then_to_the_emptiest_member_then_to_a_learner() {
        let old = Placement::voters([1, 2, 3]).with_learners([6]).preferring(3);
        let to = |node| Placement::voters([1, 2, node]).with_learners([6]).preferring(node);
        assert_eq!(without_3(&old, Some(4), &[1, 2, 4, 5, 6]), Some(to(4)));
        assert_eq!(without_3(&old, Some(2), &[1, 2, 4, 5, 6]), Some(to(5)));
        assert_eq!(without_3(&old, None, &[1, 2, 6]), Some(Placement::voters([1, 2, 6]).preferring(6)));
        assert_eq!(without_3(&old, None, &[4, 7]), Some(to(4)), "7 is empty, but in the zone of 1");
        assert_eq!(without_3(&old, None, &[1, 2, 8]), None, "8 is drained");
    }

    #[test]
    fn a_learner_moves_or_is_left_out() {
        let old = Placement::voters([1]).with_learners([2, 3]);
        assert_eq!(without_3(&old, Some(2), &[1, 2, 4]), Some(Placement::voters([1]).with_learners([2, 4])));
        assert_eq!(without_3(&old, None, &[1, 2]), Some(Placement::voters([1]).with_learners([2])));
    }
}
