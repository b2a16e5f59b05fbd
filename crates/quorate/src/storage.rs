//! Storage traits, which an application implements for its log and its state machine.

use std::fmt::{Debug, Formatter};
use std::marker::PhantomData;
use std::ops::{RangeBounds, RangeInclusive};
use std::{fmt, io};

use futures_util::future::Either;
use futures_util::{Stream, stream};
use thiserror::Error as ThisError;

use crate::base::{BoxCall, OptionalSend, OptionalSync};
pub use crate::deprecated::LogApplied;
use crate::entry::RaftEntry;
use crate::errors::{ErrorSubject, ErrorVerb, LeaderChanged, StorageError, ToStorageResult};
pub use crate::initial_state::StorageHelper;
use crate::runtime::OneshotSender;
use crate::type_config::alias::{
    EntryOf, LeaderIdOf, LogIdOf, MembershipOf, OneshotSenderOf, SnapshotMetaOf, SnapshotOf,
    StoredMembershipOf, VoteOf,
};
use crate::type_config::{RaftTypeConfig, TypeConfigExt};
use crate::types::requests::ClientWriteResponse;
use crate::types::responder::CoreResponder;
pub use crate::types::snapshot::{LogState, Snapshot, SnapshotMeta, SnapshotSignature};
use crate::vote::RaftVote;

/// Reads a log while it is being written.
///
/// Each peer and the state machine have a reader of their own, and use them concurrently. An error from any method
/// stops the node. [The guide](crate::docs::storage_contract) describes the contract;
/// [`testing::log`](crate::testing::log) checks it.
pub trait RaftLogReader<C: RaftTypeConfig>: OptionalSend + OptionalSync + 'static {
    /// Returns the entries in `range`, in order.
    ///
    /// Entries may be missing at either end of the range, if they are purged or not written yet. A gap between two
    /// entries must be an error. An entry must be readable as soon as [`append`](RaftLogStorage::append) has returned.
    fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> impl Future<Output = Result<Vec<C::Entry>, io::Error>> + OptionalSend;

    /// Returns the vote last saved by [`save_vote`](RaftLogStorage::save_vote), if any. When the node starts, this vote must
    /// be [durable](crate::docs::storage_contract#the-start), since the node repeats it without saving it again.
    fn read_vote(&mut self) -> impl Future<Output = Result<Option<VoteOf<C>>, io::Error>> + OptionalSend;

    /// Returns the entries from `start` up to `end`, exclusive, or fewer to limit memory, but at least one if any
    /// exists.
    fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> impl Future<Output = Result<Vec<C::Entry>, io::Error>> + OptionalSend {
        self.try_get_log_entries(start..end)
    }

    /// Approximate encoded size of `entry` in bytes, used for limits.
    fn entry_size(&self, _entry: &C::Entry) -> u64 {
        size_of::<C::Entry>() as u64
    }

    /// Returns the entries in `range` if `leader` still leads.
    ///
    /// Yields a single [`LeaderBoundedStreamError::LeaderChanged`] unless the saved vote is the committed vote of
    /// `leader` both before and after the entries are read.
    fn leader_bounded_stream<RB>(
        &mut self,
        leader: LeaderIdOf<C>,
        range: RB,
    ) -> impl Future<Output = impl Stream<Item = LeaderBoundedStreamResult<C>> + OptionalSend> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        async move {
            let results = match read_under(self, leader, range).await {
                Ok(entries) => entries.into_iter().map(Ok).collect::<Vec<_>>(),
                Err(error) => vec![Err(error)],
            };
            stream::iter(results)
        }
    }

    /// Returns the entries in `range` for the state machine, regardless of the leader.
    fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Future<Output = impl Stream<Item = Result<EntryOf<C>, io::Error>> + OptionalSend> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        async move {
            match self.try_get_log_entries(range).await {
                Ok(entries) => Either::Left(stream::iter(entries.into_iter().map(Ok))),
                Err(error) => Either::Right(stream::iter([Err(error)])),
            }
        }
    }

    /// Returns the last log id of each leader in `range`. The first and the last entry of `range` exist.
    ///
    /// Called when a node starts, to index its log. The number of entries that the default reads grows with the number
    /// of leaders and the logarithm of the log's length.
    fn get_key_log_ids(
        &mut self,
        range: RangeInclusive<LogIdOf<C>>,
    ) -> impl Future<Output = Result<Vec<LogIdOf<C>>, io::Error>> + OptionalSend {
        async move {
            let (first, last) = range.into_inner();
            let mut ends = Vec::new();
            let mut run = first;
            while run.leader_id != last.leader_id {
                let (end, next) = end_of_run(self, run, last.clone()).await?;
                ends.push(end);
                run = next;
            }
            ends.push(last);
            Ok(ends)
        }
    }
}

