//! The queues and limits by which the driver shares its time, scarce resources and worker threads among replicas.
//!
//! A replica cannot await. If a resource is exhausted, its key is queued there, and it gets another turn when the resource is free.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use quorate::rt::nonpoison::Mutex;
use quorate_core::Time;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::fleet::model::entry::Key;
use quorate_host::Host;

/// How long jobs wait behind a slow one before another thread starts.
const SPAWN_DELAY: Duration = Duration::from_millis(2);

/// Replicas in the order of their arrival, each at most once.
#[derive(Debug, Default)]
pub(crate) struct ReplicaQueue {
    order: VecDeque<Key>,
    present: BTreeSet<Key>,
}

impl ReplicaQueue {
    pub(crate) fn push(&mut self, key: Key) {
        if self.present.insert(key) {
            self.order.push_back(key);
        }
    }

    pub(crate) fn pop(&mut self) -> Option<Key> {
        let key = self.order.pop_front()?;
        let was_present = self.present.remove(&key);
        debug_assert!(was_present, "a replica is queued at most once");
        Some(key)
    }

    pub(crate) fn contains(&self, key: Key) -> bool {
        self.present.contains(&key)
    }

    pub(crate) fn len(&self) -> usize {
        self.order.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// Moves up to `count` replicas to the end of another queue.
    pub(crate) fn pass(&mut self, count: usize, to: &mut Self) {
        for _ in 0..count {
            let Some(key) = self.pop() else { break };
            to.push(key);
        }
    }
}

/// A resource that a few replicas may use at once. A replica may overtake those that wait; see [`PermitQueue`] for a strict order.
pub(crate) struct ReplicaSemaphore {
    permits: Arc<Semaphore>,
    capacity: usize,
    /// Permits that are not given out at present.
    withheld: usize,
    waiting: ReplicaQueue,
}

impl ReplicaSemaphore {
    pub(crate) fn new(permits: usize) -> Self {
        let permits = semaphore(permits);
        Self { capacity: permits.available_permits(), permits, withheld: 0, waiting: ReplicaQueue::default() }
    }

    /// Admits a replica only while fewer than `limit` have a permit. Those that have one keep it.
    pub(crate) fn set_limit(&mut self, limit: usize) {
        self.withheld = self.capacity.saturating_sub(limit.max(1));
    }

    pub(crate) fn is_in_use(&self) -> bool {
        self.taken() > 0 || self.waiting() > 0
    }

    pub(crate) fn taken(&self) -> usize {
        self.capacity - self.permits.available_permits()
    }

    pub(crate) fn is_waiting(&self, key: Key) -> bool {
        self.waiting.contains(key)
    }

    fn free(&self) -> usize {
        self.permits.available_permits().saturating_sub(self.withheld)
    }

    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Takes a permit. If none is free, the replica gets a turn later.
    pub(crate) fn try_acquire(&mut self, key: Key) -> Option<OwnedSemaphorePermit> {
        let permit = (self.free() > 0).then(|| self.permits.clone().try_acquire_owned().ok()).flatten();
        if permit.is_none() {
            self.waiting.push(key);
        }
        permit
    }

    /// Puts a replica behind those that wait, even if a permit is free.
    pub(crate) fn queue(&mut self, key: Key) {
        self.waiting.push(key);
    }

    /// Gives a turn to as many waiting replicas as there are free permits.
    pub(crate) fn wake_waiting(&mut self, ready: &mut ReplicaQueue) {
        self.waiting.pass(self.free(), ready);
    }
}

/// A semaphore for a configured limit, which may be any number.
pub(crate) fn semaphore(permits: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(permits.clamp(1, 1 << 16)))
}

/// Replicas that get a permit in the order of their requests.
///
/// A permit is granted to the first replica, and kept here until its turn. If the replica were only woken, the one that has just freed
/// the permit would have its turn earlier, and could take it again each time.
pub(crate) struct PermitQueue<P> {
    waiting: ReplicaQueue,
    /// Each with the time until which it is [held](Self::hold).
    granted: BTreeMap<Key, (P, Option<Time>)>,
}

