//! Checks of what a node decides on its own: which proposals a leader accepts, what it says that all hold, when it hands over,
//! and how long a voter waits for a candidate.

use quorate_core::ids::Vote;
use quorate_core::log::next_index;
use quorate_core::message::PurgeWatermark;
use quorate_core::{Membership, Time};

use crate::core::cluster::Cluster;
use crate::core::wire::Ids;
use crate::invariants::quorum::{commits, is_tabulated, may_lead};

/// Election timeouts between the first two transfers of a node. Each further pause is at least twice as long, up to `DOUBLINGS_MAX`.
const PAUSE_TIMEOUTS: u32 = 8;
const DOUBLINGS_MAX: u32 = 5;

/// Maximum restarts of a voter's election timer by a candidate that has lost with its vote.
const TIMER_RESTARTS_MAX: u32 = 2;

impl<L: Ids> Cluster<L> {
    /// I18: a leader accepts a proposal only if a write quorum has responded within the lease, or has just elected it. Otherwise the
    /// client waits in vain, and never learns the outcome.
    pub(crate) fn check_accepts(&self, id: u64) {
        let node = self.node(id);
        let Some(leader) = node.replica.leading() else { return };
        let is_recent = |at: Time| node.clock.at(self.now_us) < at + self.options.lease;
        let is_heard = |voter| {
            voter == id
                || leader.peers().any(|(peer, it)| *peer == voter && it.acked_time().is_some_and(is_recent))
        };
        let may =
            is_recent(node.elected) || commits(&node.replica.effective_membership().membership, is_heard);
        assert!(may, "I18: {id} accepts a proposal although no write quorum responds");
    }

    /// I18: after a pause, a leader commits the entries of its own that a quorum has acknowledged.
    pub(crate) fn check_commits(&self, id: u64) {
        let replica = &self.node(id).replica;
        // A new membership counts from the next response on.
        let Some(leader) = replica.leading().filter(|_| !replica.is_changing()) else { return };
        let next = next_index(replica.committed()).max(leader.first().index);
        let has = |voter| leader.peers().any(|(peer, it)| *peer == voter && next_index(it.matched()) > next);
        assert!(
            !commits(&replica.effective_membership().membership, has),
            "I18: {id} does not commit entry {next}"
        );
    }

    /// I18: a candidate that loses again and again does not keep a voter from campaigning. `before` is the voter's vote before it
    /// handled a vote request, and `heard` the start of its timer.
    pub(crate) fn check_election_timer(&mut self, id: u64, before: &Vote<L>, heard: Option<Time>) {
        let node = self.node_mut(id);
        let vote = node.replica.vote();
        if vote == before {
            return;
        }
        let candidate = *vote.leader_id.node_id();
        let has_lost = candidate == *before.leader_id.node_id() && !before.committed;
        let is_restarted = node.replica.vote_heard() != heard;
        node.timer_restarts = if has_lost { node.timer_restarts + u32::from(is_restarted) } else { 0 };
        assert!(
            node.timer_restarts <= TIMER_RESTARTS_MAX,
            "I18: {id} keeps waiting for {candidate}, which loses again and again"
        );
    }

    /// I12: only a campaigner starts an election, unless an operator, a log-only leader or a candidate with a smaller log has asked the node.
    pub(crate) fn check_campaigns(&self, id: u64) {
        let node = self.node(id);
        let known = [node.replica.effective_membership(), node.replica.committed_membership()];
        let may = node.was_needed || known.iter().any(|placed| placed.membership.campaigns(&id));
        assert!(may, "I12: {id} campaigns against its role");
    }

    /// I12: leadership is transferred only to a campaigner, or by a log-only leader to a voter with a state.
    pub(crate) fn check_may_lead(&self, id: u64, to: u64) {
        let membership = &self.node(id).replica.effective_membership().membership;
        let log_only = &self.oracle.log_only;
        let has_state = membership.is_voter(&to) && membership.receives_log(&to) && !log_only.contains(&to);
        let may = may_lead(membership, to) || log_only.contains(&id) && has_state;
        assert!(may, "I12: {id} transfers leadership to {to}, against its role");
    }

    /// I12: a leader ends its own joint configuration with the goal that it was given, and appends that goal at no other time.
    pub(crate) fn check_goal(&mut self, id: u64, next: &Membership<u64>) {
        let node = self.node_mut(id);
        let goal = node.goal.take().filter(|goal| goal.log_id == node.replica.committed_membership().log_id);
        let is_right = goal.as_ref().map_or(!is_tabulated(next), |goal| *goal.membership == *next);
        assert!(is_right, "I12: {id} proposes {next:?}, but its goal is {goal:?}");
    }

    /// I13: each write quorum has a voter with a state.
    pub(crate) fn check_has_state(&self, next: &Membership<u64>) {
        for part in next.rules().map(|rule| Membership::with_rules([rule], [])).chain([next.clone()]) {
            let alone = commits(&part, |id| self.oracle.log_only.contains(&id));
            assert!(!alone, "I13: log-only voters alone can commit in {next:?}");
        }
    }

    /// I13: the entries that log-only voters may purge are on the disk of each voter with a state.
    pub(crate) fn check_watermark(&self, id: u64, watermark: &PurgeWatermark<L>) {
        let replica = &self.node(id).replica;
        let Some(last) = replica.log().before(watermark.end) else { return };
        let membership = &replica.effective_membership().membership;
        for voter in membership.voters().into_iter().filter(|voter| membership.receives_log(voter)) {
            let holds = self.node(voter).attributes.log_only || self.node(voter).keeps(&last);
            assert!(holds, "I13: {id} says that all hold {last}, which is not on the disk of {voter}");
        }
    }

    /// I18: writes stop during a transfer to a preferred voter. So that voter has caught up, and transfers become rarer. None
    /// interrupts a membership change, whose end only this leader knows.
    pub(crate) fn check_transfer(&mut self, id: u64, to: u64) {
        let node = self.node(id);
        let log = node.replica.log();
        let near = log.before(log.next_index().saturating_sub(self.options.payload_entries_max));
        assert!(
            near.is_none_or(|near| self.node(to).keeps(&near)),
            "I18: {id} hands over to {to}, which lags"
        );
        if node.attributes.log_only {
            return;
        }
        assert!(!node.replica.is_changing(), "I12: {id} hands over during a membership change");
        let now = node.clock.at(self.now_us);
        let pause =
            |times: u32| self.options.election_timeout_max * (PAUSE_TIMEOUTS << times.min(DOUBLINGS_MAX));
        let recent = node.last_transfer.filter(|(at, _)| now < *at + pause(DOUBLINGS_MAX) * 2);
        if let Some((at, times)) = recent {
            assert!(now >= at + pause(times), "I18: {id} hands over again after {:?}", now.since(at));
        }
        self.tally.preferred_transfers += 1;
        self.node_mut(id).last_transfer = Some((now, recent.map_or(0, |(_, times)| times + 1)));
    }
}
