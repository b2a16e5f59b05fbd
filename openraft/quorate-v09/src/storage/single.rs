//! Stores that hold the log and the state machine behind a single trait.

use std::fmt::Debug;
use std::marker::PhantomData;
use std::ops::RangeBounds;
use std::sync::Arc;

use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::{Applied, LogFlushed, RaftLogStorage, RaftStateMachine, Stored};
use crate::{
    LogId, LogState, OptionalSend, OptionalSync, RaftLogReader, RaftSnapshotBuilder, RaftTypeConfig,
    Snapshot, SnapshotMeta, Vote, add_async_trait,
};

/// A log store and a state machine in one. [`Adaptor`] provides the two parts, and calls one method at a time.
#[add_async_trait]
pub trait RaftStorage<C: RaftTypeConfig>: RaftLogReader<C> + OptionalSend + OptionalSync + 'static {
    /// Reads the log while it is being written.
    type LogReader: RaftLogReader<C>;
    /// Builds a snapshot while entries are applied.
    type SnapshotBuilder: RaftSnapshotBuilder<C>;

    /// See [`RaftLogStorage::save_vote`].
    async fn save_vote(&mut self, vote: &Vote<C::NodeId>) -> Stored<C, ()>;

    /// See [`RaftLogStorage::read_vote`].
    async fn read_vote(&mut self) -> Stored<C, Option<Vote<C::NodeId>>>;

    /// See [`RaftLogStorage::save_committed`].
    async fn save_committed(&mut self, _committed: Option<LogId<C::NodeId>>) -> Stored<C, ()> {
        Ok(())
    }

    /// See [`RaftLogStorage::read_committed`].
    async fn read_committed(&mut self) -> Stored<C, Option<LogId<C::NodeId>>> {
        Ok(None)
    }

    /// See [`RaftLogStorage::get_log_state`].
    async fn get_log_state(&mut self) -> Stored<C, LogState<C>>;

    /// See [`RaftLogStorage::get_log_reader`].
    async fn get_log_reader(&mut self) -> Self::LogReader;

    /// Appends entries. They must be durable when this returns.
    async fn append_to_log<I: IntoIterator<Item = C::Entry> + OptionalSend>(
        &mut self,
        entries: I,
    ) -> Stored<C, ()>;

    /// See [`RaftLogStorage::truncate`].
    async fn delete_conflict_logs_since(&mut self, log_id: LogId<C::NodeId>) -> Stored<C, ()>;

    /// See [`RaftLogStorage::purge`].
    async fn purge_logs_upto(&mut self, log_id: LogId<C::NodeId>) -> Stored<C, ()>;

    /// See [`RaftStateMachine::applied_state`].
    async fn last_applied_state(&mut self) -> Stored<C, Applied<C>>;

    /// See [`RaftStateMachine::apply`].
    async fn apply_to_state_machine(&mut self, entries: &[C::Entry]) -> Stored<C, Vec<C::R>>;

    /// See [`RaftStateMachine::get_snapshot_builder`].
    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder;

    /// See [`RaftStateMachine::begin_receiving_snapshot`].
    async fn begin_receiving_snapshot(&mut self) -> Stored<C, Box<C::SnapshotData>>;

    /// See [`RaftStateMachine::install_snapshot`].
    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<C::NodeId, C::Node>,
        snapshot: Box<C::SnapshotData>,
    ) -> Stored<C, ()>;

    /// See [`RaftStateMachine::get_current_snapshot`].
    async fn get_current_snapshot(&mut self) -> Stored<C, Option<Snapshot<C>>>;
}

/// A [`RaftStorage`] as a log store and as a state machine.
#[derive(Debug, Clone)]
pub struct Adaptor<C: RaftTypeConfig, S: RaftStorage<C>> {
    store: Arc<RwLock<S>>,
    config: PhantomData<C>,
}

impl<C: RaftTypeConfig, S: RaftStorage<C>> Adaptor<C, S> {
    /// Returns the log store and the state machine.
    pub fn new(store: S) -> (Self, Self) {
        let store = Arc::new(RwLock::new(store));
        (Self { store: store.clone(), config: PhantomData }, Self { store, config: PhantomData })
    }

    /// Locks the store for writing. The node waits until the guard is dropped.
    pub async fn storage_mut(&self) -> RwLockWriteGuard<'_, S> {
        self.store.write().await
    }

    /// Locks the store for reading. The node waits until the guard is dropped.
    pub async fn storage(&self) -> RwLockReadGuard<'_, S> {
        self.store.read().await
    }
}

impl<C: RaftTypeConfig, S: RaftStorage<C> + Default> Default for Adaptor<C, S> {
    fn default() -> Self {
        Self::new(S::default()).0
    }
}

/// Implements methods by calling those of the locked store.
macro_rules! delegate {
    ($($name:ident($($argument:ident: $type:ty),*) -> $result:ty = $method:ident;)*) => {$(
        async fn $name(&mut self, $($argument: $type),*) -> $result {
            S::$method(&mut *self.storage_mut().await, $($argument),*).await
        }
    )*};
}

impl<C: RaftTypeConfig, S: RaftStorage<C>> RaftLogReader<C> for Adaptor<C, S> {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Stored<C, Vec<C::Entry>> {
        self.storage_mut().await.try_get_log_entries(range).await
    }

    delegate! {
        limited_get_log_entries(start: u64, end: u64) -> Stored<C, Vec<C::Entry>> = limited_get_log_entries;
    }
}

impl<C: RaftTypeConfig, S: RaftStorage<C>> RaftLogStorage<C> for Adaptor<C, S> {
    type LogReader = S::LogReader;

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<C>) -> Stored<C, ()>
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
    {
        self.storage_mut().await.append_to_log(entries).await?;
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    delegate! {
        get_log_state() -> Stored<C, LogState<C>> = get_log_state;
        get_log_reader() -> S::LogReader = get_log_reader;
        save_vote(vote: &Vote<C::NodeId>) -> Stored<C, ()> = save_vote;
        read_vote() -> Stored<C, Option<Vote<C::NodeId>>> = read_vote;
        save_committed(committed: Option<LogId<C::NodeId>>) -> Stored<C, ()> = save_committed;
        read_committed() -> Stored<C, Option<LogId<C::NodeId>>> = read_committed;
        truncate(log_id: LogId<C::NodeId>) -> Stored<C, ()> = delete_conflict_logs_since;
        purge(log_id: LogId<C::NodeId>) -> Stored<C, ()> = purge_logs_upto;
    }
}

impl<C: RaftTypeConfig, S: RaftStorage<C>> RaftStateMachine<C> for Adaptor<C, S> {
    type SnapshotBuilder = S::SnapshotBuilder;

    async fn apply<I>(&mut self, entries: I) -> Stored<C, Vec<C::R>>
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
    {
        let entries: Vec<C::Entry> = entries.into_iter().collect();
        self.storage_mut().await.apply_to_state_machine(&entries).await
    }

    delegate! {
        applied_state() -> Stored<C, Applied<C>> = last_applied_state;
        get_snapshot_builder() -> S::SnapshotBuilder = get_snapshot_builder;
        begin_receiving_snapshot() -> Stored<C, Box<C::SnapshotData>> = begin_receiving_snapshot;
        install_snapshot(meta: &SnapshotMeta<C::NodeId, C::Node>, snapshot: Box<C::SnapshotData>) -> Stored<C, ()> = install_snapshot;
        get_current_snapshot() -> Stored<C, Option<Snapshot<C>>> = get_current_snapshot;
    }
}
