//! Keeps the elections of thousands of groups from overloading their nodes.
//!
//! When a node dies, all groups that it led time out within half a second. Without a limit, their vote requests queue up until each
//! response takes longer than an election timeout. Each candidate then gives its election up and starts another one, which makes the
//! queue longer. So:
//!
//! 1. Only [`CAMPAIGNS_MAX`] replicas of a node have vote requests in flight, and fewer while the driver is short of CPU time.
//!    The others wait in line, and their timers do not run.
//! 2. A candidate waits longer for responses that are still in flight. Its requests cannot be lost while the link lasts.
//! 3. After each election that it has lost in a row, a candidate waits a random time that may be twice as long.

use quorate_core::Time;
use tokio::sync::OwnedSemaphorePermit;

use super::GroupReplica;
use crate::fleet::context::DriverContext;
use crate::fleet::entry::ReplicaId;

/// Maximum replicas of a node with vote requests in flight.
pub(crate) const CAMPAIGNS_MAX: usize = 256;

/// Maximum wait for the response to a vote request, in election timeouts. A voter whose disk hangs never responds.
const RESPONSE_TIMEOUTS_MAX: u32 = 2;

/// Maximum back-off, in election timeouts.
const BACKOFF_TIMEOUTS_MAX: u32 = 3;

#[derive(Default)]
pub(super) struct Elections {
    permit: Option<OwnedSemaphorePermit>,
    /// Whether vote requests wait for a permit.
    is_queued: bool,
    /// The voters whose responses are missing, and until when they are awaited.
    unanswered: Vec<ReplicaId>,
    awaited_until: Time,
    /// Elections since this replica last knew a leader, and the earliest time for the next one.
    attempts: u32,
    not_before: Time,
}

impl GroupReplica {
    /// When the timer of the protocol is due.
    pub(super) fn deadline(&self) -> Option<Time> {
        let (deadline, elections) = (self.core.deadline()?, &self.elections);
        let awaited = if elections.unanswered.is_empty() { Time::ZERO } else { elections.awaited_until };
        (!elections.is_queued).then(|| deadline.max(awaited).max(elections.not_before))
    }

    /// Sends the vote requests of a campaign to the voters that can be reached, once it is this replica's turn.
    pub(super) fn campaign(&mut self, shared: &mut DriverContext) {
        self.elections.is_queued = false;
        if self.leads() || self.listed.is_some() {
            return;
        }
        let (key, mut voters) = (self.key(), self.core.effective_membership().membership.voters());
        voters.retain(|voter| {
            *voter != self.seat() && shared.links.to(voter.node).is_some() && self.core.peer_ready(voter).ask
        });
        if voters.is_empty() {
            return;
        }
        let elections = &mut self.elections;
        if shared.now >= elections.awaited_until && elections.permit.take().is_some() {
            // Otherwise the groups that wait for a hanging voter would keep all permits.
            shared.campaigning.queue(key);
        } else if elections.permit.is_none() {
            elections.permit = shared.campaigning.enter(key);
        }
        elections.is_queued = elections.permit.is_none();
        if elections.is_queued {
            return;
        }
        let timeout = self.core.options().election_timeout_max.saturating_mul(RESPONSE_TIMEOUTS_MAX);
        (elections.unanswered, elections.awaited_until) =
            (voters.iter().copied().collect(), shared.now + timeout);
        voters.into_iter().for_each(|voter| self.send_ask(shared, voter));
    }

    /// No response to a vote request comes from these voters any more.
    pub(super) fn stop_awaiting(&mut self, is_settled: impl Fn(&ReplicaId) -> bool) {
        self.elections.unanswered.retain(|voter| !is_settled(voter));
    }

    /// Lets the next replica campaign, unless this one waits for responses, or for its own vote to be durable before it asks.
    pub(super) fn release_campaign(&mut self, now: Time) {
        let is_waiting =
            !self.elections.unanswered.is_empty() || self.core.vote_write() > self.core.flushed_seq();
        if !is_waiting || now >= self.elections.awaited_until {
            self.elections.permit = None;
        }
    }

    /// Delays the election after the one that begins now. The first repetition is not delayed.
    pub(super) fn back_off(&mut self, shared: &DriverContext) {
        let timeouts =
            2_u32.saturating_pow(self.elections.attempts).saturating_sub(1).min(BACKOFF_TIMEOUTS_MAX);
        let permille = u32::try_from(shared.setup.host.random() % 1000).unwrap_or(0);
        let delay = (self.core.options().election_timeout_max / 1000).saturating_mul(timeouts * permille);
        self.elections.attempts = self.elections.attempts.saturating_add(1);
        self.elections.not_before = shared.now + delay;
    }

    /// The group has a leader, or this replica ends.
    pub(super) fn end_campaign(&mut self) {
        self.elections = Elections::default();
    }
}
