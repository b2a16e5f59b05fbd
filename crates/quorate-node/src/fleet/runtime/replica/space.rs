//! Admission of commands on leaders and followers while disks or the memory are full.
//!
//! The ways out of a full disk are entries: commands that free space, changes of the members, and the removal of the group. They cannot be
//! committed behind a command that the followers refuse. So a leader accepts other commands only while it and, as far as it knows, a
//! quorum have space. A full follower stores those that were accepted earlier only if they block the log and fit into its disk's reserve.

use std::ops::Range;

use quorate_core::log::next_index;
use quorate_core::quorum::Quorum;
use quorate_host::HostDirectory;
use quorate_log::shared::SharedLog;

use super::leading::Leading;
use super::snapshot_building::Snapshots;
use super::{Core, is_recent};
use crate::api::error::NotAccepted;
use crate::api::member::NodeId;
use crate::fleet::model::entry::{GroupProposal, LogId, ReplicaId};
use crate::fleet::model::wire::CallOutcome;
use crate::fleet::runtime::context::DriverContext;
use crate::fleet::runtime::links::NodeHealth;
use crate::fleet::store::replica_state::ReplicaState;
use crate::state::checks::audit::Audited as _;
use crate::state::records::quorums::lacks_space;

/// Tells which members of a group have space, as far as one replica knows. It changes nothing in that replica.
pub(super) struct GroupSpace<'a> {
    core: &'a Core,
    machine: &'a ReplicaState,
    snapshots: &'a Snapshots,
    leading: &'a Leading,
}

impl<'a> GroupSpace<'a> {
    pub(super) fn new(
        core: &'a Core,
        machine: &'a ReplicaState,
        snapshots: &'a Snapshots,
        leading: &'a Leading,
    ) -> Self {
        Self { core, machine, snapshots, leading }
    }

    /// Why the memory of a voter has no room for a proposal. See [`memory`](crate::storage::memory).
    pub(super) fn memory_refusal(&self, context: &DriverContext, proposal: &[u8]) -> Option<CallOutcome> {
        let links = &context.links;
        let is_full = links.own_memory_is_full || self.has_voter_with(context, |it| it.lacks_memory);
        if !is_full && !GroupProposal::may_use_extras(proposal) {
            return None;
        }
        let command = GroupProposal::decode(proposal).ok()?.command;
        if is_full && self.machine.application().grows_memory(&command) {
            return Some(CallOutcome::NoSpace);
        }

        command.keyed()?;
        let may_grow = !links.own_keys_are_full && !self.has_voter_with(context, |it| it.are_keys_full);
        let node_bytes_max = context.main.space.memory.keys.bytes_max();
        match self.machine.check_key_room(&command, node_bytes_max, may_grow) {
            Ok(()) => None,
            Err(NotAccepted::KeysFull { retry_after }) => Some(CallOutcome::KeysFull { retry_after }),
            Err(_) => Some(CallOutcome::TooManyKeyBytes),
        }
    }

    /// Whether the node of another voter has reported something.
    fn has_voter_with(&self, context: &DriverContext, has: fn(NodeHealth) -> bool) -> bool {
        let membership = &self.core.effective_membership().membership;
        let mut replicas = self.leading.peer_ids();
        replicas.any(|id| has(context.links.health(id.node)) && membership.is_voter(&id))
    }

    /// A node whose lack of space harms this group.
    pub(super) fn node_without_space(&self, context: &DriverContext) -> Option<NodeId> {
        // A full leader that the others can do without tries to give way at the next command.
        if self.snapshots.lacks_space() || !self.has_space(context) && self.needs_full_voter(context) {
            return Some(context.setup.node);
        }
        if let Some(peer) = self.leading.peer_without_space() {
            return Some(peer.node);
        }

        let mut nodes = self.leading.peer_ids().map(|peer| peer.node);
        let full = nodes.find(|node| context.links.health(*node).is_full)?;
        self.quorum_lacks_space(context).then_some(full)
    }

    /// Whether a leader has entries that it cannot commit without a follower that has refused entries for lack of space.
    pub(super) fn is_blocked_by_space(&self, context: &DriverContext) -> bool {
        self.leading.peer_without_space().is_some()
            && self.core.committed() < self.core.log().last()
            && self.quorum_lacks_space(context)
    }

