//! Recent changes. They are in memory at once, and a thread writes them to the files.
//!
//! It waits for the changes of many batches, stores the last one of each key, and forgets them here. So commands do not wait for the
//! disk, unless [too much](WAITING_BYTES_MAX) waits. What a crash takes from the memory is still in the log.
//! While the disk is full, changes stay in memory, and the thread tries again.
//!
//! Another thread merges the files, and one keeps a [copy](Revisions) of the [known keys](Known) for the next start. Without a copy, it
//! first reads the keys from the files.
//!
//! A simulated machine has no threads. There, the caller that would wake one does its work.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, MutexGuard, OnceLock, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{io, mem};

use bytes::Bytes;
use quorate::rt::nonpoison::Mutex;
use quorate_host::Host;
use quorate_node::RaftMetadataChanges;

use crate::budget::Buffer;
use crate::disk::files::is_lack_of_space;
use crate::disk::gaps::{Gaps, KeySpan};
use crate::disk::key_cache::KeyCache;
use crate::disk::merges::fits;
use crate::disk::revisions::{RevisionRecord, RevisionsFile};
use crate::disk::tables::{RowChanges, StateSummary, StoredPairs, Tables, pair_bytes};
use crate::disk::view::{self, DiskView};
use crate::watch::Change;

/// Maximum size of the changes that wait for the files, in bytes. Further ones, and so commands, wait until there is space.
///
/// This does not hold while the disk is full, or a node could neither start nor stop. The node limits the commands then.
const WAITING_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The writer waits until changes take one part in this many of that size. After a crash, the node applies again what was not written.
const WRITTEN_PARTS: usize = 4;

/// Size of the pairs that are read after a start to know their keys, in bytes.
const READ_BYTES_MAX: u64 = 2 * 1024 * 1024 * 1024;

/// Size and number of the pairs that are read at a time. The end of the node waits for them, and commands while they are noted.
const PART_BYTES: u64 = 1024 * 1024;
const PART_ROWS: usize = 256;

/// What a change takes in memory beside its key and value, in bytes.
const CHANGE_BYTES: usize = 256;

/// Pause after a write that found no space.
const WRITE_PAUSE: Duration = Duration::from_millis(200);

/// Interval at which merges are considered without new files: the free space changes, and readers leave old files.
const MERGE_INTERVAL: Duration = Duration::from_secs(1);

/// Pause after a merge that found no space: a multiple of the time that it took, up to a maximum.
const MERGE_PAUSE_TIMES: u32 = 10;
const MERGE_PAUSE_MAX: Duration = Duration::from_secs(30);

/// Interval at which the copy of the known keys is checked, and the pause after it could not be written.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
const SAVE_PAUSE: Duration = Duration::from_secs(60);

/// The changes that wait for the files, and the files.
pub(super) struct WriteBuffer {
    shared: Arc<WriteBufferInner>,
    /// The threads that write and merge.
    threads: Vec<JoinHandle<()>>,
}

struct WriteBufferInner {
    state: Mutex<WriteBufferState>,
    /// Signalled when there is something to write, and when it is written.
    changed: Condvar,
    /// Locked before `state`.
    revisions: Mutex<RevisionsFile>,
    tables: Tables,
    has_threads: bool,
    /// The first damage that was found in the files.
    damage: OnceLock<String>,
}

struct WriteBufferState {
    /// The files after the last write.
    stored: Arc<StoredPairs>,
    /// What is being written.
    writing: Arc<RowChanges>,
    /// What came later.
    waiting: RowChanges,
    /// What there is now of many keys.
    known: KeyCache,
    /// Where there are no keys now.
    gaps: Gaps,
    /// Whether the keys of the files are to be read for this.
    is_unread: bool,
    /// Sizes of both, in bytes.
    writing_bytes: usize,
    waiting_bytes: usize,
    /// Number of batches that were added, that are in the files, and that were there when files were last merged.
    added: u64,
    written: u64,
    merged: u64,
    /// Number of batches that somebody waits for.
    wanted: u64,
    /// Number of writes that found no space, and whether the last one did.
    refused: u64,
    is_full: bool,
    /// Why the files could not be written. Nothing more is written after that.
    failure: Option<(io::ErrorKind, String)>,
    is_closed: bool,
}

