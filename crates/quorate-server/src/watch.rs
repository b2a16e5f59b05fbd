//! Recent changes, kept for watches.
//!
//! All watchers share one bounded buffer; each stores only its position. A watcher gets an error if it is too slow, or
//! starts before the oldest change in the buffer. Its client can then read the state again.
//!
//! A watcher that has seen all changes waits under its prefix. Changes of other keys do not wake it, and it never looks at them.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::watch;

use crate::budget::Buffer;

/// Maximum number of changes to keep.
pub const CHANGES_MAX: usize = 65_536;

/// Maximum size of the changes to keep, in bytes of keys and values.
pub const CHANGES_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Maximum number of changes that a watcher examines at once.
const BATCH_MAX: usize = 1024;

/// Size at which a batch is complete, in bytes of keys and values. The last change may exceed it.
const BATCH_BYTES_MAX: usize = 16 * 1024;

/// Buffer of recent changes, filled by the state machine. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Feed(Arc<Source>);

/// Ends the watchers when the last clone of a feed is dropped.
#[derive(Debug)]
struct Source(Arc<Mutex<Recent>>);

/// A change to one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The key.
    pub key: Arc<str>,
    /// The new value; `None` if the key was deleted.
    pub value: Option<Bytes>,
    /// The log index of the command that changed it.
    pub revision: u64,
}

#[cfg(feature = "disk")]
impl Change {
    /// The revision and the value of the key after it.
    pub(crate) fn current(&self) -> Option<(u64, &[u8])> {
        Some((self.revision, self.value.as_deref()?))
    }
}

/// Watches changes to keys with a prefix.
#[derive(Debug)]
pub struct Watcher {
    recent: Arc<Mutex<Recent>>,
    prefix: String,
    after: u64,
    /// Its place in [`Recent::waiting`], since it has seen all changes.
    waiting: Option<watch::Receiver<Option<u64>>>,
}

/// Why a watch ended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// The next changes are no longer kept: the watcher was too slow, or started too far back.
    #[error(
        "changes after revision {after} are no longer kept here, only those after {oldest}: read the range \
         again, and watch from its revision"
    )]
    Dropped {
        /// Revision that the watcher had reached.
        after: u64,
        /// All changes after this revision are kept.
        oldest: u64,
    },
    /// The client was the slowest reader, and other watches needed the memory for its unread changes.
    #[error(
        "this watch ended because its client was the slowest reader and other watches needed the \
         memory: watch again from the last revision that you received"
    )]
    TooSlow,
    /// The node stopped.
    #[error("the node stopped: watch another node, from the last revision that you received")]
    Stopped,
}

#[derive(Debug, Default)]
struct Recent {
    changes: VecDeque<Change>,
    bytes: usize,
    /// Every change with a revision above this one is in `changes`.
    complete_after: u64,
    /// The prefixes of waiting watchers. The next change with a prefix removes it, and sends the revision before that change.
    waiting: BTreeMap<Vec<u8>, watch::Sender<Option<u64>>>,
    is_closed: bool,
}

impl Feed {
    /// Creates an empty feed. It has no changes up to this revision.
    pub(crate) fn starting_after(revision: u64) -> Self {
        let recent = Recent { complete_after: revision, ..Recent::default() };
        Self(Arc::new(Source(Arc::new(Mutex::new(recent)))))
    }

    /// Continues after this revision, for a state that was read from a snapshot. Watchers that are behind it are told that
    /// changes are missing.
    pub(crate) fn restart(&self, revision: u64) {
        let mut recent = lock(&self.0.0);
        recent.wake_all();
        *recent = Recent { complete_after: revision, ..Recent::default() };
    }

    /// Adds a change, and drops the oldest ones beyond the limits.
    pub(crate) fn push(&self, change: Change) {
        lock(&self.0.0).push(change);
    }

    pub(crate) fn watcher(&self, prefix: String, after: u64) -> Watcher {
        Watcher { recent: self.0.0.clone(), prefix, after, waiting: None }
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        let mut recent = lock(&self.0);
        recent.is_closed = true;
        recent.wake_all();
    }
}

impl Default for Feed {
    fn default() -> Self {
        Self::starting_after(0)
    }
}

impl Recent {
    fn check(&self, after: u64) -> Result<(), WatchError> {
        if after < self.complete_after {
            return Err(WatchError::Dropped { after, oldest: self.complete_after });
        }
        Ok(())
    }

    fn newest(&self) -> u64 {
        self.changes.back().map_or(self.complete_after, |change| change.revision)
    }

