//! The part of a replica that only a follower uses, and the follower's side of a leadership transfer.

use quorate_core::Time;
use quorate_core::message::Transfer;

use super::GroupReplica;
use super::heartbeats::Coalesced;
use crate::fleet::model::entry::LeaderId;
use crate::fleet::model::wire::ReplicaResponse;
use crate::fleet::runtime::context::DriverContext;

#[derive(Default)]
pub(super) struct Following {
    /// The follower's membership in the coalesced set of a stream from its leader.
    pub(super) coalesced: Option<Coalesced>,
    takeover: Option<Box<Takeover>>,
    /// Without space: the end of the leader's committed entries when this replica last refused entries. If uncommitted
    /// entries come again and the leader has committed no more, it needs this replica; see
    /// [`GroupReplica::has_space_for`].
    pub(super) refused_at: Option<u64>,
}

/// A leadership that was offered to this replica.
struct Takeover {
    transfer: Transfer<LeaderId>,
    deadline: Time,
}

impl GroupReplica {
    /// Returns the response. Only the target of a transfer can refuse it.
    pub(super) fn receive_transfer(
        &mut self,
        context: &DriverContext,
        transfer: Transfer<LeaderId>,
    ) -> ReplicaResponse {
        let is_target = transfer.to == self.replica_id();
        if is_target && self.declines_transfer(context) {
            return ReplicaResponse::Refused;
        }

        self.core.transfer_request(&transfer);
        if is_target {
            let deadline = context.now + self.core.options().election_timeout_min;
            self.following.takeover = Some(Box::new(Takeover { transfer, deadline }));
        }
        ReplicaResponse::Received
    }

    /// Campaigns for an offered leadership once this replica has the leader's log, unless the deadline passes first.
    pub(super) fn try_take_over(&mut self, context: &DriverContext) {
        let now = context.now;
        let Some(takeover) = self.following.takeover.take() else { return };
        if now >= takeover.deadline {
            return;
        }

        match self.core.transfer_outcome(&takeover.transfer) {
            Some(Ok(())) if !self.is_loading() => self.core.take_over(now, context.setup.host.random()),
            // The log or the state is not ready yet.
            None | Some(Ok(())) => self.following.takeover = Some(takeover),
            // The vote has changed since the offer.
            Some(Err(_)) => {}
        }
    }
}