/// What a batch of commands did.
#[derive(Debug, Default)]
pub(super) struct AppliedBatch {
    /// In the order of the commands.
    pub(super) changes: Vec<Change>,
    pub(super) raft_metadata: RaftMetadataChanges,
    pub(super) lease_changes: usize,
    pub(super) has_new_tokens: bool,
    /// The state after them.
    pub(super) summary: StateSummary,
}

/// What commands need to know of a key that exists.
#[derive(Debug, Clone, Copy)]
pub(super) struct ExistingKey {
    pub(super) revision: u64,
    /// The size of its pair in bytes.
    pub(super) size: u64,
}

impl WriteBuffer {
    /// Begins to write changes to these files.
    pub(super) fn new(tables: Tables, summary: StateSummary) -> io::Result<Self> {
        let (revisions, known) = RevisionsFile::open(tables.store.folder(), &summary);
        let can_learn_all =
            |known: &KeyCache| known.has_capacity_for(summary.keys) && summary.bytes < READ_BYTES_MAX;
        let is_unread = known.as_ref().is_none_or(|known| !known.is_complete() && can_learn_all(known));
        let state = WriteBufferState {
            stored: tables.pairs(),
            writing: Arc::default(),
            waiting: RowChanges { summary, ..RowChanges::default() },
            known: known.unwrap_or_default(),
            gaps: Gaps::default(),
            is_unread,
            writing_bytes: 0,
            waiting_bytes: 0,
            added: 0,
            written: 0,
            merged: 0,
            wanted: 0,
            refused: 0,
            is_full: false,
            failure: None,
            is_closed: false,
        };
        let shared = Arc::new(WriteBufferInner {
            state: Mutex::new(state),
            changed: Condvar::new(),
            revisions: Mutex::new(revisions),
            tables,
            has_threads: Host::default().has_threads(),
            damage: OnceLock::new(),
        });
        let mut recent = Self { shared, threads: Vec::new() };
        if !recent.shared.has_threads {
            recent.shared.wake();
            return Ok(recent);
        }
        recent.spawn("state-writer", WriteBufferInner::write_next)?;
        recent.spawn("state-merger", WriteBufferInner::merge_next)?;
        recent.spawn("state-reader", WriteBufferInner::read_next)?;
        Ok(recent)
    }

    /// Calls `next` on a thread until it returns `false`.
    fn spawn(&mut self, name: &str, next: fn(&WriteBufferInner) -> bool) -> io::Result<()> {
        let shared = self.shared.clone();
        let thread = thread::Builder::new().name(name.to_owned()).spawn(move || while next(&shared) {})?;
        self.threads.push(thread);
        Ok(())
    }

    pub(super) fn summary(&self) -> StateSummary {
        self.shared.lock().waiting.summary.clone()
    }

    pub(super) fn view(&self) -> DiskView {
        let WriteBufferState { stored, writing, waiting, gaps, added, .. } = &*self.shared.lock();
        DiskView {
            stored: stored.clone(),
            writing: writing.clone(),
            waiting: waiting.pairs.clone(),
            gaps: gaps.clone(),
            summary: waiting.summary.clone(),
            added: *added,
        }
    }

    /// Records spans in which a view has no keys, unless there may be some by now.
    pub(super) fn note_gaps(&self, view: &DiskView, spans: Vec<KeySpan>) {
        for span in spans {
            let mut state = self.shared.lock();
            // All that the view lacks must still be in memory.
            if state.written <= view.added
                && !view::changes(&state.waiting.pairs, &state.writing, &span).any(|pair| view::exists(&pair))
            {
                state.gaps.add(span);
            }
        }
    }

    /// Passes the revision and the value of a key to `look`, if the key exists.
    pub(super) fn look<T>(&self, key: &str, look: impl FnOnce(Option<(u64, &[u8])>) -> T) -> io::Result<T> {
        let state = self.shared.lock();
        let change = state.change(key).cloned();
        let stored = state.stored.clone();
        drop(state);
        match change {
            Some(change) => Ok(look(change.current())),
            None => stored.look(key, look),
        }
    }

