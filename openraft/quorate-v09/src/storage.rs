//! Storage traits, which an application implements for its log and its state machine.

use std::fmt::{self, Debug, Display, Formatter};
use std::io;
use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};

use quorate::optional_serde::{Deserialize, Serialize};

pub use initial_state::StorageHelper;
pub use single::{Adaptor, RaftStorage};
use tokio::sync::oneshot;

use crate::summary::optional;
use crate::{
    DefensiveError, ErrorSubject, LogId, Node, NodeId, OptionalSend, OptionalSync, RaftLogId as _,
    RaftTypeConfig, SnapshotId, StorageError, StorageIOError, StoredMembership, Violation, Vote,
    add_async_trait,
};

mod initial_state;
mod single;

pub(crate) type Stored<C, T> = Result<T, StorageError<<C as RaftTypeConfig>::NodeId>>;

/// The last applied entry, and the last applied membership.
pub(crate) type Applied<C> = (
    Option<LogId<<C as RaftTypeConfig>::NodeId>>,
    StoredMembership<<C as RaftTypeConfig>::NodeId, <C as RaftTypeConfig>::Node>,
);

/// Reads a log while it is being written. Each peer and the state machine have a reader of their own.
#[add_async_trait]
pub trait RaftLogReader<C: RaftTypeConfig>: OptionalSend + OptionalSync + 'static {
    /// Returns the entries in `range`, in order. Entries may be missing at either end.
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Stored<C, Vec<C::Entry>>;

    /// Returns the entries from `start` up to `end`, exclusive, or fewer to limit memory, but at least one if any exists.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Stored<C, Vec<C::Entry>> {
        self.try_get_log_entries(start..end).await
    }
}

/// Additional methods of every log reader.
#[add_async_trait]
pub trait RaftLogReaderExt<C: RaftTypeConfig>: RaftLogReader<C> {
    /// Returns the entry at `log_index`, if it exists.
    async fn try_get_log_entry(&mut self, log_index: u64) -> Stored<C, Option<C::Entry>> {
        Ok(self.try_get_log_entries(log_index..log_index.saturating_add(1)).await?.pop())
    }

    /// Returns the entries in `range`. Errors if an entry at one of its given ends is missing.
    async fn get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend + OptionalSync>(
        &mut self,
        range: RB,
    ) -> Stored<C, Vec<C::Entry>> {
        let entries = self.try_get_log_entries(range.clone()).await?;
        let (first, end) = half_open(&range);
        if end.is_some_and(|end| first.unwrap_or(0) >= end) {
            return Ok(entries);
        }
        for (want, entry) in
            [(first, entries.first()), (end.map(|end| end.saturating_sub(1)), entries.last())]
        {
            let got = entry.map(|entry| entry.get_log_id().index);
            if let Some(want) = want.filter(|want| got != Some(*want)) {
                return Err(not_found(want, got));
            }
        }
        Ok(entries)
    }

    /// Returns the id of the entry at `log_index`. Errors if the entry does not exist.
    async fn get_log_id(&mut self, log_index: u64) -> Stored<C, LogId<C::NodeId>> {
        let entry = self.try_get_log_entry(log_index).await?;
        entry.map(|entry| entry.get_log_id().clone()).ok_or_else(|| not_found(log_index, None))
    }
}

impl<C: RaftTypeConfig, LR: RaftLogReader<C>> RaftLogReaderExt<C> for LR {}

/// The first index of a range and the index after its last one, as far as it has them.
pub(crate) fn half_open(range: &impl RangeBounds<u64>) -> (Option<u64>, Option<u64>) {
    let index = |bound: Bound<&u64>, included: u64, excluded: u64| match bound {
        Bound::Included(index) => Some(index.saturating_add(included)),
        Bound::Excluded(index) => Some(index.saturating_add(excluded)),
        Bound::Unbounded => None,
    };
    (index(range.start_bound(), 0, 1), index(range.end_bound(), 1, 0))
}

