//! The traits of an application's own type of membership.

use std::error::Error;
use std::fmt;
use std::fmt::{Debug, Display, Formatter};
use std::ops::{BitOr, BitOrAssign};

use quorum_set::{QuorumIntersection, QuorumSet};

use crate::base::{OptionalFeatures, OptionalSend, OptionalSerde, OptionalSync};
use crate::errors::MembershipError;
use crate::types::node::{Node, NodeId};

/// The nodes of a cluster, their roles, and which of them are a quorum. [`Membership`](crate::Membership) counts majorities, or follows
/// [rules](crate::rule) for weights and zones. Implement this trait for other quorums, such as grids, or for other roles.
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
