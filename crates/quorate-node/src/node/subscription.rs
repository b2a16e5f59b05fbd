//! Subscriptions to the events in a [`Feed`](crate::Feed) of the state. Applications get one from
//! [`Node::subscribe`](crate::Node::subscribe), and call [`Subscription::next`]; no task of the node drives it.
//!
//! A subscription is only a cursor, a log index, and buffers nothing. If an installed snapshot skips past the cursor, the subscriber
//! gets the events that the state has stored, or an error instead of a gap.

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use crate::lifecycle::Lifecycle;
use crate::state::application::feed::{EventBatch, FeedError, FeedOffer};
use crate::state::checks::audit::Audited as _;
use crate::state::checks::divergences::MAIN;
use crate::state::replicated::ReplicatedState;

/// Returns the next events of the present state after an index and up to another. `None` while a command holds the state.
pub(crate) type Batches<E> = Box<dyn Fn(u64, u64) -> Result<Option<FeedOffer<E>>, FeedError> + Send + Sync>;

/// How far the feeds of a state are: that of the main group, or of a replica in a fleet.
pub(crate) trait FeedProgress: Send + Sync {
    /// The index of the last applied entry, or why the state offers no events.
    fn last_index(&self) -> Result<u64, FeedError>;

    /// The index at which the state was opened, or last replaced by a snapshot. Its feeds are complete only after that.
    fn complete_after(&self) -> u64;

    /// Waits until the events of this index can be read, or [`last_index`](Self::last_index) fails.
    fn wait_for(&self, index: u64) -> BoxFuture<'_, ()>;
}

/// The events of a [`Feed`](crate::Feed) in the order of the log, from [`Node::subscribe`](crate::Node::subscribe) or
/// [`Group::subscribe`](crate::fleet::Group::subscribe).
pub struct Subscription<E> {
    batches: Batches<E>,
    state: Arc<dyn FeedProgress>,
    lifecycle: Lifecycle,
    after: u64,
}

impl<E> Subscription<E> {
    pub(crate) fn new(
        batches: Batches<E>,
        state: Arc<dyn FeedProgress>,
        lifecycle: Lifecycle,
        after: u64,
    ) -> Self {
        Self { batches, state, lifecycle, after }
    }

    /// Waits for the next events, with their indexes. Never returns an empty list, or only a part of the events of an index.
    /// Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`FeedError`], which says how to continue.
    pub async fn next(&mut self) -> Result<Vec<(u64, E)>, FeedError> {
        loop {
            let (events, reached) = self.batch().await?;
            self.after = reached;
            if !events.is_empty() {
                return Ok(events);
            }
            tokio::select! {
                biased;
                () = self.state.wait_for(reached.saturating_add(1)) => {}
                _ = self.lifecycle.stopping() => return Err(FeedError::Stopped),
            }
        }
    }

    /// The index up to which all events have been returned. A subscription after it continues this one, on any member.
    pub fn position(&self) -> u64 {
        self.after
    }

    async fn batch(&self) -> Result<EventBatch<E>, FeedError> {
        let after = self.after;
        // Later events may belong to a command that is still running, or to a transaction that will fail.
        let applied = self.state.last_index()?;
        let (oldest_in_memory, archive) = {
            let Some(FeedOffer { recent, archive }) = (self.batches)(after, applied)? else {
                return Ok((Vec::new(), after));
            };
            // Read this after the batch, because a snapshot may have replaced the state just before the batch was taken.
            let loaded = self.state.complete_after();
            match recent {
                Err(FeedError::Missed { oldest, .. }) => (oldest.max(loaded), archive),
                Ok(_) if after < loaded => (loaded, archive),
                recent => return recent,
            }
        };

        let Some(archive) = archive else {
            return Err(FeedError::Missed { after, oldest: oldest_in_memory });
        };
        match archive(after, applied).await {
            Err(FeedError::Missed { oldest, .. }) => {
                Err(FeedError::Missed { after, oldest: oldest.min(oldest_in_memory) })
            }
            stored => stored,
        }
    }
}

impl FeedProgress for ReplicatedState {
    fn last_index(&self) -> Result<u64, FeedError> {
        if !self.holds_state() {
            return Err(FeedError::LogOnly);
        }
        if self.divergences.serves(MAIN) { Ok(self.applied().unwrap_or(0)) } else { Err(FeedError::Diverged) }
    }

    fn complete_after(&self) -> u64 {
        self.loaded()
    }

    fn wait_for(&self, index: u64) -> BoxFuture<'_, ()> {
        Box::pin(self.wait_applied_index(index))
    }
}

impl<E> fmt::Debug for Subscription<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription").field("position", &self.after).finish_non_exhaustive()
    }
}
