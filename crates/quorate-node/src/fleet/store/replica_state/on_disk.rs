//! Runs the state of a replica in a slot of the node's storage engine. Methods block unless they say otherwise.
//!
//! A batch of entries is one transaction, which also stores the [rows](super::rows) of the header; `CurrentStore::apply` says why.

use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use quorate::rt::nonpoison::Mutex;
use quorate_core::log::next_index;

use super::entries::Change;
use super::rows::ReplicaRows;
use super::{AnyState, ReplicaHeader, ReplicaState, Typed};
use crate::api::member::Uid;
use crate::fleet::model::entry::Key;
use crate::fleet::model::types::GroupId;
use crate::fleet::model::wire::CallOutcome;
use crate::fleet::store::engine::Slot;
use crate::fleet::store::engine::slots::{SlotGuard, Slots};
use crate::state::application::disk_state_machine::{ApplyCommand, Failed, RaftMetadataChanges};
use crate::state::application::erased::{UntypedStateMachine, WriteSnapshot};
use crate::state::application::error::StateError;
use crate::state::application::store::{
    StateStore, UntilClosed, call, read_all, run_batch, store_first_rows,
};
use crate::state::checks::damage::StateDamage;

/// Maximum entries in one transaction.
const BATCH_ENTRIES_MAX: usize = 256;

/// The part of a [`ReplicaState`] that only a state on disk has.
pub(crate) struct DiskReplica {
    slots: Arc<Slots>,
    group: GroupId,
    /// What callers read.
    shown: AnyState,
    current: Mutex<Arc<SlotStore>>,
    /// `None` after a transaction has failed. The header is ahead of the data then.
    rows: Mutex<Option<ReplicaRows>>,
    bytes: AtomicU64,
    /// Whether a batch or the first load waits for disk space.
    lacks_space: AtomicBool,
}

/// The application's state in one slot.
pub(super) struct SlotStore {
    store: Box<dyn StateStore>,
    guard: Arc<SlotGuard>,
    damage: Arc<StateDamage>,
    is_shown: OnceLock<()>,
}

impl SlotStore {
    fn open(
        slots: &Slots,
        guard: Arc<SlotGuard>,
        group: GroupId,
        shown: Option<AnyState>,
    ) -> io::Result<(Arc<Self>, Typed)> {
        let (store, typed) = slots.call(|engine| Ok(engine.store(guard.clone(), group, shown)))?;
        Ok((Arc::new(Self { store, guard, damage: Arc::default(), is_shown: OnceLock::new() }), typed))
    }

    fn for_writing(&self) -> &dyn StateStore {
        self.guard.is_written.store(true, Ordering::Relaxed);
        &*self.store
    }

    /// The stored header, if it ends just before the entry `first`. A slot without any entry has the header `empty`.
    fn rows_before(&self, first: u64, empty: Option<ReplicaHeader>) -> Option<(ReplicaRows, ReplicaHeader)> {
        if let Some(empty) = empty {
            return Some((ReplicaRows::default(), empty));
        }
        self.read_rows().ok().filter(|(_, stored)| next_index(stored.applied.as_ref()) == first)
    }

    fn read_rows(&self) -> Result<(ReplicaRows, ReplicaHeader), StateError> {
        let stored = call(|| self.store.raft_metadata());
        stored.and_then(|stored| ReplicaRows::read(stored, self.guard.slot)).map_err(StateError::of_engine)
    }
}

impl DiskReplica {
    /// An empty state in a new slot. Does not block.
    pub(super) fn new(slots: &Arc<Slots>, group: GroupId) -> Result<(Self, Typed), StateError> {
        // This does no I/O, so the disk is not at fault.
        let (current, typed) =
            SlotStore::open(slots, slots.create(), group, None).map_err(StateError::panicked)?;
        let disk = Self {
            slots: slots.clone(),
            group,
            shown: typed.1.clone(),
            current: Mutex::new(current),
            rows: Mutex::new(Some(ReplicaRows::default())),
            bytes: 0.into(),
            lacks_space: false.into(),
        };
        Ok((disk, typed))
    }

    /// Does not block.
    pub(crate) fn guard(&self) -> Arc<SlotGuard> {
        self.current().guard.clone()
    }

    /// The size of the data after the last batch. Does not block.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// The damage that the engine or the writing of a view has found. Does not block.
    pub(crate) fn damage(&self) -> Option<String> {
        let current = self.current();
        current.damage.cause().map(str::to_owned).or_else(|| current.store.damage())
    }

