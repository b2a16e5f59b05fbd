//! Many slots of sorted rows in one store of the [engine](crate::engine).
//!
//! A transaction collects its changes in a [`SlotView`]. A commit adds them to the recent changes in memory (`buffer.rs`), and each write
//! stores the recent changes of all slots together with the list of slots (`directory.rs`).

mod buffer;
mod directory;
mod range;
#[cfg(test)]
mod tests;
mod view;

use std::io;
use std::path::Path;
use std::sync::Arc;

use quorate_host::fs;
use quorate_host::memory::MemoryShare;
use quorate_node::fleet::Slot;

use self::buffer::{SlotBuffers, SlotFiles};
use self::directory::Directory;
pub(crate) use self::range::SlotRows;
pub(crate) use self::view::SlotView;
use crate::engine::scheduler::Scheduler;
use crate::engine::{self, Layout};
pub(crate) use crate::engine::{Row, Slice};

const MIB: usize = 1024 * 1024;

/// The part of the memory that the cache may take, and that the changes which wait for the disk may.
const SHARE: MemoryShare = MemoryShare::one_in(16);

/// Maximum memory for blocks of the files, in bytes. The system caches further ones.
const CACHE_BYTES: usize = 64 * MIB;

/// Size of the changes in memory at which commits wait for the disk, in bytes. Simulated disks are small, so their files must be.
const WAITING_BYTES_MAX: usize = 64 * MIB;
const SIMULATED_WAITING_BYTES_MAX: usize = MIB;

/// Size of the changes in memory at which commits fail on a full disk, in bytes.
///
/// The node keeps [space](Database::spare_bytes) for these changes, so another program must have taken it. The log then accepts only
/// few commands, but each of them may change many rows.
const FULL_BYTES_MAX: usize = 4 * WAITING_BYTES_MAX;

/// Names that only the folders of other engines have: fjall's, and that of the key-value server.
const FOREIGN_FILES: [&str; 2] = ["version", "blobs"];

/// The sets of rows in a slot. The numbers are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Section {
    Data = 0,
    RaftMetadata = 1,
    /// The entries of indexes.
    Indexes = 2,
    Events = 3,
    /// What is in force for the indexes and the events.
    Schema = 4,
}

/// The open files. They close with the last clone or view.
#[derive(Clone)]
pub(crate) struct Database(Arc<Scheduler<SlotFiles>>);

impl Database {
    /// Opens the files in a real or simulated folder, or creates them. Only the creation needs free space.
    ///
    /// # Errors
    ///
    /// `InvalidData` if they are damaged, `Unsupported` for another format, and errors of the disk.
    pub(crate) fn open(folder: &Path) -> io::Result<Self> {
        if FOREIGN_FILES.iter().any(|name| fs::exists(folder.join(name))) {
            let cause = format!(
                "{} has the files of another storage engine; take a backup with the program that wrote them, and restore it",
                folder.display()
            );
            return Err(io::Error::new(io::ErrorKind::Unsupported, cause));
        }
        let store = engine::open(folder, Layout::Slots, SHARE.bytes(CACHE_BYTES))?;
        let layers = store.layers();
        let directory = Directory::read(&*layers, folder)?;
        let buffers = SlotBuffers::new(&directory, layers);
        let bytes_max = if store.folder().is_some() {
            SHARE.bytes(WAITING_BYTES_MAX)
        } else {
            SIMULATED_WAITING_BYTES_MAX
        };
        let scheduler = Scheduler::new(SlotFiles::new(store, directory), buffers, bytes_max)?;
        Ok(Self(Arc::new(scheduler)))
    }

    /// The slots that were changed, and not destroyed since.
    pub(crate) fn slots(&self) -> io::Result<Vec<Slot>> {
        Ok(self.0.lock().slots.keys().copied().collect())
    }

    pub(crate) fn contains(&self, slot: Slot) -> bool {
        self.0.lock().slots.contains_key(&slot)
    }