fn not_found<NID: NodeId>(want: u64, got: Option<u64>) -> StorageError<NID> {
    DefensiveError::new(ErrorSubject::LogIndex(want), Violation::LogIndexNotFound { want, got }).into()
}

/// Stores the log and the vote. Each write starts after the previous one is complete, including its callback.
#[add_async_trait]
pub trait RaftLogStorage<C: RaftTypeConfig>:
    RaftLogReader<C> + OptionalSend + OptionalSync + 'static
{
    /// Reads the log while it is being written.
    type LogReader: RaftLogReader<C>;

    /// Returns the last entry and the last purged entry.
    async fn get_log_state(&mut self) -> Stored<C, LogState<C>>;

    /// Returns a reader, which also sees entries that are written later.
    async fn get_log_reader(&mut self) -> Self::LogReader;

    /// Saves the vote. It must be durable when this returns.
    async fn save_vote(&mut self, vote: &Vote<C::NodeId>) -> Stored<C, ()>;

    /// Returns the vote that was saved last.
    async fn read_vote(&mut self) -> Stored<C, Option<Vote<C::NodeId>>>;

    /// Saves the last committed log id, so that a restarted node can apply entries before it hears from a leader.
    async fn save_committed(&mut self, _committed: Option<LogId<C::NodeId>>) -> Stored<C, ()> {
        Ok(())
    }

    /// Returns the log id saved by [`save_committed`](Self::save_committed), if the store implements that.
    async fn read_committed(&mut self) -> Stored<C, Option<LogId<C::NodeId>>> {
        Ok(None)
    }

    /// Appends entries. Call `callback` when they are durable, before or after this returns.
    async fn append<I>(&mut self, entries: I, callback: LogFlushed<C>) -> Stored<C, ()>
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
        I::IntoIter: OptionalSend;

    /// Removes the entry `log_id` and all later ones.
    async fn truncate(&mut self, log_id: LogId<C::NodeId>) -> Stored<C, ()>;

    /// Removes the entry `log_id` and all earlier ones, and saves `log_id` as the last purged one.
    async fn purge(&mut self, log_id: LogId<C::NodeId>) -> Stored<C, ()>;
}

/// Additional methods of every log store.
#[add_async_trait]
pub trait RaftLogStorageExt<C: RaftTypeConfig>: RaftLogStorage<C> {
    /// Appends entries and waits until they are durable.
    async fn blocking_append<I>(&mut self, entries: I) -> Stored<C, ()>
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let (tx, flushed) = oneshot::channel();
        self.append(entries, LogFlushed { tx, config: PhantomData }).await?;
        let dropped = |_| Err(io::Error::other("the log store dropped the callback of an append"));
        Ok(flushed.await.unwrap_or_else(dropped).map_err(|error| StorageIOError::write_logs(&error))?)
    }
}

impl<C: RaftTypeConfig, T: RaftLogStorage<C>> RaftLogStorageExt<C> for T {}

/// Callback that reports entries as durable.
pub struct LogFlushed<C: RaftTypeConfig> {
    tx: oneshot::Sender<io::Result<()>>,
    config: PhantomData<C>,
}

impl<C: RaftTypeConfig> LogFlushed<C> {
    /// Reports that the entries are durable, or that the write failed. An error stops the node.
    pub fn log_io_completed(self, result: Result<(), io::Error>) {
        // The node may have stopped.
        let _ = self.tx.send(result);
    }
}

/// Callback that reports entries as applied. No method receives one.
pub struct LogApplied<C: RaftTypeConfig>(PhantomData<C>);

impl<C: RaftTypeConfig> LogApplied<C> {
    /// Reports the responses.
    pub fn completed(self, _result: Result<Vec<C::R>, StorageIOError<C::NodeId>>) {}
}

