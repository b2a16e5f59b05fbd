//! The three kinds of the main group's state. [`Backing`] chooses among them for each step. Other components only ask
//! it whether there is a state, and whether that is on disk, to plan their own work.
//!
//! | kind | an entry is applied | a snapshot is | a received snapshot becomes |
//! |---|---|---|---|
//! | [`MemoryState`] | alone, on the library's task | a file with the whole state | a file, from which the state is loaded |
//! | [`DiskState`] | in a transaction with others, on a thread | a sync of the store | a new store |
//! | [`LogOnly`] | to the position only | a file with the header | a file with the header |
//!
//! A log-only member has its position in memory and in snapshot files, so most of its steps are those of a [`MemoryState`].

pub(crate) mod disk;
pub(crate) mod log_only;
mod memory;

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use quorate::storage::EntryResponder;
use quorate_host::Host;
use quorate_log::{Directory, SnapshotWriter};

use self::disk::DiskState;
use self::log_only::LogOnly;
use self::memory::MemoryState;
use crate::api::time::Time;
use crate::state::application::command::{ApplyReply, LogCommand, invalid};
use crate::state::application::disk_state_machine::Failed;
use crate::state::application::erased::{UntypedStateMachine, WriteSnapshot};
use crate::state::application::store::{StateStore, UntypedStoreOpener};
use crate::state::checks::damage::StateDamage;
use crate::state::records::header::FrozenState;
use crate::state::records::idempotency::IdempotencyTable;
use crate::state::records::raft_types::{AppliedPosition, LogId, NodeTypes};
use crate::state::replicated::ReplicatedState;
use crate::state::replicated::snapshots::{DurableSnapshot, NodeSnapshot, NodeSnapshots, SnapshotFile};
use crate::state::replicated::stores::CurrentStore;
use crate::state::replicated::views::SerializedView;

/// The application's state machine without its types, before a start has opened it.
#[derive(Clone)]
pub(crate) enum StoreFactory {
    /// The state before any command.
    Memory(Arc<dyn UntypedStateMachine>),
    Disk(Arc<dyn UntypedStoreOpener>),
    LogOnly {
        command_version: u32,
    },
}

impl StoreFactory {
    /// The newest command version that the state machine can read.
    pub(crate) fn command_version(&self) -> u32 {
        match self {
            Self::Memory(application) => application.command_version(),
            Self::Disk(opener) => opener.command_version(),
            Self::LogOnly { command_version } => *command_version,
        }
    }

    /// Maximum number of entries that the library keeps before a snapshot.
    pub(crate) fn entries_to_keep(&self, configured: u64) -> u64 {
        match self {
            Self::Memory(_) | Self::LogOnly { .. } => configured,
            // Snapshots of a state on disk are cheap and frequent. So `Compactor` alone limits the log, by its size.
            Self::Disk(_) => u64::MAX,
        }
    }
}

/// Where the application's state is.
#[derive(Clone)]
pub(crate) enum Backing {
    Memory,
    Disk(Arc<DiskState>),
    LogOnly,
}

/// A snapshot that has begun, and is not durable yet.
pub(super) enum PendingSnapshot<C: NodeTypes> {
    File(FrozenState<C>),
    /// The position is that of the state when the snapshot began.
    Sync(Arc<DiskState>, AppliedPosition<C>),
}

// The state and its entries.
impl Backing {
    /// Whether there is a state that can be read.
    pub(crate) fn holds_state(&self) -> bool {
        !matches!(self, Self::LogOnly)
    }

    /// Whether the state is in a storage engine. Then it has no snapshot files, and reading all of it is expensive.
    pub(crate) fn is_on_disk(&self) -> bool {
        self.store().is_some()
    }

    /// The record of the damage of this state, if it is of a kind that can have any.
    pub(crate) fn damage(&self) -> Option<Arc<StateDamage>> {
        Some(self.store()?.damage())
    }

    /// Applies one entry, and notifies the readers that wait for it. Returns the response to a command, if it `is_awaited`.
    pub(super) fn apply<C: NodeTypes>(
        &self,
        state: &ReplicatedState<C>,
        entry: C::Entry,
        is_awaited: bool,
    ) -> io::Result<ApplyReply> {
        match self {
            Self::Memory | Self::LogOnly => MemoryState::apply(state, &entry, is_awaited),
            Self::Disk(disk) => {
                let mut replies = disk.transact(state, &[(entry, is_awaited)], Duration::MAX)?;
                replies.pop().ok_or_else(|| io::Error::other("a transaction has applied no entry"))
            }
        }
    }

    /// Applies a batch on a thread that may block, and responds to its callers.
    pub(super) async fn apply_batch<C: NodeTypes, D: Directory>(
        &self,
        state: &Arc<ReplicatedState<C>>,
        snapshots: &Arc<NodeSnapshots<C, D>>,
        batch: Vec<EntryResponder<C>>,
    ) -> io::Result<()> {
        match self {
            Self::Memory | Self::LogOnly => MemoryState::apply_batch(state, snapshots, batch).await,
            Self::Disk(disk) => disk.apply_batch(state, snapshots, batch).await,
        }
    }

