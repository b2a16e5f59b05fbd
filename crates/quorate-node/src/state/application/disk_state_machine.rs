//! The trait of states that an application keeps in a storage engine on disk.
//!
//! This is the public side. `store.rs` calls the trait, and `state/records/raft_metadata.rs` encodes the rows that the
//! node stores with the data.

use std::fmt;
use std::io::{self, Read, Write};
use std::marker::PhantomData;
use std::ops::Deref;
use std::panic::RefUnwindSafe;
use std::sync::Arc;

use quorate_codec::Digest;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::time::Time;
use crate::state::application::command::{Format, LogCommand, Mark, SessionReply};
use crate::state::application::digest::{BY_NAME, write_digest};
use crate::state::application::erased::{ApplyPoint, answer};
use crate::state::application::error::StateError;
use crate::state::application::migration::{CheckProgress, Migration, MigrationStep};
use crate::state::application::state_machine::{Snapshot, StateMachine};
use crate::state::application::table_query::{PrintRow, TableQuery, TableResult};

/// Any error. `?` turns the errors of a storage engine into it.
pub type Failed = Box<dyn std::error::Error + Send + Sync>;

/// The error of a [`sync`](DiskStateMachine::sync) that found no space on the disk, and has lost nothing.
///
/// Unlike other errors, it does not stop the node. The node keeps its log, accepts only commands that free space, and calls `sync`
/// again. Do not return it after a failed `fsync`: the system may have dropped the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the disk has no space for the newest changes of the state")]
pub struct NoSpaceYet;

impl NoSpaceYet {
    /// Whether this is the cause of an error.
    pub(crate) fn is_in(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|cause| cause.is::<Self>())
    }
}

