//! The stores of the main group's state on disk: opens, syncs and replaces them, so that a crash always leaves a complete one.
//!
//! A *store* is one instance of the application's storage engine, in a folder of its own (`storage/state_folders.rs`). [`StoreLocation`]
//! opens or creates one, which is then [`Prepared`]. [`CurrentStore`] owns the store in use.
//!
//! A received snapshot is loaded into a new store, beside the one in use. After everything in it is durable, a marker file declares it
//! complete, and a start opens the newest complete store. So a crash at any point leaves the old state or the new one.
//!
//! The applied position is read from the Raft metadata in the store. That in the marker is only a lower bound, as of the last sync.

use std::collections::BTreeSet;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use quorate::rt::nonpoison::{Mutex, RwLock};
use quorate::sessions::Sessions;

use crate::api::member::Uid;
use crate::state::application::command::{LogCommand, SessionReply, invalid};
use crate::state::application::disk_state_machine::{
    ApplyCommand, Failed, NoSpaceYet, RaftMetadataChanges, io_error,
};
use crate::state::application::erased::{UntypedStateMachine, WriteSnapshot};
use crate::state::application::store::{
    StateStore, UntilClosed, UntypedStoreOpener, call, read_all, run_batch, stopped, store_first_rows,
};
use crate::state::checks::damage::StateDamage;
use crate::state::records::header::read_whole_header;
use crate::state::records::raft_metadata::{MetadataRows, RaftMetadata, encode_row};
use crate::state::records::raft_types::{AppliedPosition, NodeTypes};