    /// The reply to a command of the application, if there is no state machine to give one.
    pub(super) fn reply_without_state(
        &self,
        command: &LogCommand,
        keys: &mut IdempotencyTable,
    ) -> Option<ApplyReply> {
        match self {
            Self::Memory | Self::Disk(_) => None,
            Self::LogOnly => Some(LogOnly::pass_over(command, keys)),
        }
    }

    /// When the next timer of the state is due.
    pub(super) async fn next_wake<C: NodeTypes>(
        &self,
        state: &ReplicatedState<C>,
    ) -> Result<Option<Time>, String> {
        match self {
            Self::Memory | Self::LogOnly => state.call(|| state.application.next_wake()),
            Self::Disk(disk) => {
                disk.ask_store(|store| store.next_wake()).await.map_err(|error| error.to_string())
            }
        }
    }

    /// Reads from a state on disk, on a thread that may block. Fails for any other state.
    pub(crate) async fn ask_store<T: Send + 'static>(
        &self,
        question: fn(&dyn StateStore) -> Result<T, Failed>,
    ) -> io::Result<T> {
        match self {
            Self::Memory | Self::LogOnly => Err(io::ErrorKind::Unsupported.into()),
            Self::Disk(disk) => disk.ask_store(question).await,
        }
    }

    /// Records the damage that the writing of a view finds.
    pub(super) fn watch_view(&self, view: WriteSnapshot) -> WriteSnapshot {
        match self.damage() {
            Some(damage) => damage.watch(view),
            None => view,
        }
    }

    /// Keeps the data of a view until the result is dropped, and ends its writing when the node stops.
    pub(super) fn pin_view(&self, view: WriteSnapshot) -> WriteSnapshot {
        match self.store() {
            Some(store) => store.while_open(view),
            None => view,
        }
    }

    /// Makes a storage engine durable, at least up to `position`. Blocks.
    pub(crate) fn sync<C: NodeTypes>(&self, position: &AppliedPosition<C>) -> io::Result<()> {
        self.store().map_or(Ok(()), |store| store.sync(position))
    }

    /// Waits for the present transaction. No other one follows. With `syncs`, a storage engine then makes all of them durable.
    pub(crate) async fn close(&self, syncs: bool) -> io::Result<()> {
        let Some(store) = self.store().cloned() else { return Ok(()) };
        Host::default().blocking(move || store.close(syncs)).await?
    }

    fn store(&self) -> Option<&Arc<CurrentStore>> {
        match self {
            Self::Memory | Self::LogOnly => None,
            Self::Disk(disk) => Some(&disk.store),
        }
    }
}

// Taking and sending snapshots.
impl Backing {
    /// Whether enough has changed for a snapshot that was not requested.
    pub(super) fn is_snapshot_worthwhile<C: NodeTypes, D: Directory>(
        &self,
        snapshots: &NodeSnapshots<C, D>,
    ) -> bool {
        match self {
            Self::Memory | Self::LogOnly => MemoryState::is_snapshot_worthwhile(snapshots),
            Self::Disk(_) => true,
        }
    }

    pub(super) fn is_snapshot_postponed<C: NodeTypes>(&self, state: &ReplicatedState<C>) -> bool {
        match self {
            Self::Memory | Self::LogOnly => MemoryState::is_snapshot_postponed(state),
            // A replay cannot restore this state, and its storage engine needs the syncs.
            Self::Disk(_) => false,
        }
    }

    /// Call this from the task that applies entries.
    pub(super) fn begin_snapshot<C: NodeTypes>(&self, state: &ReplicatedState<C>) -> PendingSnapshot<C> {
        match self {
            Self::Memory | Self::LogOnly => PendingSnapshot::File(state.freeze()),
            Self::Disk(disk) => PendingSnapshot::Sync(disk.clone(), state.position()),
        }
    }

    /// The snapshot that the library installs at a start, or sends to a follower.
    pub(super) fn current_snapshot<C: NodeTypes, D: Directory>(
        &self,
        state: &ReplicatedState<C>,
        snapshots: &NodeSnapshots<C, D>,
    ) -> Option<NodeSnapshot<C, D>> {
        match self {
            Self::Memory | Self::LogOnly => snapshots.newest().map(DurableSnapshot::into_snapshot),
            Self::Disk(_) => DiskState::current_snapshot(state, snapshots),
        }
    }

    /// Turns a view into bytes for a transfer or a backup. Blocks.
    pub(super) fn serialize<C: NodeTypes, D: Directory>(
        &self,
        snapshots: &NodeSnapshots<C, D>,
        view: FrozenState<C>,
    ) -> io::Result<SerializedView<C, D>> {
        match self {
            Self::Memory | Self::LogOnly => snapshots.write_unnamed(view).map(SerializedView::File),
            Self::Disk(_) => DiskState::serialize(snapshots, view),
        }
    }
}

