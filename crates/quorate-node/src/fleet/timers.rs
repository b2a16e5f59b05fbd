//! One queue for the timers of all groups that a node leads, and the task that proposes their *wake* entries.
//!
//! The rules are those of `cluster/time/timers.rs`. A replica enters its deadline in its turn, and needs no further turn until that has
//! come. So a group with a distant timer stays quiesced.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout};

use super::entry::ReplicaId;
use super::error::GroupError;
use super::{Fleet, WeakFleet};
use crate::api::time::Time;
use crate::cluster::time::timers::{PAUSE_FAILED, PAUSE_MIN, wait_for};

/// Maximum wake entries of a node in flight.
const WAKES_IN_FLIGHT_MAX: usize = 256;

#[derive(Default)]
pub(crate) struct TimerQueue {
    timers: Mutex<QueuedTimers>,
    has_new_first: Notify,
}

#[derive(Default)]
struct QueuedTimers {
    deadlines: BTreeMap<ReplicaId, Time>,
    /// The same in their order, without the replicas that are being woken.
    waiting: BTreeSet<(Time, ReplicaId)>,
    waking: BTreeSet<ReplicaId>,
}

impl TimerQueue {
    /// Sets or removes the deadline of a replica.
    pub(crate) fn set(&self, replica: ReplicaId, deadline: Option<Time>) {
        let mut timers = self.lock();
        if let Some(old) = timers.deadlines.remove(&replica) {
            timers.waiting.remove(&(old, replica));
        }
        timers.deadlines.extend(deadline.map(|deadline| (replica, deadline)));
        self.enqueue(&mut timers, replica);
    }

    fn first(&self) -> Option<Time> {
        self.lock().waiting.first().map(|(deadline, _)| *deadline)
    }

    /// Takes the replicas that are due. They are not taken again before [`finish`](Self::finish).
    fn take_due(&self, now: Time) -> Vec<ReplicaId> {
        let (mut timers, mut due) = (self.lock(), Vec::new());
        while let Some(&(_, replica)) = timers.waiting.first().filter(|(deadline, _)| *deadline <= now) {
            timers.waiting.pop_first();
            timers.waking.insert(replica);
            due.push(replica);
        }
        due
    }

    /// Puts a replica back. Its deadline is the same if the entry was lost, or the state has left work for another one.
    fn finish(&self, replica: ReplicaId) {
        let mut timers = self.lock();
        timers.waking.remove(&replica);
        self.enqueue(&mut timers, replica);
    }

    fn enqueue(&self, timers: &mut QueuedTimers, replica: ReplicaId) {
        if let Some(&deadline) = timers.deadlines.get(&replica).filter(|_| !timers.waking.contains(&replica))
        {
            timers.waiting.insert((deadline, replica));
            if timers.waiting.first() == Some(&(deadline, replica)) {
                self.has_new_first.notify_one();
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, QueuedTimers> {
        self.timers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct TimerTask {
    fleet: WeakFleet,
    queue: Arc<TimerQueue>,
    /// Fair, so that groups which are always due do not starve the others.
    in_flight: Semaphore,
    has_warned: AtomicBool,
}

impl Fleet<()> {
    /// Wakes the groups that are due, until the node stops.
    pub(crate) fn run_timers(&self) {
        let task = TimerTask {
            fleet: self
                .with_timeout(self.client.setup.options.election_timeout_max.saturating_mul(2))
                .downgrade(),
            queue: self.client.setup.timers.clone(),
            in_flight: Semaphore::new(WAKES_IN_FLIGHT_MAX),
            has_warned: AtomicBool::new(false),
        };
        self.inner().local.lifecycle().spawn(task.run());
    }
}

impl TimerTask {
    async fn run(self) {
        let (mut due, mut waking) = (Box::pin(self.next_due()), FuturesUnordered::new());
        loop {
            tokio::select! {
                biased;
                Some(()) = waking.next() => {}
                replicas = &mut due => {
                    let Some(replicas) = replicas else { return };
                    waking.extend(replicas.into_iter().map(|replica| self.wake(replica)));
                    due.set(self.next_due());
                }
            }
        }
    }

    /// Waits until timers may be due, and returns the replicas whose timers are. `None` if the fleet was dropped.
    async fn next_due(&self) -> Option<Vec<ReplicaId>> {
        sleep(PAUSE_MIN).await;
        loop {
            let changed = self.queue.has_new_first.notified();
            let Some(first) = self.queue.first() else {
                changed.await;
                continue;
            };
            let estimate = self.fleet.upgrade()?.node().time();
            match estimate.map_or(Duration::ZERO, |now| first.saturating_duration_since(now)) {
                Duration::ZERO => break,
                left => drop(timeout(wait_for(left), changed).await),
            }
        }
        // The clock here may be ahead. No entry is written before a majority agrees.
        let fleet = self.fleet.upgrade()?;
        let now = fleet.client.stamp(&fleet.client.retry_budget(fleet.timeout)).await;
        drop(fleet);
        if let Err(error) = &now {
            self.pause_after(error).await;
        }
        Some(now.map(|now| self.queue.take_due(now)).unwrap_or_default())
    }

    async fn wake(&self, replica: ReplicaId) {
        let permit = self.in_flight.acquire().await;
        let Some(fleet) = self.fleet.upgrade() else { return };
        let woken = Box::pin(fleet.client.wake(replica, &fleet.client.retry_budget(fleet.timeout))).await;
        drop((permit, fleet));
        match woken {
            Ok(true) => self.has_warned.store(false, Ordering::Relaxed),
            // The status of the group says why it commits nothing.
            Ok(false) => sleep(PAUSE_FAILED).await,
            Err(error) => self.pause_after(&error).await,
        }
        self.queue.finish(replica);
    }

    async fn pause_after(&self, error: &GroupError) {
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(%error, "cannot wake the states of groups; trying again");
        }
        sleep(PAUSE_FAILED).await;
    }
}
