//! Stores written for `RaftStorage`, the storage trait of openraft 0.8 and 0.9.
//!
//! Such a store holds the vote, the log and the state machine behind a single trait. The library now has two traits
//! instead: [`RaftLogStorage`] and [`RaftStateMachine`]. [`Adaptor::new`] provides both for one store.
//!
//! To keep a store, import [`RaftStorage`] and [`RaftLogReader`] from this module and adjust the types:
//!
//! | 0.8 and 0.9 | here |
//! |---|---|
//! | `Vote<NID>`, `LogId<NID>`, `StoredMembership<NID, N>`, `SnapshotMeta<NID, N>` | [`VoteOf<C>`], [`LogIdOf<C>`], [`StoredMembershipOf<C>`], [`SnapshotMetaOf<C>`] |
//! | `StorageError<NID>` as the error | [`io::Error`] |
//! | `SnapshotData` in the type config | [`RaftStorage::SnapshotData`] |
//! | `Snapshot { snapshot: Box<…>, .. }` | the same without the `Box` |
//! | `SnapshotMeta::snapshot_id` | removed |
//! | `RaftLogReader::get_log_state` (0.8) | [`RaftStorage::get_log_state`] |

use std::fmt::{Debug, Formatter};
use std::ops::RangeBounds;
use std::sync::{Arc, Mutex as StdMutex, PoisonError};
use std::{fmt, io};

use futures_util::{Stream, StreamExt, TryStreamExt};
use openraft::async_runtime::Mutex;
use openraft::entry::RaftEntry;
use openraft::storage::{
    ApplyResponder, EntryResponder, IOFlushed, LogState, RaftLogStorage, RaftSnapshotBuilder,
    RaftStateMachine,
};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::{
    LogIdOf, MutexOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use openraft::{LogIdOptionExt, OptionalSend, OptionalSync, RaftTypeConfig};

use crate::network_v1::SnapshotReceiverFactory;

/// Maximum number of entries in one call of [`RaftStorage::apply_to_state_machine`].
///
/// The log cannot be written during that call, so many short calls are better than a long one.
const APPLY_ENTRIES_MAX: usize = 256;

/// Provides the log and the state machine of a [`RaftStorage`] as two parts.
///
/// ```
/// use std::sync::Arc;
///
/// use openraft::errors::RaftError;
/// use openraft::network::NetSnapshot;
/// use openraft::{Config, ConfigError, Raft, RaftNetworkFactory};
/// use quorate_legacy::storage_v1::{Adaptor, RaftStorage};
/// # use openraft_memstore::TypeConfig;
///
/// /// Starts node 1 on a store that was written for openraft 0.8 or 0.9.
/// async fn start<S, N>(
///     store: &S,
///     network: N,
/// ) -> Result<Raft<TypeConfig, Adaptor<TypeConfig, S>>, RaftError<TypeConfig, ConfigError>>
/// where
///     S: RaftStorage<TypeConfig> + Clone,
///     N: RaftNetworkFactory<TypeConfig>,
///     N::Network: NetSnapshot<TypeConfig, SnapshotData = S::SnapshotData>,
/// {
///     // The application keeps `store` to read from it.
///     let (log_store, state_machine) = Adaptor::new(store.clone());
///     Raft::new(1, Arc::new(Config::default()), network, log_store, state_machine).await
/// }
/// ```
///
/// # Concurrency
///
/// The two parts share one store behind an async lock, so its methods are called one at a time, as by openraft 0.8 and
/// 0.9. The store need not be `Clone` nor have locks of its own. Log readers and snapshot builders are separate values
/// and run concurrently with the store: what they share with it needs a lock, as before.
///
/// Because of the lock, votes and appends wait while entries are applied or a snapshot is installed. If one such call
/// takes as long as an election timeout, implement the two current traits instead.
///
/// # Errors
///
/// An error of the store is passed on unchanged, and stops the node.
pub struct Adaptor<C, S>
where
    C: RaftTypeConfig,
    S: RaftStorage<C>,
{
    shared: Arc<Shared<C, S>>,
}

impl<C, S> Adaptor<C, S>
where
    C: RaftTypeConfig,
    S: RaftStorage<C>,
{
    /// Returns the log store and the state machine for [`Raft::new`](openraft::Raft::new), in this order.
    pub fn new(store: S) -> (Self, Self) {
        let shared = Arc::new(Shared { store: C::mutex(store), vote: StdMutex::new(None) });
        (Self { shared: shared.clone() }, Self { shared })
    }
}

impl<C, S> Debug for Adaptor<C, S>
where
    C: RaftTypeConfig,
    S: RaftStorage<C>,
{
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("Adaptor").finish_non_exhaustive()
    }
}