/// Changes of the Raft metadata that the node stores beside the data: keys with the value to set, or `None` to delete the key.
pub type RaftMetadataChanges = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// A replicated state that lives in a storage engine on disk, such as SQLite, redb, RocksDB or LMDB.
///
/// It can be much larger than the memory, and is there at once after a restart. To keep a state in memory, implement
/// [`StateMachine`] instead. What holds for its commands holds here too: they must have the same effect on every node, and
/// [change](StateMachine#changing-the-types-later) only in certain ways.
///
/// The crate `quorate-tables` implements this trait for you. Implement it yourself only to bring your own storage engine.
/// The guide [`docs::engine`](crate::docs::engine) shows an implementation.
/// [`check_disk_state_machine`](crate::check_disk_state_machine) tests it.
///
/// # Transactions
///
/// The node passes commands in batches, with *Raft metadata*: a few small rows for its own position in the log, the members and
/// the sessions of clients, and a row for each idempotency key. Store them **in the same transaction**. Then they can never disagree with
/// the data, and after a crash, the node continues exactly where the data ends.
///
/// A transaction need not be durable when [`apply`](Self::apply) returns, because a quorum has the commands in its logs.
/// After a power failure, the newest transactions may be missing, but each as a whole, and none before one that is still
/// there. The node deletes log entries only after a [`sync`](Self::sync).
///
/// # Never
///
/// - Change the data outside of `apply`, or commit in the middle of a batch.
/// - Fill caches or tell watchers before the transaction is committed. A [`Feed`](crate::Feed) may be filled at once, because
///   [subscriptions](crate::Node::subscribe) wait for the transaction.
/// - Keep a read transaction open for long. Most storage engines keep all older versions of the data until it ends.
///
/// # Errors and panics
///
/// An error or a panic stops the node, and nothing of the batch may be stored. The next start continues after the last
/// transaction. So an error is for storage engines that fail. To refuse a command, say so in its `Response`: the same command would
/// otherwise stop every member.
///
/// # Damage
///
/// If the data is damaged, return an [`io::Error`] of the kind [`InvalidData`](io::ErrorKind::InvalidData), from any method or when
/// the state is opened. Report what reads and threads of the storage engine find with [`damage`](Self::damage). A running node does not
/// stop then. It raises an [alarm](crate::AlarmKind::DamagedState), transfers leadership, and fetches the state from another member.
/// It keeps the damaged state until that is complete.
pub trait DiskStateMachine: Sized + Send + Sync + 'static {
    /// As [`StateMachine::Command`].
    type Command: Serialize + DeserializeOwned + Send + 'static;

    /// As [`StateMachine::Response`].
    type Response: Serialize + DeserializeOwned + Send + 'static;

    /// A view of the data that later transactions do not change, such as a read transaction.
    type View: Send + 'static;

    /// As [`StateMachine::FORMAT`].
    const FORMAT: Format = Format::Postcard;

    /// As [`StateMachine::BY_POSITION`].
    const BY_POSITION: bool = false;

    /// As [`StateMachine::IS_VERSIONED`].
    #[doc(hidden)]
    const IS_VERSIONED: bool = false;

    /// As [`StateMachine::COMMAND_VERSION`].
    const COMMAND_VERSION: u32 = 0;

    /// As [`StateMachine::command_version`].
    fn command_version(_command: &Self::Command) -> u32 {
        Self::COMMAND_VERSION
    }

    /// Whether the state gets the cluster's [`Time`], and can ask for timers. Then [`apply`](Self::apply) must call
    /// [`Batch::run_with_time`]. See [`StateMachine::clock`].
    const USES_TIME: bool = false;

    /// As [`StateMachine::WAKE_VERSION`].
    const WAKE_VERSION: u32 = 0;

    /// As [`StateMachine::needs_time`].
    fn needs_time(_command: &Self::Command) -> bool {
        true
    }

    /// As [`StateMachine::next_wake`]. On a thread where blocking is allowed. May run beside [`apply`](Self::apply).
    ///
    /// # Errors
    ///
    /// Those of the storage engine. A single node logs them, and asks again. A fleet treats them like those of a transaction.
    fn next_wake(&self) -> Result<Option<Time>, Failed> {
        Ok(None)
    }

    /// Runs a batch of commands, and stores its Raft metadata, in one transaction. On a thread where blocking is allowed.
    ///
    /// # Errors
    ///
    /// See [above](Self#errors-and-panics).
    fn apply(&self, batch: Batch<'_, Self>) -> Result<(), Failed>;

    /// Reads what a command will need, so that [`apply`](Self::apply) finds it in memory. By default, this does nothing.
    ///
    /// Commands run one after the other, so each waits for its own reads. If these take long, because the data is larger than the
    /// memory, the node calls this for a whole batch first, on several threads.
    fn read_ahead(&self, _command: &Self::Command) {}

    /// All stored rows of Raft metadata, as keys and values in any order. They result from the [`RaftMetadataChanges`] of all batches.
    ///
    /// # Errors
    ///
    /// See [above](Self#errors-and-panics).
    #[doc(alias = "raft_metadata")]
    fn notes(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Failed>;

    /// Makes everything durable that is committed, also by an earlier process. A graceful stop calls it too. May run beside [`apply`](Self::apply).
    ///
    /// # Errors
    ///
    /// [`NoSpaceYet`] if a later call can succeed. The system's `io::Error` for too many open files is retried too, unless it is wrapped.
    /// For others, see [above](Self#errors-and-panics).
    fn sync(&self) -> Result<(), Failed>;

    /// Takes a view of the data as it is now. Commands wait for this, so it must be fast.
    ///
    /// # Errors
    ///
    /// See [above](Self#errors-and-panics).
    fn view(&self) -> Result<Self::View, Failed>;

    /// Writes the data of a view without the Raft metadata, for another member or a backup. On a thread where blocking is allowed.
    ///
    /// Equal data must give equal bytes. So write it in the order of its keys. On a disk without space for a copy, the node
    /// writes a view more than once, and as slowly as its receiver reads.
    ///
    /// # Errors
    ///
    /// Those of `out` and of the storage engine. The transfer or the backup then fails, and the node continues.
    fn write_snapshot(view: &Self::View, out: &mut dyn Write) -> Result<(), Failed>;

    /// As [`Snapshot::compared_version`]: change it with the format of the snapshots, by which members compare their states.
    fn compared_version() -> u64 {
        0
    }

    /// Whether members compare the [`digest`](Self::digest) of this state, as of one in memory, and not its snapshot. For `quorate-tables`.
    #[doc(hidden)]
    const HAS_DIGEST: bool = false;

    /// The digest of the content, and that of the order of its lists if that counts. Calls `check_wanted` often, and ends at its error.
    #[doc(hidden)]
    fn digest(
        _view: &Self::View,
        _check_wanted: &mut dyn FnMut() -> io::Result<()>,
    ) -> Result<(Digest, Option<u64>), Failed> {
        Err("this state has no digest".into())
    }

    /// Runs a query, and fails with the cause if a read of the disk has failed in it, also one whose error the query has ignored.
    #[doc(hidden)]
    fn guard_read<T>(&self, read: impl FnOnce() -> T) -> Result<T, String> {
        Ok(read())
    }

    /// For `quorate-tables`: the greatest [`Mark::schema_version`] that changes the state. At most `COMMAND_VERSION`.
    #[doc(hidden)]
    const SCHEMA_VERSION: Option<u32> = None;

    /// The [digest](crate::disk::Mark::schema_digest) of a schema version.
    #[doc(hidden)]
    fn schema_digest(_version: u32) -> Option<u32> {
        None
    }

    /// Checks a changed program against some more rows of the storage engine, if [`SCHEMA_VERSION`](Self::SCHEMA_VERSION) is set. `None`
    /// once all have passed. Blocks.
    #[doc(hidden)]
    fn check_rows(&self) -> Result<Option<CheckProgress>, Failed> {
        Ok(None)
    }

    /// The work that this program has left to do on the data. Is called after each batch, and may run beside the next one.
    #[doc(hidden)]
    fn migration(&self) -> Result<Option<Migration>, Failed> {
        Ok(None)
    }

    /// The next step of that work. May run beside [`apply`](Self::apply).
    #[doc(hidden)]
    fn migration_step(&self) -> Result<MigrationStep, Failed> {
        Err("this state has no migration".into())
    }

    /// Answers an operator, if [`SCHEMA_VERSION`](Self::SCHEMA_VERSION) is set. Blocks.
    #[doc(hidden)]
    fn read_tables(&self, _query: TableQuery) -> TableResult {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Prints the rows of a snapshot, if [`SCHEMA_VERSION`](Self::SCHEMA_VERSION) is set. Blocks.
    #[doc(hidden)]
    fn dump_tables(_snapshot: &mut dyn Read, _print: PrintRow<'_>) -> Result<(), Failed> {
        Err("this state has no tables".into())
    }

    /// Whether the storage engine can use the files of a simulated host, where the faults of a test cluster reach it.
    #[doc(hidden)]
    const USES_HOST_FILES: bool = false;

    /// Reads what [`write_snapshot`](Self::write_snapshot) wrote into this state, which is new and empty. On a thread where
    /// blocking is allowed.
    ///
    /// This may take several transactions: until the node has stored its Raft metadata, a crash removes the whole folder.
    ///
    /// # Errors
    ///
    /// Those of `input` and of the storage engine, and `InvalidData` for bytes that are not a snapshot.
    fn read_snapshot(&self, input: &mut dyn Read) -> Result<(), Failed>;

    /// As [`StateMachine::restored`]: a new state, which was just read from a backup, continues in a new cluster.
    ///
    /// # Errors
    ///
    /// Those of the storage engine.
    fn restored(&self, _index: u64) -> Result<(), Failed> {
        Ok(())
    }

    /// Tells the state that callers read it from now on: when the node starts, and when this state was received and takes the
    /// place of another one.
    ///
    /// For what the application keeps in memory beside the data, such as caches and watchers. By default, this does nothing.
    fn shown(&self) {}

    /// Free disk space in bytes that the storage engine needs for its own work, such as merging files. By default, this is 0.
    ///
    /// The node counts it as used, and accepts only commands that [free space](Self::frees_space) when nothing else is left. It calls
    /// this often, so it must be fast.
    fn spare_bytes(&self) -> u64 {
        0
    }

    /// What is [damaged](Self#damage), if a read or a thread of the storage engine has found something. By default, this is `None`.
    ///
    /// The node calls this often, so it must be fast.
    fn damage(&self) -> Option<String> {
        None
    }

    /// As [`StateMachine::frees_space`].
    fn frees_space(_command: &Self::Command) -> bool {
        false
    }

    /// The memory that grows with the state, in bytes, such as an index that is not on the disk. By default, this is 0. Leave out caches
    /// with a fixed size.
    ///
    /// The node calls this after each transaction, so it must be fast.
    fn memory_bytes(&self) -> u64 {
        0
    }

    /// Whether a command may increase [`memory_bytes`](Self::memory_bytes). Only such commands are refused while the memory is full. By
    /// default, no command does.
    fn grows_memory(_command: &Self::Command) -> bool {
        false
    }

    /// As [`StateMachine::requested`].
    fn requested(command: &Self::Command) -> Option<&Self::Command> {
        Some(command)
    }
}

/// Applies a command within the transaction of a batch: its place in the log, the command, and whether a caller waits for the
/// response.
pub(crate) type ApplyCommand<'a> =
    &'a mut dyn FnMut(ApplyPoint, &LogCommand, bool) -> Result<SessionReply, StateError>;

/// Applies the commands of a batch, and returns its Raft metadata.
pub(crate) type Run<'a> = Box<dyn FnOnce(ApplyCommand<'_>) -> Result<RaftMetadataChanges, Failed> + 'a>;

/// A log entry of a [`Batch`], without its command.
#[derive(Debug, Clone, Copy)]
pub struct AppliedEntry {
    /// Its log index.
    pub index: u64,
    /// The cluster time up to this entry.
    pub time: Time,
    /// `None` before cluster version 6.
    pub mark: Option<Mark>,
    /// Set if it is neither a command nor a timer.
    pub migration_step: Option<MigrationStep>,
}

/// Commands to apply in one transaction, from [`DiskStateMachine::apply`].
#[must_use = "the commands must be run, and the Raft metadata stored"]
pub struct Batch<'a, S> {
    run: Run<'a>,
    state: PhantomData<fn(S)>,
}

