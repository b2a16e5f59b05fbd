//! The traits of an application's own membership, and their implementation for the default one.

use std::collections::{BTreeSet, btree_set};
use std::convert::Infallible;
use std::error::Error;
use std::fmt::{Debug, Display, Formatter};
use std::ops::{BitOr, BitOrAssign};
use std::{fmt, vec};

pub use quorum_set::{QuorumIntersection, QuorumSet};

use crate::base::{OptionalFeatures, OptionalSend, OptionalSerde, OptionalSync};
use crate::errors::{MembershipError, NodeNotFound};
use crate::membership::{ChangeMembers, Membership, StoredMembership};
use crate::types::node::{IntoNodes, Node, NodeId};
use crate::types::rule::Rule;
use crate::vote::RaftCommittedLeaderId;

/// Why a membership is invalid.
pub mod errors {
    pub use crate::errors::{MembershipError, UnprovenReadWriteIntersection, WriteVoterWithoutReceiveLogs};
}

/// The nodes of a cluster, their roles, and which of them are a quorum. [`Membership`] counts majorities; implement this trait for
/// weights, zones or grids.
///
/// A write quorum commits entries and confirms reads. A leader is elected by nodes that are both a read quorum and a write quorum.
/// Every read quorum must share a node with every write quorum. The library checks that by trying all sets of voters, so a
/// membership has at most 20 voters, those of a joint one included. Each node does this once for each membership in its log.
///
/// The answers must depend only on the value, and must be the same on all nodes and in all versions of the application. The default
/// value has no nodes.
pub trait RaftMembership:
    OptionalFeatures + Clone + Default + Eq + Debug + Display + Sized + 'static
{
    /// Id of a node.
    type NodeId: NodeId;
    /// Data of a node, such as its address.
    type Node: Node;
    /// The result of [`node_ids`](Self::node_ids).
    type Iter: Iterator<Item = Self::NodeId>;
    /// Tells which sets of voters are a quorum.
    type QuorumSet: QuorumSet<Id = Self::NodeId>
        + QuorumIntersection<Self::QuorumSet>
        + Clone
        + Debug
        + OptionalSend
        + OptionalSync
        + OptionalSerde
        + 'static;

    /// The quorums by which a candidate finds all committed entries.
    fn read_quorum_set(&self) -> Self::QuorumSet;

    /// The quorums that commit an entry.
    fn write_quorum_set(&self) -> Self::QuorumSet;

    /// Whether every read quorum shares a node with every write quorum; `None` if that is unknown. A leader proposes the
    /// membership only after `Some(true)`.
    fn read_write_quorums_intersect(&self) -> Option<bool> {
        self.read_quorum_set().intersects_with(&self.write_quorum_set())
    }

    /// Whether `other` may follow in one entry: the read quorums of each share a node with the write quorums of the other.
    ///
    /// Return true at least for equal quorums, and from `a.joint_with(b)` to `b`. The leader refuses a change if the claim is wrong.
    fn supports_direct_transition_to(&self, other: &Self) -> bool;

    /// The data and the role of a node.
    fn get_node(&self, id: &Self::NodeId) -> Option<NodeRef<'_, Self::Node>>;

    /// The ids of all nodes, each once.
    fn node_ids(&self) -> Self::Iter;

    /// The membership between this one and `goal`, in which a quorum is a quorum of both.
    ///
    /// It has the nodes of `goal`, with their new data, and the old voters, which also keep their old roles.
    fn joint_with(&self, goal: &Self) -> Self;
}

/// A change of a membership of the type `M`.
pub trait RaftMembershipEdit<M: RaftMembership>: Debug + Display + OptionalSend + Sized + 'static {
    /// The application's reason to refuse a change.
    type Error: Error + 'static;

    /// Returns the goal of the change, which is not joint. Without `retain`, former voters that would only be learners leave it.
    fn apply(self, now: &M, retain: bool) -> Result<M, MembershipError<M::NodeId, Self::Error>>;
}

