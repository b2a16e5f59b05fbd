//! What the failure of some nodes means for the groups, judged by their placements.

use std::collections::BTreeSet;

use quorate_core::quorum::majority;
use serde::{Deserialize, Serialize};

use crate::api::member::NodeId;
use crate::fleet::model::catalog::locations::hosting_node;
use crate::fleet::model::catalog::{GroupPlan, Plans};
use crate::fleet::model::types::GroupId;
use crate::state::records::raft_types::KnownMembers;

/// Maximum groups that an impact names.
const NAMED_MAX: usize = 10;

/// The groups that have a replica on nodes with the same fault.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Impact {
    /// The nodes with the fault that hold a replica.
    pub nodes: BTreeSet<NodeId>,
    /// Groups whose remaining voters are no quorum. A voter remains if it responds, and does not have the fault.
    pub without_quorum: usize,
    /// Up to ten of them.
    pub without_quorum_ids: BTreeSet<GroupId>,
    /// Groups whose remaining voters are a quorum.
    pub under_replicated: usize,
    /// The remaining copies of each of those, and its copies in all. `None` if the groups differ in these numbers.
    pub copies: Option<(usize, usize)>,
    /// How many of those the fleet places itself, while a healthy member could take another replica of the group. 0 while the
    /// [balancing](crate::fleet::Balancing) is paused.
    pub replaceable: usize,
}

impl Impact {
    /// `remaining` has the members that respond and are not `faulty`, and `spare` those that can take further replicas.
    pub(super) fn of(
        faulty: &BTreeSet<NodeId>,
        remaining: &BTreeSet<NodeId>,
        spare: &BTreeSet<NodeId>,
        plans: &Plans,
        members: &KnownMembers,
    ) -> Self {
        let mut impact = Self::default();
        if faulty.is_empty() {
            return impact;
        }

        let works =
            |node: &NodeId| hosting_node(members, *node).is_some_and(|host| remaining.contains(&host));
        let mut copies = BTreeSet::new();
        for (id, plan) in &plans.groups {
            let holders = holders(plan);
            let hosts = holders.iter().filter_map(|node| hosting_node(members, *node));
            let affected = Vec::from_iter(hosts.filter(|host| faulty.contains(host)));
            if affected.is_empty() {
                continue;
            }
            impact.nodes.extend(affected);

            let voters = &holders - &plan.placement.learners;
            if voters.iter().filter(|node| works(node)).count() < majority(voters.len()) {
                impact.without_quorum += 1;
                impact.without_quorum_ids.extend((impact.without_quorum <= NAMED_MAX).then_some(*id));
                continue;
            }
            impact.under_replicated += 1;
            copies.insert((holders.iter().filter(|node| works(node)).count(), holders.len()));
            let may_move = plan.is_automatic() && !plans.balancing.is_paused;
            impact.replaceable += usize::from(may_move && !spare.is_subset(&holders));
        }
        impact.copies = copies.first().copied().filter(|_| copies.len() == 1);
        impact
    }
}

/// The nodes that hold a copy of a group. A replica that a move adds may still be empty.
fn holders(plan: &GroupPlan) -> BTreeSet<NodeId> {
    let old = plan.replica_ids.iter().filter(|replica_id| !plan.is_added(replica_id));
    old.map(|replica_id| replica_id.node).collect()
}