/// The entries in `range`, if `leader` leads both before and after they are read.
async fn read_under<C, LR, RB>(
    reader: &mut LR,
    leader: LeaderIdOf<C>,
    range: RB,
) -> Result<Vec<C::Entry>, LeaderBoundedStreamError<C>>
where
    C: RaftTypeConfig,
    LR: RaftLogReader<C> + ?Sized,
    RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
{
    let before = reader.read_vote().await?;
    if !before.as_ref().is_some_and(|vote| vote.is_committed() && *vote.leader_id() == leader) {
        return Err(LeaderChanged::new(leader, before).into());
    }
    let entries = reader.try_get_log_entries(range).await?;
    let after = reader.read_vote().await?;
    if after != before {
        return Err(LeaderChanged::new(leader, after).into());
    }
    Ok(entries)
}

/// Finds the last entry of the leader of `run` and the first entry of the next leader, by binary search. `run` and
/// `last` must be of different leaders.
async fn end_of_run<C, LR>(
    reader: &mut LR,
    run: LogIdOf<C>,
    last: LogIdOf<C>,
) -> Result<(LogIdOf<C>, LogIdOf<C>), io::Error>
where
    C: RaftTypeConfig,
    LR: RaftLogReader<C> + ?Sized,
{
    let (mut inside, mut beyond) = (run, last);
    while beyond.index.saturating_sub(inside.index) > 1 {
        let middle = inside.index.midpoint(beyond.index);
        let log_id = read_log_id(reader, middle).await?;
        if log_id.leader_id == inside.leader_id {
            inside = log_id;
        } else {
            beyond = log_id;
        }
    }
    Ok((inside, beyond))
}

async fn read_log_id<C, LR>(reader: &mut LR, index: u64) -> Result<LogIdOf<C>, io::Error>
where
    C: RaftTypeConfig,
    LR: RaftLogReader<C> + ?Sized,
{
    let entries = reader.try_get_log_entries(index..=index).await?;
    let found = entries.first().map(RaftEntry::log_id);
    found.ok_or_else(|| io::Error::other(format!("log entry not found at index {index}")))
}

/// An entry, or the reason why the stream ends.
pub type LeaderBoundedStreamResult<C> = Result<EntryOf<C>, LeaderBoundedStreamError<C>>;

/// Why entries could not be read for a leader.
#[derive(Debug, ThisError)]
pub enum LeaderBoundedStreamError<C: RaftTypeConfig> {
    /// The leader no longer leads.
    #[error(transparent)]
    LeaderChanged(#[from] LeaderChanged<C>),
    /// The log could not be read.
    #[error(transparent)]
    IoError(#[from] io::Error),
}

/// Additional methods of every log reader.
pub trait RaftLogReaderExt<C: RaftTypeConfig>: RaftLogReader<C> {
    /// Returns the entry at `index`, if it exists.
    fn try_get_log_entry(
        &mut self,
        index: u64,
    ) -> impl Future<Output = Result<Option<C::Entry>, StorageError<C>>> + OptionalSend {
        async move {
            let entries = self.try_get_log_entries(index..=index).await;
            let entries = entries.sto_res(|| (ErrorSubject::LogIndex(index), ErrorVerb::Read))?;
            Ok(entries.into_iter().next())
        }
    }

    /// Returns the id of the entry at `index`. Errors if the entry does not exist.
    fn get_log_id(
        &mut self,
        index: u64,
    ) -> impl Future<Output = Result<LogIdOf<C>, StorageError<C>>> + OptionalSend {
        async move {
            let entry = self.try_get_log_entry(index).await?;
            let log_id = entry.as_ref().map(RaftEntry::log_id);
            log_id.ok_or_else(|| {
                StorageError::read_log_at_index(index, C::err_from_string("log entry not found"))
            })
        }
    }
}

impl<C: RaftTypeConfig, LR: RaftLogReader<C> + ?Sized> RaftLogReaderExt<C> for LR {}

/// Stores the log and the vote.
///
/// Writes are sequential: each one starts after the previous call has returned. Votes and truncations also wait until
/// all earlier appends are durable. The methods run in the task that sends heartbeats, so they must not block its
/// thread. Any error stops the node: retry inside the store where possible, but never retry a failed `fsync`.
///
/// [The guide](crate::docs::storage_contract) describes the contract method by method.
/// [`testing::log`](crate::testing::log) and [`testing::crash`](crate::testing::crash) check it.
pub trait RaftLogStorage<C: RaftTypeConfig>: OptionalSend + OptionalSync + 'static {
    /// Reads the log while it is being written.
    type LogReader: RaftLogReader<C>;

    /// Returns the last entry and the last purged entry. Called when the node starts.
    ///
    /// All entries up to the last one must be [durable](crate::docs::storage_contract#the-start), since the node acknowledges
    /// them without writing them again. After a killed process, they may be in the memory of the operating system only: sync
    /// them before you return.
    fn get_log_state(&mut self) -> impl Future<Output = Result<LogState<C>, io::Error>> + OptionalSend;

    /// Returns a reader. The reader also sees entries that are written later.
    fn get_log_reader(&mut self) -> impl Future<Output = Self::LogReader> + OptionalSend;

    /// Saves the vote atomically. Must be durable on return: a node that forgets a vote may vote twice (thesis §3.8).
    fn save_vote(&mut self, vote: &VoteOf<C>) -> impl Future<Output = Result<(), io::Error>> + OptionalSend;

    /// Saves the last committed log id, so that a restarted node can apply entries before it hears from a leader.
    /// Called before the entries are applied. It need not be durable.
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

    /// Appends entries that follow the existing ones without a gap.
    ///
    /// The entries must be readable when this returns. Call `callback` when they are durable: before or after this
    /// returns, from any thread. A callback also confirms all earlier appends. Dropping it without a call is an error.
    ///
    /// Whether and how an entry is stored must not depend on what the state machine has applied. A follower often receives an entry
    /// before it learns that the previous one is committed.
    fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<C>,
    ) -> impl Future<Output = Result<(), io::Error>> + OptionalSend
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
        I::IntoIter: OptionalSend;

