//! Recent changes. They are in memory at once, and a [`Scheduler`] writes the last one of each key to the files.
//!
//! A further thread keeps a [copy](RevisionsFile) of the [known keys](KeyCache) for the next start. Without a copy, it first reads the
//! keys from the files. A simulated machine has no threads, and reads them at once.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{io, mem};

use bytes::Bytes;
use quorate::rt::nonpoison::Mutex;
use quorate_node::disk::RaftMetadataChanges;
use quorate_tables::engine::Store;
use quorate_tables::engine::gaps::{Gaps, KeySpan};
use quorate_tables::engine::scheduler::{Backend, Scheduler, Shared};
use quorate_tables::engine::stored_key_bytes;

use crate::budget::Buffer;
use crate::disk::key_cache::KeyCache;
use crate::disk::revisions::{RevisionRecord, RevisionsFile};
use crate::disk::tables::{RowChanges, StateSummary, StoredPairs, Tables, pair_bytes};
use crate::disk::view::{self, DiskView};
use crate::leases::ExpiringUsage;
use crate::watch::Change;

/// Maximum size of the changes that wait for the files, in bytes. Further ones, and so commands, wait until there is space.
///
/// This does not hold while the disk is full, or a node could neither start nor stop. The node limits the commands then.
pub(super) const WAITING_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Size of the pairs that are read after a start to know their keys, in bytes.
const READ_BYTES_MAX: u64 = 2 * 1024 * 1024 * 1024;

/// Size and number of the pairs that are read at a time. The end of the node waits for them, and commands while they are noted.
const PART_BYTES: u64 = 1024 * 1024;
const PART_ROWS: usize = 256;

/// What a change takes in memory beside its key and value, in bytes.
const CHANGE_BYTES: usize = 256;

/// Interval at which the copy of the known keys is checked, and the pause after it could not be written.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
const SAVE_PAUSE: Duration = Duration::from_secs(60);

/// The changes that wait for the files, and the files.
pub(super) struct WriteBuffer {
    shared: Scheduler<StateFiles>,
}

struct StateFiles {
    /// Locked before the [`WriteBufferState`].
    revisions: Mutex<RevisionsFile>,
    tables: Tables,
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
    gaps: Gaps<str>,
    /// Whether the keys of the files are to be read for this.
    is_unread: bool,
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
        };
        let files = StateFiles { revisions: Mutex::new(revisions), tables, damage: OnceLock::new() };
        let mut shared = Scheduler::new(files, state, Buffer::DiskChanges.bytes(WAITING_BYTES_MAX))?;
        if shared.has_threads {
            shared.spawn("state-reader", read_next)?;
        }
        wake_reader(&shared);
        Ok(Self { shared })
    }

    pub(super) fn summary(&self) -> StateSummary {
        self.shared.lock().waiting.summary.clone()
    }

    pub(super) fn lease_usage(&self) -> ExpiringUsage {
        self.shared.lock().waiting.summary.leases.usage().0
    }

    pub(super) fn view(&self) -> DiskView {
        let state = self.shared.lock();
        let WriteBufferState { stored, writing, waiting, gaps, .. } = &state.memory;
        DiskView {
            stored: stored.clone(),
            writing: writing.clone(),
            waiting: waiting.pairs.clone(),
            gaps: gaps.clone(),
            summary: waiting.summary.clone(),
            added: state.added,
        }
    }

    /// Records spans in which a view has no keys, unless there may be some by now.
    pub(super) fn note_gaps(&self, view: &DiskView, spans: Vec<KeySpan<str>>) {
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
        self.shared.admit_tombstones(applied.tombstone_bytes())?;
        let mut state = self.shared.admit(bytes)?;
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
        self.shared.count(state, bytes);
        Ok(())
    }

    /// Calls `access` with the files, which have all changes then. It returns what the state is afterwards, if it changes it.
    pub(super) fn with_files<T>(
        &self,
        access: impl FnOnce(&Tables) -> io::Result<(T, Option<StateSummary>)>,
    ) -> io::Result<T> {
        self.sync()?;
        let (result, changed) = access(&self.shared.backend.tables)?;
        if let Some(summary) = changed {
            let mut revisions = self.shared.backend.revisions.lock();
            revisions.forget();
            revisions.add(&RowChanges { summary: summary.clone(), ..RowChanges::default() });
            let mut state = self.shared.lock();
            state.stored = self.shared.backend.tables.pairs();
            state.waiting.summary = summary;
            // The files have all changes.
            (state.known, state.is_unread) = (KeyCache::default(), true);
            // This counts as a batch, so that earlier views note no gaps.
            state.added = state.added.saturating_add(1);
            (state.written, state.gaps) = (state.added, Gaps::default());
            drop((state, revisions));
            wake_reader(&self.shared);
        }
        Ok(result)
    }

    /// Waits until the disk has all changes that were added before.
    ///
    /// # Errors
    ///
    /// `StorageFull` if there is no space for them yet, or the first error of the files.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.shared.sync()
    }

    /// Records an error of a read, if it says that the files are damaged.
    pub(super) fn note(&self, error: &io::Error) {
        self.shared.backend.note(error);
    }

    /// The first damage that was found in the files.
    pub(super) fn damage(&self) -> Option<String> {
        self.shared.backend.damage.get().cloned()
    }

    /// Free space on the disk that the files need, in bytes.
    pub(super) fn needs(&self) -> u64 {
        self.shared.backend.tables.store.needs()
    }
}

impl Backend for StateFiles {
    type Memory = WriteBufferState;
    type Changes = Arc<RowChanges>;

