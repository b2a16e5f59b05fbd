//! What the driver and subscribers need to know of a replica's state. They must not wait for a command, so the workers publish a copy.

use std::io;
use std::sync::MutexGuard;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::ReplicaState;
use crate::api::error::NotAccepted;
use crate::api::time::Time;
use crate::fleet::model::entry::GroupProposal;
use crate::fleet::model::timer::{GroupTimer, TimerKind};
use crate::fleet::model::wire::CallOutcome;
use crate::fleet::store::deduplication::{NodeUsage, UsageShare};
use crate::node::subscription::FeedProgress;
use crate::state::application::command::LogCommand;
use crate::state::application::error::StateError;
use crate::state::application::feed::FeedError;
use crate::state::application::migration::{Migration, MigrationStep};
use crate::state::records::client_sessions::reply_to_duplicate;
use crate::state::records::idempotency::{IdempotencyTable, KeyRetention};
use crate::storage::memory::keys::KeyRoom;

#[derive(Default)]
pub(super) struct PublishedState {
    next_wake: Option<Time>,
    migration: Option<Box<Migration>>,
    keys: Option<IdempotencyTable>,
    /// See [`FeedProgress::complete_after`]. It rises before the state is replaced.
    pub(super) loaded: u64,
    /// The size of the header and its extras in the stored snapshot.
    header_bytes: u64,
    has_ended: bool,
    usage: UsageShare,
}

impl ReplicaState {
    /// Updates the copy after the state was replaced. Only a leader needs the timer, and it applies an entry first. Blocks.
    pub(crate) fn publish(&self) {
        drop(self.try_publish());
    }

    /// Updates the copy after a change. Fails if the storage engine cannot tell the next timer, or the migration. Blocks.
    pub(crate) fn try_publish(&self) -> Result<(), StateError> {
        let header = self.header();
        let keys = header.extras.as_ref().and_then(|extras| extras.keys.clone());
        self.published().usage.count(header.extras.as_deref());
        // The driver publishes an empty state, and must not wait for the storage engine.
        let disk = self.on_disk().filter(|_| header.applied.is_some());
        drop(header);
        disk.inspect(|disk| disk.measure());
        let has_timers = self.application.wake_version().is_some() && !self.is_sealed();
        let next_wake = match disk {
            _ if !has_timers => Ok(None),
            Some(disk) => disk.ask(|store| store.next_wake()),
            None => Ok(self.application.next_wake().unwrap_or_else(|cause| {
                tracing::error!(cause, "the timers of a group wait for its next command");
                None
            })),
        };
        let migration = match disk {
            Some(disk) if !self.is_sealed() => disk.ask(|store| store.migration()),
            _ => Ok(None),
        };

        let mut published = self.published();
        published.keys = keys;
        published.next_wake = *next_wake.as_ref().unwrap_or(&None);
        published.migration = migration.as_ref().unwrap_or(&None).clone().map(Box::new);
        drop(published);
        self.changed.notify_waiters();
        next_wake.and(migration).map(drop).map_err(StateError::of_engine)
    }

    pub(crate) fn has_migration(&self) -> bool {
        self.published().migration.is_some()
    }

    pub(crate) fn migration(&self) -> Option<Migration> {
        self.published().migration.as_deref().cloned()
    }

    /// Blocks.
    pub(crate) fn migration_step(&self) -> io::Result<MigrationStep> {
        self.on_disk().ok_or(io::ErrorKind::Unsupported)?.ask(|store| store.migration_step())
    }

    pub(crate) fn deduplication_bytes(&self) -> u64 {
        self.published().usage.bytes()
    }

    /// `key_retention` is the setting of the cluster. Keys also expire while the timers of the application are held.
    pub(crate) fn next_timer(&self, key_retention: KeyRetention, holds_timers: bool) -> Option<GroupTimer> {
        let published = self.published();
        let key_expiry = published.keys.as_ref().and_then(|keys| keys.next_expiry(key_retention));
        let next_wake = if holds_timers { None } else { published.next_wake };
        let timers = [(next_wake, TimerKind::Wake), (key_expiry, TimerKind::KeyExpiry)];
        timers.into_iter().filter_map(|(due, kind)| Some(GroupTimer { due: due?, kind })).min()
    }

    /// The memory of the keys that are at most this old, in bytes.
    pub(crate) fn key_bytes_within(&self, age: Duration, now: Time) -> u64 {
        self.published().keys.as_ref().map_or(0, |keys| keys.usage_within(age, now).bytes)
    }

    /// The index of the last applied entry; 0 before the first.
    pub(crate) fn applied_index(&self) -> u64 {
        self.audit.range().end.saturating_sub(1)
    }

    /// Counts the keys and sessions for a node, from the next [`publish`](Self::publish) on.
    pub(crate) fn count_in(&self, node: &NodeUsage) {
        self.published().usage = node.share();
    }

    /// See [`UsageShare::sessions_to_keep`].
    pub(crate) fn sessions_to_keep(&self, node_limit: u64) -> Option<usize> {
        self.published().usage.sessions_to_keep(node_limit)
    }

    /// The outcome that is stored for the request id or the key of a proposal. [`CallOutcome::Busy`] if that is not known yet, because
    /// the state is being changed, or `lags` behind entries that may include the request.
    pub(crate) fn stored_outcome(&self, proposal: &[u8], lags: bool) -> Option<CallOutcome> {
        let command = GroupProposal::decode(proposal).ok()?.command;
        if self.is_sealed() || command.request.is_none() && command.keyed().is_none() {
            return None;
        }
        let stored = self.header.try_lock().ok().map(|header| header.extras.as_ref()?.stored_reply(&command));
        match stored {
            Some(Some(first)) => Some(reply_to_duplicate(&first, &command).into()),
            Some(None) if !lags => None,
            _ => Some(CallOutcome::Busy),
        }
    }

    /// Refuses a new key for which this group has no room in the memory of its node.
    pub(crate) fn check_key_room(
        &self,
        command: &LogCommand,
        node_bytes_max: u64,
        may_grow: bool,
    ) -> Result<(), NotAccepted> {
        let published = self.published();
        let keys = published.keys.clone().unwrap_or_default();
        let room = KeyRoom { bytes_max: published.usage.key_bytes_max(node_bytes_max), may_grow };
        drop(published);
        room.check(&keys, command, &*self.application)
    }

    /// Notes the size of the header and its extras in a snapshot that was stored.
    pub(crate) fn note_stored(&self, header_bytes: u64) {
        self.published().header_bytes = header_bytes;
    }

    pub(crate) fn stored_header_bytes(&self) -> u64 {
        if self.disk.is_some() { 0 } else { self.published().header_bytes }
    }

    pub(super) fn restart_feeds_after(&self, index: u64) {
        let mut published = self.published();
        published.loaded = published.loaded.max(index);
    }

    /// Tells the subscribers that no further entry is applied.
    pub(crate) fn end(&self) {
        self.published().has_ended = true;
        self.changed.notify_waiters();
    }

    pub(super) fn published(&self) -> MutexGuard<'_, PublishedState> {
        self.published.lock()
    }
}

impl FeedProgress for ReplicaState {
    fn last_index(&self) -> Result<u64, FeedError> {
        if self.published().has_ended { Err(FeedError::ReplicaEnded) } else { Ok(self.applied_index()) }
    }

    fn complete_after(&self) -> u64 {
        self.published().loaded
    }

    fn wait_for(&self, index: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            loop {
                let changed = self.changed.notified();
                match self.last_index() {
                    Ok(last) if last < index || self.application.check_whole().is_err() => changed.await,
                    _ => return,
                }
            }
        })
    }
}