impl<P> PermitQueue<P> {
    pub(crate) fn new() -> Self {
        Self { waiting: ReplicaQueue::default(), granted: BTreeMap::new() }
    }

    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Takes the permit that a replica was granted, or else one from `acquire` if no replica waits. Without one, the replica is queued.
    pub(crate) fn take(&mut self, key: Key, acquire: impl FnOnce() -> Option<P>) -> Option<P> {
        let granted = self.granted.remove(&key).map(|(permit, _)| permit);
        let permit = granted.or_else(|| self.waiting.is_empty().then(acquire).flatten());
        if permit.is_none() {
            self.waiting.push(key);
        }
        permit
    }

    /// Keeps the grant of a replica beyond its turn. Returns false if it has no grant, or one that is held already.
    pub(crate) fn hold(&mut self, key: Key, until: Time) -> bool {
        let Some((_, held @ None)) = self.granted.get_mut(&key) else { return false };
        *held = Some(until);
        true
    }

    /// Frees the permits that their replicas have not taken in their turn.
    pub(crate) fn revoke_unused(&mut self, now: Time, ready: &ReplicaQueue) {
        self.granted.retain(|key, (_, held)| held.map_or(ready.present.contains(key), |until| now < until));
    }

    /// Gives the first replica a permit from `acquire`, and a turn. Returns false without a replica or without a permit.
    pub(crate) fn grant(&mut self, ready: &mut ReplicaQueue, acquire: impl FnOnce() -> Option<P>) -> bool {
        let Some(permit) = (!self.waiting.is_empty()).then(acquire).flatten() else { return false };
        let Some(key) = self.waiting.pop() else { return false };
        self.granted.insert(key, (permit, None));
        ready.push(key);
        true
    }
}

/// A limit on what all replicas have in flight on a link. The last request may exceed it.
pub(crate) struct LinkWindow {
    in_flight: u64,
    max: u64,
    waiting: ReplicaQueue,
}

impl LinkWindow {
    pub(crate) fn new(max: u64) -> Self {
        Self { in_flight: 0, max, waiting: ReplicaQueue::default() }
    }

    /// Whether a replica may send. If not, it gets a turn when half of the window is free.
    pub(crate) fn has_capacity_for(&mut self, key: Key) -> bool {
        let has_capacity = self.in_flight < self.max;
        if !has_capacity {
            self.waiting.push(key);
        }
        has_capacity
    }

    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    pub(crate) fn in_flight(&self) -> u64 {
        self.in_flight
    }

    pub(crate) fn take(&mut self, amount: u64) {
        self.in_flight += amount;
    }

    pub(crate) fn release(&mut self, amount: u64, ready: &mut ReplicaQueue) {
        self.in_flight -= amount;
        if self.in_flight <= self.max / 2 {
            self.waiting.pass(usize::MAX, ready);
        }
    }
}

/// Takes the values of [`DropOnWorker`] back to the driver. It holds only the data of transfers, whose number is limited.
pub(crate) type DropQueue = mpsc::UnboundedSender<Box<dyn Send>>;

/// A file of a transfer.
///
/// A transfer can end in many places, for example with its link. To close or remove a large file there would block the driver.
pub(crate) struct DropOnWorker<T: Send + 'static>(Option<(Box<T>, DropQueue)>);

impl<T: Send> DropOnWorker<T> {
    pub(crate) fn new(value: T, queue: DropQueue) -> Self {
        Self(Some((Box::new(value), queue)))
    }

    pub(crate) fn get_mut(&mut self) -> Option<&mut T> {
        self.0.as_mut().map(|(value, _)| &mut **value)
    }

    pub(crate) fn take(&mut self) -> Option<T> {
        self.0.take().map(|(value, _)| *value)
    }
}

impl<T: Send> Drop for DropOnWorker<T> {
    fn drop(&mut self) {
        if let Some((value, queue)) = self.0.take() {
            // If the driver has stopped, the value is dropped here.
            let _ = queue.send(value);
        }
    }
}

/// Threads for blocking jobs, with results of the type `T`.
///
/// Most jobs take microseconds, less than it takes to wake a thread. So one thread runs them in order, and another one starts only when
/// that one is stuck. A replica has few jobs at a time, which limits the queue.
pub(crate) struct Workers<T> {
    queue: Arc<Mutex<JobQueue<T>>>,
    threads_max: usize,
    results: (mpsc::UnboundedSender<T>, mpsc::UnboundedReceiver<T>),
    /// Jobs whose results were not taken yet.
    unfinished: usize,
    /// The number of jobs that had begun at the last supervision.
    begun: u64,
    /// When that number last changed, or a thread was started.
    last_progress: Time,
}

