//! What a replica does when disks are full.
//!
//! The ways out of a full disk are entries: commands that free space, changes of the members, and the removal of the group. They cannot be
//! committed behind a command that the followers refuse. So a leader accepts other commands only while a quorum has space for them, and a
//! follower stores the few that the leader accepted before it learned of that.

use std::ops::Range;

use quorate_core::log::next_index;

use super::GroupReplica;
use crate::api::member::NodeId;
use crate::fleet::context::DriverContext;
use crate::fleet::entry::{LogId, ReplicaId};
use crate::fleet::wire::CallOutcome;
use crate::state::quorums::lacks_space;

/// Election timeouts between two handovers of a leader whose disk is full.
const ESCAPE_TIMEOUTS: u32 = 4;

impl GroupReplica {
    /// Why a leader has no space for a command that frees none.
    pub(super) fn space_refusal(&mut self, shared: &DriverContext) -> Option<CallOutcome> {
        if self.quorum_lacks_space(shared) {
            Some(CallOutcome::NoSpace)
        } else {
            (!self.has_space(shared)).then(|| self.escape(shared))
        }
    }

    /// A node whose lack of space harms this group.
    pub(super) fn node_without_space(&self, shared: &DriverContext) -> Option<NodeId> {
        let has_refused = self.peers.iter().find(|peer| peer.lacks_space).map(|peer| peer.seat.node);
        let is_full =
            || self.peers.iter().map(|peer| peer.seat.node).find(|node| shared.links.is_full(*node));
        let is_own = self.snapshots.lacks_space.then_some(shared.setup.node);
        is_own.or(has_refused).or_else(|| is_full().filter(|_| self.quorum_lacks_space(shared)))
    }

    /// Whether a follower stores commands that free no space. They take `bytes` bytes, and have these indexes.
    ///
    /// Without space, it first refuses them. If the leader has committed nothing when it sends them again, the other followers are no
    /// quorum, and the commands block the log. Only then they get the reserve of the disk, which all groups share.
    pub(super) fn has_space_for(
        &mut self,
        shared: &DriverContext,
        bytes: u64,
        indexes: Range<u64>,
        commit: Option<&LogId>,
    ) -> bool {
        if self.has_space(shared) {
            self.refused_at = None;
            return true;
        }
        if indexes.start > self.core.log().next_index() {
            // They follow entries that were refused.
            return false;
        }
        let committed = next_index(commit);
        let is_blocking = self.refused_at.replace(committed) == Some(committed) && indexes.end > committed;
        is_blocking && shared.setup.log.has_reserve_for(bytes)
    }

    /// Whether a leader has entries that it cannot commit without a follower that has refused entries for lack of space.
    pub(super) fn is_blocked_by_space(&self, shared: &DriverContext) -> bool {
        self.peers.iter().any(|peer| peer.lacks_space)
            && self.core.committed() < self.core.log().last()
            && self.quorum_lacks_space(shared)
    }

    /// The log of a group whose snapshot does not fit is never purged. If it grew, it would fill the disk for all groups.
    fn has_space(&self, shared: &DriverContext) -> bool {
        !self.snapshots.lacks_space && shared.setup.log.has_space()
    }

    fn quorum_lacks_space(&self, shared: &DriverContext) -> bool {
        let is_full = |seat: &ReplicaId| {
            shared.links.is_full(seat.node)
                || self.peers.iter().any(|peer| peer.seat == *seat && peer.lacks_space)
        };
        let Some(leader) = self.core.leading().filter(|_| self.peers.iter().any(|peer| is_full(&peer.seat)))
        else {
            return false;
        };
        lacks_space(&self.core.effective_membership().membership, |seat| {
            if seat == self.core.id() {
                return Some(self.has_space(shared));
            }
            let (_, progress) = leader.peers().find(|(peer, _)| *peer == seat)?;
            self.is_recent(shared.now, progress.acked_time()).then(|| !is_full(seat))
        })
    }

    /// Lets another voter lead, whose disk may have space. If that one hands back, none has.
    fn escape(&mut self, shared: &DriverContext) -> CallOutcome {
        if shared.now < self.escape_at || !self.hand_over(shared) {
            return CallOutcome::NoSpace;
        }
        self.escape_at =
            shared.now + self.core.options().election_timeout_max.saturating_mul(ESCAPE_TIMEOUTS);
        CallOutcome::NotLeader(None)
    }
}