    /// Looks for a key in the files, so that [`find`](Self::find) need not do that.
    pub(super) fn read_ahead(&self, key: &str) {
        let state = self.shared.lock();
        if state.known.get(key).is_some() || state.change(key).is_some() {
            return;
        }
        let stored = state.stored.clone();
        drop(state);
        // After an error, the command looks again, and fails.
        let Ok(found) = stored.look(key, |current| ExistingKey::of(key, current)) else { return };
        let mut state = self.shared.lock();
        // A later change of this key is not in these files.
        if Arc::ptr_eq(&state.stored, &stored) && state.change(key).is_none() {
            state.known.set(key, found);
        }
    }

    /// What there is of a key, if it exists.
    pub(super) fn find(&self, key: &str) -> io::Result<Option<ExistingKey>> {
        let state = self.shared.lock();
        if let Some(found) = state.known.get(key) {
            return Ok(found);
        }
        if let Some(change) = state.change(key) {
            return Ok(ExistingKey::of(key, change.current()));
        }
        let stored = state.stored.clone();
        drop(state);
        stored.look(key, |current| ExistingKey::of(key, current))
    }

    /// Adds what a batch did.
    ///
    /// # Errors
    ///
    /// The first error of the files.
    pub(super) fn add(&self, applied: AppliedBatch) -> io::Result<()> {
        let bytes = applied.size();
        let has_space = |state: &WriteBufferState| {
            let waiting = state.writing_bytes.saturating_add(state.waiting_bytes);
            // The writer frees no space before its part is there.
            let is_little = waiting < waiting_bytes_max() / WRITTEN_PARTS;
            state.is_full || is_little || waiting.saturating_add(bytes) <= waiting_bytes_max()
        };
        let mut state = self.shared.wait_until(has_space)?;
        let AppliedBatch { changes, raft_metadata, has_new_tokens, summary, .. } = applied;
        for change in changes {
            state.known.set(&change.key, ExistingKey::of(&change.key, change.current()));
            if change.value.is_some() {
                state.gaps.fill(&change.key);
            }
            state.waiting.pairs.insert(change.key.clone(), change);
        }
        state.waiting.raft_metadata.extend(raft_metadata);
        state.waiting.has_new_tokens |= has_new_tokens;
        state.waiting.summary = summary;
        state.waiting_bytes = state.waiting_bytes.saturating_add(bytes);
        state.added = state.added.saturating_add(1);
        let is_due = state.is_due();
        drop(state);
        if is_due {
            self.shared.wake();
        }
        Ok(())
    }

    /// Calls `access` with the files, which have all changes then. It returns what the state is afterwards, if it changes it.
    pub(super) fn with_files<T>(
        &self,
        access: impl FnOnce(&Tables) -> io::Result<(T, Option<StateSummary>)>,
    ) -> io::Result<T> {
        self.sync()?;
        let (result, changed) = access(&self.shared.tables)?;
        if let Some(summary) = changed {
            let mut revisions = self.shared.revisions.lock();
            revisions.forget();
            revisions.add(&RowChanges { summary: summary.clone(), ..RowChanges::default() });
            let mut state = self.shared.lock();
            state.stored = self.shared.tables.pairs();
            state.waiting.summary = summary;
            // The files have all changes.
            (state.known, state.is_unread) = (KeyCache::default(), true);
            // This counts as a batch, so that earlier views note no gaps.
            state.added = state.added.saturating_add(1);
            (state.written, state.gaps) = (state.added, Gaps::default());
            drop((state, revisions));
            self.shared.wake();
        }
        Ok(result)
    }