/// A store that holds the vote, the log and the state machine: the storage trait of openraft 0.8 and 0.9.
///
/// Use it to keep an existing store, with [`Adaptor`]. For a new one, implement [`RaftLogStorage`] and
/// [`RaftStateMachine`]: only they can append while entries are applied, and flush several appends at once.
pub trait RaftStorage<C: RaftTypeConfig>: RaftLogReader<C> {
    /// The content of a snapshot.
    type SnapshotData: OptionalSend + 'static;

    /// Reads the log while it is being written.
    type LogReader: RaftLogReader<C>;

    /// Builds a snapshot while entries are applied.
    type SnapshotBuilder: RaftSnapshotBuilder<C, SnapshotData = Self::SnapshotData>;

    /// Saves the vote. Must be durable on return.
    fn save_vote(&mut self, vote: &VoteOf<C>) -> impl Future<Output = Result<(), io::Error>> + OptionalSend;

    /// Returns the last saved vote, if any.
    fn read_vote(&mut self) -> impl Future<Output = Result<Option<VoteOf<C>>, io::Error>> + OptionalSend;

    /// Saves the last committed log id, so that a restarted node can apply entries before it hears from a leader.
    /// Optional.
    fn save_committed(
        &mut self,
        _committed: Option<LogIdOf<C>>,
    ) -> impl Future<Output = Result<(), io::Error>> + OptionalSend {
        async { Ok(()) }
    }

    /// Returns the log id saved by [`save_committed`](Self::save_committed), if the store implements that.
    fn read_committed(
        &mut self,
    ) -> impl Future<Output = Result<Option<LogIdOf<C>>, io::Error>> + OptionalSend {
        async { Ok(None) }
    }

    /// Returns the last purged log id and the last log id. If the log is empty, both are the last purged one.
    fn get_log_state(&mut self) -> impl Future<Output = Result<LogState<C>, io::Error>> + OptionalSend;

    /// Returns a reader. The reader also sees entries that are written later.
    fn get_log_reader(&mut self) -> impl Future<Output = Self::LogReader> + OptionalSend;

    /// Appends entries that follow the existing ones without a gap. Must be durable on return.
    fn append_to_log<I>(&mut self, entries: I) -> impl Future<Output = Result<(), io::Error>> + OptionalSend
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
        I::IntoIter: OptionalSend;

    /// Removes the entries from `log_id` on, **including** `log_id`. Must be durable on return.
    fn delete_conflict_logs_since(
        &mut self,
        log_id: LogIdOf<C>,
    ) -> impl Future<Output = Result<(), io::Error>> + OptionalSend;

    /// Removes the entries up to and including `log_id`, and saves `log_id` as the last purged one, even if it is
    /// beyond the last entry.
    fn purge_logs_upto(
        &mut self,
        log_id: LogIdOf<C>,
    ) -> impl Future<Output = Result<(), io::Error>> + OptionalSend;

    /// Returns the last applied log id and the last applied membership.
    fn last_applied_state(
        &mut self,
    ) -> impl Future<Output = Result<(Option<LogIdOf<C>>, StoredMembershipOf<C>), io::Error>> + OptionalSend;

    /// Applies the entries in order, and returns one response for each of them, in the same order.
    ///
    /// Blank entries and memberships need a response as well. Another number of responses stops the node with an error.
    fn apply_to_state_machine(
        &mut self,
        entries: &[C::Entry],
    ) -> impl Future<Output = Result<Vec<C::R>, io::Error>> + OptionalSend;

    /// Returns a builder for a snapshot of the current state.
    fn get_snapshot_builder(&mut self) -> impl Future<Output = Self::SnapshotBuilder> + OptionalSend;