impl<'a, S: DiskStateMachine> Batch<'a, S> {
    pub(crate) fn new(run: Run<'a>) -> Self {
        Self { run, state: PhantomData }
    }

    /// Calls `apply` with each command and its [index](StateMachine::apply), in order. Returns the Raft metadata, to be stored in the
    /// same transaction.
    ///
    /// Copies of requests that were applied before are left out, so a batch may contain no command.
    ///
    /// # Errors
    ///
    /// The first error of `apply`, or its panic. Return it from [`DiskStateMachine::apply`], and roll the transaction back.
    pub fn run(
        self,
        mut apply: impl FnMut(u64, S::Command) -> Result<S::Response, Failed>,
    ) -> Result<RaftMetadataChanges, Failed> {
        const { assert!(!S::USES_TIME, "a state with `USES_TIME` must call `Batch::run_with_time`") };
        self.run_steps(|entry, command| command.map(|command| apply(entry.index, command)).transpose())
    }

    /// As [`run`](Self::run), for a state that [uses time](DiskStateMachine::USES_TIME). Calls `apply` for commands, and `wake` for
    /// [timers](StateMachine::wake). Both get `transaction`, the index and the time.
    ///
    /// # Errors
    ///
    /// As [`run`](Self::run).
    pub fn run_with_time<T: ?Sized>(
        self,
        transaction: &mut T,
        mut apply: impl FnMut(&mut T, u64, Time, S::Command) -> Result<S::Response, Failed>,
        mut wake: impl FnMut(&mut T, u64, Time) -> Result<(), Failed>,
    ) -> Result<RaftMetadataChanges, Failed> {
        const { assert!(S::USES_TIME, "set `DiskStateMachine::USES_TIME` to true, or call `Batch::run`") };
        self.run_steps(|AppliedEntry { index, time, .. }, command| match command {
            Some(command) => apply(transaction, index, time, command).map(Some),
            None => wake(transaction, index, time).map(|()| None),
        })
    }