    /// Waits until the disk has all changes that were added before.
    ///
    /// # Errors
    ///
    /// `StorageFull` if there is no space for them yet, or the first error of the files.
    pub(super) fn sync(&self) -> io::Result<()> {
        let mut state = self.shared.lock();
        let (added, refused) = (state.added, state.refused);
        state.wanted = added;
        drop(state);
        self.shared.wake();
        let state = self.shared.wait_until(|state| state.written >= added || state.refused > refused)?;
        if state.written >= added { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
    }

    /// Records an error of a read, if it says that the files are damaged.
    pub(super) fn note(&self, error: &io::Error) {
        self.shared.note(error);
    }

    /// The first damage that was found in the files.
    pub(super) fn damage(&self) -> Option<String> {
        self.shared.damage.get().cloned()
    }

    /// Free space on the disk that the files need, in bytes.
    pub(super) fn needs(&self) -> u64 {
        self.shared.tables.store.needs()
    }
}

/// Writes what waits.
impl Drop for WriteBuffer {
    fn drop(&mut self) {
        self.shared.tables.store.stop_merging();
        self.shared.lock().is_closed = true;
        self.shared.wake();
        // Their panics are errors of the files.
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

impl WriteBufferInner {
    /// Tells the threads that there is work.
    fn wake(&self) {
        if self.has_threads {
            return self.changed.notify_all();
        }
        if self.lock().is_due() && self.lock().failure.is_none() {
            self.write_next();
        }
        if self.lock().is_unread {
            self.read_next();
        }
    }

    fn lock(&self) -> MutexGuard<'_, WriteBufferState> {
        self.state.lock()
    }

    fn note(&self, error: &io::Error) {
        if error.kind() == io::ErrorKind::InvalidData {
            self.damage.get_or_init(|| error.to_string());
        }
    }

    fn wait_while(
        &self,
        is_waiting: impl FnMut(&mut WriteBufferState) -> bool,
    ) -> MutexGuard<'_, WriteBufferState> {
        self.changed.wait_while(self.lock(), is_waiting).unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for this long, or until the files are not needed any more, or until `is_reached`.
    fn pause(
        &self,
        pause: Duration,
        is_reached: impl Fn(&WriteBufferState) -> bool,
    ) -> MutexGuard<'_, WriteBufferState> {
        let is_waiting =
            |state: &mut WriteBufferState| self.has_threads && !state.is_over() && !is_reached(state);
        self.changed
            .wait_timeout_while(self.lock(), pause, is_waiting)
            .unwrap_or_else(PoisonError::into_inner)
            .0
    }

    /// Fails if the files could not be written.
    fn wait_until(
        &self,
        is_reached: impl Fn(&WriteBufferState) -> bool,
    ) -> io::Result<MutexGuard<'_, WriteBufferState>> {
        let state = self.wait_while(|state| state.failure.is_none() && !is_reached(state));
        match &state.failure {
            Some((kind, cause)) => Err(io::Error::new(*kind, cause.clone())),
            None => Ok(state),
        }
    }

    /// Waits for changes, and writes them. Returns `false` at the end.
    fn write_next(&self) -> bool {
        let mut state = self.wait_while(|state| !state.is_due());
        if state.added == state.written {
            return false;
        }
        let (writing, added, is_last) = (state.take(), state.added, state.is_closed);
        drop(state);
        self.revisions.lock().add(&writing);
        let Some(is_written) = self.without_panic(|| fits(self.tables.write(&writing))) else { return false };
        let mut state = self.lock();
        if is_written {
            (state.stored, state.written, state.is_full) = (self.tables.pairs(), added, false);
            (state.writing, state.writing_bytes) = (Arc::default(), 0);
            drop(state);
            self.changed.notify_all();
            // This takes milliseconds, so not under the lock.
            drop(writing);
            return true;
        }
        drop(writing);
        state.put_back();
        drop(state);
        self.changed.notify_all();
        !is_last && self.pause(WRITE_PAUSE, |_| false).failure.is_none()
    }

