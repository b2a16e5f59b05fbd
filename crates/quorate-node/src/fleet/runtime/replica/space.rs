//! Admission of commands on leaders and followers while disks are full.
//!
//! The ways out of a full disk are entries: commands that free space, changes of the members, and the removal of the group. They cannot be
//! committed behind a command that the followers refuse. So a leader accepts other commands only while it and, as far as it knows, a
//! quorum have space. A full follower stores those that were accepted earlier only if they block the log and fit into its disk's reserve.

use std::ops::Range;

use quorate_core::log::next_index;
use quorate_core::quorum::Quorum;

use super::GroupReplica;
use crate::api::member::NodeId;
use crate::fleet::model::entry::{LogId, ReplicaId};
use crate::fleet::model::wire::CallOutcome;
use crate::fleet::runtime::context::{DriverContext, Setup};
use crate::fleet::runtime::reclaim::StoredReplica;
use crate::state::checks::audit::Audited as _;
use crate::state::records::quorums::lacks_space;

/// Election timeouts between two leadership transfers for lack of space.
const SPACE_TRANSFER_TIMEOUTS: u32 = 4;

impl GroupReplica {
    /// Why a leader has no space for a command that frees none.
    pub(super) fn space_refusal(&mut self, context: &mut DriverContext) -> Option<CallOutcome> {
        if self.voter_lacks_memory(context) {
            Some(CallOutcome::NoSpace)
        } else if self.quorum_lacks_space(context) {
            Some(self.transfer_if_cut_off(context))
        } else {
            (!self.has_space(context)).then(|| self.transfer_for_space(context))
        }
    }

    /// See [`Memory::admits`](crate::storage::memory::Memory::admits).
    fn voter_lacks_memory(&self, context: &DriverContext) -> bool {
        let membership = &self.core.effective_membership().membership;
        let mut full = self
            .leading
            .peers
            .iter()
            .map(|peer| &peer.replica_id)
            .filter(|id| context.links.health(id.node).lacks_memory);
        context.links.own_memory_is_full || full.any(|id| membership.is_voter(id))
    }

    /// The size that the state reports. Until it is loaded, that of its snapshot.
    pub(crate) fn memory_bytes(&self) -> Option<u64> {
        let bytes = self.machine.application().memory_bytes()?;
        Some(if self.is_loading() { bytes.max(self.snapshot_file_bytes) } else { bytes })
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
    fn has_space(&self, context: &DriverContext) -> bool {
        !self.building.lacks_space() && !self.machine.lacks_space() && context.setup.log.has_space()
    }

    /// Whether the voters that have responded recently can commit only with a full one. A follower is full if its node has reported
    /// that, or if it has refused entries of this group for lack of space, and has stored none since.
    fn quorum_lacks_space(&self, context: &DriverContext) -> bool {
        let is_full = |replica_id: &ReplicaId| {
            context.links.health(replica_id.node).is_full || self.leading.lacks_space(*replica_id)
        };
        let Some(leader) = self.core.leading() else { return false };
        if !self.leading.peers.iter().any(|peer| is_full(&peer.replica_id)) {
            return false;
        }

        lacks_space(&self.core.effective_membership().membership, |replica_id| {
            if replica_id == self.core.id() {
                return Some(self.has_space(context));
            }
            let (_, progress) = leader.peers().find(|(peer, _)| *peer == replica_id)?;
            self.is_recent(context.now, progress.acked_time()).then(|| !is_full(replica_id))
        })
    }

    /// For a quorum without space: transfers the leadership if the unreachable voters would complete a quorum with space. Another voter
    /// may reach them. This node then declines transfers, so each voter tries at most once, even a preferred one.
    fn transfer_if_cut_off(&mut self, context: &mut DriverContext) -> CallOutcome {
        let (membership, links) = (&self.core.effective_membership().membership, &context.links);
        let others = membership.voters().into_iter().filter(|voter| voter != self.core.id());
        let (unreachable, reachable): (Vec<_>, Vec<_>) =
            others.partition(|voter| links.is_unreachable(voter.node));
        let is_full = |voter: &ReplicaId| links.health(voter.node).is_full;

        let is_cut_off = !membership
            .is_quorum(Quorum::Write, |voter| !is_full(voter) && !unreachable.contains(voter))
            && membership.is_quorum(Quorum::Write, |voter| !is_full(voter));
        let has_successor =
            reachable.iter().any(|voter| links.can_lead(voter.node) && self.is_ready(context, *voter));
        if !is_cut_off || !has_successor {
            return CallOutcome::NoSpace;
        }
        context.links.needed_for_space.extend(unreachable.iter().map(|voter| voter.node));
        self.transfer_for_space(context)
    }

    /// Transfers the leadership to a voter whose disk may have space. If the leadership returns soon, commands are refused instead.
    fn transfer_for_space(&mut self, context: &DriverContext) -> CallOutcome {
        if context.now < self.leading.next_transfer_at || !self.transfer_leadership(context) {
            return CallOutcome::NoSpace;
        }
        self.leading.next_transfer_at =
            context.now + self.core.options().election_timeout_max.saturating_mul(SPACE_TRANSFER_TIMEOUTS);
        CallOutcome::NotLeader(None)
    }
}
