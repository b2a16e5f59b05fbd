//! The application's own membership: each voter weighs as much as its id, and read quorums differ from write quorums.

use std::collections::{BTreeMap, BTreeSet, btree_set};
use std::convert::Infallible;
use std::fmt::{self, Display, Formatter};
use std::ops::Deref;

use serde::{Deserialize, Serialize};

use super::openraft::errors::MembershipError;
use super::openraft::membership::{
    NodeRef, QuorumIntersection, QuorumSet, RaftMembership, RaftMembershipEdit, RaftMembershipEditOps,
};
use super::openraft::{BasicNode, ChangeMembers, Membership};

type Members = Membership<u64, BasicNode>;

/// Keeps its nodes and sets of voters in the default type, and replaces the quorums.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Weighted(Members);

/// Sets of voters, each with the weight that a quorum needs in it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Thresholds(Vec<(BTreeSet<u64>, u64)>);

impl Weighted {
    fn thresholds(&self, of_total: fn(u64) -> u64) -> Thresholds {
        Thresholds(
            self.get_joint_config()
                .iter()
                .map(|voters| (voters.clone(), of_total(voters.iter().sum())))
                .collect(),
        )
    }
}

/// So some memberships have disjoint write quorums, and others have disjoint read quorums.
fn write_threshold(total: u64) -> u64 {
    if total.is_multiple_of(2) { total / 3 + 1 } else { total * 2 / 3 + 1 }
}

impl RaftMembership for Weighted {
    type NodeId = u64;
    type Node = BasicNode;
    type Iter = <Members as RaftMembership>::Iter;
    type QuorumSet = Thresholds;

    fn read_quorum_set(&self) -> Thresholds {
        self.thresholds(|total| total + 1 - write_threshold(total))
    }

    fn write_quorum_set(&self) -> Thresholds {
        self.thresholds(write_threshold)
    }

    fn supports_direct_transition_to(&self, other: &Self) -> bool {
        self.get_joint_config().iter().any(|voters| other.get_joint_config().contains(voters))
    }

    fn get_node(&self, id: &u64) -> Option<NodeRef<'_, BasicNode>> {
        RaftMembership::get_node(&self.0, id)
    }

    fn node_ids(&self) -> Self::Iter {
        RaftMembership::node_ids(&self.0)
    }

    fn joint_with(&self, goal: &Self) -> Self {
        Self(self.0.joint_with(&goal.0))
    }
}

impl QuorumSet for Thresholds {
    type Id = u64;
    type Iter = btree_set::IntoIter<u64>;

    fn is_quorum<'a, I: Iterator<Item = &'a u64> + Clone>(&self, ids: I) -> bool {
        let ids = ids.copied().collect();
        self.0.iter().all(|(voters, threshold)| voters.intersection(&ids).sum::<u64>() >= *threshold)
    }

    fn ids(&self) -> Self::Iter {
        BTreeSet::from_iter(self.0.iter().flat_map(|(voters, _)| voters).copied()).into_iter()
    }
}

impl QuorumIntersection<Self> for Thresholds {
    fn intersects_with(&self, other: &Self) -> Option<bool> {
        let mut pairs = self.0.iter().zip(&other.0);
        pairs
            .any(|((voters, own), (others, theirs))| {
                voters == others && own + theirs > voters.iter().sum::<u64>()
            })
            .then_some(true)
    }
}

impl RaftMembershipEdit<Weighted> for ChangeMembers<u64, BasicNode> {
    type Error = Infallible;

    fn apply(self, now: &Weighted, retain: bool) -> Result<Weighted, MembershipError<u64, Infallible>> {
        RaftMembershipEdit::apply(self, &now.0, retain).map(Weighted)
    }
}

impl RaftMembershipEditOps<Weighted> for ChangeMembers<u64, BasicNode> {
    fn add_learner(id: u64, node: BasicNode) -> Self {
        Self::AddNodes([(id, node)].into())
    }
}

impl From<BTreeMap<u64, BasicNode>> for Weighted {
    fn from(voters: BTreeMap<u64, BasicNode>) -> Self {
        Self(voters.into())
    }
}

impl Deref for Weighted {
    type Target = Members;

    fn deref(&self) -> &Members {
        &self.0
    }
}

impl Display for Weighted {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "weighted {}", self.0)
    }
}
