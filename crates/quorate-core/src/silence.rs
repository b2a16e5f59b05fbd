//! A leader without a quorum falls silent now and then, so that the others can elect another one.
//!
//! A voter that hears its leader votes for no other node. Example with five voters: leader 1 reaches only 2, which also reaches 3
//! and 4. These three are a majority, but elect no leader while 1 sends heartbeats to 2.
//!
//! ```text
//!   1 ── 2 ── 3      5
//!        └─ 4 ┘
//! ```
//!
//! The leader does not step down: if the other voters are only away, it continues in its term when they are back.

use crate::ids::RaftLeaderId;
use crate::options::Time;
use crate::replica::{Replica, RoleState};
use crate::voter_attributes::LOG_ONLY_DELAY_TIMEOUTS;

/// Election timeouts for which a leader is silent after the lease of its followers has ended. A voter waits for up to one, and then for
/// its campaign delay. The voter with the longest delay may be the only one that can win. One more is for the election, and for clocks
/// that drift.
const SILENT_TIMEOUTS: u32 = 1 + LOG_ONLY_DELAY_TIMEOUTS + 1;

impl<L: RaftLeaderId> Replica<L> {
    /// Decides whether this leader sends nothing for now, because it has lost its quorum.
    pub(crate) fn fall_silent_if_lost(&mut self, now: Time) {
        let (lost, options) = (self.quorum_lost_at(now), &self.options);
        let RoleState::Leader(leader) = &mut self.role else { return };
        if let Some(interval) = options.quorum_loss_probe_interval {
            let phase = lost.and_then(|lost| now.since(lost).as_nanos().checked_div(interval.as_nanos()));
            leader.quiet = phase.is_some_and(|phase| phase % 2 == 0);
            return;
        }
        // Without heartbeats, the lease of an idle leader ends although every voter is there. Without elections, silence has no use.
        let is_ticked = self.next_manual_heartbeat.is_some_and(|due| now < due + options.lease);
        let is_lost = lost.is_some() && (options.heartbeat || is_ticked) && options.elect;
        leader.probing_since = is_lost.then(|| leader.probing_since.unwrap_or(now));
        // It sends first, so that a short loss or a pause of its own costs no election.
        let sending = options.lease.saturating_add(options.election_timeout_max);
        let silent =
            options.lease.saturating_add(options.election_timeout_max.saturating_mul(SILENT_TIMEOUTS));
        let period = sending.saturating_add(silent).as_nanos();
        let at = leader.probing_since.and_then(|since| now.since(since).as_nanos().checked_rem(period));
        leader.quiet = at.is_some_and(|at| at >= sending.as_nanos());
    }

    /// When the lease of this leader expired, if it has.
    fn quorum_lost_at(&self, now: Time) -> Option<Time> {
        let leader = self.leading()?;
        let confirmed =
            self.quorum_acked(now).unwrap_or(Time::ZERO).max(leader.since + leader.first_response_time);
        Some(confirmed + self.options.lease).filter(|lost| *lost < now)
    }

    /// Records that `candidate` asks for a vote. If it has not responded since the quorum was lost, it may be back, so the leader
    /// sends again. Each voter causes that once: one that never receives anything would otherwise prevent the silence.
    pub(crate) fn note_return(&mut self, now: Time, candidate: &L::NodeId) {
        let Some(lost) = self.quorum_lost_at(now) else { return };
        let RoleState::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.peers.get_mut(candidate) else { return };
        if progress.acked_time.max(progress.returned) < Some(lost) {
            progress.returned = Some(now);
            leader.probing_since = None;
        }
    }
}