    /// Removes the entries after `last_log_id`, or all entries if it is `None`. Must be durable when this returns.
    fn truncate_after(
        &mut self,
        last_log_id: Option<LogIdOf<C>>,
    ) -> impl Future<Output = Result<(), io::Error>> + OptionalSend;

    /// Removes the entries up to and including `log_id`, and saves `log_id` as the last purged one, even if it is
    /// beyond the last entry. The purge may become durable later.
    fn purge(&mut self, log_id: LogIdOf<C>) -> impl Future<Output = Result<(), io::Error>> + OptionalSend;
}

/// Additional methods of every log store.
pub trait RaftLogStorageExt<C: RaftTypeConfig>: RaftLogStorage<C> {
    /// Appends entries and waits until they are durable.
    fn blocking_append<I>(
        &mut self,
        entries: I,
    ) -> impl Future<Output = Result<(), StorageError<C>>> + OptionalSend
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        async move {
            let (tx, flushed) = C::oneshot();
            let about = || (ErrorSubject::Logs, ErrorVerb::Write);
            self.append(entries, IOFlushed::signal(tx)).await.sto_res(about)?;
            flushed.await.map_err(|error| StorageError::write_logs(C::err_from_error(&error)))?.sto_res(about)
        }
    }
}

impl<C: RaftTypeConfig, T: RaftLogStorage<C>> RaftLogStorageExt<C> for T {}

/// Callback that reports entries as durable.
pub enum IOFlushed<C: RaftTypeConfig> {
    /// Ignores the result.
    Noop,
    /// Reports the result to the node.
    Notify(IOFlushedNotify<C>),
    /// Sends the result to a channel.
    Signal(OneshotSenderOf<C, Result<(), io::Error>>),
}

/// Former name of [`IOFlushed`].
#[deprecated(note = "use `IOFlushed`")]
pub type LogFlushed<C> = IOFlushed<C>;

impl<C: RaftTypeConfig> IOFlushed<C> {
    /// A callback that ignores the result.
    pub fn noop() -> Self {
        Self::Noop
    }

    /// A callback that sends the result to `tx`.
    pub fn signal(tx: OneshotSenderOf<C, Result<(), io::Error>>) -> Self {
        Self::Signal(tx)
    }

    /// A callback that calls `f`. If the callback is dropped, `f` is not called.
    pub(crate) fn notify(
        f: impl FnOnce(Result<(), io::Error>) + OptionalSend + OptionalSync + 'static,
    ) -> Self {
        Self::Notify(IOFlushedNotify { call: Box::new(f), config: PhantomData })
    }

    /// Reports that the entries are durable, or that the write failed. An error stops the node.
    pub fn io_completed(self, result: Result<(), io::Error>) {
        match self {
            Self::Noop => {}
            Self::Notify(notify) => (notify.call)(result),
            Self::Signal(tx) => {
                if let Err(unheard) = tx.send(result) {
                    tracing::debug!(result = ?unheard, "the receiver of a flush result was dropped");
                }
            }
        }
    }

    /// Former name of [`io_completed`](Self::io_completed).
    #[deprecated(note = "use `io_completed`")]
    pub fn log_io_completed(self, result: Result<(), io::Error>) {
        self.io_completed(result);
    }
}

impl<C: RaftTypeConfig> Debug for IOFlushed<C> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Noop => "Noop",
            Self::Notify(_) => "Notify",
            Self::Signal(_) => "Signal",
        })
    }
}