// Receiving and installing snapshots. All methods block.
impl Backing {
    /// A snapshot of this node, in which a transfer of `length` bytes may find chunks that it need not fetch.
    pub(super) fn local_copy<C: NodeTypes, D: Directory>(
        &self,
        snapshots: &NodeSnapshots<C, D>,
        length: u64,
    ) -> io::Result<Option<DurableSnapshot<C, D>>> {
        match self {
            Self::Memory | Self::LogOnly => Ok(snapshots.newest()),
            Self::Disk(disk) => disk.local_copy(snapshots, length).map(Some),
        }
    }

    /// The number of bytes to store of a received snapshot, whose header ends at `header_end`.
    pub(super) fn bytes_to_keep(&self, header_end: u64) -> u64 {
        match self {
            Self::Memory | Self::Disk(_) => u64::MAX,
            Self::LogOnly => header_end,
        }
    }

    /// Does all that needs disk space for a received file. On a full disk, the transfer fails here, and the leader repeats it. During
    /// the installation, an error would stop the node.
    pub(super) fn receive<C: NodeTypes, D: Directory>(
        &self,
        file: SnapshotWriter<D>,
    ) -> io::Result<SnapshotFile<C, D>> {
        match self {
            Self::Memory | Self::LogOnly => MemoryState::receive(file),
            Self::Disk(disk) => disk.receive(file),
        }
    }

    /// Makes a snapshot that the library has accepted durable, and replaces the state with it.
    pub(super) fn install<C: NodeTypes, D: Directory>(
        &self,
        state: &ReplicatedState<C>,
        snapshots: &NodeSnapshots<C, D>,
        expected: Option<LogId<C>>,
        snapshot: SnapshotFile<C, D>,
    ) -> io::Result<()> {
        match self {
            Self::Memory | Self::LogOnly => MemoryState::install(state, snapshots, expected, snapshot),
            Self::Disk(disk) => disk.install(state, snapshots, expected, snapshot),
        }
    }

    /// Replaces a paused state with one that was fetched from another member.
    pub(super) fn refill<C: NodeTypes, D: Directory>(
        &self,
        state: &ReplicatedState<C>,
        snapshots: &NodeSnapshots<C, D>,
        expected: Option<LogId<C>>,
        snapshot: SnapshotFile<C, D>,
    ) -> io::Result<()> {
        match (self, snapshot) {
            (Self::Memory | Self::LogOnly, SnapshotFile::Received(file)) => {
                MemoryState::refill(state, snapshots, expected, *file)
            }
            (Self::Disk(disk), SnapshotFile::Prepared(store)) => disk.replace(state, expected, *store),
            _ => Err(invalid("it was not received from another member")),
        }
    }

    /// Replaces the state with the bytes of a snapshot.
    pub(super) fn load<C: NodeTypes>(
        &self,
        state: &ReplicatedState<C>,
        expected: Option<LogId<C>>,
        input: &mut dyn Read,
    ) -> io::Result<()> {
        match self {
            Self::Memory => MemoryState::load(state, expected, input),
            Self::Disk(disk) => disk.replace(state, expected, disk.store.read(input)?),
            Self::LogOnly => LogOnly::load(state, expected, input),
        }
    }
}

// Disk space, in bytes.
impl Backing {
    /// The size of the newest snapshot, or of the folder of a storage engine.
    pub(super) fn stored_bytes<C: NodeTypes, D: Directory>(&self, snapshots: &NodeSnapshots<C, D>) -> u64 {
        match self {
            Self::Memory | Self::LogOnly => snapshots.sizes().newest,
            Self::Disk(disk) => disk.store.bytes(),
        }
    }

    /// Maximum free space that the next snapshot needs.
    pub(super) fn space_needed<C: NodeTypes, D: Directory>(&self, snapshots: &NodeSnapshots<C, D>) -> u64 {
        match self {
            Self::Memory | Self::LogOnly => MemoryState::space_needed(snapshots),
            Self::Disk(disk) => disk.space_needed(snapshots),
        }
    }

    /// Checks that temporary files and a second state of these sizes may be written. Blocks.
    pub(super) fn check_space<C: NodeTypes, D: Directory>(
        &self,
        snapshots: &NodeSnapshots<C, D>,
        file_bytes: u64,
        state_bytes: u64,
    ) -> io::Result<()> {
        match self {
            // A file that does not fit fails alone, while a storage engine may not survive a full disk.
            Self::Memory | Self::LogOnly => Ok(()),
            Self::Disk(disk) => disk.check_space(snapshots, file_bytes, state_bytes),
        }
    }
}

impl<C: NodeTypes> PendingSnapshot<C> {
    /// Makes the snapshot durable. The library may purge its log up to the result, and stops after an error.
    pub(super) async fn finish<D: Directory>(
        self,
        snapshots: &Arc<NodeSnapshots<C, D>>,
    ) -> io::Result<NodeSnapshot<C, D>> {
        match self {
            Self::File(frozen) => Ok(MemoryState::write_snapshot(snapshots, frozen).await),
            Self::Sync(disk, position) => disk.checkpoint(snapshots, position).await,
        }
    }
}