    /// Calls `step` with each entry, and its command if it has one. For code that is generic over `USES_TIME`.
    #[doc(hidden)]
    pub fn run_steps(
        self,
        mut step: impl FnMut(AppliedEntry, Option<S::Command>) -> Result<Option<S::Response>, Failed>,
    ) -> Result<RaftMetadataChanges, Failed> {
        (self.run)(&mut |at, command, is_awaited| {
            let entry = AppliedEntry {
                index: at.index,
                time: at.time.unwrap_or_default(),
                mark: command.is_marked.then_some(Mark {
                    schema_version: command.version,
                    schema_digest: command.schema_digest,
                }),
                migration_step: command.migration_step(),
            };
            let apply =
                |command| step(entry, command).map_err(|error| StateError::of_engine(io_error(error)));
            answer::<Disk<S>>(command, is_awaited, apply)
        })
    }
}

impl<S> fmt::Debug for Batch<'_, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batch").finish_non_exhaustive()
    }
}

/// The state of a [`Node<Disk<S>>`](crate::Node), which [`start_on_disk`](crate::Builder::start_on_disk) starts.
///
/// [`Node::read`](crate::Node::read) passes `&Disk<S>`, which dereferences to `&S`. No transaction runs during that call. For a long
/// read, take a [`StateView`].
///
/// Clones refer to the same open state, which goes on changing: two reads through a clone may see different states. If the node receives
/// the whole state from another member, it opens a new one. Clones then still show the old state, whose files stay until the last clone is gone.
pub struct Disk<S>(Arc<(S, Option<Arc<DataGuard>>)>);

