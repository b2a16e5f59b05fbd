//! What a node must know of the groups of a [fleet](crate::fleet), whose catalog is its state.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::state::command::Command;
use crate::state::raft_types::KnownMembers;
use crate::types::member::NodeId;

/// The placements of a fleet's groups, as this node's copy of the catalog has them. Groups are named by their ids, in ascending order.
pub(crate) trait Placements: Send + Sync {
    /// The nodes that any group is placed on. They need not be members.
    fn nodes(&self) -> BTreeSet<NodeId>;

    /// The groups that may still count on a replica on one of these nodes.
    fn groups_on(&self, nodes: &BTreeSet<NodeId>) -> Vec<u64>;

    /// Plans to move all replicas off some nodes.
    fn drain(&self, drain: &Drain) -> DrainPlan;

    /// Says in sentences whether the groups survive the loss of one more node. `silent` members count as lost.
    fn explain(&self, members: &KnownMembers, silent: &BTreeSet<NodeId>) -> Vec<String>;

    /// Waits until the replicas of this node have loaded and caught up. Returns the groups that have not done so `within` that time.
    fn catch_up(&self, within: Duration) -> BoxFuture<'_, Result<(), Vec<u64>>>;
}

/// Nodes whose replicas must move, and where they may go.
#[derive(Debug, Default)]
pub(crate) struct Drain {
    pub(crate) from: BTreeSet<NodeId>,
    /// The first choice for each replica.
    pub(crate) successor: Option<NodeId>,
    /// The members that may take the other replicas.
    pub(crate) spare: BTreeSet<NodeId>,
}

/// How a [`Drain`] changes the catalog.
#[derive(Debug, Default)]
pub(crate) struct DrainPlan {
    /// One command for each group that can move.
    pub(crate) moves: Vec<Command>,
    /// The groups with a voter that no member can take.
    pub(crate) stuck: Vec<u64>,
}
