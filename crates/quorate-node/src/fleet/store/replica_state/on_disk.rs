//! Runs the state of a replica in a slot of the node's storage engine. Methods block unless they say otherwise.
//!
//! A batch of entries is one transaction, which also stores the [rows](super::rows) of the header; `DiskState::apply` says why.

use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use quorate::rt::nonpoison::Mutex;
use quorate_core::log::next_index;

use super::rows::ReplicaRows;
use super::{AnyState, ReplicaHeader, ReplicaState, Typed};
use crate::api::time::Time;
use crate::fleet::model::entry::Key;
use crate::fleet::model::failure::ReplicaFailure;
use crate::fleet::model::types::GroupId;
use crate::fleet::model::wire::CallOutcome;
use crate::fleet::store::engine::Slot;
use crate::fleet::store::engine::slots::{SlotGuard, Slots};
use crate::state::application::disk_state_machine::{ApplyCommand, Failed, StoreFailed};
use crate::state::application::erased::WriteSnapshot;
use crate::state::application::store::{
    StateStore, UntilClosed, call, read_all, run_batch, store_first_rows,
};
use crate::state::checks::audit::Applying;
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

    fn read_rows(&self) -> io::Result<(ReplicaRows, ReplicaHeader)> {
        ReplicaRows::read(call(|| self.store.raft_metadata())?, self.guard.slot)
    }
}

