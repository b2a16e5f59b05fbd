//! Decides which slots of the [storage engine](StorageEngine) are in use, and destroys the others. Methods block unless they say otherwise.
//!
//! The snapshot file of a replica says where its durable state is. It holds a whole snapshot, as for a state in memory, or a *marker* that
//! names a slot. A whole snapshot is loaded into a new slot, and the next checkpoint replaces it by a marker. Both are atomic replacements
//! of one file, so a crash leaves the old state or the new one. A replica without a file still has its whole log.
//!
//! A slot lives as long as a marker, a handle or a view holds its [`SlotGuard`]. So a start destroys the slots that no marker names.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate::rt::nonpoison::{Mutex, RwLock};
use quorate_host::{Host, HostDirectory};
use quorate_log::SnapshotReader;
use quorate_log::shared::SharedLog;

use super::{Slot, StorageEngine};
use crate::api::member::Uid;
use crate::fleet::model::entry::{FORMAT_MARKER, Key};
use crate::fleet::model::types::GroupId;
use crate::fleet::store::replica_state::{AnyState, Typed, rows};
use crate::state::application::disk_state_machine::{Disk, Failed};
use crate::state::application::erased::ApplicationState;
use crate::state::application::error::StateError;
use crate::state::application::migration::CheckProgress;
use crate::state::application::store::{StateStore, TypedStore, call, stopped};
use crate::storage::groups_folder::{GroupSnapshots, GroupStorage};

/// Opens the storage engine in a folder.
pub(crate) type OpenEngine = Box<dyn FnOnce(&Path) -> Result<Arc<dyn UntypedEngine>, Failed> + Send>;

/// A [`StorageEngine`] without its types.
pub(crate) trait UntypedEngine: Send + Sync {
    /// The state in a slot, and what callers read: `shown` if it is given, and otherwise this state.
    fn store(
        &self,
        guard: Arc<SlotGuard>,
        group: GroupId,
        shown: Option<AnyState>,
    ) -> (Box<dyn StateStore>, Typed);
    fn slots(&self) -> Result<Vec<Slot>, Failed>;
    fn bytes(&self, slot: Slot) -> Result<u64, Failed>;
    fn destroy(&self, slot: Slot) -> Result<(), Failed>;
    fn sync(&self) -> Result<(), Failed>;
    fn spare_bytes(&self) -> u64;
}

impl<E: StorageEngine> UntypedEngine for E {
    fn store(
        &self,
        guard: Arc<SlotGuard>,
        group: GroupId,
        shown: Option<AnyState>,
    ) -> (Box<dyn StateStore>, Typed) {
        let state = Disk::guarded(self.state(guard.slot, group), guard);
        let shown = shown.and_then(|shown| shown.downcast().ok());
        let shown = shown.unwrap_or_else(|| ApplicationState::new(state.clone()));
        (Box::new(TypedStore::new(state, shown.clone())), (shown.clone(), shown))
    }

    fn slots(&self) -> Result<Vec<Slot>, Failed> {
        StorageEngine::slots(self)
    }

    fn bytes(&self, slot: Slot) -> Result<u64, Failed> {
        StorageEngine::bytes(self, slot)
    }

    fn destroy(&self, slot: Slot) -> Result<(), Failed> {
        StorageEngine::destroy(self, slot)
    }

    fn sync(&self) -> Result<(), Failed> {
        StorageEngine::sync(self)
    }

    fn spare_bytes(&self) -> u64 {
        StorageEngine::spare_bytes(self)
    }
}

/// The open storage engine of a node.
///
/// # Invariants
///
/// | number | invariant |
/// |---|---|
/// | T1 | A marker keeps the slot that it is sure to name. |
/// | T2 | A marker keeps each slot once. |
/// | T3 | No slot that a marker keeps is destroyed. |
/// | T4 | A slot has one guard, so it becomes unused once. |
pub(crate) struct Slots {
    /// `None` once the node has stopped. Its handles may live on, and must not keep the files of the engine locked.
    engine: RwLock<Option<Arc<dyn UntypedEngine>>>,
    pub(crate) is_closed: AtomicBool,
    /// The data directory to which the slots belong.
    pub(crate) owner: Uid,
    host: Host,
    log: SharedLog<HostDirectory>,
    snapshots: GroupSnapshots,
    markers: Mutex<BTreeMap<Key, Marker>>,
    unused: Arc<Mutex<Vec<Slot>>>,
}

/// What is known of the snapshot file of a replica.
#[derive(Default)]
struct Marker {
    /// The slot that it is sure to name, if the storage engine has that slot.
    named: Option<Slot>,
    /// The slots that it may name. There are several if it cannot be read, or if its replacement has failed.
    kept: Vec<Arc<SlotGuard>>,
}

