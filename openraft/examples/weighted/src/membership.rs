//! A membership in which each voter has a weight.

use std::collections::{BTreeMap, BTreeSet, btree_set};
use std::convert::Infallible;
use std::fmt::{self, Debug, Display, Formatter};

use openraft::BasicNode;
use openraft::errors::MembershipError;
use openraft::membership::{
    NodeRef, NodeRole, QuorumIntersection, QuorumSet, RaftMembership, RaftMembershipEdit,
    RaftMembershipEditOps,
};
use serde::{Deserialize, Serialize};

/// The weight of each voter.
pub(crate) type Weights = BTreeMap<u64, u32>;

/// A quorum has more than half of the weight in each table. During a change, the old table precedes the new one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Quorums(Vec<Weights>);

impl Quorums {
    fn has_voter(&self, id: &u64) -> bool {
        self.0.iter().any(|weights| weights.contains_key(id))
    }
}

impl QuorumSet for Quorums {
    type Id = u64;
    type Iter = btree_set::IntoIter<u64>;

    fn is_quorum<'a, I: Iterator<Item = &'a u64> + Clone>(&self, ids: I) -> bool {
        let ids = BTreeSet::from_iter(ids);
        let has_most_of = |weights: &Weights| {
            let present: u64 = ids.iter().filter_map(|id| weights.get(id)).copied().map(u64::from).sum();
            2 * present > weights.values().copied().map(u64::from).sum()
        };
        !self.0.is_empty() && self.0.iter().all(has_most_of)
    }

    fn ids(&self) -> Self::Iter {
        BTreeSet::from_iter(self.0.iter().flat_map(Weights::keys).copied()).into_iter()
    }
}

impl QuorumIntersection<Self> for Quorums {
    /// Two sets with more than half of the same weights share a voter. For other weights, this type does not know.
    fn intersects_with(&self, other: &Self) -> Option<bool> {
        self.0.iter().any(|weights| other.0.contains(weights)).then_some(true)
    }
}

/// The nodes of the cluster. Those without a weight are learners.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Weighted {
    quorums: Quorums,
    nodes: BTreeMap<u64, BasicNode>,
}

impl Weighted {
    pub(crate) fn new(weights: Weights, nodes: BTreeMap<u64, BasicNode>) -> Self {
        Self { quorums: Quorums(vec![weights]), nodes }
    }
}

impl RaftMembership for Weighted {
    type NodeId = u64;
    type Node = BasicNode;
    type Iter = btree_set::IntoIter<u64>;
    type QuorumSet = Quorums;

    fn read_quorum_set(&self) -> Quorums {
        self.quorums.clone()
    }

    fn write_quorum_set(&self) -> Quorums {
        self.quorums.clone()
    }

    fn supports_direct_transition_to(&self, other: &Self) -> bool {
        self.quorums.intersects_with(&other.quorums) == Some(true)
    }

    fn get_node(&self, id: &u64) -> Option<NodeRef<'_, BasicNode>> {
        let votes = self.quorums.has_voter(id);
        let role = NodeRole::ReceiveLogs | if votes { NodeRole::Campaigner } else { NodeRole::Empty };
        Some(NodeRef { node: self.nodes.get(id)?, role, is_read_voter: votes, is_write_voter: votes })
    }

    fn node_ids(&self) -> Self::Iter {
        BTreeSet::from_iter(self.nodes.keys().copied()).into_iter()
    }

    fn joint_with(&self, goal: &Self) -> Self {
        let mut joint = self.clone();
        joint.nodes.retain(|id, _| self.quorums.has_voter(id));
        joint.nodes.extend(goal.nodes.clone());
        joint.quorums.0.extend(goal.quorums.0.clone());
        joint
    }
}

impl Display for Weighted {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "weights {:?}", self.quorums.0)
    }
}

/// A change of the membership.
#[derive(Debug)]
pub(crate) enum Edit {
    AddLearner(u64, BasicNode),
    /// Replaces all weights. The library refuses a voter that is no node, and weights without a quorum.
    SetWeights(Weights),
}

impl RaftMembershipEdit<Weighted> for Edit {
    type Error = Infallible;

    fn apply(self, now: &Weighted, retain: bool) -> Result<Weighted, MembershipError<u64, Infallible>> {
        let mut nodes = now.nodes.clone();
        let weights = match self {
            Self::SetWeights(weights) => weights,
            Self::AddLearner(id, node) => {
                nodes.entry(id).or_insert(node);
                now.quorums.0.last().cloned().unwrap_or_default()
            }
        };
        nodes.retain(|id, _| retain || weights.contains_key(id) || !now.quorums.has_voter(id));
        Ok(Weighted::new(weights, nodes))
    }
}

impl RaftMembershipEditOps<Weighted> for Edit {
    fn add_learner(id: u64, node: BasicNode) -> Self {
        Self::AddLearner(id, node)
    }
}

impl Display for Edit {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        Debug::fmt(self, f)
    }
}