impl DiskReplica {
    /// An empty state in a new slot. Does not block.
    pub(super) fn new(slots: &Arc<Slots>, group: GroupId) -> io::Result<(Self, Typed)> {
        let (current, typed) = SlotStore::open(slots, slots.create(), group, None)?;
        let (current, rows) = (Mutex::new(current), Mutex::new(Some(ReplicaRows::default())));
        Ok((
            Self {
                slots: slots.clone(),
                group,
                shown: typed.1.clone(),
                current,
                rows,
                bytes: 0.into(),
                lacks_space: false.into(),
            },
            typed,
        ))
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
    pub(crate) fn show(&self) -> io::Result<()> {
        let current = self.current();
        call(|| Ok(current.is_shown.get_or_init(|| drop(current.store.show())))).map(drop)
    }

    /// The header as it is in the engine now.
    pub(crate) fn stored_header(&self) -> io::Result<ReplicaHeader> {
        Ok(self.current().read_rows()?.1)
    }

    pub(super) fn measure(&self) {
        if let Ok(bytes) = self.slots.call(|engine| engine.bytes(self.guard().slot)) {
            self.bytes.store(bytes, Ordering::Relaxed);
        }
    }

    pub(super) fn next_wake(&self) -> io::Result<Option<Time>> {
        call(|| self.current().store.next_wake())
    }

    pub(super) fn restored(&self, index: u64) -> io::Result<()> {
        call(|| self.current().store.restored(index))
    }

    pub(super) fn check_space(&self, bytes: u64) -> io::Result<()> {
        if self.slots.has_space_to_load(bytes) { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
    }

    /// Takes a view with `freeze`. The slot stays until the result is dropped.
    pub(super) fn view(&self, freeze: impl FnOnce() -> WriteSnapshot) -> WriteSnapshot {
        if self.rows.lock().is_none() || self.show().is_err() {
            return Box::new(|_| Err(torn()));
        }
        let (slots, current) = (self.slots.clone(), self.current());
        let mut view = (current.damage.clone().watch(freeze()), current);
        Box::new(move |out| {
            let (write, _kept) = &mut view;
            write(&mut UntilClosed { inner: out, is_closed: &slots.is_closed })
        })
    }

    /// Reads the application's part of a snapshot into a new slot.
    pub(super) fn fill(&self, input: &mut dyn Read) -> Result<Arc<SlotStore>, ReplicaFailure> {
        let store = self.open(self.slots.create())?;
        let input = &mut UntilClosed { inner: input, is_closed: &self.slots.is_closed };
        let Err(error) = call(|| read_all(store.for_writing(), input)) else { return Ok(store) };
        Err(match ReplicaFailure::of_engine(&error) {
            transient @ ReplicaFailure::Transient(_) => transient,
            // This is never damage: the bytes have a checksum, so a new replica could not read them either.
            _ => {
                ReplicaFailure::Engine(format!("`read_snapshot` cannot read or store the snapshot: {error}"))
            }
        })
    }

    /// Stores the whole header in a slot that was just filled.
    pub(super) fn write_header(&self, store: &SlotStore, header: &ReplicaHeader) -> io::Result<ReplicaRows> {
        let mut rows = ReplicaRows::unwritten(header);
        let changes = rows.update(self.slots.owner, store.guard.slot, header).map_err(io::Error::other)?;
        store_first_rows(store.for_writing(), changes).map(|()| rows)
    }

    /// Continues in another slot.
    pub(super) fn replace(&self, store: Arc<SlotStore>, rows: ReplicaRows) {
        let _replaced = std::mem::replace(&mut *self.current.lock(), store);
        *self.rows.lock() = Some(rows);
    }

    pub(super) fn current(&self) -> Arc<SlotStore> {
        self.current.lock().clone()
    }

    fn open(&self, guard: Arc<SlotGuard>) -> io::Result<Arc<SlotStore>> {
        Ok(SlotStore::open(&self.slots, guard, self.group, Some(self.shown.clone()))?.0)
    }
}

impl ReplicaState {
    /// Does not block.
    pub(crate) fn lacks_space(&self) -> bool {
        self.on_disk().is_some_and(|disk| disk.lacks_space.load(Ordering::Relaxed))
    }

    /// Records the result of a write that is repeated until it succeeds.
    pub(crate) fn note_space<T>(&self, written: Result<T, ReplicaFailure>) -> Result<T, ReplicaFailure> {
        let lacks_space = matches!(written, Err(ReplicaFailure::Transient(_)));
        self.on_disk().inspect(|disk| disk.lacks_space.store(lacks_space, Ordering::Relaxed));
        written
    }

    /// Lets an empty state continue in the slot that the marker of the replica `key` names. Reads only its Raft metadata.
    pub(crate) fn open_slot(&self, key: Key, slot: Slot) -> Result<(), ReplicaFailure> {
        let disk =
            self.on_disk().ok_or_else(|| "its state is on disk; use `Fleet::start_on_disk`".to_owned())?;
        let store = disk.open(disk.slots.named(key, slot)?)?;
        let (rows, header) = store.read_rows()?;
        self.replace(header, || {
            disk.replace(store, rows);
            Ok(())
        })
    }

    /// Applies entries in one transaction, and returns their number. It ends early where a verification waits for the state.
    pub(super) fn apply_batch(
        &self,
        disk: &DiskReplica,
        header: &mut ReplicaHeader,
        entries: &[Bytes],
        outcomes: &mut Vec<(u64, CallOutcome)>,
    ) -> Result<usize, ReplicaFailure> {
        disk.show()?;
        let (mut applying, store) = (Applying::begin(self), disk.current());
        let mut rows = disk.rows.lock().take().ok_or_else(torn)?;
        let (first, earlier) = (next_index(header.applied.as_ref()), outcomes.len());
        let (empty, mut failure) = ((first == 0).then(|| header.clone()), None);
        // Readers wait, so that the index of a read is exactly that of its data.
        let committed = self.application.change(Box::new(|| {
            run_batch(store.for_writing(), |apply| {
                for (index, entry) in (first..).zip(entries).take(BATCH_ENTRIES_MAX) {
                    let apply: ApplyCommand<'_> = &mut |at, command, is_awaited| {
                        apply(at, command, is_awaited)
                            .inspect_err(|error| failure = engine_failure(index, error))
                    };
                    let apply = &mut |at, command: &_| self.apply_command(at, command, &mut applying, apply);
                    let applied = self.apply_one(header, entry, outcomes, &mut |it| rows.touch(it), apply);
                    applied.inspect_err(|cause| _ = failure.get_or_insert(cause.clone().into()))?;
                    if applying.is_wanted_after(index) {
                        break;
                    }
                }
                Ok(rows.update(disk.slots.owner, store.guard.slot, header)?)
            })?;
            Ok(header.applied.map_or(0, |last| last.index))
        }));
        let failure = match committed {
            Ok(last) => {
                *disk.rows.lock() = Some(rows);
                applying.finish(last);
                return Ok((last + 1 - first) as usize);
            }
            Err(error) => failure.unwrap_or_else(|| error.into()),
        };
        outcomes.truncate(earlier);
        if matches!(failure, ReplicaFailure::Transient(_)) {
            let stored = empty.map_or_else(|| store.read_rows(), |empty| Ok((ReplicaRows::default(), empty)));
            let stored = stored.ok().filter(|(_, stored)| next_index(stored.applied.as_ref()) == first);
            let (rows, stored) = stored.ok_or_else(|| ReplicaFailure::Engine(failure.to_string()))?;
            // The feeds hold events of commands that were rolled back.
            self.restart_feeds_after(first + entries.len() as u64 - 1);
            self.is_sealed.store(stored.is_sealed, Ordering::Release);
            (*header, *disk.rows.lock()) = (stored, Some(rows));
            applying.cancel();
        }
        Err(failure)
    }
}

/// The failure of the storage engine, if that is why a command has failed.
fn engine_failure(index: u64, error: &Failed) -> Option<ReplicaFailure> {
    let StoreFailed(error) = error.downcast_ref()?;
    Some(match ReplicaFailure::of_engine(error) {
        ReplicaFailure::Engine(cause) => {
            ReplicaFailure::Engine(format!("cannot apply log entry {index}: {cause}"))
        }
        other => other,
    })
}

fn torn() -> io::Error {
    io::Error::other("the state has failed to apply an entry")
}