    /// Size of the names and values in [`Section::Data`] and [`Section::Indexes`], in bytes.
    pub(crate) fn bytes(&self, slot: Slot) -> io::Result<u64> {
        Ok(self.0.lock().slots.get(&slot).map_or(0, |buffer| buffer.record.sizes.data))
    }

    /// Deletes a slot without reading it. Its space returns in the background.
    pub(crate) fn destroy(&self, slot: Slot) -> io::Result<()> {
        let mut state = self.0.lock();
        let Some(buffer) = state.slots.remove(&slot) else { return Ok(()) };
        state.waiting_bytes = state.waiting_bytes.saturating_sub(buffer.waiting.bytes);
        state.added = state.added.saturating_add(1);
        drop(state);
        // It keeps files, and dropping its changes takes too long for the lock.
        drop(buffer);
        self.0.begin_write(self.0.lock());
        Ok(())
    }

    /// Makes all commits durable.
    ///
    /// # Errors
    ///
    /// After `StorageFull`, nothing is lost, and a later call can succeed. All other errors are final.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }

    /// Free space that merges and the changes in memory need, in bytes.
    pub(crate) fn spare_bytes(&self) -> u64 {
        let state = self.0.lock();
        let next_write = state.bytes() + state.slots.len() * directory::RECORD_BYTES;
        drop(state);
        // The new file takes space, and its merge needs as much again.
        self.0.backend.store.needs().saturating_add(2 * next_write as u64)
    }

    /// The first damage that a read or a merge has found in a slot.
    pub(crate) fn damage(&self, slot: Slot) -> Option<String> {
        self.0.lock().slots.get(&slot)?.record.health.damage()
    }

    /// The rows of a slot after its last commit. Does not use the disk.
    pub(crate) fn view(&self, slot: Slot) -> SlotView {
        let buffer = self.0.lock().snapshot(slot);
        SlotView::new(self.clone(), slot, buffer)
    }

    /// Commits the changes of a view, atomically. Waits while the disk is behind.
    ///
    /// # Errors
    ///
    /// The first error of the files, and `StorageFull` at [`FULL_BYTES_MAX`]. It is an error if the slot has changed since the view was taken.
    pub(crate) fn commit(&self, view: SlotView) -> io::Result<()> {
        let commit = view.into_commit();
        let bytes = commit.changes.bytes;
        if commit.changes.rows.is_empty() {
            return Ok(());
        }
        self.0.admit_tombstones(commit.changes.tombstone_bytes())?;

        let mut state = self.0.admit(bytes)?;
        if state.is_full && state.bytes() >= MemoryShare::one_in(4).bytes(FULL_BYTES_MAX) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let effect = state.commit(commit)?;
        state.waiting_bytes = state.waiting_bytes.saturating_sub(effect.replaced_bytes);
        state.freed_bytes = state.freed_bytes.saturating_add(effect.freed_bytes);
        self.0.count(state, bytes);
        Ok(())
    }

    /// As [`commit`](Self::commit), for a part of a snapshot.
    ///
    /// # Errors
    ///
    /// Also `StorageFull` if the changes would stay in memory, or take the spare space.
    pub(crate) fn load(&self, view: SlotView) -> io::Result<()> {
        let bytes = view.changed_bytes() as u64;
        if bytes > 0 && !self.has_space_for(bytes)? {
            // A snapshot arrives faster than files are merged, and that backlog needs spare space. Without this wait, each attempt
            // could fail at the same point, although the whole snapshot fits.
            self.0.catch_up()?;
            if !self.has_space_for(bytes)? {
                return Err(io::ErrorKind::StorageFull.into());
            }
        }
        self.commit(view)
    }

    fn has_space_for(&self, bytes: u64) -> io::Result<bool> {
        let is_full = self.0.lock().is_full;
        Ok(!is_full && self.0.backend.store.free()? >= self.spare_bytes().saturating_add(bytes))
    }
}