    /// Waits for new files, and merges them with others. Returns `false` at the end.
    fn merge_next(&self) -> bool {
        let mut state = self.pause(MERGE_INTERVAL, |state| state.merged < state.written);
        if state.is_over() {
            return false;
        }
        state.merged = state.written;
        drop(state);
        let move_readers = || {
            // Under the lock, or these files could replace those of a later write.
            let mut state = self.lock();
            state.stored = self.tables.pairs();
        };
        let merge = || loop {
            let begun = Instant::now();
            match self.tables.store.merge(&move_readers) {
                Ok(true) => {}
                Err(error) if is_lack_of_space(&error) => {
                    tracing::debug!("there is no space to merge the files of the state");
                    let pause = begun.elapsed().saturating_mul(MERGE_PAUSE_TIMES);
                    drop(self.pause(pause.clamp(WRITE_PAUSE, MERGE_PAUSE_MAX), |_| false));
                    return Ok(());
                }
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    // Writes go on until the node has replaced the state.
                    self.note(&error);
                    drop(self.pause(MERGE_PAUSE_MAX, |_| false));
                    return Ok(());
                }
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                Ok(false) | Err(_) => return Ok(()),
            }
        };
        self.without_panic(merge).is_some()
    }

    /// Reads the keys of the files if they are not known, or saves them if that is due. Returns `false` at the end.
    fn read_next(&self) -> bool {
        let mut state = self.pause(SAVE_INTERVAL, |state| state.is_unread);
        let (is_unread, keys) = (mem::take(&mut state.is_unread), state.waiting.summary.keys);
        if state.is_over() {
            return false;
        }
        drop(state);
        if is_unread {
            if let Err(error) = self.read_keys() {
                self.note(&error);
                tracing::warn!(%error, "cannot read a part of the state; see \"A disk returns wrong data\" in the documentation");
            }
            self.revisions.lock().forget();
            return true;
        }
        let is_due = self.revisions.lock().check(keys, self.tables.store.needs());
        if let Err(error) = is_due.and_then(|is_due| if is_due { self.save_keys() } else { Ok(()) }) {
            tracing::warn!(%error, "cannot write the file `revisions` of the state; puts may be slower after the next start");
            drop(self.pause(SAVE_PAUSE, |state| state.is_unread));
        }
        true
    }

    /// Copies the known keys to their file. Leaves half of the time to others, unless the state is being closed.
    fn save_keys(&self) -> io::Result<()> {
        let mut revisions = self.revisions.lock();
        let places = self.lock().known.places();
        revisions.begin(places)?;
        let (mut next, mut is_too_long) = (Some(0), true);
        while is_too_long {
            let begun = Instant::now();
            if let Some(first) = next {
                let mut state = self.lock();
                let (part, rest) = RevisionRecord::part(&state.known, &state.waiting.summary, first);
                next = rest;
                if next.is_none() {
                    // The copy is of use once the tree has all changes that are in it.
                    state.wanted = state.added;
                    self.changed.notify_all();
                }
                drop(state);
                revisions.append(&part)?;
            } else {
                is_too_long = revisions.shorten()?;
            }
            drop(revisions);
            drop(self.pause(begun.elapsed(), |_| false));
            revisions = self.revisions.lock();
        }
        Ok(())
    }

    /// Records what there is of each key, until there is no more space.
    fn read_keys(&self) -> io::Result<()> {
        let (mut first, mut bytes) = (String::new(), 0_u64);
        while bytes < READ_BYTES_MAX {
            let stored = self.lock().stored.clone();
            let (mut keys, enough) = (Vec::new(), bytes.saturating_add(PART_BYTES));
            for row in stored.from(&first).take(PART_ROWS) {
                let row = row?;
                let (key, revision, value) = row.pair()?;
                let found = ExistingKey { revision, size: pair_bytes(key, value) };
                keys.push((key.to_owned(), found));
                bytes = bytes.saturating_add(found.size);
                if bytes >= enough {
                    break;
                }
            }
            let mut state = self.lock();
            if state.is_over() || state.is_unread {
                break;
            }
            let Some((last, _)) = keys.last() else {
                state.known.set_all();
                break;
            };
            first = format!("{last}\0");
            for (key, found) in keys {
                // Otherwise, all changes that are newer than these files are known.
                if state.known.has_lost() {
                    return Ok(());
                }
                if state.known.get(&key).is_none() {
                    state.known.set(&key, Some(found));
                }
            }
        }
        Ok(())
    }

    /// Calls `access`, which uses the files. Its error is the last thing that happens to them.
    fn without_panic<T>(&self, access: impl FnOnce() -> io::Result<T>) -> Option<T> {
        let panicked = |_| Err(io::Error::other("the files of the state cannot be written"));
        let result = catch_unwind(AssertUnwindSafe(access)).unwrap_or_else(panicked);
        let failed = |error: &io::Error| {
            self.note(error);
            self.lock().failure.get_or_insert_with(|| (error.kind(), error.to_string()));
            self.changed.notify_all();
        };
        result.inspect_err(failed).ok()
    }
}

impl WriteBufferState {
    /// The recent change of a key.
    fn change(&self, key: &str) -> Option<&Change> {
        self.waiting.pairs.get(key).or_else(|| self.writing.pairs.get(key))
    }

    /// Whether the writer has something to do.
    fn is_due(&self) -> bool {
        self.waiting_bytes >= waiting_bytes_max() / WRITTEN_PARTS
            || self.wanted > self.written
            || self.is_closed
    }

    /// Whether the files are not needed any more, or of no use.
    fn is_over(&self) -> bool {
        self.is_closed || self.failure.is_some()
    }

