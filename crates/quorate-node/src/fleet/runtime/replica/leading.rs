//! The part of a replica that only a leader uses.

use std::collections::VecDeque;
use std::mem::take;

use quorate_core::{Read, Time};

use super::GroupReplica;
use super::heartbeats::Follower;
use super::proposers::Proposers;
use super::snapshot_sending::Withholding;
use crate::fleet::model::entry::{LeaderId, ReplicaId};
use crate::fleet::model::timer::GroupTimer;
use crate::fleet::model::wire::CallOutcome;
use crate::fleet::runtime::context::{CallOrigin, DriverContext};

/// Each replica has this part, because its last two fields outlast a leadership. Otherwise, voters with the same
/// problem would pass the leadership around without a pause. R2 of [`GroupReplica`] covers the other fields.
#[derive(Default)]
pub(super) struct Leading {
    /// The other members.
    pub(super) peers: Vec<Follower>,
    pub(super) proposers: Proposers,
    /// Oldest first.
    pub(super) reads: VecDeque<UnconfirmedRead>,
    /// The group's entry in the node's timer queue.
    pub(super) next_wake: Option<GroupTimer>,

    /// When the leader may next report a completed move or a sealed group to the catalog.
    pub(super) report_at: Time,
    pub(super) withholding: Option<Box<Withholding>>,
}

/// A ReadIndex request that waits for a quorum.
pub(super) struct UnconfirmedRead {
    pub(super) read: Read<LeaderId>,
    pub(super) caller: CallOrigin,
}

impl Leading {
    pub(super) fn peer(&mut self, replica_id: ReplicaId) -> Option<&mut Follower> {
        self.peers.iter_mut().find(|peer| peer.replica_id == replica_id)
    }

    pub(super) fn is_coalesced(&self, replica_id: ReplicaId) -> bool {
        self.peers.iter().any(|peer| peer.replica_id == replica_id && peer.is_coalesced())
    }

    /// Whether a peer has refused entries or a snapshot for lack of space, and has stored none since.
    pub(super) fn lacks_space(&self, replica_id: ReplicaId) -> bool {
        self.peers.iter().any(|peer| peer.replica_id == replica_id && peer.lacks_space)
    }

    /// A peer has stored entries or a snapshot.
    pub(super) fn note_stored(&mut self, replica_id: ReplicaId) {
        if let Some(peer) = self.peer(replica_id) {
            peer.lacks_space = false;
            peer.refusals = 0;
        }
    }

    /// Ends the [pauses](GroupReplica::pause) that have expired.
    pub(super) fn end_pauses(&mut self, now: Time) {
        for peer in &mut self.peers {
            peer.paused_until.take_if(|until| *until <= now);
        }
    }

    /// Whether it holds nothing that ends with a leadership.
    pub(super) fn is_vacant(&self) -> bool {
        self.peers.is_empty()
            && self.proposers.is_empty()
            && self.reads.is_empty()
            && self.next_wake.is_none()
    }
}

impl GroupReplica {
    /// Tells the followers and all waiting callers that this replica does not lead any more.
    pub(super) fn end_leadership(&mut self, context: &mut DriverContext) {
        self.set_next_wake(context, None);
        for peer in &mut take(&mut self.leading.peers) {
            peer.stop_coalescing(context, self.key());
        }

        self.leading.proposers.abandon(context);
        for read in take(&mut self.leading.reads) {
            context.complete_call(read.caller, CallOutcome::NotLeader(None));
        }
    }

    pub(super) fn set_next_wake(&mut self, context: &DriverContext, next_wake: Option<GroupTimer>) {
        if self.leading.next_wake != next_wake {
            self.leading.next_wake = next_wake;
            context.setup.timers.set(self.replica_id(), next_wake);
        }
    }
}
