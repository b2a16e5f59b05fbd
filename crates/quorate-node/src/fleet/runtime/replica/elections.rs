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
use quorate_core::message::{Transfer, VoteRequest};
use quorate_core::work;
use quorate_host::Host;
use tokio::sync::OwnedSemaphorePermit;

use super::Core;
use crate::fleet::model::entry::ReplicaId;
use crate::fleet::model::types::Counters;
use crate::fleet::model::wire::ReplicaRequest;
use crate::fleet::runtime::links::{Links, SentRequest};
use crate::fleet::runtime::scheduling::ReplicaSemaphore;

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

/// The campaigns of one replica.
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
    held_until: Option<Time>,
    /// Whether this replica campaigns because it has lost its leader.
    is_failover: bool,
    first_campaign: Option<FirstCampaign>,
}

/// The next early campaign in a new group.
#[derive(Clone, Copy)]
struct FirstCampaign {
    at: Time,
    attempts_left: u8,
}

impl Elections {
    /// Lets an initial voter campaign soon, so that a new group does not wait an election timeout for its first leader.
    pub(super) fn schedule_first_campaign(&mut self, now: Time) {
        let at = now + FIRST_CAMPAIGN_DELAY;
        self.first_campaign = Some(FirstCampaign { at, attempts_left: FIRST_CAMPAIGN_ATTEMPTS });
    }

    pub(super) fn run_first_campaign(&mut self, core: &mut Core, host: &Host, now: Time) {
        let Some(campaign) = &mut self.first_campaign else { return };
        if core.vote().leader_id.term > 0 || campaign.attempts_left == 0 {
            self.first_campaign = None;
        } else if now >= campaign.at {
            campaign.at = now + core.options().heartbeat_interval;
            campaign.attempts_left -= 1;
            // With pre-vote, so that an attempt before the other replicas exist does not raise the term.
            core.elect(now, host.random(), true);
        }
    }

    pub(super) fn has_permit(&self) -> bool {
        self.permit.is_some()
    }

    pub(super) fn is_failover(&self) -> bool {
        self.is_failover
    }

    pub(super) fn awaits_permit(&self) -> bool {
        self.is_queued
    }

    /// When the timer of the core is due, after the delays of the three rules above.
    ///
    /// These only postpone a campaign, which is always safe. The replica still responds to the vote requests of others.
    pub(super) fn deadline(&self, core: &Core) -> Option<Time> {
        let deadline = core.deadline()?;
        let awaited = if self.unanswered.is_empty() { Time::ZERO } else { self.awaited_until };
        (!self.is_queued).then(|| deadline.max(awaited).max(self.not_before))
    }

    /// When a pre-vote request that was held back, or the first campaign, is due.
    pub(super) fn next_timer(&self) -> Option<Time> {
        self.held_until.into_iter().chain(self.first_campaign.map(|campaign| campaign.at)).min()
    }

    /// Sends the vote requests of a campaign to the voters that can be reached, once it is this replica's turn.
    pub(super) fn campaign(
        &mut self,
        core: &mut Core,
        links: &mut Links,
        campaigning: &mut ReplicaSemaphore,
        now: Time,
        is_coalesced: bool,
    ) {
        self.is_queued = false;
        self.held_until = None;
        if core.leading().is_some() || is_coalesced {
            return;
        }

        let key = core.id().since;
        let mut voters = core.effective_membership().membership.voters();
        voters.retain(|voter| {
            *voter != *core.id()
                && links.to(voter.node).is_some()
                && core.peer_ready(voter).ask
                && !self.hold_pre_vote(core, links, now, *voter)
        });
        if voters.is_empty() {
            return;
        }

        if now >= self.awaited_until && self.permit.take().is_some() {
            // The responses are overdue, so go to the end of the queue. Otherwise, the groups that wait for a voter with a hanging disk
            // would keep all permits from one attempt to the next, and groups with healthy voters could not campaign.
            campaigning.queue(key);
        } else if self.permit.is_none() {
            self.permit = campaigning.try_acquire(key);
        }
        self.is_queued = self.permit.is_none();
        if self.is_queued {
            return;
        }

        let timeout = core.options().election_timeout_max.saturating_mul(RESPONSE_TIMEOUTS_MAX);
        self.unanswered = voters.iter().copied().collect();
        self.awaited_until = now + timeout;
        for voter in voters {
            send_election_request(core, links, voter);
        }
    }

