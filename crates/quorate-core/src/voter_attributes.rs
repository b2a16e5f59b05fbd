//! What is expected of voters besides their votes: some hold no state, and some should rather lead than others.
//!
//! Votes do not depend on any of this. A **log-only voter** (witness) is a voter whose state machine is empty. It cannot bring a peer
//! up to date with a snapshot, so it keeps its log entries until all voters with a state hold them. It leads only as a last
//! resort, rejects proposals and reads, and hands leadership over once another voter has caught up. If it was elected by a transfer, it
//! first tries to bring a voter other than its predecessor up to date.
//!
//! A **priority** only delays the campaigns of other voters, and makes a leader hand over. If it refused votes, the only node with
//! the latest log might never win.

use alloc::collections::BTreeSet;
use core::cmp::Reverse;
use core::time::Duration;

use crate::failover::Failover;
use crate::ids::RaftLeaderId;
use crate::leader::Leader;
use crate::log::next_index;
use crate::membership::Membership;
use crate::message::PurgeWatermark;
use crate::options::Time;
use crate::progress::{Mode, Progress};
use crate::quorum::Quorum;
use crate::replica::{Replica, RoleState};

/// Additional election timeouts for which a log-only voter waits before it campaigns. No voter has a longer delay.
pub(crate) const LOG_ONLY_DELAY_TIMEOUTS: u32 = 2;

/// Election timeouts for which a leader leads before it hands over to a preferred voter.
const LEADS_MIN: u32 = 4;

/// Maximum number of times that this period doubles, and of failed transfers for which a log-only leader waits.
const DOUBLINGS_MAX: u32 = 6;

/// Election timeouts for which a log-only leader waits for a voter that gains no entry. The cluster serves nothing during this wait.
///
/// One failed request proves nothing. A voter's first acknowledgement takes about four syncs, so requests to a slow disk time out.
const CATCH_UP_TIMEOUTS: u32 = 20;

/// What is expected of a voter besides its vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VoterAttributes {
    /// The voter holds no state. This never changes while the node belongs to the cluster.
    pub log_only: bool,
    /// Voters with a greater priority are preferred as leaders.
    pub priority: u32,
}

/// A transfer to a preferred voter that waits until one has acknowledged a new request, and the earlier entries.
///
/// A voter that seems ready may have failed up to a lease ago, or its disk may hang. A transfer stops the heartbeats, so with a quick
/// failover the other voters would depose this leader before it gives up. A log-only leader serves no client, and does not wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DueTransfer {
    since: Time,
    /// The end of the leader's log at that time.
    log_end: u64,
}

impl VoterAttributes {
    /// The order in which voters should lead, greatest first.
    pub(crate) fn rank(self) -> (bool, u32) {
        (!self.log_only, if self.log_only { 0 } else { self.priority })
    }
}

impl<L: RaftLeaderId> Replica<L> {
    /// Sets the voter attributes of the nodes. All others have the default attributes.
    ///
    /// A log-only node must know that it is one whenever it does anything: call this right after [`new`](Self::new). The others
    /// must know it before that node votes. They may learn priorities at any time.
    ///
    /// Have at most one log-only voter. One that lags far behind gets a snapshot, and drops the entries that it has. If several did
    /// so, too few voters might be left with an entry.
    pub fn set_voter_attributes(
        &mut self,
        voter_attributes: impl IntoIterator<Item = (L::NodeId, VoterAttributes)>,
    ) {
        let is_special = |(_, attributes): &(_, VoterAttributes)| *attributes != VoterAttributes::default();
        self.voter_attributes = voter_attributes.into_iter().filter(is_special).collect();
    }

    /// The voter attributes of a node.
    pub(crate) fn attributes_of(&self, id: &L::NodeId) -> VoterAttributes {
        self.voter_attributes.get(id).copied().unwrap_or_default()
    }

    /// Whether this node is a log-only voter.
    pub(crate) fn is_log_only(&self) -> bool {
        self.attributes_of(&self.id).log_only
    }

    /// Extra wait before a campaign, so that a preferred voter campaigns first.
    pub(crate) fn campaign_delay(&self) -> Duration {
        let effective = self.effective();
        // A campaigner with the whole log goes first. Later attempts do not wait, or the candidate that asked would outrun their terms.
        if effective.is_last_resort(&self.id) && self.vote.committed {
            return self.options.election_timeout_max.saturating_mul(LOG_ONLY_DELAY_TIMEOUTS);
        }
        // A candidate with a smaller log has asked this node, so perhaps no other node can win.
        if self.voter_attributes.is_empty() || self.campaigns_needed > 0 {
            return Duration::ZERO;
        }
        let timeout = self.options.election_timeout_max;
        let own = self.attributes_of(&self.id);
        if own.log_only {
            return timeout.saturating_mul(LOG_ONLY_DELAY_TIMEOUTS);
        }
        let voters = effective.voters();
        let preferred = voters.iter().filter(|id| self.attributes_of(id).rank() > own.rank()).count();
        let [preferred, others] = [preferred, voters.len().saturating_sub(1).max(1)]
            .map(|count| u32::try_from(count).unwrap_or(u32::MAX));
        timeout.saturating_mul(preferred) / others
    }

