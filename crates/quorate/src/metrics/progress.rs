//! Watches of single values that only grow: the last durable, committed and applied entries, and others.

use std::fmt;
use std::fmt::{Debug, Formatter};

use crate::base::{OptionalSend, OptionalSync};
use crate::runtime::{RecvError, WatchReceiver};
use crate::type_config::RaftTypeConfig;
use crate::type_config::alias::{LogIdOf, WatchReceiverOf};
use crate::types::requests::FlushPoint;
use crate::vote::Vote;

/// Reads a value that only grows, and waits for it.
///
/// Updates follow the node's steps, many steps at a time, so intermediate values can be missed. The value is `None`
/// until the node runs and a value exists. Every wait is cancel safe. When the node has stopped and the last value was
/// seen, waits fail with [`RecvError`].
pub struct WatchProgress<C, T>
where
    C: RaftTypeConfig,
    T: OptionalSend + OptionalSync,
{
    rx: WatchReceiverOf<C, T>,
}

/// The last durable entry.
pub type LogProgress<C> = WatchProgress<C, Option<FlushPoint<C>>>;

/// The last durable vote.
pub type VoteProgress<C> = WatchProgress<C, Option<Vote<<C as RaftTypeConfig>::LeaderId>>>;

/// The last committed entry.
pub type CommitProgress<C> = WatchProgress<C, Option<LogIdOf<C>>>;

/// The last applied entry.
pub type AppliedProgress<C> = WatchProgress<C, Option<LogIdOf<C>>>;

/// The last entry in the newest snapshot.
pub type SnapshotProgress<C> = WatchProgress<C, Option<LogIdOf<C>>>;

impl<C, T> Clone for WatchProgress<C, T>
where
    C: RaftTypeConfig,
    T: OptionalSend + OptionalSync,
{
    fn clone(&self) -> Self {
        Self { rx: self.rx.clone() }
    }
}

impl<C, T> Debug for WatchProgress<C, T>
where
    C: RaftTypeConfig,
    T: OptionalSend + OptionalSync + Debug,
{
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_tuple("WatchProgress").field(&*self.rx.borrow_watched()).finish()
    }
}

impl<C, T> WatchProgress<C, T>
where
    C: RaftTypeConfig,
    T: OptionalSend + OptionalSync + Clone,
{
    pub(crate) fn new(rx: WatchReceiverOf<C, T>) -> Self {
        Self { rx }
    }

    /// Returns the current value without marking it as seen.
    pub fn get(&self) -> T {
        self.rx.borrow_watched().clone()
    }

    pub(crate) fn into_watch(self) -> WatchReceiverOf<C, T> {
        self.rx
    }

    /// Returns the current value and marks it as seen.
    pub(crate) fn see(&mut self) -> T {
        self.rx.borrow_and_update().clone()
    }

    /// Waits until the value is at least `least`, and returns it. Returns at once if it already is.
    pub async fn wait_until_ge(&mut self, least: &T) -> Result<T, RecvError>
    where
        T: PartialOrd,
    {
        self.rx.wait_until_ge(least).await
    }

    /// Waits until `condition` holds, and returns the value. Returns at once if it already holds.
    pub async fn wait_until<F>(&mut self, condition: F) -> Result<T, RecvError>
    where
        F: Fn(&T) -> bool + OptionalSend,
    {
        self.rx.wait_until(condition).await
    }

    /// Waits for a value that was not seen yet, and marks it as seen.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        self.rx.changed().await
    }

    /// Waits for a value that was not seen yet, and returns it.
    pub async fn next(&mut self) -> Result<T, RecvError> {
        self.changed().await?;
        Ok(self.see())
    }
}
