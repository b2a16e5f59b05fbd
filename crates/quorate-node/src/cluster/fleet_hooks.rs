//! The interface through which membership changes, proposals and readiness consult a [fleet](crate::fleet).
//!
//! In a fleet, the state of the main group is the catalog. The fleet is a higher layer, so it implements [`Placements`], and registers
//! that after its start.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate::rt::nonpoison::Mutex;
use tokio::time::Instant;

use crate::api::member::NodeId;
use crate::state::application::command::LogCommand;
use crate::state::records::raft_types::{KnownMembers, StoredMembership};

/// A node's part in a fleet.
#[derive(Default)]
pub(crate) struct FleetRole {
    /// Whether the node belongs to a fleet. Its placements are set a moment after its start.
    has_groups: bool,
    placements: OnceLock<Box<dyn Placements>>,
    /// On a leader: the members that are being drained, and until when that holds without another request to remove them.
    draining: Mutex<BTreeMap<NodeId, Instant>>,
    totals: Mutex<GroupTotals>,
}

/// The replicas of a node, as of their last status. All is zero outside a fleet.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct GroupTotals {
    pub(crate) data_bytes: u64,
    /// The node that lacks the most entries of a group that this node leads, and their number.
    pub(crate) lag: Option<(NodeId, u64)>,
}

impl FleetRole {
    pub(crate) fn new(has_groups: bool) -> Self {
        Self { has_groups, ..Self::default() }
    }

    pub(crate) fn has_groups(&self) -> bool {
        self.has_groups
    }

    pub(crate) fn placements(&self) -> Option<&dyn Placements> {
        self.placements.get().map(Box::as_ref)
    }

    pub(crate) fn set_placements(&self, placements: Box<dyn Placements>) {
        self.placements.get_or_init(|| placements);
    }

    pub(crate) fn totals(&self) -> GroupTotals {
        *self.totals.lock()
    }

    pub(crate) fn set_totals(&self, totals: GroupTotals) {
        *self.totals.lock() = totals;
    }

    /// Keeps new replicas away from these members for a time.
    pub(crate) fn mark_draining(&self, nodes: &BTreeSet<NodeId>, time: Duration) {
        let (mut draining, now) = (self.draining.lock(), Instant::now());
        draining.extend(nodes.iter().map(|node| (*node, now + time)));
        draining.retain(|_, until| *until > now);
    }

    pub(crate) fn is_draining(&self, node: NodeId) -> bool {
        self.draining.lock().get(&node).is_some_and(|until| Instant::now() < *until)
    }
}

/// The placements of a fleet's groups, as this node's copy of the catalog has them. Groups are named by their ids, in ascending order.
pub(crate) trait Placements: Send + Sync {
    /// The nodes that any group is placed on. They need not be members.
    fn nodes(&self) -> BTreeSet<NodeId>;

    /// The number of moves whose end this node has applied. It begins again when the node installs a snapshot.
    fn moves_ended(&self) -> u64;

    /// The groups that may still count on a replica on one of these nodes.
    fn groups_on(&self, nodes: &BTreeSet<NodeId>) -> Vec<u64>;

    /// The nodes on which a command for the catalog places a group.
    fn targets_of(&self, command: &LogCommand) -> Vec<NodeId>;

    /// Why a command for the catalog would delete a replica that its caller has not seen. `newest` is the last membership in the log.
    fn objection(
        &self,
        command: &LogCommand,
        applied: &KnownMembers,
        newest: &StoredMembership,
    ) -> Option<String>;

    /// A command that changes nothing. Once it is applied, so are all commands that the leader accepted before.
    fn barrier(&self) -> Option<LogCommand>;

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
    /// The members that have a zone.
    pub(crate) zones: BTreeMap<NodeId, String>,
    pub(crate) members: Arc<KnownMembers>,
}

/// How a [`Drain`] changes the catalog.
#[derive(Debug, Default)]
pub(crate) struct DrainPlan {
    /// One command for each group that can move.
    pub(crate) moves: Vec<LogCommand>,
    /// The groups with a voter that no member can take.
    pub(crate) stuck: Vec<u64>,
}
