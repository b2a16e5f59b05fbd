//! The recent changes of all slots, and how they reach the files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::{io, iter, mem};

use imbl::OrdMap;
use quorate_node::fleet::Slot;
use quorate_rt::nonpoison::Mutex;
use rustix::io::Errno;

use super::directory::{self, Directory, Sizes, SlotRecord};
use crate::engine::gaps::Gaps;
use crate::engine::scheduler::Backend;
use crate::engine::{
    FREED_MIN, Layers, Loss, Slice, Store, is_damage, is_device_error, is_lack_of_space, stored_key_bytes,
};

/// What a change takes in memory beyond its size in a file, in bytes.
const CHANGE_BYTES: usize = 112;

/// Number of gaps that the slots share equally.
const GAPS_MAX: usize = 128 * 1024;

/// The [backlog](Store::backlog) from which a read error counts as permanent: merges have failed during 75 successful writes.
const BACKLOG_LONG: usize = 100;

/// The backlog at which changes stay in memory. The store must still accept the writes that give up damaged rows.
const BACKLOG_MAX: usize = 150;

/// A section and a name in it.
pub(super) type Key = Arc<[u8]>;

/// The gaps in one version of a slot. All views with the same rows share them, so one reader spares the next one its walk.
pub(super) type SharedGaps = Arc<Mutex<Gaps<[u8]>>>;

/// The newest change of some keys. A clone is cheap.
#[derive(Clone, Default)]
pub(super) struct Changes {
    pub(super) rows: OrdMap<Key, Option<Slice>>,
    /// Their size in a file, and [`CHANGE_BYTES`] for each. That is at least their size in memory.
    pub(super) bytes: usize,
}

/// The part of the database that is in memory.
///
/// # Invariants
///
/// They hold whenever the scheduler's lock is free. Debug builds check U1 to U3 for the slot of each commit, and all of them before and
/// after each write.
///
/// | | rule |
/// |---|---|
/// | U1 | The number of a slot is below `next_number`. So a new slot never finds the rows of a destroyed one. |
/// | U2 | The version of a slot is at most `commits`, and not 0 if the slot has changes. So a commit notices an outdated view. |
/// | U3 | The data of a slot is at most as large as all its stored rows. |
/// | U4 | Each buffer has the record of its own slot, and no two slots have the same number. |
/// | U5 | [`Changes::bytes`] is the sum over the changes. |
/// | U6 | No slot has changes in `writing` between two writes. The next write would replace them, or they would hide newer files. |
pub(super) struct SlotBuffers {
    pub(super) slots: BTreeMap<Slot, SlotBuffer>,
    next_number: u64,
    /// Number of commits since the files were opened.
    commits: u64,
    /// The files after the last write or merge.
    layers: Arc<dyn Layers>,
}

/// One slot after a commit. A clone is cheap.
#[derive(Clone)]
pub(super) struct SlotBuffer {
    pub(super) record: SlotRecord,
    /// The number of that commit.
    pub(super) version: u64,
    pub(super) waiting: Changes,
    /// Earlier changes, which are being written.
    pub(super) writing: Changes,
    pub(super) gaps: SharedGaps,
    /// Its part of the files, from its first view on.
    layers: Option<Arc<dyn Layers>>,
}

/// What a view reads of a slot that exists.
pub(super) struct SlotSnapshot {
    pub(super) buffer: SlotBuffer,
    pub(super) layers: Arc<dyn Layers>,
    pub(super) gaps_max: usize,
}

/// The result of a transaction.
pub(super) struct Commit {
    pub(super) slot: Slot,
    /// The version of the slot that it has read, if the slot existed.
    pub(super) version: Option<u64>,
    pub(super) changes: Changes,
    pub(super) sizes: Sizes,
    pub(super) gaps: SharedGaps,
}

/// What a commit has made obsolete.
pub(super) struct Effect {
    /// Size of waiting changes.
    pub(super) replaced_bytes: usize,
    /// Size of rows in the files.
    pub(super) freed_bytes: u64,
}

