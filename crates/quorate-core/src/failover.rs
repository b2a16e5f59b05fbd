//! Quick failover: when the leader is lost, the voters campaign in an agreed order, and do not wait for a random timeout.
//!
//! A follower has **lost** its leader when its promise to that leader ends; [`Failover`] says when. Then, for one minimum election
//! timeout, these rules hold:
//!
//! 1. The voters request pre-votes in turn, by the **order of succession**: highest priority first, log-only voters last.
//! 2. A voter refuses the pre-vote of a later successor with the same log, and wins itself. A greater log goes first as always.
//! 3. A voter that grants a pre-vote gives up its own turn.
//! 4. A voter asks again if a later successor refuses. That one may notice the loss a moment later.
//!
//! Turns alone would split the vote where a message takes longer than a turn; rules 2 and 3 prevent that. If the order elects no leader,
//! for example because the first successor reaches too few voters, the random election timeouts follow. A request without a response is
//! not repeated earlier: the network may have failed for all members, and the leader would lose the race when it returns.
//!
//! The rules only concern pre-votes, so safety does not depend on them. Lease reads do depend on the end of the promise.

use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

use crate::ids::{RaftLeaderId, Vote};
use crate::message::VoteRequest;
use crate::options::Time;
use crate::replica::{Replica, RoleState};

/// Turns in a heartbeat interval, without leases.
const TURNS_PER_HEARTBEAT: u32 = 10;

/// After a late heartbeat, a follower tolerates this multiple of that silence, for this number of maximum election timeouts.
const STALL_FACTOR: u32 = 3;
const STALL_MEMORY_TIMEOUTS: u32 = 10;

/// Maximum extension of an election, in maximum election timeouts. A voter may have to save two votes, if a rival has asked it first.
const EXTENSION_TIMEOUTS_MAX: u32 = 16;

/// When the voters replace a leader that has failed. The quick modes need pre-votes; without these, each adds an election timeout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Failover {
    /// After the lease, and then a random election timeout. This is the timing of openraft.
    #[default]
    AfterTimeout,
    /// As soon as the lease has ended. Lease reads stay linearizable, also beside members with the default.
    AtLeaseEnd,
    /// As soon as a quorum of the voters has lost its connections to the leader, or has not heard it for an election timeout: the
    /// minimum, and a third of the range. For a while after a late heartbeat, it waits longer, at most as long as the default.
    ///
    /// A leader in this mode confirms each read with a quorum. **No member in another mode may serve lease reads**, because this one does
    /// not wait for their end.
    WithoutLease,
}

/// The settings of a quick failover, and its progress since the leader was last heard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Succession {
    pub(crate) mode: Failover,
    rotation: u64,
    /// Since when the leader cannot be reached.
    disconnected: Option<Time>,
    turn: Turn,
    /// The longest recent time between two messages of a leader, and until when it counts.
    stall: (Duration, Time),
    /// The start of the first election of this node that has timed out since it last knew a leader.
    pub(crate) expired_since: Option<Time>,
}

/// When this node requests pre-votes ahead of its election timeout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Turn {
    /// Computed only when the leader is lost, because each heartbeat moves the deadline.
    #[default]
    Unknown,
    At(Time),
    Over,
}

impl Succession {
    /// The leader was heard, or the vote has changed.
    pub(crate) fn reset(&mut self) {
        (self.disconnected, self.turn) = (None, Turn::Unknown);
    }

    /// The time to allow for the disks of the voters, after a vote has taken `observed` to become durable. The limit is for a single stall.
    pub(crate) fn allowance(&self, observed: Duration, election_timeout: Duration) -> Duration {
        match self.mode {
            Failover::AfterTimeout => Duration::ZERO,
            _ => observed.min(election_timeout.saturating_mul(EXTENSION_TIMEOUTS_MAX)),
        }
    }
}

impl<L: RaftLeaderId> Replica<L> {
    /// Sets when this node helps to replace a leader that has failed.
    pub fn set_failover(&mut self, mode: Failover) {
        self.succession.mode = mode;
    }

    /// See [`set_failover`](Self::set_failover).
    pub fn failover(&self) -> Failover {
        self.succession.mode
    }

    /// Rotates the order in which voters of equal priority succeed a leader. Use the same number on all members of a group, and different
    /// ones for different groups. Otherwise one node takes over all groups of a failed one.
    pub fn set_succession_rotation(&mut self, rotation: u64) {
        self.succession.rotation = rotation;
    }