    fn push(&mut self, change: Change) {
        self.wake(change.key.as_bytes());
        self.bytes = self.bytes.saturating_add(weight(&change));
        self.changes.push_back(change);
        while self.changes.len() > CHANGES_MAX || self.bytes > Buffer::History.bytes(CHANGES_BYTES_MAX) {
            let Some(oldest) = self.changes.pop_front() else { break };
            self.bytes = self.bytes.saturating_sub(weight(&oldest));
            self.complete_after = oldest.revision;
        }
    }

    /// Wakes the watchers of all prefixes of a key.
    fn wake(&mut self, mut key: &[u8]) {
        // What sorts between a key and its prefix has this prefix too. So no prefix is longer than what both have in common.
        while let Some((nearest, _)) =
            self.waiting.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()
        {
            let common = nearest.iter().zip(key).take_while(|(one, other)| one == other).count();
            key = key.get(..common).unwrap_or_default();
            if let Some(watchers) = self.waiting.remove(key) {
                watchers.send_replace(Some(self.newest()));
            }
        }
    }

    fn wake_all(&mut self) {
        for watchers in mem::take(&mut self.waiting).into_values() {
            watchers.send_replace(Some(self.newest()));
        }
    }
}

impl Watcher {
    /// Waits for the next changes, in the order in which they were applied. Never returns an empty list.
    ///
    /// Cancellation safe: no change is lost if the future is dropped.
    ///
    /// # Errors
    ///
    /// [`WatchError`] if this node cannot provide the next changes any more.
    pub async fn next(&mut self) -> Result<Vec<Change>, WatchError> {
        loop {
            let found = self.take()?;
            if !found.is_empty() {
                return Ok(found);
            }
            if let Some(waiting) = &mut self.waiting {
                waiting.wait_for(Option::is_some).await.map_err(|_| WatchError::Stopped)?;
            }
        }
    }

    /// Checks that the next changes are still kept.
    ///
    /// # Errors
    ///
    /// [`WatchError::Dropped`] if not.
    pub fn check(&self) -> Result<(), WatchError> {
        let recent = lock(&self.recent);
        recent.check(self.position(&recent))
    }

    /// The revision up to which all changes have been returned.
    pub fn revision(&self) -> u64 {
        self.position(&lock(&self.recent))
    }

    /// The revision up to which there is nothing more to return.
    fn position(&self, recent: &Recent) -> u64 {
        let skipped =
            self.waiting.as_ref().map(|waiting| waiting.borrow().unwrap_or_else(|| recent.newest()));
        self.after.max(skipped.unwrap_or(0))
    }

    fn take(&mut self) -> Result<Vec<Change>, WatchError> {
        let mut recent = lock(&self.recent);
        self.after = self.position(&recent);
        recent.check(self.after)?;
        let from = recent.changes.partition_point(|change| change.revision <= self.after);
        let mut found = Vec::new();
        let mut bytes = 0_usize;
        for change in recent.changes.range(from..).take(BATCH_MAX) {
            if bytes >= BATCH_BYTES_MAX {
                break;
            }
            self.after = change.revision;
            if change.key.starts_with(&self.prefix) {
                bytes = bytes.saturating_add(weight(change));
                found.push(change.clone());
            }
        }
        self.waiting = None;
        if self.after >= recent.newest() {
            if recent.is_closed && found.is_empty() {
                return Err(WatchError::Stopped);
            }
            self.waiting = Some(recent.waiting.entry(self.prefix.clone().into()).or_default().subscribe());
        }
        Ok(found)
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let (mut recent, prefix) = (lock(&self.recent), self.prefix.as_bytes());
        self.waiting = None;
        if recent.waiting.get(prefix).is_some_and(watch::Sender::is_closed) {
            recent.waiting.remove(prefix);
        }
    }
}

fn weight(change: &Change) -> usize {
    change.key.len().saturating_add(change.value.as_ref().map_or(0, Bytes::len))
}