/// One transaction of the store.
pub(super) struct Flush {
    directory: Directory,
    /// By the numbers of their slots.
    changes: BTreeMap<u64, Changes>,
}

/// The files of the database.
pub(super) struct SlotFiles {
    pub(super) store: Box<dyn Store>,
    /// The directory in the files. Locked during writes.
    pub(super) durable: Mutex<Directory>,
    /// Slots that have left the directory, but may still have views.
    destroyed: Mutex<Vec<SlotRecord>>,
    /// Whether the files are to be searched for damage.
    pub(super) is_suspect: AtomicBool,
}

impl Changes {
    pub(super) fn insert(&mut self, key: Key, value: Option<Slice>) {
        let fixed = stored_key_bytes(&key) + CHANGE_BYTES;
        self.bytes += fixed + value_bytes(&value);
        if let Some(replaced) = self.rows.insert(key, value) {
            self.bytes -= fixed + value_bytes(&replaced);
        }
    }

    fn append(&mut self, later: Self) {
        if self.rows.is_empty() {
            *self = later;
        } else {
            later.rows.into_iter().for_each(|(key, value)| self.insert(key, value));
        }
    }

    /// Their size in a file.
    fn stored_bytes(&self) -> usize {
        self.bytes - self.rows.len() * CHANGE_BYTES
    }

    /// The size of their deletions in a file.
    pub(super) fn tombstone_bytes(&self) -> u64 {
        let deleted = self.rows.iter().filter(|(_, value)| value.is_none());
        deleted.map(|(key, _)| stored_key_bytes(key) as u64).sum()
    }
}

fn value_bytes(value: &Option<Slice>) -> usize {
    value.as_ref().map_or(0, |value| value.len())
}

impl SlotBuffer {
    fn new(record: SlotRecord) -> Self {
        Self {
            record,
            version: 0,
            waiting: Changes::default(),
            writing: Changes::default(),
            gaps: SharedGaps::default(),
            layers: None,
        }
    }

    fn check(&self, next_number: u64, commits: u64) {
        let has_changes = !self.waiting.rows.is_empty() || !self.writing.rows.is_empty();
        debug_assert!(self.record.number < next_number, "U1: no number is used again");
        debug_assert!(self.version <= commits, "U2: a version is that of a commit");
        debug_assert!(self.version > 0 || !has_changes, "U2: each commit changes the version");
        debug_assert!(
            self.record.sizes.data <= self.record.sizes.stored,
            "U3: the data is a part of the rows"
        );
    }
}

impl SlotBuffers {
    pub(super) fn new(directory: &Directory, layers: Arc<dyn Layers>) -> Self {
        let slots = directory.records.values().map(|record| (record.slot, SlotBuffer::new(record.clone())));
        Self { slots: slots.collect(), next_number: directory.next_number, commits: 0, layers }
    }

    pub(super) fn snapshot(&mut self, slot: Slot) -> Option<SlotSnapshot> {
        let gaps_max = GAPS_MAX.checked_div(self.slots.len())?;
        let buffer = self.slots.get_mut(&slot)?;
        let layers = buffer.layers.get_or_insert_with(|| self.layers.part(&buffer.record.names())).clone();
        Some(SlotSnapshot { buffer: buffer.clone(), layers, gaps_max })
    }