    /// Reports that all connections with `leader` have ended and no new one can be opened, or that there is one again.
    ///
    /// Only [`Failover::WithoutLease`] uses this: the leader may still run, so it says nothing about a lease. The next message of the leader
    /// cancels the report. It is ignored unless this node follows `leader`, and has heard it since its own start.
    pub fn set_leader_reachable(&mut self, now: Time, leader: &L::NodeId, is_reachable: bool) {
        let now = self.pass(now);
        if self.leader() != Some(leader) || self.leader_heard.is_none() {
            return;
        }
        if !is_reachable {
            self.succession.disconnected.get_or_insert(now);
        } else if self.succession.disconnected.take().is_some() && self.leader_is_fresh(now) {
            // Late grants must not start an election against a leader that is back.
            self.end_pre_vote();
            self.succession.reset();
        }
    }

    /// The time until silence alone loses the leader. After that, [`set_leader_reachable`](Self::set_leader_reachable) changes no vote.
    pub fn leader_silence_left(&self, now: Time) -> Duration {
        self.leader_heard.map_or(Duration::ZERO, |heard| self.silence_max().saturating_sub(now.since(heard)))
    }

    /// Handles a message of the leader, before its time is recorded.
    ///
    /// On overloaded machines, heartbeats are late again and again. Each successor would be as slow as this leader, and the elections would
    /// add to the load. A silence of more than two leases was an outage instead.
    pub(crate) fn note_leader_heard(&mut self, now: Time) {
        self.succession.reset();
        let Some(heard) = self.leader_heard.filter(|_| self.succession.mode == Failover::WithoutLease) else {
            return;
        };
        let (silence, (longest, until)) = (now.since(heard), &mut self.succession.stall);
        if now >= *until {
            *longest = Duration::ZERO;
        }
        if silence > self.options.heartbeat_interval.saturating_mul(2)
            && silence <= self.options.lease.saturating_mul(2)
        {
            let memory = self.options.election_timeout_max.saturating_mul(STALL_MEMORY_TIMEOUTS);
            (*longest, *until) = (silence.max(*longest), now + memory);
        }
    }

    /// When this node stops refusing its vote for the sake of its leader.
    pub(crate) fn promise_end(&self) -> Time {
        let heard = self.vote_heard.unwrap_or(Time::ZERO);
        if self.succession.mode != Failover::WithoutLease {
            return heard + self.vote_lease;
        }
        let end = heard + self.vote_lease.min(self.silence_max());
        self.succession.disconnected.map_or(end, |since| since.min(end))
    }

    /// When the first of two random election timeouts expires on average. So a slow leader has as much time as among three voters of
    /// plain Raft.
    fn silence_max(&self) -> Duration {
        let (min, max) = (self.options.election_timeout_min, self.options.election_timeout_max);
        let tolerated =
            self.succession.stall.0.saturating_mul(STALL_FACTOR).min(self.options.lease.saturating_add(min));
        min.saturating_add(max.saturating_sub(min) / 3).max(tolerated)
    }

    /// When this follower has lost its leader, or will unless it hears from it. `None` if it makes no quick failover.
    fn leader_lost_at(&self) -> Option<Time> {
        let heard = self.leader_heard.filter(|_| self.options.pre_vote && self.options.elect)?;
        // Not only the promise, because a transfer ends that at once. The leader has chosen its successor then.
        match self.succession.mode {
            Failover::AfterTimeout => None,
            Failover::AtLeaseEnd => Some(heard + self.silence_max().max(self.vote_lease)),
            Failover::WithoutLease => {
                let silent = heard + self.silence_max();
                Some(self.succession.disconnected.map_or(silent, |since| since.min(silent)))
            }
        }
    }

    /// The time since the loss of the leader, while the order of succession holds.
    fn time_in_succession(&self, now: Time) -> Option<Duration> {
        let lost = self.leader_lost_at().filter(|lost| *lost <= now)?;
        Some(now.since(lost)).filter(|time| *time < self.options.election_timeout_min)
    }

    /// After a whole lease, a few milliseconds matter less than the needless requests of thousands of groups.
    fn turn_length(&self) -> Duration {
        match self.succession.mode {
            Failover::WithoutLease => self.options.heartbeat_interval / TURNS_PER_HEARTBEAT,
            Failover::AtLeaseEnd | Failover::AfterTimeout => self.options.heartbeat_interval,
        }
    }