    /// Creates an empty destination for a snapshot that is received in chunks.
    ///
    /// Only called by [`ChunkedSnapshotReceiver`](crate::network_v1::ChunkedSnapshotReceiver).
    fn begin_receiving_snapshot(
        &mut self,
    ) -> impl Future<Output = Result<Box<Self::SnapshotData>, io::Error>> + OptionalSend;

    /// Replaces the state of the state machine with a snapshot, which becomes the current one.
    fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<C>,
        snapshot: Box<Self::SnapshotData>,
    ) -> impl Future<Output = Result<(), io::Error>> + OptionalSend;

    /// Returns the snapshot that was last built or installed.
    fn get_current_snapshot(
        &mut self,
    ) -> impl Future<Output = Result<Option<SnapshotOf<C, Self::SnapshotData>>, io::Error>> + OptionalSend;
}

/// Reads a log while it is being written: the reader of openraft 0.8 and 0.9, which does not know the vote.
pub trait RaftLogReader<C: RaftTypeConfig>: OptionalSend + OptionalSync + 'static {
    /// Returns the entries in `range`, in order. Entries may be missing at either end of the range, if they are purged
    /// or not written yet.
    fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> impl Future<Output = Result<Vec<C::Entry>, io::Error>> + OptionalSend;

    /// Returns the entries from `start` up to `end`, exclusive, or fewer to limit memory, but at least one if any
    /// exists.
    fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> impl Future<Output = Result<Vec<C::Entry>, io::Error>> + OptionalSend {
        self.try_get_log_entries(start..end)
    }

    /// Approximate encoded size of `entry` in bytes, used for limits. Not part of the old trait: implement it if
    /// entries contain heap allocations, which the default does not count.
    fn entry_size(&self, _entry: &C::Entry) -> u64 {
        size_of::<C::Entry>() as u64
    }
}

/// What the two parts and their log readers share.
struct Shared<C, S>
where
    C: RaftTypeConfig,
    S: RaftStorage<C>,
{
    store: MutexOf<C, S>,
    /// The saved vote, if known. Changes only while `store` is locked.
    ///
    /// Log readers check the vote for every request to a follower. Without this copy, they would wait until the store
    /// has applied or appended a batch.
    vote: StdMutex<Option<VoteOf<C>>>,
}