/// One state on disk, which later commands neither change nor wait for. It dereferences to [`DiskStateMachine::View`].
///
/// ```
/// # use quorate_node::{Disk, DiskStateMachine, Failed, Node, disk::StateView};
/// # async fn slow<S: DiskStateMachine>(node: Node<Disk<S>>, count: fn(&S::View) -> u64) -> Result<u64, Failed> {
/// let (view, index) = node.read_at(Disk::take_view).await?;
/// let view = view?;
/// let count = tokio::task::spawn_blocking(move || StateView::query(&view, |view| Ok(count(view)))).await??;
/// # Ok(count)
/// # }
/// ```
pub struct StateView<S: DiskStateMachine> {
    view: S::View,
    /// Keeps the files, also if a snapshot replaces the state.
    state: Disk<S>,
}

impl<S: DiskStateMachine> StateView<S> {
    /// Runs a query on this view.
    ///
    /// # Errors
    ///
    /// That of `read`. With tables, also an error of the disk that `read` has ignored: its answer would lack rows.
    pub fn query<T>(this: &Self, read: impl FnOnce(&S::View) -> Result<T, Failed>) -> Result<T, Failed> {
        S::guard_read(&this.state, || read(&this.view))?
    }
}

impl<S: DiskStateMachine> Deref for StateView<S> {
    type Target = S::View;

    fn deref(&self) -> &S::View {
        &self.view
    }
}

impl<S: DiskStateMachine> fmt::Debug for StateView<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateView").finish_non_exhaustive()
    }
}

impl<S: DiskStateMachine> Disk<S> {
    /// Takes a [`StateView`]. Pass this function to a read of a node or a group.
    ///
    /// # Errors
    ///
    /// Those of [`DiskStateMachine::view`].
    pub fn take_view(this: &Self) -> Result<StateView<S>, Failed> {
        Ok(StateView { view: S::view(this)?, state: this.clone() })
    }
}

/// Keeps the data of a state from being deleted.
type DataGuard = dyn Send + Sync + RefUnwindSafe;

impl<S> Disk<S> {
    pub(crate) fn new(state: S) -> Self {
        Self(Arc::new((state, None)))
    }

    /// A state that drops `guard` after its last clone.
    pub(crate) fn guarded(state: S, guard: Arc<DataGuard>) -> Self {
        Self(Arc::new((state, Some(guard))))
    }

    /// Number of references to the state.
    pub(crate) fn references(&self) -> usize {
        Arc::strong_count(&self.0)
    }
}

