//! Watches: the [feed](quorate_node::Feed) of a state, with changes of keys as its events.
//!
//! A watcher gets an error if it is too slow, or starts before the oldest change that is kept. Its client can then read the state again.

use std::sync::Arc;

use bytes::Bytes;
use quorate_node::events::{FeedError, FeedItem, FeedReader};

use crate::budget::Buffer;

/// Maximum number of changes to keep.
pub const CHANGES_MAX: usize = 65_536;

/// Maximum size of the changes to keep, in bytes of keys and values.
pub const CHANGES_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Recent changes, filled by the state machine. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct ChangeFeed(Arc<quorate_node::Feed<Change>>);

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
pub struct Watcher(FeedReader<Change>);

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

impl ChangeFeed {
    /// Creates an empty feed. It has no changes up to this revision.
    pub(crate) fn starting_after(revision: u64) -> Self {
        let feed = quorate_node::Feed::default();
        feed.set_limits(CHANGES_MAX, Buffer::History.bytes(CHANGES_BYTES_MAX));
        feed.restart(revision);
        Self(Arc::new(feed))
    }

    /// Continues after this revision, for a state that was read from a snapshot. Watchers that are behind it learn that
    /// changes are missing.
    pub(crate) fn restart(&self, revision: u64) {
        self.0.restart(revision);
    }

    /// Adds all changes of one revision.
    pub(crate) fn push(&self, changes: &[Change]) {
        let Some(Change { revision, .. }) = changes.first() else { return };
        let item = |change: &Change| {
            let bytes = change.key.len().saturating_add(change.value.as_ref().map_or(0, Bytes::len));
            FeedItem { key: change.key.clone(), event: change.clone(), bytes }
        };
        self.0.push_all(*revision, changes.iter().map(item));
    }

    pub(crate) fn watcher(&self, prefix: String, after: u64) -> Watcher {
        Watcher(self.0.reader(prefix, after))
    }
}

impl Default for ChangeFeed {
    fn default() -> Self {
        Self::starting_after(0)
    }
}

impl Watcher {
    /// Waits for the next changes, in the order in which they were applied. Never returns an empty list, or a part of a revision.
    ///
    /// Cancellation safe: no change is lost if the future is dropped.
    ///
    /// # Errors
    ///
    /// [`WatchError`] if this node cannot provide the next changes any more.
    pub async fn next(&mut self) -> Result<Vec<Change>, WatchError> {
        Ok(self.0.next().await.map_err(ended)?.into_iter().map(|(_, change)| change).collect())
    }

    /// Checks that the next changes are still kept.
    ///
    /// # Errors
    ///
    /// [`WatchError::Dropped`] if not.
    pub fn check(&self) -> Result<(), WatchError> {
        self.0.check().map_err(ended)
    }

    /// The revision up to which all changes have been returned.
    pub fn revision(&self) -> u64 {
        self.0.position()
    }
}

fn ended(error: FeedError) -> WatchError {
    match error {
        FeedError::Missed { after, oldest } => WatchError::Dropped { after, oldest },
        _ => WatchError::Stopped,
    }
}
