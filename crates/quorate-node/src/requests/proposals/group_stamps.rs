//! Timestamps for the groups of a fleet. The leader of the main group keeps the cluster time for all of them.
//!
//! The caller's node fetches a stamp after the call has begun, and puts it into the command. So a duration that the command starts cannot
//! have begun before its caller asked for it. The node's own estimate would not do: one wrong clock would end the leases of all its groups.

use std::time::Duration;

use crate::api::error::ProposeError;
use crate::api::time::Time;
use crate::cluster::leadership::{RequestAttempts, RequestEffect};
use crate::cluster::peers::Peers;
use crate::cluster::time::Stamp;
use crate::requests::proposals::Proposals;
use crate::state::command::LogCommand;

/// Maximum distance of a group's stamp from the newest one in the log of the main group.
///
/// A new leader resumes the time from that log, and deducts the drift that an old anchor may have gained on the stamps there. Without
/// these entries, it would trust the anchor of a voter that was away for an hour, and the time could jump past the end of a lease. An entry
/// for each stamp would cost each command a second commit. With this distance, a duration can lose a further 0.1 s.
const UNLOGGED_MAX: Duration = Duration::from_millis(250);

impl Proposals {
    /// Fetches a stamp from the leader.
    pub(crate) async fn group_stamp(&self, peers: &Peers, within: Duration) -> Result<Time, ProposeError> {
        let mut attempts = RequestAttempts::new(RequestEffect::Query, within);
        let there = |id, member, within| async move { peers.group_stamp((id, &member), within).await };
        self.leadership.ask(&mut attempts, |within| self.group_stamp_here(within), there).await?
    }

    /// The leader's side of [`group_stamp`](Self::group_stamp).
    pub(crate) async fn group_stamp_here(&self, within: Duration) -> Stamp {
        let stamp = self.time.stamp(within).await?;
        let logged = self.local.state().time().unwrap_or_default();
        if stamp.as_ref().is_ok_and(|stamp| *stamp > logged + UNLOGGED_MAX) {
            let written = Box::pin(self.propose_here(LogCommand::wake(0), None, within)).await?;
            written.map_err(|error| self.leadership.redirect(error.to_string()))?;
        }
        Ok(stamp)
    }
}