impl<C, S> Shared<C, S>
where
    C: RaftTypeConfig,
    S: RaftStorage<C>,
{
    fn known_vote(&self) -> Option<VoteOf<C>> {
        self.vote.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_known_vote(&self, vote: Option<VoteOf<C>>) {
        *self.vote.lock().unwrap_or_else(PoisonError::into_inner) = vote;
    }
}

impl<C, S> RaftLogStorage<C> for Adaptor<C, S>
where
    C: RaftTypeConfig,
    S: RaftStorage<C>,
{
    type LogReader = AdaptorLogReader<C, S>;

    async fn get_log_state(&mut self) -> Result<LogState<C>, io::Error> {
        self.shared.store.lock().await.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        let reader = self.shared.store.lock().await.get_log_reader().await;
        AdaptorLogReader { reader, shared: self.shared.clone() }
    }

    async fn save_vote(&mut self, vote: &VoteOf<C>) -> Result<(), io::Error> {
        let mut store = self.shared.store.lock().await;
        // If saving fails or is cancelled, only the store knows which vote it holds.
        self.shared.set_known_vote(None);
        store.save_vote(vote).await?;
        self.shared.set_known_vote(Some(vote.clone()));
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<C>>) -> Result<(), io::Error> {
        self.shared.store.lock().await.save_committed(committed).await
    }

    async fn read_committed(&mut self) -> Result<Option<LogIdOf<C>>, io::Error> {
        self.shared.store.lock().await.read_committed().await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.shared.store.lock().await.append_to_log(entries).await?;
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogIdOf<C>>) -> Result<(), io::Error> {
        let mut store = self.shared.store.lock().await;
        let log = store.get_log_state().await?;
        let first = last_log_id.next_index().max(log.last_purged_log_id.next_index());
        if first >= log.last_log_id.next_index() {
            return Ok(());
        }
        // The store expects the id of the first entry to remove, but the library only names the last one to keep.
        let entries = store.try_get_log_entries(first..=first).await?;
        let Some(entry) = entries.first() else {
            let text = format!("cannot truncate the log from entry {first} on: the store did not return it");
            return Err(io::Error::other(text));
        };
        store.delete_conflict_logs_since(entry.log_id()).await
    }

    async fn purge(&mut self, log_id: LogIdOf<C>) -> Result<(), io::Error> {
        self.shared.store.lock().await.purge_logs_upto(log_id).await
    }
}

impl<C, S> RaftStateMachine<C> for Adaptor<C, S>
where
    C: RaftTypeConfig,
    S: RaftStorage<C>,
{
    type SnapshotData = S::SnapshotData;
    type SnapshotBuilder = S::SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogIdOf<C>>, StoredMembershipOf<C>), io::Error> {
        self.shared.store.lock().await.last_applied_state().await
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<C>, io::Error>> + Unpin + OptionalSend,
    {
        loop {
            // Polling the stream may read the log, so the store is locked only when the batch is complete.
            let batch: Vec<EntryResponder<C>> = (&mut entries).take(APPLY_ENTRIES_MAX).try_collect().await?;
            let is_last = batch.len() < APPLY_ENTRIES_MAX;
            let (entries, responders): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            if !entries.is_empty() {
                let responses = self.shared.store.lock().await.apply_to_state_machine(&entries).await?;
                respond::<C>(&entries, responders, responses)?;
            }
            if is_last {
                return Ok(());
            }
        }
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.shared.store.lock().await.get_snapshot_builder().await
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<C>,
        snapshot: Self::SnapshotData,
    ) -> Result<(), io::Error> {
        self.shared.store.lock().await.install_snapshot(meta, Box::new(snapshot)).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf<C, Self::SnapshotData>>, io::Error> {
        self.shared.store.lock().await.get_current_snapshot().await
    }
}

/// Sends each response to the client that waits for the entry, if any.
///
/// With another number of responses, nothing tells which response belongs to which entry. Then no client receives one,
/// and the error stops the node.
fn respond<C: RaftTypeConfig>(
    entries: &[C::Entry],
    responders: Vec<Option<ApplyResponder<C>>>,
    responses: Vec<C::R>,
) -> Result<(), io::Error> {
    if responses.len() != entries.len() {
        let first = entries.first().map(|entry| entry.log_id().to_string()).unwrap_or_default();
        return Err(io::Error::other(format!(
            "`apply_to_state_machine` must return one response per entry: it returned {} for {} entries from {first} on",
            responses.len(),
            entries.len(),
        )));
    }
    for (responder, response) in responders.into_iter().zip(responses) {
        if let Some(responder) = responder {
            responder.send(response);
        }
    }
    Ok(())
}

impl<C, S> SnapshotReceiverFactory<C> for Adaptor<C, S>
where
    C: RaftTypeConfig,
    S: RaftStorage<C>,
{
    type SnapshotReceiver = S::SnapshotData;

    async fn begin_receiving_snapshot(&mut self) -> Result<Self::SnapshotReceiver, io::Error> {
        Ok(*self.shared.store.lock().await.begin_receiving_snapshot().await?)
    }
}

/// The log reader of an [`Adaptor`]: the store's own reader, and the saved vote.
pub struct AdaptorLogReader<C, S>
where
    C: RaftTypeConfig,
    S: RaftStorage<C>,
{
    reader: S::LogReader,
    shared: Arc<Shared<C, S>>,
}

impl<C, S> Debug for AdaptorLogReader<C, S>
where
    C: RaftTypeConfig,
    S: RaftStorage<C>,
{
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("AdaptorLogReader").finish_non_exhaustive()
    }
}

impl<C, S> openraft::RaftLogReader<C> for AdaptorLogReader<C, S>
where
    C: RaftTypeConfig,
    S: RaftStorage<C>,
{
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<C::Entry>, io::Error> {
        self.reader.try_get_log_entries(range).await
    }

    async fn read_vote(&mut self) -> Result<Option<VoteOf<C>>, io::Error> {
        if let Some(vote) = self.shared.known_vote() {
            return Ok(Some(vote));
        }
        let mut store = self.shared.store.lock().await;
        let vote = store.read_vote().await?;
        self.shared.set_known_vote(vote.clone());
        Ok(vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<C::Entry>, io::Error> {
        self.reader.limited_get_log_entries(start, end).await
    }

    fn entry_size(&self, entry: &C::Entry) -> u64 {
        self.reader.entry_size(entry)
    }
}