/// Creates, marks and removes the folders of stores.
pub trait StoreFolders: Send + Sync + 'static {
    /// The newest folder that is marked as complete. Removes all others.
    ///
    /// # Errors
    ///
    /// Errors of the disk.
    fn newest(&self) -> io::Result<Option<PathBuf>>;

    /// Creates an empty folder, which is newer than all others.
    ///
    /// # Errors
    ///
    /// Errors of the disk.
    fn create(&self) -> io::Result<PathBuf>;

    /// Makes the names in a folder durable, and marks it as complete, with a `marker` that records up to where it is durable.
    ///
    /// # Errors
    ///
    /// Errors of the disk.
    fn mark(&self, folder: &Path, marker: &[u8]) -> io::Result<()>;

    /// Reserves the space for a later [`mark`](Self::mark) with this `marker`. The default is for marks that take no space.
    ///
    /// # Errors
    ///
    /// Errors of the disk.
    fn reserve_marker(&self, _folder: &Path, _marker: &[u8]) -> io::Result<()> {
        Ok(())
    }

    /// Removes a folder and its mark.
    ///
    /// # Errors
    ///
    /// Errors of the disk.
    fn remove(&self, folder: &Path) -> io::Result<()>;

    /// The size of the files in a folder, in bytes.
    fn size(&self, folder: &Path) -> u64;

    /// Checks that the files of a flush can be opened.
    ///
    /// # Errors
    ///
    /// There are too many open files.
    fn check_descriptors(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Where a node's stores are, and how to open them.
#[derive(Clone)]
pub(crate) struct StoreLocation {
    /// Opens the states.
    pub(crate) opener: Arc<dyn UntypedStoreOpener>,
    /// Where they are.
    pub(crate) folders: Arc<dyn StoreFolders>,
    /// The data directory to which they belong.
    pub(crate) owner: Uid,
}

/// An open state that is not in use yet. Its folder is removed with it, unless it is marked as complete.
pub struct Prepared<C: NodeTypes> {
    opened: StoreInFolder,
    metadata: RaftMetadata<C>,
}

/// An open state and its folder, which are closed and removed in this order.
struct StoreInFolder {
    store: Box<dyn StateStore>,
    folder: StoreFolder,
    damage: Arc<StateDamage>,
    /// Locked while the marker is written.
    is_marked: Mutex<bool>,
}

struct StoreFolder {
    path: PathBuf,
    folders: Arc<dyn StoreFolders>,
    /// Whether it stays when the state is closed.
    is_kept: AtomicBool,
}

impl Drop for StoreFolder {
    fn drop(&mut self) {
        if !self.is_kept.load(Ordering::Relaxed)
            && let Err(error) = self.folders.remove(&self.path)
        {
            tracing::warn!(folder = %self.path.display(), %error, "cannot remove an old state; the next start removes it");
        }
    }
}

impl StoreLocation {
    /// Opens the newest whole state; `None` if there is none. Blocks.
    ///
    /// # Errors
    ///
    /// `InvalidData` if it is damaged, and errors of the storage engine.
    pub(crate) fn open<C: NodeTypes>(&self) -> io::Result<Option<Prepared<C>>> {
        let Some(path) = self.folders.newest()? else { return Ok(None) };
        let opened = self.open_folder(path, true)?;
        let metadata = call(|| opened.store.raft_metadata())
            .and_then(|stored| MetadataRows::read(stored, self.owner))?;

        // After the process was killed, the store may show transactions that exist only in the page cache. The library takes the position
        // of the store for that of a durable snapshot, and may purge the log up to it. Without this sync, a power failure would then lose
        // entries from both the store and the log.
        call(|| opened.store.sync())?;
        Ok(Some(Prepared { opened, metadata }))
    }

    /// As [`open`](Self::open), or creates an empty state with this table of sessions. Blocks.
    ///
    /// # Errors
    ///
    /// As [`open`](Self::open).
    pub(crate) fn open_or_create<C: NodeTypes>(
        &self,
        sessions: Sessions<SessionReply>,
    ) -> io::Result<Prepared<C>> {
        if let Some(state) = self.open()? {
            return Ok(state);
        }
        let state = self.create(AppliedPosition::default(), sessions, |_| Ok(()))?;
        state.keep().map(|()| state)
    }

    /// Creates a state beside the others. `fill` writes its data. Everything in it is durable then. Blocks.
    ///
    /// # Errors
    ///
    /// Those of the storage engine.
    pub(crate) fn create<C: NodeTypes>(
        &self,
        position: AppliedPosition<C>,
        sessions: Sessions<SessionReply>,
        fill: impl FnOnce(&dyn StateStore) -> Result<(), Failed>,
    ) -> io::Result<Prepared<C>> {
        let opened = self.open_folder(self.folders.create()?, false)?;
        call(|| fill(&*opened.store))?;

        let mut rows = MetadataRows::new(self.owner);
        let changes = rows.add(&position, &sessions, sessions.keys().collect()).map_err(io_error)?;
        store_first_rows(&*opened.store, changes)?;
        call(|| opened.store.sync())?;
        Ok(Prepared { opened, metadata: RaftMetadata { position, sessions, rows } })
    }

    /// As [`create`](Self::create), from a snapshot. Blocks.
    ///
    /// # Errors
    ///
    /// Those of the storage engine and of `input`.
    pub(crate) fn read<C: NodeTypes>(&self, input: &mut dyn Read) -> io::Result<Prepared<C>> {
        let input = &mut BufReader::new(input);
        let (position, sessions) = read_whole_header::<C>(input)?;
        self.create(position, sessions, |store| read_all(store, input))
    }

    fn open_folder(&self, path: PathBuf, is_kept: bool) -> io::Result<StoreInFolder> {
        let folder = StoreFolder { path, folders: self.folders.clone(), is_kept: AtomicBool::new(is_kept) };
        let store = call(|| self.opener.open(&folder.path))?;
        Ok(StoreInFolder { store, folder, damage: Arc::default(), is_marked: Mutex::new(is_kept) })
    }
}

impl<C: NodeTypes> Prepared<C> {
    /// The log position of the state.
    pub(crate) fn position(&self) -> &AppliedPosition<C> {
        &self.metadata.position
    }

    /// Reserves the space that [`keep`](Self::keep) needs. Blocks.
    pub(crate) fn reserve_marker(&self) -> io::Result<()> {
        let marker = marker_of(self.metadata.rows.owner(), &self.metadata.position)?;
        self.opened.folder.folders.reserve_marker(&self.opened.folder.path, &marker)
    }

    /// Marks the state as complete. From now on, a start uses it. Blocks.
    ///
    /// # Errors
    ///
    /// Errors of the disk.
    pub(crate) fn keep(&self) -> io::Result<()> {
        self.opened.mark(self.metadata.rows.owner(), &self.metadata.position)
    }
}

impl StoreInFolder {
    fn mark<C: NodeTypes>(&self, owner: Uid, position: &AppliedPosition<C>) -> io::Result<()> {
        let mut is_marked = self.is_marked.lock();
        self.folder.folders.mark(&self.folder.path, &marker_of(owner, position)?)?;
        // A later marker must not keep a store that was replaced in the meantime.
        if !std::mem::replace(&mut *is_marked, true) {
            self.folder.is_kept.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// The content of the file that marks a state as complete.
fn marker_of<C: NodeTypes>(owner: Uid, position: &AppliedPosition<C>) -> io::Result<Vec<u8>> {
    encode_row(owner, position, &Sessions::default()).map_err(invalid)
}

/// The store in use.
pub(crate) struct CurrentStore {
    location: StoreLocation,
    opened: RwLock<Arc<StoreInFolder>>,
    /// The Raft metadata in the storage engine; `None` once the state is closed. Locked while a batch is applied.
    rows: Mutex<Option<MetadataRows>>,
    /// Former states that callers may still read.
    replaced: Mutex<Vec<Arc<StoreInFolder>>>,
    /// The size of the state in bytes, when it was synced last.
    bytes: AtomicU64,
    is_closed: AtomicBool,
}

/// A store that has just been put to use, and what it holds.
pub(super) struct ShownStore<C: NodeTypes> {
    pub(super) store: Arc<CurrentStore>,
    pub(super) application: Arc<dyn UntypedStateMachine>,
    pub(super) position: AppliedPosition<C>,
    pub(super) sessions: Sessions<SessionReply>,
}

impl CurrentStore {
    /// Uses a state, and shows it to callers. If it has no marker yet, the first [`sync`](Self::sync) writes one.
    pub(super) fn show<C: NodeTypes>(location: StoreLocation, prepared: Prepared<C>) -> ShownStore<C> {
        let Prepared { opened, metadata: RaftMetadata { position, sessions, rows } } = prepared;
        let application = opened.store.show();
        let current = Self {
            bytes: AtomicU64::new(location.folders.size(&opened.folder.path)),
            location,
            opened: RwLock::new(Arc::new(opened)),
            rows: Mutex::new(Some(rows)),
            replaced: Mutex::default(),
            is_closed: AtomicBool::new(false),
        };
        ShownStore { store: Arc::new(current), application, position, sessions }
    }

    /// Runs a batch in one transaction. `run` applies its commands, and returns the Raft metadata. Blocks.
    ///
    /// The Raft metadata holds the last applied log id and the sessions, and must be committed with the data. Suppose it had a
    /// transaction of its own. If the data of entries 11 to 20 were committed first, a crash in between would leave the position at 10.
    /// The next start would apply these entries again, and the sessions, which are just as old, would not recognize them. If the metadata
    /// were committed first, the start would continue at 21, and never apply them. Either way, this member would differ from the others
    /// without any error. With one transaction, a crash only takes the store back to an earlier, consistent position, from which the log
    /// is replayed. So the transaction needs no sync of its own.
    pub(crate) fn apply(
        &self,
        run: impl FnOnce(ApplyCommand<'_>, &mut MetadataRows) -> Result<RaftMetadataChanges, Failed>,
    ) -> io::Result<()> {
        let mut rows = self.rows.lock();
        let rows = rows.as_mut().ok_or_else(stopped)?;
        run_batch(&*self.current().store, |apply| run(apply, rows))
    }

    /// The sessions after the last transaction. Blocks.
    pub(crate) fn stored_sessions<C: NodeTypes>(&self) -> io::Result<Sessions<SessionReply>> {
        let stored = call(|| self.current().store.raft_metadata())?;
        Ok(MetadataRows::read::<C>(stored, self.location.owner)?.sessions)
    }

    /// Reads from the application's state. Blocks.
    pub(crate) fn ask<T>(&self, question: fn(&dyn StateStore) -> Result<T, Failed>) -> io::Result<T> {
        call(|| question(&*self.current().store))
    }

    /// Lets the state read what commands will need. Blocks.
    pub(crate) fn read_ahead<'a>(&self, commands: impl Iterator<Item = &'a LogCommand>) {
        let opened = self.current();
        for command in commands {
            opened.store.read_ahead(command);
        }
    }

    /// Makes the state durable, at least up to `position`, which it had before the call. Blocks.
    pub(crate) fn sync<C: NodeTypes>(&self, position: &AppliedPosition<C>) -> io::Result<()> {
        let opened = self.current();
        // A storage engine that cannot open a file may fail permanently. The snapshot can wait instead.
        self.location.folders.check_descriptors()?;
        call(|| opened.store.sync())?;

        opened.mark(self.location.owner, position).map_err(|error| match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => io_error(NoSpaceYet.into()),
            _ => error,
        })?;
        self.bytes.store(self.location.folders.size(&opened.folder.path), Ordering::Relaxed);
        drop(opened);
        self.remove_replaced();
        Ok(())
    }

    /// Lets the state continue at the beginning of another log, and marks it as complete with `mark`. For a copy that is not
    /// marked yet. Blocks.
    pub(crate) fn restart<C: NodeTypes>(
        &self,
        position: &AppliedPosition<C>,
        index: u64,
        mark: impl FnOnce(&Path, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let opened = self.current();
        call(|| opened.store.restored(index))?;
        self.apply(|_, rows| rows.add(position, &position.first_sessions(), BTreeSet::new()))?;
        call(|| opened.store.sync())?;
        mark(&opened.folder.path, &marker_of(self.location.owner, position)?)?;
        opened.folder.is_kept.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Reads a snapshot into a new state, beside the one in use. Blocks.
    pub(crate) fn read<C: NodeTypes>(&self, input: &mut dyn Read) -> io::Result<Prepared<C>> {
        self.location.read(&mut UntilClosed { inner: input, is_closed: &self.is_closed })
    }

    /// Calls `freeze` between two batches. Blocks.
    pub(crate) fn between_batches<T>(&self, freeze: impl FnOnce() -> T) -> io::Result<T> {
        let rows = self.rows.lock();
        if rows.is_some() { Ok(freeze()) } else { Err(stopped()) }
    }

    /// Keeps the files of a view until the result is dropped. Its writing fails once the store is closed.
    pub(crate) fn while_open(self: &Arc<Self>, mut write: WriteSnapshot) -> WriteSnapshot {
        let current = self.clone();
        let opened = self.current();
        Box::new(move |out| {
            let _kept = &opened;
            write(&mut UntilClosed { inner: out, is_closed: &current.is_closed })
        })
    }

    /// Puts another state in place of the one in use. Returns its position and its sessions. Blocks.
    pub(crate) fn replace<C: NodeTypes>(
        &self,
        prepared: Prepared<C>,
    ) -> io::Result<(AppliedPosition<C>, Sessions<SessionReply>)> {
        let mut present = self.rows.lock();
        let present = present.as_mut().ok_or_else(stopped)?;
        prepared.keep()?;
        let Prepared { opened, metadata: RaftMetadata { position, sessions, rows } } = prepared;
        self.bytes.store(self.location.folders.size(&opened.folder.path), Ordering::Relaxed);

        // In this order, an alarm about damage ends only after readers have the intact state.
        opened.store.show();
        let replaced = std::mem::replace(&mut *self.opened.write(), Arc::new(opened));
        replaced.folder.is_kept.store(false, Ordering::Relaxed);
        *present = rows;

        self.replaced.lock().push(replaced);
        self.remove_replaced();
        Ok((position, sessions))
    }

    /// The size of the state in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// See `DiskStateMachine::spare_bytes`.
    pub(crate) fn spare_bytes(&self) -> u64 {
        self.current().store.spare_bytes()
    }

    /// What is known about damage of the state in use.
    pub(crate) fn damage(&self) -> Arc<StateDamage> {
        let opened = self.current();
        if opened.damage.cause().is_none()
            && let Some(cause) = opened.store.damage()
        {
            opened.damage.found(cause);
        }
        opened.damage.clone()
    }

    /// Waits for the end of the present batch. No other one is applied after that. Blocks.
    ///
    /// A storage engine may write its last changes only when it is dropped, and the process may end before all handles are. The next
    /// program would then apply those commands again, perhaps with another effect. `syncs` prevents that.
    pub(crate) fn close(&self, syncs: bool) -> io::Result<()> {
        self.is_closed.store(true, Ordering::Relaxed);
        *self.rows.lock() = None;
        if syncs { call(|| self.current().store.sync()) } else { Ok(()) }
    }

    /// Closes and removes the former states that have no readers left.
    fn remove_replaced(&self) {
        let mut replaced = self.replaced.lock();
        let is_in_use =
            |opened: &Arc<StoreInFolder>| Arc::strong_count(opened) > 1 || opened.store.is_in_use();
        let (kept, unused) = std::mem::take(&mut *replaced).into_iter().partition(is_in_use);
        *replaced = kept;
        drop(replaced);
        drop::<Vec<_>>(unused);
    }

    fn current(&self) -> Arc<StoreInFolder> {
        self.opened.read().clone()
    }
}
