//! Linearizable reads that wait for a quorum.

use std::collections::VecDeque;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::{Read, Replica, Time};

use crate::engine::state::Engine;
use crate::runtime::OneshotSender;
use crate::type_config::alias::{InstantOf, OneshotSenderOf};
use crate::type_config::{RaftTypeConfig, TypeConfigExt};

/// Maximum waiting reads. Further ones fail as if there were no quorum.
const READS_MAX: usize = 65536;

/// How the wait of a read ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadOutcome {
    /// The leader still led when the read arrived.
    Confirmed,
    /// The leadership has ended, or is being transferred.
    Refused,
    TimedOut,
}

pub(crate) type Waiter<C> = OneshotSenderOf<C, ReadOutcome>;

/// A read that needs a response to a later request.
struct RoundRead<C: RaftTypeConfig> {
    read: Read<C::LeaderId>,
    waiter: Waiter<C>,
    /// When [`run`] ends the wait. `None` if the caller has a timer of its own.
    deadline: Option<InstantOf<C>>,
}

/// A read that accepts a response to an earlier request.
struct AgeRead<C: RaftTypeConfig> {
    read: Read<C::LeaderId>,
    waiter: Waiter<C>,
    /// Maximum age of that request; `None` for the duration of the lease.
    age_max: Option<Duration>,
}

/// What the reads by age depend on.
#[derive(PartialEq)]
struct LeaseState {
    /// The last response of a quorum.
    quorum_acked: Option<Time>,
    is_transferring: bool,
}

/// Reads that wait until a quorum confirms that this leader still led when they arrived.
pub(crate) struct WaitingReads<C: RaftTypeConfig> {
    /// Confirmed in order of arrival.
    by_round: VecDeque<RoundRead<C>>,
    by_age: Vec<AgeRead<C>>,
    /// The state when `by_age` was last checked; `None` if this node does not lead.
    /// While this stays the same, no read in `by_age` can be confirmed or refused.
    checked_lease: Option<LeaseState>,
    /// Whether the last response of a quorum found several reads waiting.
    has_many_readers: bool,
}

impl<C: RaftTypeConfig> Default for WaitingReads<C> {
    fn default() -> Self {
        Self { by_round: VecDeque::new(), by_age: Vec::new(), checked_lease: None, has_many_readers: false }
    }
}

impl<C: RaftTypeConfig> WaitingReads<C> {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_round.is_empty() && self.by_age.is_empty()
    }

    pub(crate) fn has_many_readers(&self) -> bool {
        self.has_many_readers
    }

    /// Adds a read. Only a read with an `age_max` of zero can have a `deadline`.
    ///
    /// Returns false if too many reads are waiting.
    pub(crate) fn wait(
        &mut self,
        read: Read<C::LeaderId>,
        age_max: Option<Duration>,
        deadline: Option<InstantOf<C>>,
        waiter: Waiter<C>,
    ) -> bool {
        if self.by_round.len() + self.by_age.len() >= READS_MAX {
            return false;
        }
        match age_max {
            Some(Duration::ZERO) => self.by_round.push_back(RoundRead { read, waiter, deadline }),
            age_max => self.by_age.push(AgeRead { read, waiter, age_max }),
        }
        true
    }

    /// Removes a read whose caller gave up.
    pub(crate) fn forget(&mut self, read: &Read<C::LeaderId>) {
        // Each read has a greater round than the one before.
        let at = self.by_round.partition_point(|waiting| waiting.read.round < read.round);
        if self.by_round.get(at).is_some_and(|waiting| waiting.read == *read) {
            self.by_round.remove(at);
        }
        let at = self.by_age.partition_point(|waiting| waiting.read.round < read.round);
        if self.by_age.get(at).is_some_and(|waiting| waiting.read == *read) {
            self.by_age.remove(at);
        }
    }

    /// Removes and returns the reads that are confirmed, or never will be.
    pub(crate) fn take_confirmed(
        &mut self,
        replica: &Replica<C::LeaderId>,
        now: Time,
    ) -> Vec<(Waiter<C>, ReadOutcome)> {
        let mut answered = Vec::new();
        let is_confirmed = |waiting: &RoundRead<C>| replica.read_confirmed(&waiting.read);
        while let Some(first) = self.by_round.front() {
            let (outcome, count) = match is_confirmed(first) {
                Some(false) => break,
                None => (ReadOutcome::Refused, 1),
                // Rounds ascend, so the confirmed reads come first.
                Some(true) => (
                    ReadOutcome::Confirmed,
                    self.by_round.partition_point(|read| is_confirmed(read) == Some(true)),
                ),
            };
            self.has_many_readers = self.by_round.len() > 1;
            answered.extend(self.by_round.drain(..count).map(|read| (read.waiter, outcome)));
        }
        if !self.by_age.is_empty() {
            self.take_young_enough(replica, now, &mut answered);
        }
        answered
    }

    /// The deadline of the oldest read that has one. All have the same timeout.
    fn next_deadline(&self) -> Option<InstantOf<C>> {
        self.by_round.iter().find_map(|read| read.deadline)
    }

    fn take_overdue(&mut self, now: InstantOf<C>) -> Vec<Waiter<C>> {
        let mut overdue = Vec::new();
        let mut at = 0;
        while let Some(read) = self.by_round.get(at) {
            match read.deadline {
                None => at += 1,
                Some(deadline) if deadline > now => break,
                Some(_) => overdue.extend(self.by_round.remove(at).map(|read| read.waiter)),
            }
        }
        overdue
    }

    fn take_young_enough(
        &mut self,
        replica: &Replica<C::LeaderId>,
        now: Time,
        answered: &mut Vec<(Waiter<C>, ReadOutcome)>,
    ) {
        let lease = replica.leading().map(|leader| LeaseState {
            quorum_acked: replica.quorum_acked(now),
            is_transferring: leader.transferring_to().is_some(),
        });
        if self.checked_lease == lease && lease.is_some() {
            return;
        }
        self.checked_lease = lease;

        for AgeRead { read, waiter, age_max } in take(&mut self.by_age) {
            match replica.read_confirmed(&read) {
                None => answered.push((waiter, ReadOutcome::Refused)),
                Some(confirmed) if confirmed || replica.read_leased(now, age_max) => {
                    answered.push((waiter, ReadOutcome::Confirmed));
                }
                Some(_) => self.by_age.push(AgeRead { read, waiter, age_max }),
            }
        }
    }
}

/// The timeout of a read that names none.
pub(crate) fn default_timeout<C: RaftTypeConfig>(engine: &Engine<C>) -> Duration {
    Duration::from_millis(engine.config.election_timeout_max)
}

/// Ends the reads that have passed their deadline, until the node stops. With a timer for each read, the readers would spend a third of
/// their time at the lock of the runtime's timers.
pub(crate) async fn run<C: RaftTypeConfig>(engine: Arc<Engine<C>>) {
    C::select2(end_overdue(&engine), engine.until_stopped()).await;
}

async fn end_overdue<C: RaftTypeConfig>(engine: &Engine<C>) {
    let next_deadline = || engine.look(|state| state.reads.next_deadline());
    loop {
        engine.read_deadline.wait().await;
        // Sleep even if that read is already confirmed. Otherwise each read would wake this loop.
        let mut next = next_deadline().or(Some(C::now() + default_timeout(engine)));
        while let Some(deadline) = next {
            C::sleep_until(deadline).await;
            let now = C::now();
            for waiter in engine.take(|state| state.reads.take_overdue(now)) {
                // The caller may have given up.
                let _ = waiter.send(ReadOutcome::TimedOut);
            }
            next = next_deadline();
        }
    }
}
