//! Linearizable reads, confirmed by a quorum or by the lease (thesis §6.4).

use alloc::collections::BTreeSet;

use crate::failover::Failover;
use crate::ids::{LogId, RaftLeaderId};
use crate::leader::Refusal;
use crate::options::Time;
use crate::progress::Progress;
use crate::quorum::Quorum;
use crate::replica::{Replica, RoleState};

/// A pending read at a leader.
///
/// Answer it once the state machine has applied `log_id` *and* the leader is confirmed to have led when it arrived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read<L: RaftLeaderId> {
    /// The last entry that the read must see.
    pub log_id: LogId<L::Committed>,
    /// Requests of this round or a later one were sent after the read arrived.
    pub round: u64,
    /// The leadership in which the read arrived.
    leadership: u64,
}

impl<L: RaftLeaderId> Replica<L> {
    /// Starts a read. Returns the last entry that it must see, and the round that confirms it.
    ///
    /// This is the last entry whose effect a client can have seen: normally the last committed one. A leader that has
    /// not committed an entry of its own yet uses its first entry.
    pub fn read(&mut self) -> Result<Read<L>, Refusal<L>> {
        let committed = self.committed.clone();
        if let Some(refusal) = self.role_refusal() {
            return Err(refusal);
        }
        let RoleState::Leader(leader) = &mut self.role else { return Err(Refusal::NotLeader(None)) };
        leader.round = leader.round.saturating_add(1);
        let floor = leader.first.clone();
        let log_id = committed.filter(|committed| *committed > floor).unwrap_or(floor);
        Ok(Read { log_id, round: leader.round, leadership: leader.leadership })
    }

    /// Whether a quorum has acknowledged a request that was sent after the read arrived.
    ///
    /// `None` if that will never happen: the leadership has ended or is being transferred.
    pub fn read_confirmed(&self, read: &Read<L>) -> Option<bool> {
        let leader = self.leading()?;
        if leader.leadership != read.leadership || leader.transferring_to().is_some() {
            return None;
        }
        let reached = self.effective().reached(|id| {
            if *id == self.id {
                u64::MAX
            } else {
                leader.peers.get(id).map_or(0, |progress| progress.acked_round)
            }
        });
        Some(reached.is_some_and(|round| round >= read.round))
    }

    /// Whether the lease confirms a read now: a quorum acknowledged a request that was sent at most `age_max` ago.
    ///
    /// The lease is shortened by the maximum clock drift, since followers measure it on their own clocks. A leader that
    /// gave its lease back has none. Without `age_max`, the whole lease counts.
    pub fn read_leased(&self, now: Time, age_max: Option<core::time::Duration>) -> bool {
        self.has_lease() && self.is_confirmed_within(now, age_max)
    }

    /// Whether a quorum acknowledged a request that was sent within `age_max`, and within the lease for reads.
    pub(crate) fn is_confirmed_within(&self, now: Time, age_max: Option<core::time::Duration>) -> bool {
        let now = self.latest(now);
        let lease = self.options.read_lease();
        let age_max = age_max.map_or(lease, |age| age.min(lease));
        let Some(leader) = self.leading() else { return false };
        // Cheaper than `quorum_acked`, and needed for each read.
        self.effective().is_quorum(Quorum::Write, |id| {
            let acked = if *id == self.id {
                Some(now)
            } else {
                leader.peers.get(id).and_then(|peer| peer.acked_time)
            };
            acked.is_some_and(|acked| now < acked + age_max)
        })
    }

    /// Whether this leader may serve lease reads in its term. It may not after starting a leadership transfer, or with
    /// [`Failover::WithoutLease`].
    pub fn has_lease(&self) -> bool {
        self.succession.mode != Failover::WithoutLease
            && self.leading().is_some_and(|leader| !leader.lease_given_back)
    }

    /// The voters whose responses support the read: they acknowledged a request that was sent after the read arrived or
    /// at most `age_max` ago (`None`: within the lease). The leader itself is not included.
    pub fn read_supporters(
        &self,
        now: Time,
        read: &Read<L>,
        age_max: Option<core::time::Duration>,
    ) -> BTreeSet<L::NodeId> {
        let now = self.latest(now);
        let lease = self.options.read_lease();
        let age_max = age_max.map_or(lease, |age| age.min(lease));
        let speaks = |progress: &Progress<L::Committed>| {
            progress.acked_round >= read.round
                || progress.acked_time.is_some_and(|acked| now < acked + age_max)
        };
        let peers = self.leading().into_iter().flat_map(|leader| leader.peers.iter());
        let voters = peers.filter(|(id, progress)| self.effective().is_voter(id) && speaks(progress));
        voters.map(|(id, _)| id.clone()).collect()
    }
}