impl<S> Deref for Disk<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.0.0
    }
}

impl<S> Clone for Disk<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S> fmt::Debug for Disk<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disk").finish_non_exhaustive()
    }
}

/// Gives `Node<Disk<S>>` the methods of all nodes. The node itself applies batches to `S`, with their Raft metadata.
impl<S: DiskStateMachine> StateMachine for Disk<S> {
    type Command = S::Command;
    type Response = S::Response;

    const FORMAT: Format = S::FORMAT;
    const BY_POSITION: bool = S::BY_POSITION;
    const IS_VERSIONED: bool = S::IS_VERSIONED;
    const COMMAND_VERSION: u32 = S::COMMAND_VERSION;
    const WAKE_VERSION: u32 = S::WAKE_VERSION;
    const SCHEMA_VERSION: Option<u32> = S::SCHEMA_VERSION;

    fn uses_time(&mut self) -> bool {
        S::USES_TIME
    }

    fn needs_time(command: &S::Command) -> bool {
        S::needs_time(command)
    }

    fn command_version(command: &S::Command) -> u32 {
        S::command_version(command)
    }

    fn apply(&mut self, _index: u64, _command: S::Command) -> S::Response {
        // Only a program that passes a clone of the state to `Builder::start` gets here. A panic of a state machine stops its node.
        unreachable!("commands for a state on disk are applied in batches")
    }

    fn frees_space(command: &S::Command) -> bool {
        S::frees_space(command)
    }

    fn grows_memory(command: &S::Command) -> bool {
        S::grows_memory(command)
    }

    fn guard_read<T>(&self, read: impl FnOnce() -> T) -> Result<T, String> {
        S::guard_read(self, read)
    }

    fn schema_digest(version: u32) -> Option<u32> {
        S::schema_digest(version)
    }

    fn read_tables(&self, query: TableQuery) -> TableResult {
        S::read_tables(self, query)
    }

    fn dump_tables(snapshot: &mut dyn Read, print: PrintRow<'_>) -> Result<(), Failed> {
        S::dump_tables(snapshot, print)
    }

    fn memory_bytes(&self) -> Option<u64> {
        Some(S::memory_bytes(self))
    }

    fn requested(command: &S::Command) -> Option<&S::Command> {
        S::requested(command)
    }
}

impl<S: DiskStateMachine> Snapshot for Disk<S> {
    type Frozen = Result<S::View, Failed>;

    const IS_CANONICAL: bool = true;
    const IS_ON_DISK: bool = true;
    const DIGEST_VERSION: u32 = if S::HAS_DIGEST { BY_NAME } else { 1 };

    fn compared_version() -> u64 {
        S::compared_version()
    }

    fn freeze(&self) -> Self::Frozen {
        self.view()
    }

    fn write_snapshot(frozen: Self::Frozen, out: &mut dyn Write) -> io::Result<()> {
        frozen.and_then(|view| S::write_snapshot(&view, out)).map_err(io_error)
    }

    fn write_compared(frozen: Self::Frozen, out: &mut dyn Write) -> io::Result<()> {
        if !S::HAS_DIGEST {
            return Self::write_snapshot(frozen, out);
        }
        let (digest, order) =
            frozen.and_then(|view| S::digest(&view, &mut || out.flush())).map_err(io_error)?;
        write_digest(digest, order, out)
    }

    fn write_and_keep(frozen: &Self::Frozen, out: &mut dyn Write) -> Option<io::Result<()>> {
        Some(S::write_snapshot(frozen.as_ref().ok()?, out).map_err(io_error))
    }

    /// A state on disk is read into a folder of its own.
    fn read_snapshot(&self, _input: &mut dyn Read) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Keeps the kind of an I/O error.
pub(crate) fn io_error(error: Failed) -> io::Error {
    match error.downcast::<io::Error>() {
        Ok(error) => *error,
        Err(error) if error.is::<NoSpaceYet>() => io::Error::new(io::ErrorKind::StorageFull, error),
        Err(error) => io::Error::other(error),
    }
}