    pub(super) fn commit(
        &mut self,
        Commit { slot, version, changes, sizes, gaps }: Commit,
    ) -> io::Result<Effect> {
        if self.slots.get(&slot).map(|buffer| buffer.version) != version {
            return Err(io::Error::other("the state was changed by two transactions at once"));
        }
        let buffer = self.slots.entry(slot).or_insert_with(|| {
            let number = self.next_number;
            self.next_number = number.saturating_add(1);
            SlotBuffer::new(SlotRecord { slot, number, sizes, health: Arc::default() })
        });
        let freed_bytes = buffer.record.sizes.stored.saturating_sub(sizes.stored);
        let bytes_of_both = buffer.waiting.bytes + changes.bytes;

        self.commits += 1;
        buffer.version = self.commits;
        buffer.waiting.append(changes);
        buffer.record.sizes = sizes;
        buffer.gaps = gaps;
        buffer.check(self.next_number, self.commits);
        Ok(Effect { replaced_bytes: bytes_of_both - buffer.waiting.bytes, freed_bytes })
    }
}

impl SlotFiles {
    pub(super) fn new(store: Box<dyn Store>, directory: Directory) -> Self {
        store.set_size(directory.stored_bytes());
        // The last process may have ended before it returned the space of its deletions.
        let freed = if directory.next_number > 0 { FREED_MIN } else { 0 };
        store.reclaim(directory.garbage(), freed, directory.stored_bytes());
        Self {
            store,
            durable: Mutex::new(directory),
            destroyed: Mutex::default(),
            is_suspect: AtomicBool::new(false),
        }
    }

    fn flush(&self, durable: &mut Directory, Flush { directory, changes }: &Flush) -> io::Result<()> {
        let encoded = directory.encode()?;
        let bytes = encoded.len() + changes.values().map(Changes::stored_bytes).sum::<usize>();
        let rows = changes.iter().flat_map(|(number, changes)| {
            changes
                .rows
                .iter()
                .map(|(key, value)| (directory::name(*number, key), value.as_deref().map(Vec::from)))
        });
        let mut rows = iter::once((directory::NAME.to_vec(), Some(encoded))).chain(rows);
        let size = directory.stored_bytes();
        let freed = durable.freed_in(directory);
        self.store
            .add(&mut rows, bytes as u64, size.saturating_add(freed))
            .map_err(retry_without_descriptors)?;

        // Not earlier: a crash would bring back a destroyed slot that lacks some of its rows.
        self.store.reclaim(directory.garbage(), freed, size);
        let earlier = mem::replace(durable, directory.clone()).records.into_values();
        let mut destroyed = self.destroyed.lock();
        destroyed.extend(earlier.filter(|record| !directory.records.contains_key(&record.number)));
        destroyed.retain(|record| Arc::strong_count(&record.health) > 1);
        Ok(())
    }

    /// Stores only that slots are destroyed. The other changes may not fit before the space of these slots has returned.
    fn flush_destructions(&self, durable: &mut Directory, newest: &Directory) -> io::Result<()> {
        let mut directory = durable.clone();
        directory.records.retain(|number, _| newest.records.contains_key(number));
        if directory.records.len() == durable.records.len() {
            return Ok(());
        }
        self.flush(durable, &Flush { directory, changes: BTreeMap::new() })
    }

    /// Marks the slots that may have had these names as damaged, durably. That also replaces a damaged directory.
    ///
    /// After an error that may pass, a slot may be the last copy of its rows. So it is only reported, and the file stays until the node
    /// has replaced the slot, or until the failing merges are about to stop the writes of all slots.
    fn give_up(&self, loss: &Loss) -> io::Result<bool> {
        let mut durable = self.durable.lock();
        let is_affected = |record: &&SlotRecord| loss.spans.iter().any(|names| record.overlaps(names));
        let affected: Vec<_> = durable.records.values().filter(is_affected).collect();
        if loss.may_pass && !affected.is_empty() && self.store.backlog() < BACKLOG_LONG {
            for record in affected {
                record.health.set_damage(directory::UNREADABLE.to_owned());
            }
            return Ok(false);
        }

        for record in self.destroyed.lock().iter().chain(affected) {
            loss.spans.iter().for_each(|names| record.give_up(names));
        }
        let directory = durable.clone();
        self.flush(&mut durable, &Flush { directory, changes: BTreeMap::new() })?;
        Ok(true)
    }

