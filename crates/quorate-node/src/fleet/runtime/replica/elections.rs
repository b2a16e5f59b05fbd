//! Keeps the elections of thousands of groups from overloading their nodes.
//!
//! When a node dies, all groups that it led time out together. Without a limit, their vote requests queue up until each
//! response takes longer than an election timeout. Each candidate then gives its election up and starts another one, which makes the
//! queue longer. So:
//!
//! 1. Only [`CAMPAIGNS_MAX`] replicas of a node have vote requests in flight, and fewer while the driver is short of CPU time.
//!    The others wait in line, and their timers do not run.
//! 2. A candidate waits longer for responses that are still in flight. Its requests cannot be lost while the link lasts.
//! 3. After each election that it has lost in a row, a candidate waits a random time that may be twice as long, up to a limit.

use std::time::Duration;

use quorate_core::Time;
use tokio::sync::OwnedSemaphorePermit;

use super::GroupReplica;
use crate::fleet::model::entry::ReplicaId;
use crate::fleet::runtime::context::DriverContext;

/// Maximum replicas of a node with vote requests in flight.
pub(crate) const CAMPAIGNS_MAX: usize = 256;

/// Maximum wait for the response to a vote request, in election timeouts. A voter whose disk hangs never responds.
const RESPONSE_TIMEOUTS_MAX: u32 = 2;

/// Maximum back-off, in election timeouts.
const BACKOFF_TIMEOUTS_MAX: u32 = 3;

/// Silence of a leader after which no pre-vote waits for it, in leases. Otherwise a flapping link could prevent all elections.
const HOLD_LEASES_MAX: u32 = 3;

/// Delay before one initial voter of a new group campaigns, so that the others have created their replicas.
const FIRST_CAMPAIGN_DELAY: Duration = Duration::from_millis(10);

/// Maximum attempts at that campaign. Afterwards, the election timeouts apply.
const FIRST_CAMPAIGN_ATTEMPTS: u8 = 4;

/// Election timeouts within which the failovers of all groups count as one.
const FAILOVER_TIMEOUTS: u32 = 10;

/// The next early campaign in a new group.
#[derive(Clone, Copy)]
pub(super) struct FirstCampaign {
    pub(super) at: Time,
    attempts_left: u8,
}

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
    /// When the next pre-vote request is due that waits after an outage.
    pub(super) held_until: Option<Time>,
    /// Whether this replica campaigns because it has lost its leader.
    is_failover: bool,
}

impl GroupReplica {
    /// Lets an initial voter campaign soon, so that a new group does not wait an election timeout for its first leader.
    pub(crate) fn schedule_first_campaign(&mut self, now: Time) {
        let at = now + FIRST_CAMPAIGN_DELAY;
        self.first_campaign = Some(FirstCampaign { at, attempts_left: FIRST_CAMPAIGN_ATTEMPTS });
    }

    pub(super) fn run_first_campaign(&mut self, context: &DriverContext) {
        let Some(campaign) = &mut self.first_campaign else { return };
        if self.core.vote().leader_id.term > 0 || campaign.attempts_left == 0 {
            self.first_campaign = None;
        } else if context.now >= campaign.at {
            campaign.at = context.now + self.core.options().heartbeat_interval;
            campaign.attempts_left -= 1;
            // With pre-vote, so that an attempt before the other replicas exist does not raise the term.
            self.core.elect(context.now, context.setup.host.random(), true);
        }
    }

    pub(crate) fn has_campaign_permit(&self) -> bool {
        self.elections.permit.is_some()
    }

    pub(crate) fn awaits_campaign_permit(&self) -> bool {
        self.elections.is_queued
    }

    /// When the timer of the core is due, after the delays of the three rules above. A replica that loads its state has none.
    ///
    /// These only postpone a campaign, which is always safe. The replica still responds to the vote requests of others.
    pub(super) fn deadline(&self) -> Option<Time> {
        let deadline = self.core.deadline()?;
        let elections = &self.elections;
        let awaited = if elections.unanswered.is_empty() { Time::ZERO } else { elections.awaited_until };
        (!elections.is_queued && !self.is_loading()).then(|| deadline.max(awaited).max(elections.not_before))
    }