    /// Takes what waits, to write it.
    fn take(&mut self) -> Arc<RowChanges> {
        let summary = self.waiting.summary.clone();
        let waiting = mem::replace(&mut self.waiting, RowChanges { summary, ..RowChanges::default() });
        self.writing = Arc::new(waiting);
        self.writing_bytes = mem::take(&mut self.waiting_bytes);
        self.writing.clone()
    }

    /// Lets the changes wait again that found no space. Those of keys that are deleted in the meantime then need none.
    fn put_back(&mut self) {
        let earlier = Arc::unwrap_or_clone(mem::take(&mut self.writing));
        let later = mem::replace(&mut self.waiting, earlier);
        self.waiting.append(later);
        self.waiting_bytes = self.waiting_bytes.saturating_add(mem::take(&mut self.writing_bytes));
        (self.refused, self.is_full) = (self.refused.saturating_add(1), true);
    }
}

impl ExistingKey {
    pub(super) fn of(key: &str, current: Option<(u64, &[u8])>) -> Option<Self> {
        current.map(|(revision, value)| Self { revision, size: pair_bytes(key, value) })
    }
}

impl AppliedBatch {
    /// The size that this counts, in bytes.
    fn size(&self) -> usize {
        let changes = self.changes.iter().map(|change| {
            let value = change.value.as_ref().map_or(0, Bytes::len);
            change.key.len().saturating_add(value).saturating_add(CHANGE_BYTES)
        });
        let raft_metadata = self.raft_metadata.iter().map(|(key, value)| {
            let value = value.as_ref().map_or(0, Vec::len);
            key.len().saturating_add(value)
        });
        changes
            .chain(raft_metadata)
            .fold(self.lease_changes.saturating_mul(CHANGE_BYTES), usize::saturating_add)
    }
}