    fn mend(&self) -> io::Result<bool> {
        self.store.mend(&|loss| self.give_up(loss))
    }
}

/// A lack of file descriptors passes, as a lack of space does, and leaves the files as they were.
fn retry_without_descriptors(error: io::Error) -> io::Error {
    match Errno::from_io_error(&error) {
        Some(Errno::MFILE | Errno::NFILE) => io::Error::new(io::ErrorKind::StorageFull, error),
        _ => error,
    }
}

impl Backend for SlotFiles {
    type Memory = SlotBuffers;
    type Changes = Flush;

    fn store(&self) -> &dyn Store {
        &*self.store
    }

    fn take(memory: &mut SlotBuffers) -> Flush {
        let mut directory = Directory { next_number: memory.next_number, records: BTreeMap::new() };
        let mut changes = BTreeMap::new();
        for buffer in memory.slots.values_mut() {
            directory.records.insert(buffer.record.number, buffer.record.clone());
            if !buffer.waiting.rows.is_empty() {
                buffer.writing = mem::take(&mut buffer.waiting);
                changes.insert(buffer.record.number, buffer.writing.clone());
            }
        }
        Flush { directory, changes }
    }

    fn write(&self, flush: &Flush) -> io::Result<()> {
        if self.store.backlog() >= BACKLOG_MAX {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut durable = self.durable.lock();
        let flushed = self.flush(&mut durable, flush);
        if flushed.as_ref().is_err_and(is_lack_of_space) {
            self.flush_destructions(&mut durable, &flush.directory)?;
        }
        flushed
    }

    fn forget(memory: &mut SlotBuffers) {
        memory.slots.values_mut().for_each(|buffer| buffer.writing = Changes::default());
    }

    fn put_back(memory: &mut SlotBuffers) {
        for buffer in memory.slots.values_mut() {
            let later = mem::replace(&mut buffer.waiting, mem::take(&mut buffer.writing));
            buffer.waiting.append(later);
        }
    }

    fn waiting_bytes(memory: &SlotBuffers) -> Option<usize> {
        Some(memory.slots.values().map(|buffer| buffer.waiting.bytes).sum())
    }

    fn check(memory: &SlotBuffers) {
        let mut numbers = BTreeSet::new();
        for (slot, buffer) in &memory.slots {
            buffer.check(memory.next_number, memory.commits);
            assert_eq!(buffer.record.slot, *slot, "U4: a buffer has the record of its slot");
            assert!(numbers.insert(buffer.record.number), "U4: each slot has a number of its own");

            let changes = buffer.waiting.rows.iter();
            let sizes = changes.map(|(key, value)| stored_key_bytes(key) + CHANGE_BYTES + value_bytes(value));
            assert_eq!(buffer.waiting.bytes, sizes.sum::<usize>(), "U5: each change is counted once");
            assert!(buffer.writing.rows.is_empty(), "U6: a write forgets its changes, or puts them back");
        }
    }

    fn move_readers(&self, memory: &mut SlotBuffers) {
        memory.layers = self.store.layers();
        memory.slots.values_mut().for_each(|buffer| buffer.layers = None);
    }

    fn merge(&self, move_readers: &dyn Fn()) -> io::Result<bool> {
        // If this fails, the merge that meets the damage tries again.
        if self.is_suspect.swap(false, Relaxed) {
            self.mend()?;
        }
        match self.store.merge(move_readers) {
            Err(error) if (is_damage(&error) || is_device_error(&error)) && self.mend()? => Ok(true),
            merged => merged.map_err(retry_without_descriptors),
        }
    }

    /// A failed merge changes no row. The store uses the kind `Other` if it does not know which files the next start will find.
    fn survives(error: &io::Error) -> bool {
        error.kind() != io::ErrorKind::Other
    }

    fn note(&self, error: &io::Error) {
        tracing::warn!(%error, "cannot write or merge the files of the tables; check the disk");
    }
}