fn lock(recent: &Mutex<Recent>) -> MutexGuard<'_, Recent> {
    recent.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
    use std::task::{Context, Wake, Waker};

    use super::*;

    fn change(key: &str, revision: u64, bytes: usize) -> Change {
        Change { key: key.into(), value: Some(vec![0; bytes].into()), revision }
    }

    fn revisions(changes: Vec<Change>) -> Vec<u64> {
        changes.into_iter().map(|change| change.revision).collect()
    }

    #[tokio::test]
    async fn a_watcher_gets_what_came_after_its_revision_and_what_comes_later() {
        let feed = Feed::default();
        for revision in [1, 4, 6] {
            feed.push(change("a/x", revision, 1));
        }
        feed.push(change("b", 7, 1));
        let mut watcher = feed.watcher("a/".into(), 1);
        assert_eq!(revisions(watcher.next().await.unwrap()), [4, 6]);
        let waiting = tokio::spawn(async move { watcher.next().await });
        feed.push(change("b", 8, 1));
        feed.push(change("a/y", 9, 1));
        assert_eq!(revisions(waiting.await.unwrap().unwrap()), [9]);
    }

    #[derive(Default)]
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Relaxed);
        }
    }

    #[test]
    fn a_change_wakes_only_the_watchers_of_its_key() {
        let prefixes = ["", "a", "a", "a/", "a/a", "a/b", "a/b/c", "ab", "b", "è", "é"];
        for key in ["a", "a/b", "a/b/d", "a/c", "aa", "c", "é1", "ê"] {
            let feed = Feed::default();
            let mut watchers = prefixes.map(|prefix| feed.watcher(prefix.into(), 0));
            let mut waits = watchers.each_mut().map(|watcher| Box::pin(watcher.next()));
            let woken = waits.each_mut().map(|wait| {
                let woken = Arc::new(Woken::default());
                assert!(wait.as_mut().poll(&mut Context::from_waker(&woken.clone().into())).is_pending());
                woken
            });
            feed.push(change(key, 1, 1));
            let expected = prefixes.map(|prefix| key.starts_with(prefix));
            assert_eq!(woken.map(|woken| woken.0.load(Relaxed)), expected, "{key}");
            drop(waits);
            drop(watchers);
            assert!(lock(&feed.0.0).waiting.is_empty());
        }
    }

    #[tokio::test]
    async fn changes_of_other_keys_do_not_leave_a_waiting_watcher_behind() {
        let feed = Feed::default();
        let [mut watcher, mut other] = ["a", "c"].map(|prefix| feed.watcher(prefix.into(), 0));
        for watcher in [&mut watcher, &mut other] {
            assert!(pin!(watcher.next()).poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        let last = 2 * CHANGES_MAX as u64;
        (1..=last).for_each(|revision| feed.push(change("b", revision, 1)));
        assert_eq!((watcher.revision(), watcher.check()), (last, Ok(())));
        feed.push(change("a", last + 1, 1));
        feed.push(change("b", last + 2, 1));
        assert_eq!(watcher.revision(), last, "the change was not returned yet");
        assert_eq!(revisions(watcher.next().await.unwrap()), [last + 1]);
        feed.restart(last + 9);
        assert_eq!(other.next().await, Err(WatchError::Dropped { after: last + 2, oldest: last + 9 }));
    }

    #[tokio::test]
    async fn a_slow_watcher_is_told_that_it_was_dropped() {
        let feed = Feed::default();
        feed.push(change("a", 1, 1));
        let mut slow = feed.watcher(String::new(), 0);
        for revision in 2..=CHANGES_MAX as u64 + 1 {
            feed.push(change("a", revision, 1));
        }
        assert_eq!(slow.next().await, Err(WatchError::Dropped { after: 0, oldest: 1 }));
        let mut quick = feed.watcher(String::new(), 1);
        assert_eq!(quick.next().await.unwrap().len(), BATCH_MAX);
    }

    #[test]
    fn the_changes_kept_are_bounded_in_bytes() {
        let feed = Feed::default();
        let size = CHANGES_BYTES_MAX / 8;
        for revision in 1..=20 {
            feed.push(change("k", revision, size));
        }
        let recent = lock(&feed.0.0);
        assert!(recent.bytes <= CHANGES_BYTES_MAX, "{} bytes kept", recent.bytes);
        assert_eq!((recent.changes.len(), recent.complete_after), (7, 13));
    }

    #[tokio::test]
    async fn a_watcher_hears_that_a_snapshot_skipped_changes_and_goes_on_after_it() {
        let feed = Feed::default();
        feed.push(change("a", 3, 1));
        let mut behind = feed.watcher(String::new(), 3);
        let mut there = feed.watcher(String::new(), 9);
        feed.restart(9);
        assert_eq!(behind.next().await, Err(WatchError::Dropped { after: 3, oldest: 9 }));
        feed.push(change("a", 10, 1));
        assert_eq!(revisions(there.next().await.unwrap()), [10]);
    }

    #[tokio::test]
    async fn a_watcher_hears_when_the_node_is_gone() {
        let feed = Feed::starting_after(5);
        let mut watcher = feed.watcher(String::new(), 5);
        drop(feed);
        assert_eq!(watcher.next().await, Err(WatchError::Stopped));
    }
}