    /// Sends the vote requests of a campaign to the voters that can be reached, once it is this replica's turn.
    pub(super) fn campaign(&mut self, context: &mut DriverContext) {
        self.elections.is_queued = false;
        self.elections.held_until = None;
        if self.leads() || self.following.coalesced.is_some() {
            return;
        }

        let key = self.key();
        let mut voters = self.core.effective_membership().membership.voters();
        voters.retain(|voter| {
            *voter != self.replica_id()
                && context.links.to(voter.node).is_some()
                && self.core.peer_ready(voter).ask
                && !self.hold_pre_vote(context, *voter)
        });
        if voters.is_empty() {
            return;
        }

        let elections = &mut self.elections;
        if context.now >= elections.awaited_until && elections.permit.take().is_some() {
            // The responses are overdue, so go to the end of the queue. Otherwise, the groups that wait for a voter with a hanging disk
            // would keep all permits from one attempt to the next, and groups with healthy voters could not campaign.
            context.campaigning.queue(key);
        } else if elections.permit.is_none() {
            elections.permit = context.campaigning.try_acquire(key);
        }
        elections.is_queued = elections.permit.is_none();
        if elections.is_queued {
            return;
        }

        let timeout = self.core.options().election_timeout_max.saturating_mul(RESPONSE_TIMEOUTS_MAX);
        elections.unanswered = voters.iter().copied().collect();
        elections.awaited_until = context.now + timeout;
        for voter in voters {
            self.send_election_request(context, voter);
        }
    }

    /// Holds a pre-vote request back if the link to its voter has just recovered. Returns whether it does.
    ///
    /// If a proxy between all nodes is down for about a lease, each follower loses its leader. The nodes then reconnect in a random order,
    /// and two followers that are first would depose a healthy leader. The crash of a leader does not end the links between its followers,
    /// so it causes no such wait.
    fn hold_pre_vote(&mut self, context: &mut DriverContext, voter: ReplicaId) -> bool {
        // A candidate has no leader, so this concerns only pre-votes.
        let heard = self.core.leader().and(self.core.leader_heard());
        let reconnected = context.links.to(voter.node).and_then(|link| link.reconnected);
        let Some((heard, reconnected)) = heard.zip(reconnected) else { return false };

        let options = self.core.options();
        let end = (reconnected + options.election_timeout_min)
            .min(heard + options.lease.saturating_mul(HOLD_LEASES_MAX));
        if context.now < end {
            self.elections.held_until = Some(self.elections.held_until.map_or(end, |other| other.min(end)));
        }
        context.now < end
    }

    /// Stops waiting for these voters: they have responded, or their link has ended.
    pub(super) fn stop_awaiting(&mut self, is_settled: impl Fn(&ReplicaId) -> bool) {
        self.elections.unanswered.retain(|voter| !is_settled(voter));
    }

    /// Releases the permit, unless this replica waits for responses, or for its own vote to be durable.
    ///
    /// The second case is the gap between a successful pre-vote and the vote requests. A candidate that lost its permit there would wait
    /// behind all other groups, with its term already raised.
    pub(super) fn release_campaign(&mut self, now: Time) {
        let is_waiting =
            !self.elections.unanswered.is_empty() || self.core.vote_write() > self.core.flushed_seq();
        if !is_waiting || now >= self.elections.awaited_until {
            self.elections.permit = None;
        }
    }

    /// Notes why an election may follow. A transfer of the leadership has no pre-vote, and a new group has had no leader.
    pub(super) fn note_pre_vote(&mut self) {
        self.elections.is_failover = self.core.vote().leader_id.term > 0;
    }

    pub(super) fn count_election(&self, context: &mut DriverContext) {
        context.counters.elections += 1;
        if self.elections.is_failover && context.now >= context.next_failover {
            let timeout = self.core.options().election_timeout_max;
            context.counters.failovers += 1;
            context.next_failover = context.now + timeout.saturating_mul(FAILOVER_TIMEOUTS);
        }
    }

    /// Delays the election after the one that begins now. The first repetition is not delayed.
    pub(super) fn back_off(&mut self, context: &DriverContext) {
        let timeouts =
            2_u32.saturating_pow(self.elections.attempts).saturating_sub(1).min(BACKOFF_TIMEOUTS_MAX);
        let permille = u32::try_from(context.setup.host.random() % 1000).unwrap_or(0);
        let delay = (self.core.options().election_timeout_max / 1000).saturating_mul(timeouts * permille);
        self.elections.attempts = self.elections.attempts.saturating_add(1);
        self.elections.not_before = context.now + delay;
    }

    /// Resets the back-off and releases the permit, when the group has a leader or this replica ends.
    pub(super) fn end_campaign(&mut self) {
        self.elections = Elections::default();
    }
}