/// Keeps a slot from being destroyed.
pub(crate) struct SlotGuard {
    pub(crate) slot: Slot,
    /// Whether there is anything to destroy.
    pub(crate) is_written: AtomicBool,
    unused: Arc<Mutex<Vec<Slot>>>,
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        if *self.is_written.get_mut() {
            self.unused.lock().push(self.slot);
        }
    }
}

impl Slots {
    pub(crate) fn open(
        open: OpenEngine,
        folder: &Path,
        owner: Uid,
        storage: &GroupStorage,
    ) -> io::Result<Arc<Self>> {
        let slots = Self {
            engine: RwLock::new(Some(call(|| open(folder))?)),
            is_closed: AtomicBool::new(false),
            owner,
            host: Host::default(),
            log: storage.log.clone(),
            snapshots: storage.snapshots.clone(),
            markers: Mutex::default(),
            unused: Arc::default(),
        };

        // After a kill, the engine may show transactions that exist only in the page cache. Each replica takes the position of its slot
        // for that of a durable snapshot, and may purge its log up to there.
        slots.call(|engine| engine.sync())?;
        slots.read_markers()?;
        slots.reserve_space();
        Ok(Arc::new(slots))
    }

    fn read_markers(&self) -> io::Result<()> {
        let all = self.call(|engine| engine.slots())?;
        let mut unnamed = BTreeMap::from_iter(
            BTreeSet::from_iter(all).into_iter().map(|slot| (slot, self.guard(slot, true))),
        );

        let purged = self.log.groups().into_iter().filter(|stored| stored.purged.is_some());
        let mut markers = self.markers.lock();
        let mut unreadable = Vec::new();
        for key in BTreeSet::from_iter(purged.map(|stored| stored.key).chain(self.snapshots.keys()?)) {
            match self.snapshots.reader(key).ok().flatten().map(|mut file| named_slot(&mut file)) {
                Some(Ok(named)) => {
                    let guard = named.and_then(|slot| unnamed.remove(&slot));
                    markers.insert(key, guard.map(Marker::naming).unwrap_or_default());
                }
                _ => unreadable.push(key),
            }
        }

        // Any of the other slots may be the last copy of such a replica, and its file may be readable again later.
        for key in unreadable {
            markers.entry(key).or_default().kept.extend(unnamed.values().cloned());
        }
        unnamed.into_values().try_for_each(|guard| self.check_owner(guard))
    }

    /// No marker names the slots in the folder of another node, so they would all be destroyed.
    fn check_owner(&self, guard: Arc<SlotGuard>) -> io::Result<()> {
        let stored = self.call(|engine| engine.store(guard, 0, None).0.raft_metadata()).unwrap_or_default();
        let Some(found) = rows::owner_of(&stored).filter(|found| *found != self.owner) else { return Ok(()) };
        Err(io::Error::other(format!(
            "it belongs to the data directory {found}, not to {}; put it back there",
            self.owner
        )))
    }

    /// One step of the check of a changed program. It covers all slots, so any state can do it.
    pub(crate) fn check_rows(&self) -> io::Result<Option<CheckProgress>> {
        self.call(|engine| engine.store(self.guard(0, false), 0, None).0.check_rows())
    }

    /// Calls the engine, and turns a panic into an error.
    pub(crate) fn call<T>(&self, run: impl FnOnce(&dyn UntypedEngine) -> Result<T, Failed>) -> io::Result<T> {
        let engine = self.engine.read().clone().ok_or_else(stopped)?;
        call(|| run(&*engine))
    }

    /// An empty slot. Does not block.
    pub(crate) fn create(&self) -> Arc<SlotGuard> {
        self.guard(self.host.random_id() as u64 >> 1, false)
    }

    /// The slot that the marker of a replica names.
    pub(crate) fn named(&self, key: Key, slot: Slot) -> Result<Arc<SlotGuard>, StateError> {
        let markers = self.markers.lock();
        let guard = markers.get(&key).and_then(|marker| marker.kept.iter().find(|guard| guard.slot == slot));
        guard.cloned().ok_or_else(|| StateError::damaged("the storage engine has lost its state"))
    }

    fn is_marked(&self, key: Key, slot: Slot) -> bool {
        self.markers.lock().get(&key).is_some_and(|marker| marker.named == Some(slot))
    }

    /// Lets the snapshot file of a replica name a slot, which must be durable.
    pub(crate) fn mark(&self, key: Key, guard: Arc<SlotGuard>) -> io::Result<()> {
        if self.is_marked(key, guard.slot) {
            return Ok(());
        }
        if self.is_closed.load(Ordering::Relaxed) {
            return Err(stopped());
        }

        let mut file = self.snapshots.create(key, 0)?;
        file.write_all(&marker_of(guard.slot))?;
        // After an error, the file may be the old one or the new one.
        self.change_marker(key, |marker| marker.keep(&guard));
        file.finish()?;
        self.change_marker(key, |marker| *marker = Marker::naming(guard));
        Ok(())
    }