fn waiting_bytes_max() -> usize {
    Buffer::DiskChanges.bytes(WAITING_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs;
    use std::path::Path;
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::disk::view::ViewPair;

    /// The revision and the value of each key.
    type Model = BTreeMap<String, (u64, Vec<u8>)>;

    fn open(folder: &Path) -> WriteBuffer {
        let (tables, summary) = Tables::open(folder).unwrap();
        WriteBuffer::new(tables, summary).unwrap()
    }

    /// Adds a batch with this number. Its changes have revisions from a hundred times the number on.
    fn add(recent: &WriteBuffer, number: u64, rng: &mut StdRng, model: &mut Model) {
        let mut applied = AppliedBatch::default();
        for revision in (number * 100..).take(rng.random_range(1..20)) {
            let key = format!("{:02}", rng.random_range(0..60));
            let value = (rng.random_range(0..4) > 0).then(|| vec![number as u8; rng.random_range(0..2000)]);
            match &value {
                Some(value) => drop(model.insert(key.clone(), (revision, value.clone()))),
                None => drop(model.remove(&key)),
            }
            applied.changes.push(Change { key: key.into(), value: value.map(Bytes::from), revision });
            applied.summary.revision = revision;
        }
        applied.summary.keys = model.len() as u64;
        recent.add(applied).unwrap();
    }

    fn content(view: &DiskView, first: &str) -> Model {
        let pair = |pair: io::Result<ViewPair<'_>>| {
            let pair = pair.unwrap();
            let (key, revision, value) = pair.parts().unwrap();
            (key.to_owned(), (revision, value.to_vec()))
        };
        let pairs: Vec<_> = view.pairs(&KeySpan::from(first)).map(pair).collect();
        assert!(pairs.is_sorted());
        pairs.into_iter().collect()
    }

    /// The keys from `first` on, as a range finds them that records every gap.
    fn walk(recent: &WriteBuffer, view: &DiskView, first: &str) -> Vec<String> {
        let mut gaps = Vec::new();
        let pairs = view.walk(KeySpan::from(first), Duration::ZERO, |gap| gaps.push(gap));
        let keys = pairs.map(|pair| pair.unwrap().parts().unwrap().0.to_owned()).collect();
        recent.note_gaps(view, gaps);
        keys
    }

    /// Old views note their gaps after later changes, which may be in the files by then.
    #[test]
    fn gaps_hide_no_key() {
        let dir = tempfile::tempdir().unwrap();
        let (recent, mut rng, mut model) = (open(dir.path()), StdRng::seed_from_u64(5), Model::new());
        let mut views = Vec::new();
        for number in 1..60 {
            add(&recent, number, &mut rng, &mut model);
            if number % 10 == 0 {
                recent.sync().unwrap();
            }
            views.push((recent.view(), model.clone()));
            let first = format!("{:02}", rng.random_range(0..60));
            for (view, model) in views.iter().rev().take(3).rev() {
                assert!(
                    walk(&recent, view, &first).iter().eq(model.range(first.clone()..).map(|(key, _)| key))
                );
            }
        }
    }

    /// Ends the other threads of a test, also when it fails.
    struct Done<'a>(&'a AtomicBool);

    impl Drop for Done<'_> {
        fn drop(&mut self) {
            self.0.store(true, Relaxed);
        }
    }

    /// Changes move to the files all the time, where they are merged. Other threads read ahead.
    #[test]
    fn views_are_of_one_moment_while_changes_move_to_the_files() {
        let dir = tempfile::tempdir().unwrap();
        let (recent, mut rng, mut model) = (open(dir.path()), StdRng::seed_from_u64(1), Model::new());
        let is_done = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Relaxed) {
                    recent.sync().unwrap();
                }
            });
            scope.spawn(|| {
                while !is_done.load(Relaxed) {
                    (0..60).for_each(|key| recent.read_ahead(&format!("{key:02}")));
                }
            });
            let _done = Done(&is_done);
            let mut old = None;
            for number in 1..400 {
                add(&recent, number, &mut rng, &mut model);
                let key = format!("{:02}", rng.random_range(0..60));
                let expected = model.get(&key).cloned();
                let size = |value: &Vec<u8>| pair_bytes(&key, value);
                let found = recent.find(&key).unwrap().map(|found| (found.revision, found.size));
                assert_eq!(found, expected.as_ref().map(|(revision, value)| (*revision, size(value))));
                let owned = |found: Option<(u64, &[u8])>| found.map(|(at, value)| (at, value.to_vec()));
                assert_eq!(recent.look(&key, owned).unwrap(), expected);
                let view = recent.view();
                assert_eq!(view.look(&key, owned).unwrap(), expected);
                assert!(content(&view, &key) == model.clone().split_off(&key));
                assert!(view.summary.keys == model.len() as u64 && view.summary.revision >= number * 100);
                if number % 50 == 0 {
                    recent.with_files(|_| Ok(((), Some(recent.summary())))).unwrap();
                }
                if number % 7 == 0
                    && let Some((view, model)) = old.replace((view, model.clone()))
                {
                    assert!(content(&view, "") == model, "a view has changed");
                }
            }
        });
        recent.sync().unwrap();
        while recent.shared.lock().known.get("absent").is_none() {
            thread::yield_now();
        }
        for key in (0..60).map(|key| format!("{key:02}")) {
            let known = recent.shared.lock().known.get(&key).unwrap().map(|found| found.revision);
            assert_eq!(known, model.get(&key).map(|(revision, _)| *revision));
        }
        let state = recent.shared.lock();
        assert!(state.waiting.pairs.is_empty() && state.writing.pairs.is_empty() && state.waiting_bytes == 0);
        drop(state);
        drop(recent);
        assert!(content(&open(dir.path()).view(), "") == model);
    }

    #[test]
    fn a_change_that_had_to_be_removed_is_not_replaced_by_an_older_one() {
        let dir = tempfile::tempdir().unwrap();
        let recent = open(dir.path());
        let put = |key: u64, revision| {
            let change = Change { key: format!("{key:03}").into(), value: Some(Bytes::new()), revision };
            recent.add(AppliedBatch { changes: vec![change], ..AppliedBatch::default() }).unwrap();
        };
        (0..200).for_each(|key| put(key, 1));
        recent.sync().unwrap();
        while recent.shared.lock().known.get("absent").is_none() {
            thread::yield_now();
        }
        // It has space for 128 keys.
        recent.shared.lock().known = KeyCache::new(1);
        put(199, 2);
        recent.shared.read_keys().unwrap();
        assert!(recent.shared.lock().known.has_lost());
        assert_eq!(recent.find("199").unwrap().unwrap().revision, 2);
        assert_eq!(recent.find("198").unwrap().unwrap().revision, 1);
    }

    #[test]
    fn saved_keys_are_known_from_the_start_with_all_later_changes() {
        let (dir, mut rng, mut model) =
            (tempfile::tempdir().unwrap(), StdRng::seed_from_u64(6), Model::new());
        // Without threads, so that only this test decides when keys are read and saved.
        let open = || {
            let mut recent = open(dir.path());
            recent.shared.lock().is_closed = true;
            recent.shared.wake();
            recent.threads.drain(..).for_each(|thread| thread.join().unwrap());
            recent.shared.lock().is_closed = false;
            recent
        };
        let write = |recent: &WriteBuffer| {
            let mut state = recent.shared.lock();
            state.wanted = state.added;
            drop(state);
            assert!(recent.shared.write_next());
        };
        let recent = open();
        recent.shared.read_keys().unwrap();
        add(&recent, 1, &mut rng, &mut model);
        recent.shared.save_keys().unwrap();
        for number in 2..5 {
            add(&recent, number, &mut rng, &mut model);
            write(&recent);
        }
        // The crash takes this batch.
        add(&recent, 5, &mut rng, &mut model.clone());
        let places = recent.shared.lock().known.places();
        drop(recent);
        let recent = open();
        let state = recent.shared.lock();
        assert_eq!(state.known.places().seeds, places.seeds, "the keys were not loaded");
        for key in (0..60).map(|key| format!("{key:02}")) {
            let known = state.known.get(&key).unwrap().map(|found| (found.revision, found.size));
            assert_eq!(known, model.get(&key).map(|(revision, value)| (*revision, pair_bytes(&key, value))));
        }
    }

    #[test]
    fn commands_go_on_while_the_disk_is_slow() {
        let (dir, mut rng, mut model) =
            (tempfile::tempdir().unwrap(), StdRng::seed_from_u64(2), Model::new());
        let recent = open(dir.path());
        add(&recent, 1, &mut rng, &mut model);
        let slow = recent.shared.tables.files().adding();
        thread::scope(|scope| {
            let sync = scope.spawn(|| recent.sync());
            for number in 2..60 {
                add(&recent, number, &mut rng, &mut model);
                assert!(content(&recent.view(), "") == model);
            }
            assert!(!sync.is_finished());
            drop(slow);
            sync.join().unwrap().unwrap();
        });
        drop(recent);
        assert!(content(&open(dir.path()).view(), "") == model, "the rest was not written");
    }

    #[test]
    fn changes_wait_in_memory_while_the_disk_is_full() {
        let (dir, mut rng, mut model) =
            (tempfile::tempdir().unwrap(), StdRng::seed_from_u64(3), Model::new());
        let set_capacity = |recent: &WriteBuffer, bytes| {
            *recent.shared.tables.files().folder.capacity.lock() = bytes;
        };
        let recent = open(dir.path());
        set_capacity(&recent, Some(0));
        for number in 1..4 {
            add(&recent, number, &mut rng, &mut model);
            assert_eq!(recent.sync().unwrap_err().kind(), io::ErrorKind::StorageFull);
            assert!(content(&recent.view(), "") == model);
        }
        let large =
            Change { key: "large".into(), value: Some(vec![0; WAITING_BYTES_MAX].into()), revision: 400 };
        let deleted = Change { value: None, revision: 401, ..large.clone() };
        for change in [large, deleted] {
            recent.add(AppliedBatch { changes: vec![change], ..AppliedBatch::default() }).unwrap();
        }
        set_capacity(&recent, Some(1_000_000));
        while let Err(error) = recent.sync() {
            assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        }
        set_capacity(&recent, Some(0));
        add(&recent, 5, &mut rng, &mut model.clone());
        drop(recent);
        assert!(content(&open(dir.path()).view(), "") == model, "the last batch is only in the log");
    }

    #[test]
    fn after_an_error_of_the_disk_nothing_more_is_accepted() {
        let (dir, mut rng, mut model) =
            (tempfile::tempdir().unwrap(), StdRng::seed_from_u64(4), Model::new());
        let recent = open(dir.path());
        add(&recent, 1, &mut rng, &mut model);
        fs::remove_dir_all(dir.path()).unwrap();
        let error = recent.sync().unwrap_err();
        let added = recent.add(AppliedBatch::default());
        assert_eq!(added.unwrap_err().to_string(), error.to_string());
        assert!(recent.with_files(|_| Ok(((), None))).is_err());
        assert!(content(&recent.view(), "") == model);
    }
}