    fn store(&self) -> &dyn Store {
        &*self.tables.store
    }

    fn take(state: &mut WriteBufferState) -> Arc<RowChanges> {
        let summary = state.waiting.summary.clone();
        let waiting = mem::replace(&mut state.waiting, RowChanges { summary, ..RowChanges::default() });
        state.writing = Arc::new(waiting);
        state.writing.clone()
    }

    fn write(&self, changes: &Arc<RowChanges>) -> io::Result<()> {
        self.revisions.lock().add(changes);
        self.tables.write(changes)
    }

    fn forget(state: &mut WriteBufferState) {
        state.writing = Arc::default();
    }

    fn put_back(state: &mut WriteBufferState) {
        let earlier = Arc::unwrap_or_clone(mem::take(&mut state.writing));
        let later = mem::replace(&mut state.waiting, earlier);
        state.waiting.append(later);
    }

    fn move_readers(&self, state: &mut WriteBufferState) {
        state.stored = self.tables.pairs();
    }

    fn note(&self, error: &io::Error) {
        if error.kind() == io::ErrorKind::InvalidData {
            self.damage.get_or_init(|| error.to_string());
        }
    }
}

/// Lets the keys of the files be read, if they are not known.
fn wake_reader(shared: &Shared<StateFiles>) {
    if shared.has_threads {
        shared.wake();
    } else if shared.lock().is_unread {
        read_next(shared);
    }
}

/// Reads the keys of the files if they are not known, or saves them if that is due. Returns `false` at the end.
fn read_next(shared: &Shared<StateFiles>) -> bool {
    let mut state = shared.pause(SAVE_INTERVAL, |state| state.is_unread);
    let (is_unread, keys) = (mem::take(&mut state.is_unread), state.waiting.summary.keys);
    if state.is_over() {
        return false;
    }
    drop(state);
    if is_unread {
        if let Err(error) = read_keys(shared) {
            shared.backend.note(&error);
            tracing::warn!(%error, "cannot read a part of the state; see \"A disk returns wrong data\" in the documentation");
        }
        shared.backend.revisions.lock().forget();
        return true;
    }
    let is_due = shared.backend.revisions.lock().check(keys, shared.backend.tables.store.needs());
    if let Err(error) = is_due.and_then(|is_due| if is_due { save_keys(shared) } else { Ok(()) }) {
        tracing::warn!(%error, "cannot write the file `revisions` of the state; puts may be slower after the next start");
        drop(shared.pause(SAVE_PAUSE, |state| state.is_unread));
    }
    true
}

/// Copies the known keys to their file. Leaves half of the time to others, unless the state is being closed.
fn save_keys(shared: &Shared<StateFiles>) -> io::Result<()> {
    let mut revisions = shared.backend.revisions.lock();
    let places = shared.lock().known.places();
    revisions.begin(places)?;
    let (mut next, mut is_too_long) = (Some(0), true);
    while is_too_long {
        let begun = Instant::now();
        if let Some(first) = next {
            let state = shared.lock();
            let (part, rest) = RevisionRecord::part(&state.known, &state.waiting.summary, first);
            next = rest;
            if next.is_none() {
                // The copy is of use once the tree has all changes that are in it.
                shared.begin_write(state);
            } else {
                drop(state);
            }
            revisions.append(&part)?;
        } else {
            is_too_long = revisions.shorten()?;
        }
        drop(revisions);
        drop(shared.pause(begun.elapsed(), |_| false));
        revisions = shared.backend.revisions.lock();
    }
    Ok(())
}

/// Records what there is of each key, until there is no more space.
fn read_keys(shared: &Shared<StateFiles>) -> io::Result<()> {
    let (mut first, mut bytes) = (String::new(), 0_u64);
    while bytes < READ_BYTES_MAX {
        let stored = shared.lock().stored.clone();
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
        let mut state = shared.lock();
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

impl WriteBufferState {
    /// The recent change of a key.
    fn change(&self, key: &str) -> Option<&Change> {
        self.waiting.pairs.get(key).or_else(|| self.writing.pairs.get(key))
    }
}

impl ExistingKey {
    pub(super) fn of(key: &str, current: Option<(u64, &[u8])>) -> Option<Self> {
        current.map(|(revision, value)| Self { revision, size: pair_bytes(key, value) })
    }
}

impl AppliedBatch {
    /// The size of its deletions in a file, in bytes.
    fn tombstone_bytes(&self) -> u64 {
        let deleted = self.changes.iter().filter(|change| change.value.is_none());
        deleted.map(|change| stored_key_bytes(change.key.as_bytes()) as u64).sum()
    }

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

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::Path;
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
    use std::{fs, thread};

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
        read_keys(&recent.shared).unwrap();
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
            recent.shared.close();
            recent.shared.lock().is_closed = false;
            recent
        };
        let write = |recent: &WriteBuffer| {
            recent.shared.begin_write(recent.shared.lock());
            assert!(recent.shared.write_next());
        };
        let recent = open();
        read_keys(&recent.shared).unwrap();
        add(&recent, 1, &mut rng, &mut model);
        save_keys(&recent.shared).unwrap();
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
        // Each write needs this lock.
        let slow = recent.shared.backend.revisions.lock();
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
            recent.shared.backend.tables.store.folder().unwrap().set_capacity(bytes);
        };
        let recent = open(dir.path());
        set_capacity(&recent, 0);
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
        set_capacity(&recent, 1_000_000);
        while let Err(error) = recent.sync() {
            assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        }
        set_capacity(&recent, 0);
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