    /// Lets callers read the current slot, unless they do already. The application may fill caches then, so the driver and the start
    /// leave this to the first job.
    pub(crate) fn show(&self) -> Result<(), StateError> {
        let current = self.current();
        call(|| Ok(current.is_shown.get_or_init(|| drop(current.store.show()))))
            .map(drop)
            .map_err(StateError::of_engine)
    }

    /// The header as it is in the engine now.
    pub(crate) fn stored_header(&self) -> Result<ReplicaHeader, StateError> {
        Ok(self.current().read_rows()?.1)
    }

    pub(super) fn measure(&self) {
        if let Ok(bytes) = self.slots.call(|engine| engine.bytes(self.guard().slot)) {
            self.bytes.store(bytes, Ordering::Relaxed);
        }
    }

    /// Reads from the application's state.
    pub(super) fn ask<T>(&self, question: fn(&dyn StateStore) -> Result<T, Failed>) -> io::Result<T> {
        call(|| question(&*self.current().store))
    }

    pub(super) fn restored(&self, index: u64) -> Result<(), StateError> {
        call(|| self.current().store.restored(index)).map_err(StateError::of_engine)
    }

    pub(super) fn check_space(&self, bytes: u64) -> Result<(), StateError> {
        if self.slots.has_space_to_load(bytes) {
            Ok(())
        } else {
            Err(StateError::of_engine(io::ErrorKind::StorageFull.into()))
        }
    }

    /// Takes a view with `freeze`. The slot stays until the result is dropped.
    pub(super) fn view(&self, freeze: impl FnOnce() -> WriteSnapshot) -> WriteSnapshot {
        if self.rows.lock().is_none() || self.show().is_err() {
            return Box::new(|_| Err(torn()));
        }
        let slots = self.slots.clone();
        let current = self.current();
        let mut view = (current.damage.clone().watch(freeze()), current);
        Box::new(move |out| {
            let (write, _kept) = &mut view;
            write(&mut UntilClosed { inner: out, is_closed: &slots.is_closed })
        })
    }

    /// Reads the application's part of a snapshot into a new slot.
    pub(super) fn fill(&self, input: &mut dyn Read) -> Result<Arc<SlotStore>, StateError> {
        let store = self.open(self.slots.create())?;
        let input = &mut UntilClosed { inner: input, is_closed: &self.slots.is_closed };
        let Err(error) = call(|| read_all(store.for_writing(), input)) else { return Ok(store) };

        let error = StateError::of_engine(error);
        if error.is_transient() {
            return Err(error);
        }
        // This is never damage: the bytes have a checksum, so a new replica could not read them either.
        Err(error.blame_engine().context("`read_snapshot` cannot read or store the snapshot"))
    }

    /// Stores the whole header in a slot that was just filled.
    pub(super) fn write_header(
        &self,
        store: &SlotStore,
        header: &ReplicaHeader,
    ) -> Result<ReplicaRows, StateError> {
        let mut rows = ReplicaRows::unwritten(header);
        let changes = rows.update(self.slots.owner, store.guard.slot, header).map_err(io::Error::other);
        changes
            .and_then(|changes| store_first_rows(store.for_writing(), changes))
            .map_err(StateError::of_engine)?;
        Ok(rows)
    }

    /// Continues in another slot.
    pub(super) fn replace(&self, store: Arc<SlotStore>, rows: ReplicaRows) {
        let _replaced = std::mem::replace(&mut *self.current.lock(), store);
        *self.rows.lock() = Some(rows);
    }

    pub(super) fn current(&self) -> Arc<SlotStore> {
        self.current.lock().clone()
    }

    fn open(&self, guard: Arc<SlotGuard>) -> Result<Arc<SlotStore>, StateError> {
        let opened = SlotStore::open(&self.slots, guard, self.group, Some(self.shown.clone()));
        opened.map(|(store, _)| store).map_err(StateError::of_engine)
    }
}

impl ReplicaState {
    /// Does not block.
    pub(crate) fn lacks_space(&self) -> bool {
        self.on_disk().is_some_and(|disk| disk.lacks_space.load(Ordering::Relaxed))
    }

    /// Records the result of a write that is repeated until it succeeds.
    pub(crate) fn note_space<T>(&self, written: Result<T, StateError>) -> Result<T, StateError> {
        if let Some(disk) = self.on_disk() {
            disk.lacks_space.store(written.as_ref().is_err_and(StateError::is_transient), Ordering::Relaxed);
        }
        written
    }