/// Applies committed entries to the application's state. An error or a panic stops the node.
#[add_async_trait]
pub trait RaftStateMachine<C: RaftTypeConfig>: OptionalSend + OptionalSync + 'static {
    /// Builds a snapshot while entries are applied.
    type SnapshotBuilder: RaftSnapshotBuilder<C>;

    /// Returns the last applied log id and the last applied membership.
    async fn applied_state(&mut self) -> Stored<C, Applied<C>>;

    /// Applies the entries in order, and returns one response for each.
    async fn apply<I>(&mut self, entries: I) -> Stored<C, Vec<C::R>>
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
        I::IntoIter: OptionalSend;

    /// Returns a builder for a snapshot of the current state.
    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder;

    /// Returns empty data, to which the chunks of a snapshot are written.
    async fn begin_receiving_snapshot(&mut self) -> Stored<C, Box<C::SnapshotData>>;

    /// Replaces the state with a snapshot, which becomes the current one.
    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<C::NodeId, C::Node>,
        snapshot: Box<C::SnapshotData>,
    ) -> Stored<C, ()>;

    /// Returns the snapshot that was last built or installed.
    async fn get_current_snapshot(&mut self) -> Stored<C, Option<Snapshot<C>>>;
}

/// Builds a snapshot while entries are applied.
#[add_async_trait]
pub trait RaftSnapshotBuilder<C: RaftTypeConfig>: OptionalSend + OptionalSync + 'static {
    /// Builds a snapshot, and saves it as the current one. The entries that it covers may be purged at once.
    async fn build_snapshot(&mut self) -> Stored<C, Snapshot<C>>;
}

/// The ends of a log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogState<C: RaftTypeConfig> {
    /// The last purged entry.
    pub last_purged_log_id: Option<LogId<C::NodeId>>,
    /// The last entry, or the last purged one if there is none.
    pub last_log_id: Option<LogId<C::NodeId>>,
}

/// A snapshot of a state machine.
#[derive(Debug, Clone)]
pub struct Snapshot<C: RaftTypeConfig> {
    /// What it covers.
    pub meta: SnapshotMeta<C::NodeId, C::Node>,
    /// The content.
    pub snapshot: Box<C::SnapshotData>,
}

impl<C: RaftTypeConfig> Display for Snapshot<C> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "Snapshot{{meta: {}}}", self.meta)
    }
}

/// What a snapshot covers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct SnapshotMeta<NID: NodeId, N: Node> {
    /// The last applied entry.
    pub last_log_id: Option<LogId<NID>>,
    /// The last applied membership.
    pub last_membership: StoredMembership<NID, N>,
    /// Tells the chunks of different snapshots apart, even if they end with the same entry.
    pub snapshot_id: SnapshotId,
}

impl<NID: NodeId, N: Node> SnapshotMeta<NID, N> {
    /// The ids alone, for errors.
    pub fn signature(&self) -> SnapshotSignature<NID> {
        SnapshotSignature {
            last_log_id: self.last_log_id.clone(),
            last_membership_log_id: self.last_membership.log_id().clone(),
            snapshot_id: self.snapshot_id.clone(),
        }
    }

    /// The last applied entry.
    pub fn last_log_id(&self) -> Option<&LogId<NID>> {
        self.last_log_id.as_ref()
    }
}

impl<NID: NodeId, N: Node> Display for SnapshotMeta<NID, N> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self { last_log_id, last_membership, snapshot_id } = self;
        let last = optional(last_log_id);
        write!(f, "{{snapshot_id: {snapshot_id}, last_log:{last}, last_membership: {last_membership}}}")
    }
}

/// Names a snapshot in errors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct SnapshotSignature<NID: NodeId> {
    /// The last applied entry.
    pub last_log_id: Option<LogId<NID>>,
    /// The entry of the last applied membership.
    pub last_membership_log_id: Option<LogId<NID>>,
    /// The id of the snapshot.
    pub snapshot_id: SnapshotId,
}
