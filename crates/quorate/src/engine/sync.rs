//! The lock of a node's state, and signals between its tasks.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::mem::replace;
use std::ops::{Deref, DerefMut};
use std::sync::MutexGuard;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

use futures_util::task::AtomicWaker;
use quorate_rt::nonpoison::Mutex;

/// A flag that wakes a loop. It is raised by tasks that create work, and lowered by the loop that waits for it.
///
/// Raising a flag that is already raised costs one atomic operation and wakes no task. So only one loop may wait: a
/// second waiter would take the wakeup of the first.
#[derive(Debug, Default)]
pub(crate) struct Signal {
    raised: AtomicBool,
    waker: AtomicWaker,
}

impl Signal {
    /// Wakes the waiting loop, or lets its next wait return at once.
    pub(crate) fn raise(&self) {
        if !self.raised.swap(true, Ordering::AcqRel) {
            self.waker.wake();
        }
    }

    /// Lowers the flag. Returns whether it was raised.
    #[inline]
    pub(crate) fn lower(&self) -> bool {
        // Usually it is not, and a load is cheaper than a swap.
        self.raised.load(Ordering::Relaxed) && self.raised.swap(false, Ordering::AcqRel)
    }

    /// Returns ready if the flag is raised, and lowers it.
    pub(crate) fn poll(&self, cx: &mut Context<'_>) -> Poll<()> {
        if self.lower() {
            return Poll::Ready(());
        }
        self.waker.register(cx.waker());
        if self.lower() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Waits until the flag is raised. Cancel safe: if the future is dropped, the flag stays raised.
    pub(crate) async fn wait(&self) {
        poll_fn(|cx| self.poll(cx)).await;
    }
}

/// Lets the other tasks that are ready run first.
pub(crate) async fn yield_now() {
    let mut has_yielded = false;
    poll_fn(|cx| {
        if replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Removes and returns the first `count` elements. Usually that is all of them, and none is moved.
pub(crate) fn take_front<T>(queue: &mut VecDeque<T>, count: u64) -> VecDeque<T> {
    let count = usize::try_from(count).unwrap_or(usize::MAX).min(queue.len());
    let rest = if count == queue.len() { VecDeque::with_capacity(count) } else { queue.split_off(count) };
    replace(queue, rest)
}

#[cfg(debug_assertions)]
use std::cell::Cell;

#[cfg(debug_assertions)]
thread_local! {
    static LOCKED: Cell<bool> = const { Cell::new(false) };
}

/// The lock of the engine's state.
///
/// The application's entries, wakers and closures may call their node whenever they are used or dropped. Under this
/// lock, such a call would deadlock. In debug builds it panics instead.
pub(crate) struct EngineMutex<T>(Mutex<T>);

impl<T> EngineMutex<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> LockGuard<'_, T> {
        #[cfg(debug_assertions)]
        assert!(!LOCKED.replace(true), "code of the application runs under the lock of its node");
        LockGuard(self.0.lock())
    }
}

/// Guard of the locked value.
pub(crate) struct LockGuard<'a, T>(MutexGuard<'a, T>);

impl<T> Deref for LockGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for LockGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

#[cfg(debug_assertions)]
impl<T> Drop for LockGuard<'_, T> {
    fn drop(&mut self) {
        LOCKED.set(false);
    }
}

/// Futures that each wait for a mark, such as the number of a write. Those with the same mark wake in order of arrival.
#[derive(Default)]
pub(crate) struct MarkWaiters<M = u64> {
    next: u64,
    waiting: BTreeMap<Key<M>, Waker>,
}

/// A place among waiters: the mark and a unique number.
type Key<M> = (M, u64);

impl<M: Ord + Clone> MarkWaiters<M> {
    /// Wakes `waker` when the mark is reached. A future that waits again keeps its place.
    ///
    /// Returns the replaced waker. Dropping a waker may drop a task, so the caller must do that outside its lock.
    pub(crate) fn wait(&mut self, place: &mut Option<Key<M>>, mark: &M, waker: Waker) -> Option<Waker> {
        let key = place.get_or_insert_with(|| {
            self.next = self.next.wrapping_add(1);
            (mark.clone(), self.next)
        });
        self.waiting.insert(key.clone(), waker)
    }

    /// Removes a waiter. Drop the returned waker outside the lock.
    pub(crate) fn forget(&mut self, place: Key<M>) -> Option<Waker> {
        self.waiting.remove(&place)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Removes and returns all wakers.
    pub(crate) fn take_all(&mut self) -> Vec<Waker> {
        std::mem::take(&mut self.waiting).into_values().collect()
    }

    /// Removes and returns every waker whose mark is at most `upto`.
    pub(crate) fn reached(&mut self, upto: M) -> Vec<Waker> {
        let mut reached = Vec::new();
        while let Some(first) = self.waiting.first_entry()
            && first.key().0 <= upto
        {
            reached.push(first.remove());
        }
        reached
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_future_that_waits_again_or_leaves_takes_no_second_place() {
        let (mut waiters, waker) = (MarkWaiters::default(), Waker::noop());
        let (mut first, mut second) = (None, None);
        for round in 0..10 {
            let replaced = [(&mut second, 7), (&mut first, 5)]
                .map(|(place, mark)| waiters.wait(place, &mark, waker.clone()).is_some());
            assert_eq!(replaced, [round > 0; 2]);
        }
        assert_eq!(waiters.waiting.len(), 2);
        assert_eq!(waiters.reached(6).len(), 1);
        assert!(waiters.forget(second.unwrap()).is_some());
        assert!(waiters.waiting.is_empty());
        waiters.wait(&mut first, &5, waker.clone());
        assert_eq!((waiters.reached(4).len(), waiters.reached(5).len()), (0, 1));
    }
}
