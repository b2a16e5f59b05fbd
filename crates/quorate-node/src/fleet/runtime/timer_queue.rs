//! One queue for the timers of all groups that a node leads. `fleet/operations/timers.rs` wakes the groups that
//! are due.
//!
//! A replica enters its deadline in its turn, and needs no further turn until that has come. So a group with a distant timer stays quiesced.

use std::collections::{BTreeMap, BTreeSet};

use quorate::rt::nonpoison::Mutex;
use tokio::sync::Notify;

use crate::api::time::Time;
use crate::fleet::model::entry::ReplicaId;
use crate::fleet::model::timer::GroupTimer;

#[derive(Default)]
pub(crate) struct TimerQueue {
    timers: Mutex<QueuedTimers>,
    pub(crate) has_new_first: Notify,
}

#[derive(Default)]
struct QueuedTimers {
    deadlines: BTreeMap<ReplicaId, GroupTimer>,
    /// The same in their order, without the replicas that are being woken.
    waiting: BTreeSet<(Time, ReplicaId)>,
    waking: BTreeSet<ReplicaId>,
}

impl TimerQueue {
    /// Sets or removes the deadline of a replica.
    pub(crate) fn set(&self, replica: ReplicaId, deadline: Option<GroupTimer>) {
        let mut timers = self.timers.lock();
        if let Some(old) = timers.deadlines.remove(&replica) {
            timers.waiting.remove(&(old.due, replica));
        }
        timers.deadlines.extend(deadline.map(|deadline| (replica, deadline)));
        self.enqueue(&mut timers, replica);
    }

    pub(crate) fn get(&self, replica: ReplicaId) -> Option<GroupTimer> {
        self.timers.lock().deadlines.get(&replica).copied()
    }

    pub(crate) fn first(&self) -> Option<Time> {
        self.timers.lock().waiting.first().map(|(deadline, _)| *deadline)
    }

    /// Takes the replicas that are due. They are not taken again before [`finish`](Self::finish).
    pub(crate) fn take_due(&self, now: Time) -> Vec<ReplicaId> {
        let (mut timers, mut due) = (self.timers.lock(), Vec::new());
        while let Some(&(_, replica)) = timers.waiting.first().filter(|(deadline, _)| *deadline <= now) {
            timers.waiting.pop_first();
            timers.waking.insert(replica);
            due.push(replica);
        }
        due
    }

    /// Puts a replica back. Its deadline is the same if the entry was lost, or the state has left work for another one.
    pub(crate) fn finish(&self, replica: ReplicaId) {
        let mut timers = self.timers.lock();
        timers.waking.remove(&replica);
        self.enqueue(&mut timers, replica);
    }

    fn enqueue(&self, timers: &mut QueuedTimers, replica: ReplicaId) {
        if let Some(&GroupTimer { due: deadline, .. }) =
            timers.deadlines.get(&replica).filter(|_| !timers.waking.contains(&replica))
        {
            timers.waiting.insert((deadline, replica));
            if timers.waiting.first() == Some(&(deadline, replica)) {
                self.has_new_first.notify_one();
            }
        }
    }
}