/// The change behind [`Raft::add_learner`](crate::Raft::add_learner).
pub trait RaftMembershipEditOps<M: RaftMembership>: RaftMembershipEdit<M> {
    /// Adds a node that only receives the log. A known node stays as it is.
    fn add_learner(id: M::NodeId, node: M::Node) -> Self;
}

/// A node of a membership.
#[derive(Debug, PartialEq, Eq)]
pub struct NodeRef<'s, N: Node> {
    /// The data of the node.
    pub node: &'s N,
    /// What the node does besides voting.
    pub role: NodeRole,
    /// Whether the node counts in read quorums.
    pub is_read_voter: bool,
    /// Whether the node counts in write quorums.
    pub is_write_voter: bool,
}

impl<N: Node> NodeRef<'_, N> {
    /// Whether the node receives the log, and neither votes nor campaigns.
    pub fn is_learner(&self) -> bool {
        let is_active = self.is_read_voter || self.is_write_voter || self.role.contains(NodeRole::Campaigner);
        self.role.contains(NodeRole::ReceiveLogs) && !is_active
    }
}

/// What a node does besides voting. Combine roles with `|`.
#[derive(Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct NodeRole(u8);

#[expect(non_upper_case_globals, reason = "the names in openraft")]
impl NodeRole {
    /// No role.
    pub const Empty: Self = Self(0);
    /// The node starts elections.
    pub const Campaigner: Self = Self(1);
    /// The leader sends its entries and snapshots to the node.
    pub const ReceiveLogs: Self = Self(2);

    /// Whether all roles of `other` are among these.
    pub const fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

impl BitOr for NodeRole {
    type Output = NodeRole;

    fn bitor(self, other: Self) -> Self::Output {
        Self(self.0 | other.0)
    }
}

impl BitOrAssign for NodeRole {
    fn bitor_assign(&mut self, other: Self) {
        *self = *self | other;
    }
}

impl Debug for NodeRole {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let unknown = self.0 & !(Self::Campaigner | Self::ReceiveLogs).0;
        let unknown_name = format!("{unknown:#x}");
        let names = [
            (*self == Self::Empty).then_some("Empty"),
            self.contains(Self::Campaigner).then_some("Campaigner"),
            self.contains(Self::ReceiveLogs).then_some("ReceiveLogs"),
            (unknown != 0).then_some(&unknown_name),
        ];
        write!(f, "NodeRole({})", Vec::from_iter(names.into_iter().flatten()).join(" | "))
    }
}

/// The voters of both quorum sets.
pub(super) fn voters_of<M: RaftMembership>(membership: &M) -> BTreeSet<M::NodeId> {
    membership.read_quorum_set().ids().chain(membership.write_quorum_set().ids()).collect()
}

impl<NID: NodeId, N: Node> Membership<NID, N> {
    /// A membership with these voter configurations and nodes. Nodes in no configuration are learners.
    ///
    /// Errors if a voter is not among the nodes.
    pub fn new<T>(config: Vec<BTreeSet<NID>>, nodes: T) -> Result<Self, NodeNotFound<NID>>
    where
        T: IntoNodes<NID, N>,
    {
        let membership = Self::from_parts(config, nodes.into_nodes());
        membership.ensure_voters_are_nodes()?;
        Ok(membership)
    }

    /// The learners, ordered by id.
    #[deprecated(note = "use `non_write_voter_ids`")]
    pub fn learner_ids(&self) -> impl Iterator<Item = NID> + '_ {
        self.non_write_voter_ids()
    }
}

impl<NID: NodeId, N: Node> RaftMembership for Membership<NID, N> {
    type NodeId = NID;
    type Node = N;
    type Iter = vec::IntoIter<NID>;
    type QuorumSet = Vec<BTreeSet<NID>>;

    fn read_quorum_set(&self) -> Self::QuorumSet {
        self.configs.clone()
    }

    fn write_quorum_set(&self) -> Self::QuorumSet {
        self.configs.clone()
    }

