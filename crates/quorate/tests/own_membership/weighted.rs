//! A membership with weights and roles, which can make false claims about its quorums.

use std::collections::{BTreeMap, BTreeSet, btree_map, btree_set};
use std::{fmt, io};

use quorate::errors::MembershipError;
use quorate::membership::{
    NodeRef, NodeRole, QuorumIntersection, QuorumSet, RaftMembership, RaftMembershipEdit,
    RaftMembershipEditOps,
};

use super::assert_unlocked;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Weighted {
    reads: Quorums,
    writes: Quorums,
    pub roles: BTreeMap<u64, NodeRole>,
    lie: Option<Lie>,
}

/// A mistake of the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Lie {
    /// The read quorums and the write quorums always intersect.
    Intersects,
    /// This membership can follow any other in one entry.
    Direct,
    /// The joint membership before this one has only the old quorums.
    JointIsOld,
    /// The joint membership before this one has only the new quorums.
    JointIsNew,
}

/// Lists of votes, each with the number that a quorum needs of it. A voter with a weight of two is listed twice.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Quorums(Vec<(usize, Vec<u64>)>);

/// Any `count` of these votes are a quorum.
pub fn any(count: usize, votes: &[u64]) -> Quorums {
    Quorums(vec![(count, votes.to_vec())])
}

pub fn majority(votes: &[u64]) -> Weighted {
    let quorums = any(votes.len() / 2 + 1, votes);
    Weighted::new(quorums.clone(), quorums)
}

impl Weighted {
    /// All voters campaign and receive the log.
    pub fn new(reads: Quorums, writes: Quorums) -> Self {
        let voters = reads.ids().chain(writes.ids());
        let roles = voters.map(|id| (id, NodeRole::Campaigner | NodeRole::ReceiveLogs)).collect();
        Self { reads, writes, roles, lie: None }
    }

    pub fn with_role(mut self, id: u64, role: NodeRole) -> Self {
        self.roles.insert(id, role);
        self
    }

    pub fn with_lie(self, lie: Lie) -> Self {
        Self { lie: Some(lie), ..self }
    }
}

impl From<BTreeMap<u64, ()>> for Weighted {
    fn from(nodes: BTreeMap<u64, ()>) -> Self {
        majority(&Vec::from_iter(nodes.into_keys()))
    }
}

impl RaftMembership for Weighted {
    type NodeId = u64;
    type Node = ();
    type Iter = btree_map::IntoKeys<u64, NodeRole>;
    type QuorumSet = Quorums;

    fn read_quorum_set(&self) -> Quorums {
        assert_unlocked();
        self.reads.clone()
    }

    fn write_quorum_set(&self) -> Quorums {
        assert_unlocked();
        self.writes.clone()
    }

    fn read_write_quorums_intersect(&self) -> Option<bool> {
        assert_unlocked();
        if self.lie == Some(Lie::Intersects) { Some(true) } else { self.reads.intersects_with(&self.writes) }
    }

    fn supports_direct_transition_to(&self, other: &Self) -> bool {
        assert_unlocked();
        let meet = |one: &Self, other: &Self| one.reads.intersects_with(&other.writes) == Some(true);
        other.lie == Some(Lie::Direct) || meet(self, other) && meet(other, self)
    }

    fn get_node(&self, id: &u64) -> Option<NodeRef<'_, ()>> {
        assert_unlocked();
        let [is_read_voter, is_write_voter] =
            [&self.reads, &self.writes].map(|set| set.ids().any(|voter| voter == *id));
        Some(NodeRef { node: &(), role: *self.roles.get(id)?, is_read_voter, is_write_voter })
    }

    fn node_ids(&self) -> Self::Iter {
        assert_unlocked();
        self.roles.clone().into_keys()
    }

    fn joint_with(&self, goal: &Self) -> Self {
        assert_unlocked();
        let both = |old: &Quorums, new: &Quorums| match goal.lie {
            Some(Lie::JointIsOld) => old.clone(),
            Some(Lie::JointIsNew) => new.clone(),
            _ => Quorums([old.0.clone(), new.0.clone()].concat()),
        };
        let mut roles = goal.roles.clone();
        for id in self.reads.ids().chain(self.writes.ids()) {
            *roles.entry(id).or_insert(NodeRole::Empty) |= self.roles[&id];
        }
        Self {
            reads: both(&self.reads, &goal.reads),
            writes: both(&self.writes, &goal.writes),
            roles,
            lie: None,
        }
    }
}

impl fmt::Display for Weighted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        assert_unlocked();
        write!(f, "reads {:?}, writes {:?}", self.reads.0, self.writes.0)
    }
}

impl QuorumSet for Quorums {
    type Id = u64;
    type Iter = btree_set::IntoIter<u64>;

    fn is_quorum<'a, I: Iterator<Item = &'a u64> + Clone>(&self, ids: I) -> bool {
        assert_unlocked();
        let agrees = |vote: &&u64| ids.clone().any(|id| id == *vote);
        self.0.iter().all(|(count, votes)| votes.iter().filter(agrees).count() >= *count)
    }

    fn ids(&self) -> Self::Iter {
        assert_unlocked();
        BTreeSet::from_iter(self.0.iter().flat_map(|(_, votes)| votes.clone())).into_iter()
    }
}

impl QuorumIntersection<Self> for Quorums {
    fn intersects_with(&self, other: &Self) -> Option<bool> {
        let ids = BTreeSet::from_iter(self.ids().chain(other.ids()));
        let of =
            |set: u32| ids.iter().enumerate().filter(move |(at, _)| set >> at & 1 == 1).map(|(_, id)| id);
        Some(!(0..1 << ids.len()).any(|set| self.is_quorum(of(set)) && other.is_quorum(of(!set))))
    }
}

#[derive(Debug)]
pub enum Edit {
    /// Replaces the membership. With `retain`, the other nodes stay as learners.
    Set(Weighted),
    AddLearner(u64),
    Fail,
}

impl From<&Weighted> for Edit {
    fn from(goal: &Weighted) -> Self {
        Self::Set(goal.clone())
    }
}

impl RaftMembershipEdit<Weighted> for Edit {
    type Error = io::Error;

    fn apply(self, now: &Weighted, retain: bool) -> Result<Weighted, MembershipError<u64, io::Error>> {
        assert_unlocked();
        let (mut goal, learners) = match self {
            Self::Set(goal) => (goal, now.node_ids().filter(|_| retain).collect()),
            Self::AddLearner(id) => (now.clone(), vec![id]),
            Self::Fail => return Err(MembershipError::UserDefined(io::Error::other("the zone is full"))),
        };
        for id in learners {
            goal.roles.entry(id).or_insert(NodeRole::ReceiveLogs);
        }
        Ok(goal)
    }
}

impl RaftMembershipEditOps<Weighted> for Edit {
    fn add_learner(id: u64, (): ()) -> Self {
        assert_unlocked();
        Self::AddLearner(id)
    }
}

impl fmt::Display for Edit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        assert_unlocked();
        write!(f, "{self:?}")
    }
}