    /// Lets an empty state continue in the slot that the marker of the replica `key` names. Reads only its Raft metadata.
    pub(crate) fn open_slot(&self, key: Key, slot: Slot) -> Result<(), StateError> {
        let disk = self
            .on_disk()
            .ok_or_else(|| StateError::wrong_program("its state is on disk; use `Fleet::start_on_disk`"))?;
        let store = disk.open(disk.slots.named(key, slot)?)?;
        let (rows, header) = store.read_rows()?;
        self.replace(header, || {
            disk.replace(store, rows);
            Ok(())
        })
    }

    pub(super) fn apply_on_disk(
        &self,
        disk: &DiskReplica,
        header: &mut ReplicaHeader,
        mut entries: &[Bytes],
        outcomes: &mut Vec<(u64, CallOutcome)>,
    ) -> Result<(), StateError> {
        while !entries.is_empty() {
            let count = self.note_space(self.transact(disk, header, entries, outcomes))?;
            entries = entries.split_at(count).1;
        }
        Ok(())
    }

    /// Applies the first entries in one transaction, and returns their number.
    fn transact(
        &self,
        disk: &DiskReplica,
        header: &mut ReplicaHeader,
        entries: &[Bytes],
        outcomes: &mut Vec<(u64, CallOutcome)>,
    ) -> Result<usize, StateError> {
        disk.show()?;
        let mut change = Change::begin(self);
        change.rows = disk.rows.lock().take();
        if change.rows.is_none() {
            return Err(StateError::of_engine(torn()));
        }

        let first = next_index(header.applied.as_ref());
        let earlier_outcomes = outcomes.len();
        // Before the first commit, the slot has no header to go back to.
        let empty_header = (first == 0).then(|| header.clone());

        let store = disk.current();
        let mut transaction = Transaction {
            change: &mut change,
            store: &store,
            owner: disk.slots.owner,
            header,
            outcomes,
            failure: None,
        };
        let committed = transaction.commit(&*self.application, entries);
        let failure = match committed {
            Ok(last) => {
                *disk.rows.lock() = change.rows;
                change.applying.finish(last);
                return Ok((last + 1 - first) as usize);
            }
            Err(failure) => failure,
        };

        outcomes.truncate(earlier_outcomes);
        if !failure.is_transient() {
            return Err(failure);
        }

        // The entries are applied again later, so the header must return to where the storage engine has rolled back.
        let Some((rows, stored)) = store.rows_before(first, empty_header) else {
            return Err(failure.blame_engine());
        };
        // The feeds hold events of commands that were rolled back.
        self.restart_feeds_after(first + entries.len() as u64 - 1);
        self.is_sealed.store(stored.is_sealed, Ordering::Release);
        *header = stored;
        *disk.rows.lock() = Some(rows);
        change.applying.cancel();
        Err(failure)
    }
}

/// One transaction of the storage engine.
struct Transaction<'a, 'state> {
    change: &'a mut Change<'state>,
    store: &'a SlotStore,
    owner: Uid,
    header: &'a mut ReplicaHeader,
    outcomes: &'a mut Vec<(u64, CallOutcome)>,
    /// Why an entry has failed. The application's `apply` may return another error in its place.
    failure: Option<StateError>,
}

impl Transaction<'_, '_> {
    /// Returns the index of the last entry that was applied.
    fn commit(
        &mut self,
        application: &dyn UntypedStateMachine,
        entries: &[Bytes],
    ) -> Result<u64, StateError> {
        // Readers wait, so that the index of a read is exactly that of its data.
        let committed = application.change(Box::new(|| self.call_engine(entries)));
        committed.map_err(|error| self.failure.take().unwrap_or_else(|| StateError::of_engine(error)))
    }

    fn call_engine(&mut self, entries: &[Bytes]) -> io::Result<u64> {
        run_batch(self.store.for_writing(), |apply| self.run(entries, apply))?;
        Ok(self.header.applied.map_or(0, |last| last.index))
    }

    /// Runs inside the application's `apply`. Returns the Raft metadata, which the application commits with its data.
    fn run(&mut self, entries: &[Bytes], apply: ApplyCommand<'_>) -> Result<RaftMetadataChanges, Failed> {
        for entry in entries.iter().take(BATCH_ENTRIES_MAX) {
            match self.change.apply_entry(self.header, entry, self.outcomes, apply) {
                // A verification waits for this state.
                Ok(index) if self.change.applying.is_wanted_after(index) => break,
                Ok(_) => {}
                Err(error) => {
                    self.failure = Some(error.clone());
                    return Err(error.into());
                }
            }
        }

        let rows = self.change.rows.as_mut().ok_or_else(torn)?;
        Ok(rows.update(self.owner, self.store.guard.slot, self.header)?)
    }
}

fn torn() -> io::Error {
    io::Error::other("the state has failed to apply an entry")
}