    fn supports_direct_transition_to(&self, other: &Self) -> bool {
        let uniform = |rule| quorate_core::Membership::with_rules([rule], []);
        // An empty set of voters has no quorum that could miss another. The check of validity refuses it.
        self.configs.iter().chain(&other.configs).any(BTreeSet::is_empty)
            || self
                .rules()
                .map(uniform)
                .any(|ours| other.rules().any(|theirs| ours.may_be_followed_by(&uniform(theirs))))
    }

    fn get_node(&self, id: &Self::NodeId) -> Option<NodeRef<'_, Self::Node>> {
        let votes = self.is_voter(id);
        let role = NodeRole::ReceiveLogs | if votes { NodeRole::Campaigner } else { NodeRole::Empty };
        Some(NodeRef { node: self.nodes.get(id)?, role, is_read_voter: votes, is_write_voter: votes })
    }

    fn node_ids(&self) -> Self::Iter {
        Vec::from_iter(self.nodes.keys().cloned()).into_iter()
    }

    fn joint_with(&self, goal: &Self) -> Self {
        self.joint(self.rules(), goal)
    }
}

impl<NID: NodeId, N: Node> RaftMembershipEdit<Membership<NID, N>> for ChangeMembers<NID, N> {
    type Error = Infallible;

    fn apply(
        self,
        now: &Membership<NID, N>,
        retain: bool,
    ) -> Result<Membership<NID, N>, MembershipError<NID, Self::Error>> {
        let keeps_voters = !edits_voters(&self);
        let (voters, nodes) = self.applied_to(now);
        if keeps_voters {
            // A joint membership stays joint.
            return Ok(Membership::from_rules(now.rules(), nodes));
        }
        Ok(now.goal(Rule::Majority(voters), nodes, retain))
    }
}

fn edits_voters<NID: NodeId, N: Node>(edit: &ChangeMembers<NID, N>) -> bool {
    use ChangeMembers::{AddNodes, Batch, RemoveNodes, ReplaceAllNodes, SetNodes};
    match edit {
        AddNodes(_) | SetNodes(_) | RemoveNodes(_) | ReplaceAllNodes(_) => false,
        Batch(edits) => edits.iter().any(edits_voters),
        _ => true,
    }
}

impl<NID: NodeId, N: Node> RaftMembershipEditOps<Membership<NID, N>> for ChangeMembers<NID, N> {
    fn add_learner(id: NID, node: N) -> Self {
        Self::AddNodes([(id, node)].into())
    }
}

impl<NID: NodeId, N: Node> QuorumSet for Membership<NID, N> {
    type Id = NID;
    type Iter = btree_set::IntoIter<NID>;

    fn is_quorum<'a, I: Iterator<Item = &'a NID> + Clone>(&self, ids: I) -> bool {
        self.configs.is_quorum(ids)
    }

    fn ids(&self) -> Self::Iter {
        BTreeSet::from_iter(self.voter_ids()).into_iter()
    }
}

impl<CLID: RaftCommittedLeaderId, NID: NodeId, N: Node> QuorumSet
    for StoredMembership<CLID, Membership<NID, N>>
{
    type Id = NID;
    type Iter = btree_set::IntoIter<NID>;

    fn is_quorum<'a, I: Iterator<Item = &'a NID> + Clone>(&self, ids: I) -> bool {
        self.membership().is_quorum(ids)
    }

    fn ids(&self) -> Self::Iter {
        self.membership().ids()
    }
}

impl<CLID: RaftCommittedLeaderId, Mem: RaftMembership> StoredMembership<CLID, Mem> {
    /// The voters of the read quorums and the write quorums, without duplicates, ordered by id.
    pub fn voter_ids(&self) -> impl Iterator<Item = Mem::NodeId> {
        voters_of(self.membership()).into_iter()
    }

    /// The data of a node.
    pub fn get_node(&self, node_id: &Mem::NodeId) -> Option<&Mem::Node> {
        self.membership().get_node(node_id).map(|member| member.node)
    }
}