struct JobQueue<T> {
    jobs: VecDeque<Box<dyn FnOnce() -> T + Send>>,
    begun: u64,
    threads: usize,
}

impl<T: Send + 'static> Workers<T> {
    pub(crate) fn new(threads_max: usize) -> Self {
        Self {
            queue: Arc::new(Mutex::new(JobQueue { jobs: VecDeque::new(), begun: 0, threads: 0 })),
            threads_max: threads_max.max(1),
            results: mpsc::unbounded_channel(),
            unfinished: 0,
            begun: 0,
            last_progress: Time::ZERO,
        }
    }

    /// Queues a job, which must not panic.
    pub(crate) fn push(&mut self, job: impl FnOnce() -> T + Send + 'static) {
        self.unfinished += 1;
        self.queue.lock().jobs.push_back(Box::new(job));
    }

    /// Runs a long job at once, on a thread that does not count for the limit. It must not panic.
    pub(crate) fn spawn(&mut self, host: &Host, job: impl FnOnce() -> T + Send + 'static) {
        self.unfinished += 1;
        let host = host.clone();
        let results = self.results.0.clone();
        tokio::spawn(async move { drop(host.blocking(job).await.map(|result| results.send(result))) });
    }

    /// Starts a thread if one is needed. Returns when to call this again.
    pub(crate) fn supervise(&mut self, host: &Host, now: Time) -> Option<Time> {
        let mut queue = self.queue.lock();
        if queue.jobs.is_empty() || queue.threads >= self.threads_max {
            return None;
        }
        if queue.begun != self.begun {
            self.begun = queue.begun;
            self.last_progress = now;
        }
        if queue.threads == 0 || now >= self.last_progress + SPAWN_DELAY {
            queue.threads += 1;
            self.last_progress = now;
            drop(queue);
            let queue = self.queue.clone();
            let results = self.results.0.clone();
            // The work starts at the first poll, and goes on without its future.
            drop(host.blocking(move || work(&queue, &results)).now_or_never());
        }
        Some(self.last_progress + SPAWN_DELAY)
    }

    /// Adds up to `count` results to `results`.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, results: &mut Vec<T>, count: usize) {
        if let Poll::Ready(taken) = self.results.1.poll_recv_many(cx, results, count) {
            self.unfinished -= taken;
        }
    }

    /// Drops the jobs that have not begun, and waits for the others.
    pub(crate) async fn finish(&mut self) {
        let dropped = std::mem::take(&mut self.queue.lock().jobs).len();
        for _ in dropped..self.unfinished {
            self.results.1.recv().await;
        }
    }
}

fn work<T>(queue: &Mutex<JobQueue<T>>, results: &mpsc::UnboundedSender<T>) {
    loop {
        let mut queue = queue.lock();
        let Some(job) = queue.jobs.pop_front() else {
            queue.threads -= 1;
            return;
        };
        queue.begun += 1;
        drop(queue);
        // The driver may have stopped.
        let _ = results.send(job());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_lasts_for_one_turn_unless_it_is_held() {
        let (permits, mut queue, mut ready) = (semaphore(1), PermitQueue::new(), ReplicaQueue::default());
        let (acquire, at) =
            (|| permits.try_acquire().ok(), |seconds| Time::ZERO + Duration::from_secs(seconds));
        let taken = [1, 2, 3].map(|key| queue.take(key, acquire));
        drop(taken);
        assert!(queue.take(1, acquire).is_none());

        assert!(queue.grant(&mut ready, acquire));
        queue.revoke_unused(at(0), &ready);
        assert!(!queue.grant(&mut ready, acquire));
        assert_eq!(ready.pop(), Some(2));
        queue.revoke_unused(at(0), &ready);

        assert!(queue.grant(&mut ready, acquire));
        assert_eq!(ready.pop(), Some(3));
        for (now, is_free) in [(1, false), (2, true)] {
            queue.hold(3, at(now + 1));
            queue.revoke_unused(at(now), &ready);
            assert_eq!(queue.grant(&mut ready, acquire), is_free);
        }
        assert!(queue.take(1, acquire).is_some());
    }
}
