//! Linearizable reads that wait for a quorum.

use std::collections::VecDeque;
use std::mem::take;
use std::time::Duration;

use quorate_core::{Read, Replica, Time};

use crate::type_config::RaftTypeConfig;
use crate::type_config::alias::OneshotSenderOf;

/// Maximum waiting reads. Further ones fail as if there were no quorum.
const READS_MAX: usize = 65536;

/// Receives whether the leader still led when the read arrived, or false if that will never be known.
type Waiter<C> = OneshotSenderOf<C, bool>;

/// Reads that wait until a quorum confirms that this leader still led when they arrived.
pub(crate) struct WaitingReads<C: RaftTypeConfig> {
    /// Reads that need a response to a later request. They are confirmed in order of arrival.
    by_round: VecDeque<(Read<C::LeaderId>, Waiter<C>)>,
    /// Reads that accept a response to an earlier request, with its maximum age; `None` for the duration of the lease.
    by_age: Vec<(Read<C::LeaderId>, Waiter<C>, Option<Duration>)>,
    /// The last response of a quorum, and whether leadership is being transferred; `None` if this node does not lead.
    /// While this stays the same, no read in `by_age` can be confirmed or refused.
    looked_at: Option<(Option<Time>, bool)>,
    /// Whether the last response of a quorum found several reads waiting.
    has_many_readers: bool,
}

impl<C: RaftTypeConfig> Default for WaitingReads<C> {
    fn default() -> Self {
        Self { by_round: VecDeque::new(), by_age: Vec::new(), looked_at: None, has_many_readers: false }
    }
}

impl<C: RaftTypeConfig> WaitingReads<C> {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_round.is_empty() && self.by_age.is_empty()
    }

    pub(crate) fn has_many_readers(&self) -> bool {
        self.has_many_readers
    }

    /// Adds a read. `waiter` receives `true` when the read is confirmed, and `false` when it never will be.
    ///
    /// Returns false if too many reads are waiting.
    pub(crate) fn wait(
        &mut self,
        read: Read<C::LeaderId>,
        age_max: Option<Duration>,
        waiter: Waiter<C>,
    ) -> bool {
        let has_capacity = self.by_round.len().saturating_add(self.by_age.len()) < READS_MAX;
        match age_max {
            _ if !has_capacity => {}
            Some(Duration::ZERO) => self.by_round.push_back((read, waiter)),
            age_max => self.by_age.push((read, waiter, age_max)),
        }
        has_capacity
    }

    /// Removes a read whose caller gave up.
    pub(crate) fn forget(&mut self, read: &Read<C::LeaderId>) {
        // Each read has a greater round than the one before.
        let at = self.by_round.partition_point(|(waiting, _)| waiting.round < read.round);
        if self.by_round.get(at).is_some_and(|(waiting, _)| waiting == read) {
            self.by_round.remove(at);
        }
        let at = self.by_age.partition_point(|(waiting, ..)| waiting.round < read.round);
        if self.by_age.get(at).is_some_and(|(waiting, ..)| waiting == read) {
            self.by_age.remove(at);
        }
    }

    /// Removes and returns the reads that are confirmed, or never will be.
    pub(crate) fn take_confirmed(
        &mut self,
        replica: &Replica<C::LeaderId>,
        now: Time,
    ) -> Vec<(Waiter<C>, bool)> {
        let mut answered = Vec::new();
        while let Some((read, _)) = self.by_round.front() {
            let confirmed = match replica.read_confirmed(read) {
                Some(false) => break,
                outcome => outcome.is_some(),
            };
            // Rounds ascend, so the confirmed reads come first.
            let is_confirmed = |(read, _): &(_, _)| replica.read_confirmed(read) == Some(true);
            let count = if confirmed { self.by_round.partition_point(is_confirmed) } else { 1 };
            self.has_many_readers = self.by_round.len() > 1;
            answered.extend(self.by_round.drain(..count).map(|(_, waiter)| (waiter, confirmed)));
        }
        if !self.by_age.is_empty() {
            self.take_young_enough(replica, now, &mut answered);
        }
        answered
    }

    fn take_young_enough(
        &mut self,
        replica: &Replica<C::LeaderId>,
        now: Time,
        answered: &mut Vec<(Waiter<C>, bool)>,
    ) {
        let look =
            replica.leading().map(|leader| (replica.quorum_acked(now), leader.transferring_to().is_some()));
        if self.looked_at == look && look.is_some() {
            return;
        }
        self.looked_at = look;
        for (read, waiter, age_max) in take(&mut self.by_age) {
            match replica.read_confirmed(&read) {
                None => answered.push((waiter, false)),
                Some(confirmed) if confirmed || replica.read_leased(now, age_max) => {
                    answered.push((waiter, true));
                }
                Some(_) => self.by_age.push((read, waiter, age_max)),
            }
        }
    }
}