    /// The log of a group whose snapshot does not fit is never purged. If it grew, it would fill the disk for all groups.
    pub(super) fn has_space(&self, context: &DriverContext) -> bool {
        !self.snapshots.lacks_space() && !self.machine.lacks_space() && context.setup.log.has_space()
    }

    /// Whether the voters that have responded recently can commit only with a full one.
    pub(super) fn quorum_lacks_space(&self, context: &DriverContext) -> bool {
        self.has_full_peer(context) && self.needs_full_voter(context)
    }

    fn needs_full_voter(&self, context: &DriverContext) -> bool {
        let membership = &self.core.effective_membership().membership;
        self.core.leading().is_some()
            && lacks_space(membership, |voter| self.voter_has_space(context, *voter))
    }

    pub(super) fn has_full_peer(&self, context: &DriverContext) -> bool {
        self.leading.peer_ids().any(|peer| self.is_full(context, peer))
    }

    /// A follower is full if its node has reported that, or if it has refused entries of this group for lack of space, and has stored
    /// none since.
    pub(super) fn is_full(&self, context: &DriverContext, follower: ReplicaId) -> bool {
        context.links.health(follower.node).is_full || self.leading.lacks_space(follower)
    }

    /// On a leader: whether a voter has space. `None` if it has not responded recently, or stores nothing.
    pub(super) fn voter_has_space(&self, context: &DriverContext, voter: ReplicaId) -> Option<bool> {
        if voter == *self.core.id() {
            return Some(self.has_space(context));
        }
        let (_, progress) = self.core.leading()?.peers().find(|(peer, _)| **peer == voter)?;
        if !is_recent(self.core, context.now, progress.acked_time()) {
            return None;
        }
        if self.is_full(context, voter) {
            return Some(false);
        }
        // A voter whose log hangs still responds to heartbeats.
        (!context.links.health(voter.node).log_hangs).then_some(true)
    }

    /// A voter that does not respond although its node is reachable would not respond to another leader either.
    pub(super) fn may_have_space(&self, context: &DriverContext, voter: ReplicaId) -> bool {
        self.voter_has_space(context, voter).unwrap_or_else(|| context.links.is_unreachable(voter.node))
    }

    /// On a leader: whether the voter `asked` has working links to a quorum with space that includes itself and `member`. If that needs a
    /// question to its node, it is false until the response has arrived.
    pub(super) fn forms_quorum_with_space(
        &self,
        context: &DriverContext,
        asked: ReplicaId,
        member: ReplicaId,
    ) -> bool {
        let membership = &self.core.effective_membership().membership;
        let is_pair =
            |voter: &ReplicaId| *voter == asked || voter == self.core.id() && self.has_space(context);
        if asked == member && membership.is_quorum(Quorum::Election, is_pair) {
            return true;
        }

        let node_of = |voter: &ReplicaId| context.links.hosting_node(voter.node);
        let nodes = membership.voters().iter().map(node_of).collect();
        let linked = context.main.link_probes.poll_linked_with_space(node_of(&asked), &nodes);
        let counts =
            |voter: &ReplicaId| linked.contains(&node_of(voter)) && self.may_have_space(context, *voter);
        counts(&asked) && counts(&member) && membership.is_quorum(Quorum::Election, counts)
    }
}

/// The claim of a follower without space to the reserve of its disk.
#[derive(Default)]
pub(super) struct ReserveClaim {
    /// The end of the leader's committed entries when this replica last refused entries. If uncommitted entries come again and the
    /// leader has committed no more, it needs this replica.
    refused_at: Option<u64>,
}

impl ReserveClaim {
    /// Whether a follower stores commands that free no space. They take `bytes` bytes, and have these indexes.
    ///
    /// Without space, it first refuses them. If the leader sends them again with the same commit index, the other followers are no
    /// quorum, and the commands block the log. Only then do they get the reserve of the disk, which all groups share.
    pub(super) fn has_space_for(
        &mut self,
        core: &Core,
        log: &SharedLog<HostDirectory>,
        has_space: bool,
        bytes: u64,
        indexes: Range<u64>,
        commit: Option<&LogId>,
    ) -> bool {
        if has_space {
            self.refused_at = None;
            return true;
        }
        if indexes.start > core.log().next_index() {
            // They follow entries that were refused.
            return false;
        }

        let committed = next_index(commit);
        let refused_before = self.refused_at.replace(committed);
        let is_blocking = refused_before == Some(committed) && indexes.end > committed;
        is_blocking && log.has_reserve_for(bytes)
    }
}
