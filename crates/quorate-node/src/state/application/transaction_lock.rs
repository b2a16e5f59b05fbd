//! Keeps the reads of the main group's state on disk apart from its transactions, so that each read sees one state.
//!
//! The lock around the state itself cannot do that. Subscriptions and the status take it on the node's thread, and a transaction on a slow
//! disk would then stop the heartbeats.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, TryLockError};
use std::time::Duration;

use tokio::sync::Notify;

/// Maximum time for which a transaction lets waiting readers go first. Without that turn, a busy node would never serve them. Without the
/// limit, a reader whose future is not polled would stop all commands.
const READERS_TURN_MAX: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(crate) struct TransactionLock {
    lock: RwLock<()>,
    /// Notified at the end of each transaction.
    released: Notify,
    /// The number of tasks that wait for `released`.
    waiting: Mutex<usize>,
    none_waiting: Condvar,
}

/// Counts a task as waiting, until it is dropped.
struct WaitingReader<'a>(&'a TransactionLock);

impl TransactionLock {
    /// Runs a transaction, once the present readers are done. Blocks.
    pub(crate) fn write<T>(&self, transaction: impl FnOnce() -> T) -> T {
        drop(self.none_waiting.wait_timeout_while(self.waiting(), READERS_TURN_MAX, |count| *count > 0));
        let guard = self.lock.write().unwrap_or_else(PoisonError::into_inner);
        let result = transaction();
        drop(guard);
        self.released.notify_waiters();
        result
    }

    /// Calls `read` between two transactions.
    pub(crate) async fn read<T>(&self, read: impl FnOnce() -> T) -> T {
        let mut waiting = None;
        loop {
            let released = self.released.notified();
            match self.lock.try_read() {
                Err(TryLockError::WouldBlock) => {}
                _guard => return read(),
            }
            waiting.get_or_insert_with(|| WaitingReader::new(self));
            released.await;
        }
    }

    /// Blocks during a transaction.
    pub(crate) fn read_blocking(&self) -> RwLockReadGuard<'_, ()> {
        self.lock.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn waiting(&self) -> MutexGuard<'_, usize> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<'a> WaitingReader<'a> {
    fn new(lock: &'a TransactionLock) -> Self {
        *lock.waiting() += 1;
        Self(lock)
    }
}

impl Drop for WaitingReader<'_> {
    fn drop(&mut self) {
        let mut count = self.0.waiting();
        *count -= 1;
        if *count == 0 {
            self.0.none_waiting.notify_one();
        }
    }
}