    fn change_marker(&self, key: Key, change: impl FnOnce(&mut Marker)) {
        let mut markers = self.markers.lock();
        let marker = markers.entry(key).or_default();
        change(marker);
        if cfg!(debug_assertions) {
            marker.check();
        }
    }

    /// Call this before a whole snapshot replaces the file. If its installation fails, the replica goes on in its old slot, and needs a
    /// new marker before it purges its log. Does not block.
    pub(crate) fn unmark(&self, key: Key) {
        self.markers.lock().entry(key).and_modify(|marker| marker.named = None);
    }

    /// Releases the slots of a replica whose snapshot file is removed. Does not block.
    pub(crate) fn release(&self, key: Key) {
        self.markers.lock().remove(&key);
    }

    /// Does not block.
    pub(crate) fn has_unused(&self) -> bool {
        !self.unused.lock().is_empty()
    }

    pub(crate) fn destroy_unused(&self) {
        let unused = std::mem::take(&mut *self.unused.lock());
        if cfg!(debug_assertions) && !unused.is_empty() {
            self.check(&unused);
        }

        let mut remaining = Vec::new();
        let mut failure = None;
        for slot in unused {
            if let Err(error) = self.call(|engine| engine.destroy(slot)) {
                remaining.push(slot);
                failure = Some(error);
            }
        }

        if let Some(error) = failure
            && !self.is_closed.load(Ordering::Relaxed)
        {
            tracing::warn!(%error, slots = remaining.len(), "cannot destroy unused states; trying again later");
        }
        self.unused.lock().append(&mut remaining);
    }

    /// Checks the invariants before the `unused` slots are destroyed.
    fn check(&self, unused: &[Slot]) {
        let distinct = BTreeSet::from_iter(unused);
        assert_eq!(distinct.len(), unused.len(), "T4: a slot becomes unused once");

        let markers = self.markers.lock();
        let mut kept = markers.values().flat_map(|marker| &marker.kept);
        assert!(kept.all(|guard| !distinct.contains(&guard.slot)), "T3: no kept slot is destroyed");
    }

    /// Lets the shared log leave the space free that the engine needs. Does not block.
    pub(crate) fn reserve_space(&self) {
        self.log.leave_free(self.spare_bytes());
    }

    /// Whether a snapshot of this size can be loaded. Many engines do not recover from a full disk without a restart.
    pub(crate) fn has_space_to_load(&self, bytes: u64) -> bool {
        let needed = bytes.saturating_add(self.spare_bytes().min(bytes));
        self.log.has_space_for_stream(needed, 0, needed)
    }

    /// Ends the copies of states that are in progress. Does not block.
    pub(crate) fn interrupt(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    pub(crate) fn close(&self) {
        self.interrupt();
        let engine = self.engine.write().take();
        drop(engine);
    }

    fn spare_bytes(&self) -> u64 {
        self.call(|engine| Ok(engine.spare_bytes())).unwrap_or(0)
    }

    fn guard(&self, slot: Slot, is_written: bool) -> Arc<SlotGuard> {
        Arc::new(SlotGuard { slot, is_written: is_written.into(), unused: self.unused.clone() })
    }
}

impl Marker {
    fn naming(guard: Arc<SlotGuard>) -> Self {
        Self { named: Some(guard.slot), kept: vec![guard] }
    }

    fn check(&self) {
        let kept = BTreeSet::from_iter(self.kept.iter().map(|guard| guard.slot));
        assert!(self.named.is_none_or(|named| kept.contains(&named)), "T1: a marker keeps its slot");
        assert_eq!(kept.len(), self.kept.len(), "T2: a marker keeps each slot once");
    }

    fn keep(&mut self, guard: &Arc<SlotGuard>) {
        self.kept.retain(|other| other.slot != guard.slot);
        self.kept.push(guard.clone());
    }
}

pub(crate) fn marker_of(slot: Slot) -> Vec<u8> {
    [&[FORMAT_MARKER][..], &slot.to_le_bytes()].concat()
}

/// The slot that a snapshot file names, if it is a marker. Any other file stays unread.
pub(crate) fn named_slot(file: &mut SnapshotReader<HostDirectory>) -> Result<Option<Slot>, StateError> {
    let mut marker = [0; 1 + size_of::<Slot>()];
    // The header of a whole snapshot alone is longer.
    if file.data_len() != marker.len() as u64 {
        return Ok(None);
    }
    file.read_exact(&mut marker).map_err(|error| file.classify(&error))?;
    match marker {
        [FORMAT_MARKER, slot @ ..] => Ok(Some(Slot::from_le_bytes(slot))),
        _ => Err(StateError::wrong_program(
            "its snapshot has an unknown format; run the version that wrote it",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic = "T1"]
    fn a_marker_without_its_guard_breaks_an_invariant() {
        Marker { named: Some(1), kept: Vec::new() }.check();
    }
}
