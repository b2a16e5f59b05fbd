//! Admission of commands on leaders and followers while disks or the memory are full.
//!
//! The ways out of a full disk are entries: commands that free space, changes of the members, and the removal of the group. They cannot be
//! committed behind a command that the followers refuse. So a leader accepts other commands only while it and, as far as it knows, a
//! quorum have space. A full follower stores those that were accepted earlier only if they block the log and fit into its disk's reserve.

use std::ops::Range;

use quorate_core::log::next_index;
use quorate_core::quorum::Quorum;

use super::GroupReplica;
use crate::api::error::NotAccepted;
use crate::api::member::NodeId;
use crate::fleet::model::entry::{GroupProposal, LogId, ReplicaId};
use crate::fleet::model::wire::CallOutcome;
use crate::fleet::runtime::context::{DriverContext, Setup};
use crate::fleet::runtime::links::NodeHealth;
use crate::fleet::runtime::reclaim::StoredReplica;
use crate::state::checks::audit::Audited as _;
use crate::state::records::quorums::lacks_space;

impl GroupReplica {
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
        let node_bytes_max = context.inner.space.memory.keys.bytes_max();
        match self.machine.check_key_room(&command, node_bytes_max, may_grow) {
            Ok(()) => None,
            Err(NotAccepted::KeysFull { retry_after }) => Some(CallOutcome::KeysFull { retry_after }),
            Err(_) => Some(CallOutcome::TooManyKeyBytes),
        }
    }

    /// Whether the node of another voter has reported something.
    fn has_voter_with(&self, context: &DriverContext, has: fn(NodeHealth) -> bool) -> bool {
        let membership = &self.core.effective_membership().membership;
        let mut replicas = self.leading.peers.iter().map(|peer| &peer.replica_id);
        replicas.any(|id| has(context.links.health(id.node)) && membership.is_voter(id))
    }

    /// The size that the state reports. Until it is loaded, that of its snapshot.
    pub(crate) fn memory_bytes(&self) -> Option<u64> {
        let bytes = self.machine.application().memory_bytes()?;
        Some(if self.is_loading() && self.machine.on_disk().is_none() {
            bytes.max(self.snapshot_file_bytes)
        } else {
            bytes
        })
    }

    /// `None` while the state cannot be measured.
    pub(crate) fn stored(&self, setup: &Setup) -> Option<StoredReplica> {
        if self.is_loading() || self.busy_since.is_some() {
            return None;
        }
        let bytes = self.snapshot_bytes().saturating_add(setup.log.bytes_of(self.key()));
        Some(StoredReplica { key: self.key(), applied_end: self.applied_end(), bytes })
    }

    /// A node whose lack of space harms this group.
    pub(super) fn node_without_space(&self, context: &DriverContext) -> Option<NodeId> {
        if self.building.lacks_space() {
            return Some(context.setup.node);
        }
        if let Some(peer) = self.leading.peers.iter().find(|peer| peer.lacks_space) {
            return Some(peer.replica_id.node);
        }

        let mut nodes = self.leading.peers.iter().map(|peer| peer.replica_id.node);
        let full = nodes.find(|node| context.links.health(*node).is_full)?;
        self.quorum_lacks_space(context).then_some(full)
    }

    /// Whether a follower stores commands that free no space. They take `bytes` bytes, and have these indexes.
    ///
    /// Without space, it first refuses them. If the leader sends them again with the same commit index, the other followers are no
    /// quorum, and the commands block the log. Only then do they get the reserve of the disk, which all groups share.
    pub(super) fn has_space_for(
        &mut self,
        context: &DriverContext,
        bytes: u64,
        indexes: Range<u64>,
        commit: Option<&LogId>,
    ) -> bool {
        if self.has_space(context) {
            self.following.refused_at = None;
            return true;
        }
        if indexes.start > self.core.log().next_index() {
            // They follow entries that were refused.
            return false;
        }

        let committed = next_index(commit);
        let refused_before = self.following.refused_at.replace(committed);
        let is_blocking = refused_before == Some(committed) && indexes.end > committed;
        is_blocking && context.setup.log.has_reserve_for(bytes)
    }

    /// Whether a leader has entries that it cannot commit without a follower that has refused entries for lack of space.
    pub(super) fn is_blocked_by_space(&self, context: &DriverContext) -> bool {
        self.leading.peers.iter().any(|peer| peer.lacks_space)
            && self.core.committed() < self.core.log().last()
            && self.quorum_lacks_space(context)
    }

    /// The log of a group whose snapshot does not fit is never purged. If it grew, it would fill the disk for all groups.
    pub(super) fn has_space(&self, context: &DriverContext) -> bool {
        !self.building.lacks_space() && !self.machine.lacks_space() && context.setup.log.has_space()
    }

    /// Whether the voters that have responded recently can commit only with a full one.
    pub(super) fn quorum_lacks_space(&self, context: &DriverContext) -> bool {
        self.has_full_peer(context)
            && lacks_space(&self.core.effective_membership().membership, |voter| {
                self.voter_has_space(context, *voter)
            })
    }

    pub(super) fn has_full_peer(&self, context: &DriverContext) -> bool {
        self.leading.peers.iter().any(|peer| self.is_full(context, peer.replica_id))
    }

    /// A follower is full if its node has reported that, or if it has refused entries of this group for lack of space, and has stored
    /// none since.
    pub(super) fn is_full(&self, context: &DriverContext, follower: ReplicaId) -> bool {
        context.links.health(follower.node).is_full || self.leading.lacks_space(follower)
    }

    /// On a leader: whether a voter has space. `None` if it has not responded recently.
    pub(super) fn voter_has_space(&self, context: &DriverContext, voter: ReplicaId) -> Option<bool> {
        if voter == self.replica_id() {
            return Some(self.has_space(context));
        }
        let (_, progress) = self.core.leading()?.peers().find(|(peer, _)| **peer == voter)?;
        self.is_recent(context.now, progress.acked_time()).then(|| !self.is_full(context, voter))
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
            |voter: &ReplicaId| *voter == asked || *voter == self.replica_id() && self.has_space(context);
        if asked == member && membership.is_quorum(Quorum::Election, is_pair) {
            return true;
        }

        let node_of = |voter: &ReplicaId| context.links.hosting_node(voter.node);
        let nodes = membership.voters().iter().map(node_of).collect();
        let linked = context.inner.links.poll_linked_with_space(node_of(&asked), &nodes);
        let counts =
            |voter: &ReplicaId| linked.contains(&node_of(voter)) && self.may_have_space(context, *voter);
        counts(&asked) && counts(&member) && membership.is_quorum(Quorum::Election, counts)
    }
}
