//! Timestamps for the groups of a fleet. The leader of the main group keeps the cluster time for all of them.
//!
//! The caller's node fetches a stamp after the call has begun, and puts it into the command. So a duration that the command starts cannot
//! have begun before its caller asked for it. The node's own estimate would not do: one wrong clock would end the leases of all its groups.

use std::time::Duration;

use futures_util::future::select_ok;
use tokio::time::{Instant, sleep, timeout};

use crate::api::error::ProposeError;
use crate::api::time::Time;
use crate::cluster::calls;
use crate::cluster::messages::Redirect;
use crate::cluster::peers::Peers;
use crate::leadership::{RequestAttempts, RequestEffect};
use crate::proposals::Proposals;
use crate::state::application::command::LogCommand;

/// Maximum distance of a group's stamp from the newest one in the log of the main group.
///
/// A new leader resumes the time from that log, and deducts the drift that an old anchor may have gained on the stamps there. Without
/// these entries, it would trust the anchor of a voter that was away for an hour, and the time could jump past the end of a lease. An entry
/// for each stamp would cost each command a second commit. With this distance, a duration can lose a further 0.1 s.
const UNLOGGED_MAX: Duration = Duration::from_millis(250);

impl Proposals {
    /// Fetches a stamp within two election timeouts.
    pub(crate) async fn group_stamp(&self, peers: &Peers) -> Result<Time, ProposeError> {
        let within = self.local.timeouts().election_max.saturating_mul(2);
        tokio::select! {
            biased;
            stamp = self.group_stamp_of_leader(peers, within) => stamp,
            Some(stamp) = self.relayed_group_stamp(peers) => Ok(stamp),
        }
    }

    /// Asks the other voters to fetch it, after a while. Otherwise one broken link to the leader would stop the timers of all groups that
    /// this node leads, although each of them has its quorum.
    async fn relayed_group_stamp(&self, peers: &Peers) -> Option<Time> {
        let timeouts = self.local.timeouts();
        let members = self.local.state().members();
        sleep(timeouts.election_min / 2).await;

        let mut relays = Vec::new();
        for id in members.membership.voter_ids().filter(|id| *id != self.local.id()) {
            let member = members.membership.get_node(&id)?;
            let stamp = peers.ask::<calls::RelayGroupStamp>((id, member), (), timeouts.election_max);
            relays.push(Box::pin(async { stamp.await.map_err(drop)?.map_err(drop) }));
        }
        if relays.is_empty() {
            return None;
        }
        Some(select_ok(relays).await.ok()?.0)
    }

    pub(crate) async fn group_stamp_of_leader(
        &self,
        peers: &Peers,
        within: Duration,
    ) -> Result<Time, ProposeError> {
        let mut attempts = RequestAttempts::new(RequestEffect::Query, within);
        let there = |id, member, within| async move {
            peers.ask::<calls::GroupStamp>((id, &member), (), within).await
        };
        self.leadership.ask(&mut attempts, |within| self.group_stamp_here(within), there).await?
    }

    /// The leader's side of [`group_stamp`](Self::group_stamp).
    pub(crate) async fn group_stamp_here(
        &self,
        within: Duration,
    ) -> Result<Result<Time, ProposeError>, Redirect> {
        let begun = Instant::now();
        let left = || within.saturating_sub(begun.elapsed());
        let stamp = self.time.stamp(within).await?;
        let is_logged = || stamp <= self.local.state().time().unwrap_or_default() + UNLOGGED_MAX;
        if is_logged() {
            return Ok(Ok(stamp));
        }
        // The requests of all nodes find the log outdated at the same moment. Each entry goes to every node, so an entry for each
        // request would cost the square of the nodes.
        let _turn = timeout(left(), self.logging_stamp.lock())
            .await
            .map_err(|_| self.leadership.redirect("the leader could not commit a timestamp in time"))?;
        if !is_logged() {
            let written = Box::pin(self.propose_here(LogCommand::wake(0), None, left())).await?;
            written.map_err(|error| self.leadership.redirect(error.to_string()))?;
        }
        Ok(Ok(stamp))
    }
}