    /// Holds a pre-vote request back if the link to its voter has just recovered. Returns whether it does.
    ///
    /// If a proxy between all nodes is down for about a lease, each follower loses its leader. The nodes then reconnect in a random order,
    /// and two followers that are first would depose a healthy leader. The crash of a leader does not end the links between its followers,
    /// so it causes no such wait.
    fn hold_pre_vote(&mut self, core: &Core, links: &mut Links, now: Time, voter: ReplicaId) -> bool {
        // A candidate has no leader, so this concerns only pre-votes.
        let heard = core.leader().and(core.leader_heard());
        let reconnected = links.to(voter.node).and_then(|link| link.reconnected);
        let Some((heard, reconnected)) = heard.zip(reconnected) else { return false };

        let options = core.options();
        let end = (reconnected + options.election_timeout_min)
            .min(heard + options.lease.saturating_mul(HOLD_LEASES_MAX));
        if now < end {
            self.held_until = Some(self.held_until.map_or(end, |other| other.min(end)));
        }
        now < end
    }

    /// Stops waiting for these voters: they have responded, or their link has ended.
    pub(super) fn stop_awaiting(&mut self, is_settled: impl Fn(&ReplicaId) -> bool) {
        self.unanswered.retain(|voter| !is_settled(voter));
    }

    /// Releases the permit, unless this replica waits for responses, or for its own vote to be durable.
    ///
    /// The second case is the gap between a successful pre-vote and the vote requests. A candidate that lost its permit there would wait
    /// behind all other groups, with its term already raised.
    pub(super) fn release_permit(&mut self, core: &Core, now: Time) {
        let is_waiting = !self.unanswered.is_empty() || core.vote_write() > core.flushed_seq();
        if !is_waiting || now >= self.awaited_until {
            self.permit = None;
        }
    }

    /// Notes why an election may follow. A transfer of the leadership has no pre-vote, and a new group has had no leader.
    pub(super) fn note_pre_vote(&mut self, core: &Core) {
        self.is_failover = core.vote().leader_id.term > 0;
    }

    pub(super) fn count_election(
        &self,
        core: &Core,
        counters: &mut Counters,
        next_failover: &mut Time,
        now: Time,
    ) {
        counters.elections += 1;
        if self.is_failover && now >= *next_failover {
            let timeout = core.options().election_timeout_max;
            counters.failovers += 1;
            *next_failover = now + timeout.saturating_mul(FAILOVER_TIMEOUTS);
        }
    }

    /// Delays the election after the one that begins now. The first repetition is not delayed.
    pub(super) fn back_off(&mut self, core: &Core, host: &Host, now: Time) {
        let timeouts = 2_u32.saturating_pow(self.attempts).saturating_sub(1).min(BACKOFF_TIMEOUTS_MAX);
        let permille = u32::try_from(host.random() % 1000).unwrap_or(0);
        let delay = (core.options().election_timeout_max / 1000).saturating_mul(timeouts * permille);
        self.attempts = self.attempts.saturating_add(1);
        self.not_before = now + delay;
    }

    /// Resets the back-off and releases the permit, when the group has a leader or this replica ends.
    pub(super) fn end_campaign(&mut self) {
        *self = Self { first_campaign: self.first_campaign, ..Self::default() };
    }
}

/// Sends the core's request for a pre-vote, a vote or a leadership transfer, if it has one for this peer.
pub(super) fn send_election_request(core: &mut Core, links: &mut Links, peer: ReplicaId) {
    let (request, is_pre_vote) = match core.next_ask(&peer) {
        None => return,
        Some(work::Ask::PreVote(request)) => (request, true),
        Some(work::Ask::Vote(request)) => (request, false),
        Some(work::Ask::Transfer(Transfer { from, to, last })) => {
            links.send_raft_request(
                core.id().since,
                peer,
                ReplicaRequest::Transfer { from, to, last },
                SentRequest::Transfer,
            );
            return;
        }
    };

    let VoteRequest { vote, last, transfer: is_transfer } = request;
    links.send_raft_request(
        core.id().since,
        peer,
        ReplicaRequest::Vote { vote, last, is_pre_vote, is_transfer },
        SentRequest::Vote { vote, is_pre_vote },
    );
}
