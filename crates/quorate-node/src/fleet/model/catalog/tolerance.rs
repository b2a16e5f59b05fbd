//! Explains which failures of nodes the groups of a catalog survive.

use std::collections::BTreeSet;

use quorate_core::quorum;

use super::locations::hosting_node;
use super::{Catalog, GroupPlan};
use crate::api::error::{GROUPS_NAMED_MAX, Groups};
use crate::api::member::NodeId;
use crate::fleet::model::types::GroupId;
use crate::state::records::raft_types::KnownMembers;

/// How close a group is to the loss of its quorum, judged by its placement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Tolerance {
    NoQuorum,
    /// The failure of one node can end its quorum.
    NoSpareVoter,
    /// The catalog does not know which voters count at present.
    Moving,
    AnyOneNode,
}

/// Names the groups that may not survive the loss of one node. Empty if there are none.
pub(crate) fn explain(
    catalog: &Catalog,
    members: &KnownMembers,
    responds: impl Fn(NodeId) -> bool,
) -> Vec<String> {
    let running_on = |node| hosting_node(members, node).filter(|host| responds(*host));
    // The driver needs the catalog in each round, so the lock is held only for the copy.
    let plans = catalog.lock().plans.groups.clone();
    let judged: Vec<_> = plans.iter().map(|(id, plan)| (*id, tolerance(plan, running_on))).collect();
    let line = |kind, before: &str, after: &str| {
        let found = judged.iter().filter(|(_, tolerance)| *tolerance == kind);
        let named: Vec<GroupId> = found.clone().take(GROUPS_NAMED_MAX).map(|(id, _)| *id).collect();
        (!named.is_empty()).then(|| format!("{before} {}{after}.", Groups(found.count() as u64, &named)))
    };
    let lines = [
        line(
            Tolerance::NoQuorum,
            "Too few voters are left for",
            ": start their nodes, or recover the groups",
        ),
        line(
            Tolerance::NoSpareVoter,
            "The loss of one node can stop",
            ": give each at least three voters that respond",
        ),
        line(Tolerance::Moving, "A move is in progress for", ": until it ends, the old voters count too"),
    ];
    lines.into_iter().flatten().collect()
}

/// `running_on` returns the responding member that has the data directory of a node.
fn tolerance(plan: &GroupPlan, running_on: impl Fn(NodeId) -> Option<NodeId>) -> Tolerance {
    if plan.is_moving {
        return Tolerance::Moving;
    }
    let voters = &plan.placement.voters;
    let hosts: Vec<_> = voters.iter().filter_map(|node| running_on(*node)).collect();
    // A member that came back under a new id may run two voters of a group. They fail together.
    let distinct = hosts.iter().collect::<BTreeSet<_>>().len();
    match quorum::majority(voters.len()) {
        majority if hosts.len() < majority => Tolerance::NoQuorum,
        majority if distinct <= majority => Tolerance::NoSpareVoter,
        _ => Tolerance::AnyOneNode,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::model::types::Placement;

    #[test]
    fn a_group_needs_a_majority_and_one_more_voter() {
        let judge = |voters: u64, running: u64| {
            let plan = GroupPlan::new(1, Placement::voters(1..=voters).with_learners([0]), None);
            tolerance(&plan, |node| (node <= running).then_some(node))
        };
        for (voters, running) in [(1, 0), (2, 1), (3, 1), (4, 2)] {
            assert_eq!(judge(voters, running), Tolerance::NoQuorum, "{running} of {voters}");
        }
        for (voters, running) in [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3)] {
            assert_eq!(judge(voters, running), Tolerance::NoSpareVoter, "{running} of {voters}");
        }
        assert_eq!([judge(3, 3), judge(4, 4), judge(5, 4)], [Tolerance::AnyOneNode; 3]);
        let three = Placement::voters([1, 2, 3]);
        let shared_host = tolerance(&GroupPlan::new(1, three.clone(), None), |node| Some(node.min(2)));
        assert_eq!(shared_host, Tolerance::NoSpareVoter);
        assert_eq!(tolerance(&GroupPlan::new(1, three, Some(1)), Some), Tolerance::Moving);
    }
}