    /// The place of a node in the order of succession. `None` for the leader, and for a node that cannot succeed it.
    fn place_of(&self, id: &L::NodeId) -> Option<usize> {
        // The greatest id first, because it also wins where a term may have several leaders.
        let mut voters: Vec<_> = self.effective().successors().rev().collect();
        voters.retain(|voter| Some(voter) != self.leader());
        let rotation = self.succession.rotation.checked_rem(u64::try_from(voters.len()).ok()?)?;
        voters.rotate_left(usize::try_from(rotation).ok()?);
        voters.sort_by_key(|voter| Reverse(self.attributes_of(voter).rank()));
        voters.iter().position(|voter| voter == id)
    }

    fn goes_before(&self, other: &L::NodeId) -> bool {
        self.place_of(&self.id).zip(self.place_of(other)).is_some_and(|(own, other)| own < other)
    }

    /// When [`take_turn`](Self::take_turn) is due.
    pub(crate) fn turn_deadline(&self) -> Option<Time> {
        let lost = self.leader_lost_at()?;
        match self.succession.turn {
            Turn::Unknown => Some(lost),
            Turn::At(time) => Some(time.max(lost)),
            Turn::Over => None,
        }
    }

    /// Rule 1.
    pub(crate) fn take_turn(&mut self, now: Time, random: u64) {
        let Some(mut due) = self.turn_deadline().filter(|due| *due <= now) else { return };
        let turn = core::mem::replace(&mut self.succession.turn, Turn::Over);
        if !self.may_campaign() || self.disk_still_hangs() {
            return;
        }
        let Some(place) = self.place_of(&self.id) else { return };
        if turn == Turn::Unknown {
            due = due + self.turn_length().saturating_mul(u32::try_from(place).unwrap_or(u32::MAX));
        }
        if now < due {
            self.succession.turn = Turn::At(due);
        } else {
            self.campaign(now, random, true, false, "the leader is lost, and it is the turn of this node");
        }
    }

    /// Rule 2.
    pub(crate) fn succeeds_before(&self, now: Time, request: &VoteRequest<L>) -> bool {
        self.time_in_succession(now).is_some()
            && request.last.as_ref() == self.log.last()
            && self.may_campaign()
            && self.goes_before(request.vote.leader_id.node_id())
    }

    /// Rule 3.
    pub(crate) fn give_up_turn(&mut self, now: Time) {
        if self.time_in_succession(now).is_some() {
            self.succession.turn = Turn::Over;
            self.end_pre_vote();
        }
    }

    /// Rule 4. The pause doubles, because the voter may still hear the leader. `is_behind`: its log is smaller, so it cannot go first.
    pub(crate) fn repeat_turn(&mut self, now: Time, refused_by: &L::NodeId, is_behind: bool) {
        if let Some(time) = self.time_in_succession(now)
            && self.succession.turn == Turn::Over
            && (is_behind || self.goes_before(refused_by))
        {
            self.succession.turn = Turn::At(now + time.max(self.turn_length() / 4));
        }
    }

    /// Whether this leader has won its term against a rival, which it then [outbids](Self::outbid) at its next heartbeat.
    ///
    /// Among more than three voters, a later successor can be elected before it gets the request of an earlier one, for example because
    /// that one must open its connections first. Where a term may have several leaders, the loser then has the greater vote. It rejects
    /// the leader, and its clients wait. The new election skips a term, so it does not repeat.
    pub(crate) fn has_outrun(&self, rival: &Vote<L>) -> bool {
        self.succession.mode != Failover::AfterTimeout && rival.leader_id.term() == self.vote.leader_id.term()
    }

    /// Lets a log-only voter that has won with the greatest log hand over before its next heartbeat. All peers but the lost leader must
    /// have caught up, or it would always choose the nearest one.
    pub(crate) fn pass_succession_on(&mut self, now: Time) {
        if self.succession.mode != Failover::AfterTimeout
            && self.is_log_only()
            && let Some(leader) = self.leading()
            && leader.peers().filter(|(_, progress)| progress.matched() < self.log.last()).count() <= 1
        {
            self.transfer_to_preferred(now);
        }
    }

    fn end_pre_vote(&mut self) {
        if matches!(self.role, RoleState::PreCandidate(_)) {
            self.role = RoleState::Passive;
        }
    }
}
