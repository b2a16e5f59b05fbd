//! Watch channels whose references do not block senders.
//!
//! A reference from tokio's own watch channel is a read lock: while it is held, the sender blocks its thread, and so do
//! later readers. Here, the channel stores an `Arc`, and a reference is a clone of it. A sender replaces the `Arc` and
//! never waits for readers.

use std::fmt;
use std::fmt::{Debug, Formatter};
use std::ops::Deref;
use std::sync::{Arc, Condvar, MutexGuard, PoisonError};

use quorate_rt::nonpoison::Mutex;
use quorate_rt::watch::SendError;
use quorate_rt::{OptionalSend, OptionalSync, RecvError, Watch, WatchReceiver, WatchSender};

use crate::ordered_watch as watch;

/// Channels of tokio that keep only the latest value.
pub struct TokioWatch;

/// Replaces the value of a tokio channel.
pub struct TokioWatchSender<T> {
    channel: Arc<watch::Sender<Arc<T>>>,
    views: Arc<Borrows>,
}

/// Reads the value of a tokio channel and waits for changes.
pub struct TokioWatchReceiver<T> {
    channel: watch::Receiver<Arc<T>>,
    views: Arc<Borrows>,
}

/// The value at the time of the read.
///
/// It may be held for any length of time: a sender that replaces the value does not wait for it. Only
/// [`send_if_modified`](WatchSender::send_if_modified) waits, because it changes the value in place.
pub struct TokioWatchRef<'a, T> {
    // Fields are dropped in this order, so that a woken sender finds the value released.
    value: Arc<T>,
    changed: bool,
    _view: BorrowGuard<'a>,
}

/// A reference that is being held.
struct BorrowGuard<'a>(&'a Borrows);

/// Wakes senders that wait for references to be dropped.
#[derive(Default)]
struct Borrows {
    counts: Mutex<BorrowCounts>,
    waker: Condvar,
}

#[derive(Default)]
struct BorrowCounts {
    dropped: u64,
    waiting: usize,
}

impl Borrows {
    /// Number of references dropped so far.
    fn dropped(&self) -> u64 {
        self.lock().dropped
    }

    /// Blocks the thread until more than `seen` references were dropped.
    fn wait(&self, seen: u64) {
        let mut counts = self.lock();
        counts.waiting += 1;
        let woken = self.waker.wait_while(counts, |counts| counts.dropped == seen);
        woken.unwrap_or_else(PoisonError::into_inner).waiting -= 1;
    }

    fn lock(&self) -> MutexGuard<'_, BorrowCounts> {
        self.counts.lock()
    }
}

impl Drop for BorrowGuard<'_> {
    fn drop(&mut self) {
        let mut counts = self.0.lock();
        counts.dropped = counts.dropped.wrapping_add(1);
        // A notification is a system call, even if no thread waits.
        if counts.waiting > 0 {
            self.0.waker.notify_all();
        }
    }
}

impl<'a, T> TokioWatchRef<'a, T> {
    fn new(value: &tokio::sync::watch::Ref<'_, Arc<T>>, views: &'a Borrows) -> Self {
        Self { value: Arc::clone(value), changed: value.has_changed(), _view: BorrowGuard(views) }
    }

    /// Whether the value was unseen by the receiver when it was read.
    pub fn has_changed(&self) -> bool {
        self.changed
    }
}

impl<T> Deref for TokioWatchRef<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T: Debug> Debug for TokioWatchRef<'_, T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TokioWatchRef").field(&self.value).finish()
    }
}

impl<T> Clone for TokioWatchSender<T> {
    fn clone(&self) -> Self {
        Self { channel: self.channel.clone(), views: self.views.clone() }
    }
}

impl<T> Clone for TokioWatchReceiver<T> {
    fn clone(&self) -> Self {
        Self { channel: self.channel.clone(), views: self.views.clone() }
    }
}

impl Watch for TokioWatch {
    type Sender<T: OptionalSend + OptionalSync> = TokioWatchSender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = TokioWatchReceiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = TokioWatchRef<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(init: T) -> (Self::Sender<T>, Self::Receiver<T>) {
        let (tx, rx) = watch::channel(Arc::new(init));
        let views = Arc::new(Borrows::default());
        let receiver = TokioWatchReceiver { channel: rx, views: views.clone() };
        (TokioWatchSender { channel: Arc::new(tx), views }, receiver)
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<TokioWatch, T> for TokioWatchSender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.channel.receiver_count() == 0 {
            return Err(SendError(value));
        }
        self.channel.send_replace(Arc::new(value));
        Ok(())
    }

    /// Blocks the thread while a reference is held, because the value may not be cloneable.
    fn send_if_modified<F>(&self, modify: F) -> bool
    where
        F: FnOnce(&mut T) -> bool,
    {
        let mut modify = Some(modify);
        loop {
            let dropped = self.views.dropped();
            let mut modified = None;
            self.channel.send_if_modified(|value| {
                let Some(value) = Arc::get_mut(value) else { return false };
                modified = modify.take().map(|modify| modify(value));
                modified == Some(true)
            });
            match modified {
                Some(modified) => return modified,
                None => self.views.wait(dropped),
            }
        }
    }

    fn borrow_watched(&self) -> TokioWatchRef<'_, T> {
        TokioWatchRef::new(&self.channel.borrow(), &self.views)
    }

    fn subscribe(&self) -> TokioWatchReceiver<T> {
        TokioWatchReceiver { channel: self.channel.subscribe(), views: self.views.clone() }
    }

    fn receiver_count(&self) -> Option<usize> {
        Some(self.channel.receiver_count())
    }

    fn send_if_different(&self, value: T) -> bool
    where
        T: PartialEq,
    {
        self.replace_if(value, |current, value| current != value)
    }

    fn send_if_greater(&self, value: T) -> bool
    where
        T: PartialOrd,
    {
        self.replace_if(value, |current, value| value > current)
    }
}

impl<T> TokioWatchSender<T> {
    /// Replaces the value if `condition` returns true for the current and the new one. Does not wait for references.
    fn replace_if(&self, value: T, condition: impl FnOnce(&T, &T) -> bool) -> bool {
        self.channel.send_if_modified(|current| {
            let replaces = condition(current, &value);
            if replaces {
                *current = Arc::new(value);
            }
            replaces
        })
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<TokioWatch, T> for TokioWatchReceiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        self.channel.changed().await.map_err(|_| RecvError(()))
    }

    fn borrow_watched(&self) -> TokioWatchRef<'_, T> {
        TokioWatchRef::new(&self.channel.borrow(), &self.views)
    }

    fn borrow_and_update(&mut self) -> TokioWatchRef<'_, T> {
        TokioWatchRef::new(&self.channel.borrow_and_update(), &self.views)
    }
}