/// Reports to the node that entries are durable.
pub struct IOFlushedNotify<C: RaftTypeConfig> {
    call: BoxCall<Result<(), io::Error>>,
    config: PhantomData<C>,
}

/// Applies committed entries to the application's state.
///
/// The methods are called one after the other, in a task of their own, so a slow one does not delay heartbeats. An
/// error or a panic stops the node. The state machine must be deterministic: the same entries lead to the same state on
/// every node (thesis §2.1).
///
/// [The guide](crate::docs::storage_contract#the-state-machine) describes the contract.
pub trait RaftStateMachine<C: RaftTypeConfig>: OptionalSend + OptionalSync + 'static {
    /// The content of a snapshot.
    type SnapshotData: OptionalSend + 'static;

    /// Builds a snapshot while entries are applied.
    type SnapshotBuilder: RaftSnapshotBuilder<C, SnapshotData = Self::SnapshotData>;

    /// Returns the last applied log id and the last applied membership. What it returns when the node starts must be
    /// [durable](crate::docs::storage_contract#the-start), unless the state is rebuilt from a snapshot and the log.
    fn applied_state(
        &mut self,
    ) -> impl Future<Output = Result<(Option<LogIdOf<C>>, StoredMembershipOf<C>), io::Error>> + OptionalSend;

    /// Applies the entries in order. Where an entry has a responder, send the response with [`ApplyResponder::send`].
    ///
    /// Store the id of the last entry and the last membership atomically with the data:
    /// [`applied_state`](Self::applied_state) must return them. If the application rejects an entry, that is a
    /// response, not an error.
    fn apply<Strm>(&mut self, entries: Strm) -> impl Future<Output = Result<(), io::Error>> + OptionalSend
    where
        Strm: Stream<Item = Result<EntryResponder<C>, io::Error>> + Unpin + OptionalSend;

    /// Returns a builder for a snapshot of the current state, or `None` to skip it. The snapshot policy then waits for
    /// as many entries again. `force` is set when a starting node needs a snapshot to replace purged entries.
    fn try_create_snapshot_builder(
        &mut self,
        _force: bool,
    ) -> impl Future<Output = Option<Self::SnapshotBuilder>> + OptionalSend {
        async { Some(self.get_snapshot_builder().await) }
    }

    /// Returns a builder for a snapshot of the current state. No entry is applied until this returns, so make it fast:
    /// take a cheap copy, and leave writing to the builder.
    fn get_snapshot_builder(&mut self) -> impl Future<Output = Self::SnapshotBuilder> + OptionalSend;

    /// Replaces the state with a snapshot, which becomes the current one. This must be atomic: a crash leaves either
    /// the old state or the new one.
    fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<C>,
        snapshot: Self::SnapshotData,
    ) -> impl Future<Output = Result<(), io::Error>> + OptionalSend;

    /// Returns the snapshot that was last built or installed.
    fn get_current_snapshot(
        &mut self,
    ) -> impl Future<Output = Result<Option<SnapshotOf<C, Self::SnapshotData>>, io::Error>> + OptionalSend;
}

/// Builds a snapshot while entries are applied.
pub trait RaftSnapshotBuilder<C: RaftTypeConfig>: OptionalSend + OptionalSync + 'static {
    /// The content of a snapshot.
    type SnapshotData: OptionalSend + 'static;

    /// Builds a snapshot of the state at the time when the builder was created, and saves it as the current one. It
    /// must be durable when this returns: the entries it covers may be purged at once. An error or a panic stops the
    /// node.
    fn build_snapshot(
        &mut self,
    ) -> impl Future<Output = Result<SnapshotOf<C, Self::SnapshotData>, io::Error>> + OptionalSend;
}

/// An entry to apply, and the responder if a client waits for the result.
pub type EntryResponder<C> = (EntryOf<C>, Option<ApplyResponder<C>>);

/// Sends the state machine's response to the client.
pub struct ApplyResponder<C: RaftTypeConfig> {
    log_id: LogIdOf<C>,
    /// Boxed, because it is rare and large, and responders are moved often.
    membership: Option<Box<MembershipOf<C>>>,
    inner: CoreResponder<C>,
}

impl<C: RaftTypeConfig> ApplyResponder<C> {
    /// A responder for the entry `log_id`, which carries `membership`.
    pub(crate) fn new(
        log_id: LogIdOf<C>,
        membership: Option<MembershipOf<C>>,
        inner: CoreResponder<C>,
    ) -> Self {
        Self { log_id, membership: membership.map(Box::new), inner }
    }

    /// Reports that the entry was applied, with this response.
    pub fn send(self, response: C::R) {
        let Self { log_id, membership, inner } = self;
        let membership = membership.map(|membership| *membership);
        inner.on_complete(Ok(ClientWriteResponse { log_id, data: response, membership }));
    }
}
