//! Switches for a caller that decides by itself who should lead, because it knows more: the disks, states and links of the voters.
//!
//! They only end a leadership or prevent a campaign, so safety does not depend on the caller's decisions.

use crate::ids::RaftLeaderId;
use crate::options::Time;
use crate::replica::{Replica, RoleState};

impl<L: RaftLeaderId> Replica<L> {
    /// From now on, a leader with a state gives way neither to a preferred voter, nor because its disk hangs. Priorities still order the
    /// campaigns.
    pub fn leave_steering_to_caller(&mut self) {
        self.is_steered = true;
        self.options.disk_stall_max = None;
    }

    /// With `true`, this node starts no campaign until a call with `false`, unless its leader [transfers](Self::transfer) to it. It still
    /// votes.
    pub fn stand_aside(&mut self, stands_aside: bool) {
        self.stands_aside = stands_aside;
    }

    /// See [`stand_aside`](Self::stand_aside).
    pub fn stands_aside(&self) -> bool {
        self.stands_aside
    }

    /// Stops leading without a successor, and [stands aside](Self::stand_aside). Does nothing unless this node leads.
    ///
    /// This is for a leader whose entries do not reach the voter that should lead, so that a [`transfer`](Self::transfer) would fail.
    pub fn give_way(&mut self) {
        if self.leading().is_some() {
            self.stands_aside = true;
            self.resign("it gives way to a voter that it cannot transfer to");
        }
    }

    /// Ends a [`transfer`](Self::transfer) whose target has declined it. The heartbeats go on at once.
    pub fn abandon_transfer(&mut self, now: Time) {
        let now = self.pass(now);
        if let RoleState::Leader(leader) = &mut self.role
            && let Some(pending) = &mut leader.transfer
        {
            pending.give_up_at = now;
            self.leader_timeout(now);
        }
    }

    /// Whether this node has heard its leader within the lease, or leads and a quorum has confirmed it within the lease.
    pub fn has_live_leader(&self, now: Time) -> bool {
        self.leader_is_fresh(self.latest(now))
    }
}