    // --- Leadership transfer to a preferred voter.

    /// Hands leadership over to a voter that should rather lead, once that voter has caught up.
    ///
    /// A leader first leads for a while, and for longer each time: its successor may fail again and again. A log-only leader serves no
    /// client, so it waits at most one election timeout for each transfer that has failed. Other voters catch up in that time.
    pub(crate) fn transfer_to_preferred(&mut self, now: Time) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        // Under bursts of writes, a voter may never be ready at two heartbeats in a row. So the transfer stays due, but only for a lease.
        let due = leader.transfer_due.take().filter(|due| now < due.since + self.options.lease);
        let Some(leader) = self.leading() else { return };
        let is_leaving = leader.transfer.is_some() || leader.stepping_down_at.is_some();
        // The next leader would not know the goal of a joint configuration. A log-only leader has begun no change, and may be
        // unable to finish one.
        let is_changing = self.is_changing() || self.goal.is_some();
        let are_equal = self.voter_attributes.is_empty() && !self.effective().is_last_resort(&self.id);
        if are_equal || is_leaving || (is_changing || self.is_steered) && !self.is_log_only() {
            return;
        }
        let timeout = self.options.election_timeout_max;
        let period = timeout.saturating_mul(LEADS_MIN);
        let forgotten = period.saturating_mul(1 << (DOUBLINGS_MAX + 1));
        let recent = self.last_transfer.filter(|(at, _)| now < *at + forgotten);
        let times = recent.map_or(0, |(_, times)| times);
        // After a transfer that failed, this leadership goes on.
        let since = recent.map_or(leader.since, |(at, _)| at.max(leader.since));
        let pause = if self.is_log_only() {
            timeout.saturating_mul(times)
        } else {
            period.saturating_mul(1 << times)
        };
        if now < since + pause {
            return;
        }
        // A log-only leader is needed again. Perhaps its last successor reaches too few voters.
        let tried = self.last_successor.as_ref().filter(|_| recent.is_some() && self.is_log_only());
        let must_confirm = self.succession.mode != Failover::AfterTimeout && !self.is_log_only();
        if must_confirm
            && (due.is_some() || self.successor(now, None).is_some())
            && let RoleState::Leader(leader) = &mut self.role
        {
            leader.transfer_due = due.or(Some(DueTransfer { since: now, log_end: self.log.next_index() }));
        }
        if let Some(to) = self.successor(now, tried) {
            self.last_successor = Some(to.clone());
            self.last_transfer = Some((now, times.saturating_add(1).min(DOUBLINGS_MAX)));
            self.transfer(now, to);
            // If this transfer fails, the predecessor may be the only voter that can take over.
            self.set_predecessor(None);
        }
    }

    /// Notes that this node follows a leader. On a log-only voter, the transfers up to now no longer count as failed.
    pub(crate) fn forget_failed_transfers(&mut self) {
        if let Some((at, _)) = self.last_transfer
            && self.is_log_only()
        {
            self.last_transfer = Some((at, 0));
        }
    }

    /// The voter that should lead instead of this node, if it has caught up. After `tried`, the voters take turns.
    fn successor(&self, now: Time, tried: Option<&L::NodeId>) -> Option<L::NodeId> {
        let (leader, effective) = (self.leading()?, self.effective());
        let own = self.attributes_of(&self.id).rank();
        // The log of a log-only leader does not grow, so its successor can have all of it. A transfer stops the heartbeats, and another
        // voter could win an election while the rest crosses a slow link.
        let lag_max = if self.is_log_only() { 0 } else { self.options.payload_entries_max };
        let end = self.log.next_index().saturating_sub(lag_max);
        let is_ready = |progress: &Progress<L::Committed>| {
            progress.mode == Mode::Stream
                && next_index(progress.matched()) >= end
                && self.is_heard(now, progress)
                && leader.transfer_due.is_none_or(|due| {
                    let has_responded = progress.acked_time >= Some(due.since);
                    let has_stored = next_index(progress.matched()) >= due.log_end;
                    has_responded && has_stored && !progress.is_disconnected
                })
        };
        // A peer needs entries that this log-only voter has purged. Another one may still have them.
        let lacks = |(id, progress): (&L::NodeId, &Progress<L::Committed>)| {
            progress.mode == Mode::Snapshot && !self.attributes_of(id).log_only
        };
        let fails = self.is_log_only() && leader.peers.iter().any(lacks);
        let is_better = |id| {
            let rank = self.attributes_of(id).rank();
            rank > own || fails || rank.0 && effective.is_last_resort(&self.id)
        };
        let successors = || leader.peers.iter().filter(|(id, _)| self.may_succeed(id) && is_better(id));
        let is_predecessor = |id| leader.predecessor.as_ref() == Some(id);
        let has_alternative = successors().any(|(id, progress)| {
            !is_predecessor(id) && (is_ready(progress) || self.catches_up(now, leader, progress))
        });
        let voters = successors()
            .filter(|(id, progress)| is_ready(progress) && !(is_predecessor(id) && has_alternative));
        let ranked = voters.map(|(id, _)| (self.attributes_of(id).rank(), id));
        let turn = |id| tried.map(|tried| (id > tried, Reverse(id)));
        let best = ranked.max_by_key(|((has_state, priority), id)| {
            (*has_state, turn(*id), effective.campaigns(id), *priority)
        });
        best.filter(|_| !self.may_be_last(now)).map(|(_, id)| id.clone())
    }

    /// Whether the leader may hand over to `id`.
    ///
    /// A log-only leader serves no client and sends no snapshot, so it also takes a voter with a state that does not campaign. The only
    /// campaigner with a state may be down, or need a snapshot.
    pub(crate) fn may_succeed(&self, id: &L::NodeId) -> bool {
        let is_log_only = |id| self.attributes_of(id).log_only;
        let effective = self.effective();
        effective.is_successor(id)
            || self.leader().is_some_and(is_log_only) && effective.is_last_resort(id) && !is_log_only(id)
    }

    /// Whether a peer lacks entries that this log-only leader can still expect to deliver.
    fn catches_up(&self, now: Time, leader: &Leader<L>, progress: &Progress<L::Committed>) -> bool {
        let patience = self.options.election_timeout_max.saturating_mul(CATCH_UP_TIMEOUTS);
        let has_gained = now < progress.gained_at.max(leader.since) + patience;
        // A request may take any time while heartbeats pass. But the caller is slow to report it as lost if the peer has vanished.
        let is_alive = progress.acked_time.is_some_and(|acked| now < acked + patience);
        let is_expected = has_gained || is_alive && progress.awaits_first_try();
        progress.matched() < self.log.last() && progress.mode != Mode::Snapshot && is_expected
    }

    /// Sets the [predecessor](crate::Leader::predecessor) of this leader.
    pub(crate) fn set_predecessor(&mut self, predecessor: Option<L::NodeId>) {
        if let RoleState::Leader(leader) = &mut self.role {
            leader.predecessor = predecessor;
        }
    }

    // --- Entries that log-only voters keep for others.

    /// On a leader: the entries that all voters with a state hold durably. Send this to log-only voters now and then, and
    /// report it there with [`set_purge_watermark`](Self::set_purge_watermark). Until then, they purge nothing.
    pub fn purge_watermark(&mut self) -> Option<PurgeWatermark<L>> {
        let own_first = self.leading()?.first().index;
        let memberships = [self.memberships.committed(), self.memberships.effective()];
        // The voters of both memberships count. Suppose that an uncommitted change removes a lagging voter, and the watermark ignored
        // that voter. The log-only voter would purge what it lacks. If this leader then failed, a successor might continue with the
        // committed membership, in which the lagging voter needs those entries.
        //
        // The watermark is a bare index that its receiver never lowers. So it covers only committed entries, which no leader replaces.
        let voters = memberships.iter().flat_map(|placed| {
            let membership = &placed.membership;
            membership
                .configs()
                .iter()
                .flatten()
                .filter(|id| !self.attributes_of(id).log_only && membership.receives_log(id))
        });
        let held = voters.map(|id| self.durable_end_of(id)).min()?;
        // Until a voter has an entry of this leader, it may fetch a log of an earlier leader, and lose what it has acknowledged.
        let held = if held > own_first { held } else { 0 };
        let end = held.min(next_index(self.cluster_committed.as_ref()));
        Some(PurgeWatermark { vote: self.vote.clone(), end })
    }

    /// On a leader: the end of the entries that a node is known to hold durably.
    pub(crate) fn durable_end_of(&self, id: &L::NodeId) -> u64 {
        if *id == self.id {
            return self.durable_end;
        }
        let progress = self.leading().and_then(|leader| leader.peers.get(id));
        progress.map_or(0, |progress| next_index(progress.matched()))
    }

    /// Reports what the leader said about the entries that all voters with a state hold. Only a log-only voter needs it.
    pub fn set_purge_watermark(&mut self, watermark: &PurgeWatermark<L>) {
        if watermark.vote == self.vote && watermark.end > self.watermark_end {
            self.watermark_end = watermark.end;
            self.resume_purge();
        }
    }

    /// The end of the entries that this node may purge, as far as others are concerned.
    ///
    /// Other nodes may purge all that their snapshot covers, because they can send the snapshot instead. The snapshot of a log-only
    /// voter has no state, so it purges only below the purge watermark. Suppose that 1 and 2 have a state, and 3 is log-only. While 2
    /// is down, 1 and 3 commit entries, and 3 purges them. Then 1 loses its disk, and 2 returns. A majority is alive, but 3 refuses to
    /// vote for the shorter log of 2, and cannot send it the entries either: one failed disk has lost committed writes. With the
    /// watermark, 3 still has the entries. It wins the election, replicates them to 2, and transfers leadership.
    ///
    /// The price is that the log of 3 grows while 2 is down. The watermark is not stored: after a restart it is zero, which only delays
    /// the next purge.
    pub(crate) fn purgeable_end(&self) -> u64 {
        if self.is_log_only() { self.watermark_end } else { u64::MAX }
    }

    // --- Membership changes.

    /// Whether a change could lose entries: voters are [behind](Self::voters_behind), or log-only voters alone could commit in one of
    /// its new configurations, so that no other node may hold the state with these entries.
    pub(crate) fn may_lose_entries(&self, next: &Membership<L::NodeId>) -> bool {
        let commits_alone =
            |part: Membership<_>| part.is_quorum(Quorum::Write, |id| self.attributes_of(id).log_only);
        self.new_parts_with_log_only(next).any(commits_alone) || !self.voters_behind(next).is_empty()
    }

    /// On a leader: the voters with a state that lack committed entries, if that forbids the change to `next`.
    ///
    /// A log-only voter does not count for entries that were committed before the change: it may have purged them, or receive a
    /// snapshot in their place at any time. Example: 2 is away while 1 and 3 write on. If log-only node 4 replaced 3, then 2 and 4
    /// would be a majority, and only the disk of 1 would have these entries.
    pub fn voters_behind(&self, next: &Membership<L::NodeId>) -> BTreeSet<L::NodeId> {
        let end = next_index(self.cluster_committed.as_ref());
        let log_only = |id: &L::NodeId| self.attributes_of(id).log_only;
        let lacks = |id: &L::NodeId| log_only(id) || self.durable_end_of(id) < end;
        let parts = self.new_parts_with_log_only(next).filter(|part| part.is_quorum(Quorum::Election, lacks));
        parts.flat_map(|part| part.voters()).filter(|id| !log_only(id) && lacks(id)).collect()
    }

    /// Call this if `next` was rejected as unsafe. Returns whether a voter that is [behind](Self::voters_behind) is about to catch
    /// up. Then nothing is committed until `until` or the next change: propose `next` again as responses arrive.
    ///
    /// While clients write, a distant voter is always behind by a few entries. The pause lets it catch up within a round trip.
    pub fn pause_commit(&mut self, now: Time, next: &Membership<L::NodeId>, until: Time) -> bool {
        let now = self.pass(now);
        let Some(leader) = self.leading() else { return false };
        let near =
            next_index(self.cluster_committed.as_ref()).saturating_sub(self.options.inflight_entries_max);
        let streams =
            |progress: &Progress<L::Committed>| progress.mode == Mode::Stream && self.is_heard(now, progress);
        let is_near = |id: &L::NodeId| {
            self.durable_end_of(id) >= near && (*id == self.id || leader.peers.get(id).is_some_and(streams))
        };
        let waits = now < until && self.voters_behind(next).iter().any(is_near);
        if waits && let RoleState::Leader(leader) = &mut self.role {
            leader.commit_paused_until = Some(until);
        } else {
            self.resume_commit(now);
        }
        waits
    }

    /// Ends a [pause](Self::pause_commit), if there is one.
    pub(crate) fn resume_commit(&mut self, now: Time) {
        if let RoleState::Leader(leader) = &mut self.role
            && leader.commit_paused_until.take().is_some()
        {
            self.advance_leader_commit(now);
        }
    }

    /// On a leader: each configuration of `next` that is not in force yet and has a log-only voter.
    fn new_parts_with_log_only(
        &self,
        next: &Membership<L::NodeId>,
    ) -> impl Iterator<Item = Membership<L::NodeId>> {
        let parts = next.parts().filter(|part| {
            self.leading().is_some()
                && part.0.iter().any(|id| self.attributes_of(id).log_only)
                && self.effective().parts().all(|known| known != *part)
        });
        parts.map(Membership::of_part)
    }
}
