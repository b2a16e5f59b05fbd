//! The files of a state: a log-structured tree of the library `lsm-tree`, and what is stored in it.
//!
//! The first byte of a key tells what its value is. All changes of a transaction become one new file, so a crash leaves all or none
//! of them. The tree has no log of its own: what it lacks after a crash is in the log of the node.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use std::{io, iter, str, thread};

use imbl::OrdMap;
use lsm_tree::compaction::Leveled;
use lsm_tree::config::PartitioningPolicy;
use lsm_tree::{
    AbstractTree as _, AnyTree, Cache, Config, Error, Guard as _, KvSeparationOptions, SeqNo,
    SequenceNumberCounter, Slice,
};
use rustix::fs::{FlockOperation, flock, fstatvfs};
use rustix::io::Errno;
use xxhash_rust::xxh3::xxh3_128;

use crate::disk::stop::Stop;
use crate::tokens::{Tokens, invalid};
use crate::watch::Change;

/// The version of what is stored.
const FORMAT: u64 = 1;

/// The key of a pair follows. The value begins with the revision.
const PAIR: u8 = b'k';
/// The key of a note follows, which the node stores with the data.
const NOTE: u8 = b'n';
/// The [format](FORMAT), the newest revision, the number of keys, and the size of the pairs.
const NUMBERS: &[u8] = b"s";
/// All access tokens, as in a snapshot.
const TOKENS: &[u8] = b"t";

/// Memory for blocks of the files, in bytes. The system caches further ones.
const CACHE_BYTES: u64 = 64 * 1024 * 1024;

/// Values from this size on are in files of their own, in bytes. So they are not written again whenever keys are merged.
const LARGE_VALUE_BYTES: u32 = 1024;

/// Size of the files for large values, in bytes. One is written again when a quarter of it is out of date.
const LARGE_VALUES_FILE_BYTES: u64 = 16 * 1024 * 1024;

/// What a pair takes in a file beside its key and value, in bytes, at most.
const PAIR_BYTES: u64 = 32;

/// Size of the files for keys and small values, in bytes. In between, it is a 128th of the state. Syncs of the log wait while a file is
/// synced, and reads while the last one of a merge is, so they are small.
const FILE_BYTES: [u64; 2] = [2 * 1024 * 1024, 16 * 1024 * 1024];

/// Number of files that may overlap until they are merged. A read may look into each. With fewer, merges write more.
const OVERLAPPING: u8 = 8;

/// Number of such files at which further ones wait for a merge.
const OVERLAPPING_MAX: usize = 24;

/// Size of outdated data that may stay, in bytes, beside as much as there is current data.
const OUTDATED_BYTES: u64 = 32 * 1024 * 1024;

/// Merges of all files until they are as small as possible: each deletes the large values that the one before found to be outdated.
const MERGES_OF_ALL: u32 = 2;

/// The open files.
pub(super) struct Tables {
    tree: AnyTree,
    /// Counts the changes of the tree.
    changes: SequenceNumberCounter,
    /// The moments that somebody may read, the oldest first.
    moments: Mutex<VecDeque<Weak<Pairs>>>,
    /// Size of the current pairs, with what they take beside their keys and values.
    current_bytes: AtomicU64,
    /// See [`needs`](Self::needs).
    needs: AtomicU64,
    /// Locked while files are merged.
    merging: Mutex<Merging>,
    stop: Stop,
    folder: File,
}

/// The last merge of all files.
#[derive(Default)]
struct Merging {
    /// The oldest moment then.
    oldest: SeqNo,
    /// How often it was done since that moment, or since it last made the files smaller.
    tries: u32,
}

/// The keys and values after a transaction. They stay in the files until this is dropped.
pub(super) struct Pairs {
    tree: AnyTree,
    /// The first change that is not visible.
    end: SeqNo,
}

/// A row of the files.
pub(super) struct Row {
    key: Slice,
    value: Slice,
}

/// What is known of a state without its pairs.
#[derive(Debug, Clone, Default)]
pub(super) struct Summary {
    pub(super) keys: u64,
    /// Size of all keys and values.
    pub(super) bytes: u64,
    pub(super) revision: u64,
    pub(super) tokens: Tokens,
}

/// The keys and notes that changed, each with its newest change.
#[derive(Debug, Clone, Default)]
pub(super) struct Changes {
    pub(super) pairs: OrdMap<Arc<str>, Change>,
    pub(super) notes: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    pub(super) has_new_tokens: bool,
    /// The state after them.
    pub(super) summary: Summary,
}

impl Tables {
    /// Opens the files in a folder, or creates them.
    ///
    /// # Errors
    ///
    /// [`InvalidData`](io::ErrorKind::InvalidData) if they are damaged, and errors of the disk.
    pub(super) fn open(path: &Path) -> io::Result<(Self, Summary)> {
        let folder = File::open(path)?;
        lock_folder(&folder)?;
        check_list(path)?;
        let changes = SequenceNumberCounter::default();
        // Otherwise, a read may load the whole index of a large file.
        let in_parts = PartitioningPolicy::new([false, true]);
        let stop = Stop::default();
        let large_values = KvSeparationOptions::default()
            .separation_threshold(LARGE_VALUE_BYTES)
            .file_target_size(LARGE_VALUES_FILE_BYTES);
        let config = Config::new(path, changes.clone(), SequenceNumberCounter::default())
            .use_cache(Arc::new(Cache::with_capacity_bytes(CACHE_BYTES)))
            .index_block_partitioning_policy(in_parts.clone())
            .filter_block_partitioning_policy(in_parts)
            .with_kv_separation(Some(large_values))
            .with_compaction_filter_factory(Some(Arc::new(stop.clone())));
        let opened = guard(|| {
            let tree = config.open()?;
            changes.set(tree.get_highest_seqno().map_or(0, |newest| newest.saturating_add(1)));
            Ok(tree)
        });
        let tree = opened.map_err(|error| match error.kind() {
            io::ErrorKind::Other => invalid(error.to_string()),
            _ => error,
        })?;
        let tables = Self {
            needs: AtomicU64::new(tree.disk_space()),
            tree,
            changes,
            moments: Mutex::default(),
            current_bytes: AtomicU64::new(0),
            merging: Mutex::default(),
            stop,
            folder,
        };
        let summary = tables.pairs().summary(path)?;
        tables.current_bytes.store(summary.stored_bytes(), Ordering::Relaxed);
        Ok((tables, summary))
    }

    /// The pairs after the last transaction.
    pub(super) fn pairs(&self) -> Arc<Pairs> {
        let mut moments = lock(&self.moments);
        let pairs = Arc::new(Pairs { tree: self.tree.clone(), end: self.changes.get() });
        moments.push_back(Arc::downgrade(&pairs));
        pairs
    }

    /// The oldest moment that somebody may read. What was outdated before is not needed.
    fn oldest(&self) -> SeqNo {
        let mut moments = lock(&self.moments);
        while let Some(oldest) = moments.front() {
            if let Some(oldest) = oldest.upgrade() {
                return oldest.end;
            }
            moments.pop_front();
        }
        self.changes.get()
    }

    pub(super) fn notes(&self) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let pairs = self.pairs();
        let notes = pairs.rows(NOTE, &[]).map(|row| row.map(|row| (row.key().to_vec(), row.value.to_vec())));
        notes.collect()
    }

    /// Stores changes. They are durable afterwards.
    pub(super) fn write(
        &self,
        Changes { pairs, notes, has_new_tokens, summary }: &Changes,
    ) -> io::Result<()> {
        while self.tree.l0_run_count() > OVERLAPPING_MAX && self.merge()? {}
        let number = self.changes.next();
        let set = |key: Vec<u8>, value: Option<Vec<u8>>| match value {
            Some(value) => drop(self.tree.insert(key, value, number)),
            None => drop(self.tree.remove(key, number)),
        };
        for (key, Change { revision, value, .. }) in pairs {
            set(name(PAIR, key.as_bytes()), value.as_ref().map(|value| encode(*revision, value)));
        }
        for (key, value) in notes {
            set(name(NOTE, key), value.clone());
        }
        set(NUMBERS.into(), Some(summary.numbers()));
        if *has_new_tokens {
            set(TOKENS.into(), Some(summary.written_tokens()?));
        }
        self.current_bytes.store(summary.stored_bytes(), Ordering::Relaxed);
        self.change(|| {
            let flushing = self.tree.get_flush_lock();
            self.tree.rotate_memtable();
            self.tree.flush(&flushing, self.oldest()).map(drop)
        })
    }

    /// Stores all pairs of a new state. `read` passes them to its argument, in order, and returns the revision and the tokens.
    pub(super) fn fill(
        &self,
        read: impl FnOnce(&mut dyn FnMut(&str, u64, &[u8]) -> io::Result<()>) -> io::Result<(u64, Tokens)>,
    ) -> io::Result<Summary> {
        let mut filling = guard(|| self.tree.ingestion())?;
        let (mut keys, mut bytes) = (0_u64, 0_u64);
        let (revision, tokens) = read(&mut |key, revision, value| {
            keys = keys.saturating_add(1);
            bytes = bytes.saturating_add(pair_bytes(key, value));
            guard(|| filling.write(name(PAIR, key.as_bytes()), encode(revision, value)))
        })?;
        let summary = Summary { keys, bytes, revision, tokens };
        let tokens = summary.written_tokens()?;
        guard(|| {
            filling.write(NUMBERS, summary.numbers())?;
            filling.write(TOKENS, tokens)?;
            filling.finish()
        })?;
        self.current_bytes.store(summary.stored_bytes(), Ordering::Relaxed);
        Ok(summary)
    }

    /// Merges some files, if that is due and the disk has room. Returns whether more may be due.
    pub(super) fn merge(&self) -> io::Result<bool> {
        match self.merge_some() {
            Err(error) if matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::StorageFull) => {
                Ok(false)
            }
            result => result,
        }
    }

    /// Ends merges, before the files are closed.
    pub(super) fn stop_merging(&self) {
        self.stop.stop();
    }

    fn merge_some(&self) -> io::Result<bool> {
        let mut merging = lock(&self.merging);
        let shape = || {
            let levels = [0, 1, 2, 3, 4, 5, 6].map(|level| self.tree.level_table_count(level));
            (self.tree.disk_space(), levels)
        };
        let (before, oldest, free) = (shape(), self.oldest(), self.free()?);
        let (size, _) = before;
        let needs = size.min((size / 8).saturating_add(OUTDATED_BYTES));
        self.needs.store(needs, Ordering::Relaxed);
        if free < needs / 2 {
            return Ok(false);
        }
        let [least, most] = FILE_BYTES;
        let file_bytes = (size / 128).clamp(least, most);
        let strategy = Leveled::default().with_table_target_size(file_bytes).with_l0_threshold(OVERLAPPING);
        self.change(|| self.tree.compact(Arc::new(strategy), oldest))?;
        if shape() != before {
            return Ok(true);
        }
        // Deleted keys stay in the files below until the notice of it gets there. It is small, so that may take long.
        let current = self.current_bytes.load(Ordering::Relaxed);
        let is_short = free < needs.saturating_mul(2);
        let outdated = if is_short { current / 4 } else { current.saturating_add(OUTDATED_BYTES) };
        if merging.oldest < oldest {
            *merging = Merging { oldest, tries: 0 };
        }
        if size < current.saturating_add(outdated) || merging.tries == MERGES_OF_ALL {
            return Ok(false);
        }
        self.change(|| self.tree.major_compact(file_bytes, oldest))?;
        let has_helped = self.tree.disk_space() < size;
        merging.tries = if has_helped { 1 } else { merging.tries.saturating_add(1) };
        Ok(true)
    }

    /// Free space that merges need, in bytes.
    pub(super) fn needs(&self) -> u64 {
        self.needs.load(Ordering::Relaxed)
    }

    fn free(&self) -> io::Result<u64> {
        let disk = fstatvfs(&self.folder)?;
        Ok(if disk.f_blocks == 0 { u64::MAX } else { disk.f_bavail.saturating_mul(disk.f_frsize) })
    }

    /// Lets writes wait until the result is dropped.
    #[cfg(test)]
    pub(super) fn hold_up(&self) -> MutexGuard<'_, ()> {
        self.tree.get_flush_lock()
    }

    /// Changes the files. Then deletes those that are not needed any more.
    fn change(&self, change: impl FnOnce() -> Result<(), Error>) -> io::Result<()> {
        guard(|| {
            // The tree would delete them while it holds up readers. These iterators keep all that there are.
            let kept = [0, SeqNo::MAX].map(|moment| self.tree.iter(moment, None));
            let changed = change();
            drop(kept);
            changed
        })
    }
}

impl Pairs {
    /// Passes the revision and the value of a key to `look`, if the key exists.
    pub(super) fn look<T>(&self, key: &str, look: impl FnOnce(Option<(u64, &[u8])>) -> T) -> io::Result<T> {
        let stored = self.get(&name(PAIR, key.as_bytes()))?;
        Ok(look(stored.as_deref().map(decode).transpose()?))
    }

    fn get(&self, name: &[u8]) -> io::Result<Option<Slice>> {
        guard(|| self.tree.get(name, self.end))
    }

    /// All pairs from this key on, in order.
    pub(super) fn from(&self, first: &str) -> impl Iterator<Item = io::Result<Row>> {
        self.rows(PAIR, first.as_bytes())
    }

    /// The rows of this kind, from this one on.
    fn rows(&self, kind: u8, first: &[u8]) -> impl Iterator<Item = io::Result<Row>> + use<> {
        let range = name(kind, first)..vec![kind.saturating_add(1)];
        let mut rows = Some(guard(|| Ok(self.tree.range(range, self.end, None))));
        iter::from_fn(move || {
            let mut open = match rows.take()? {
                Ok(open) => open,
                Err(error) => return Some(Err(error)),
            };
            let next = guard(|| open.next().map(|row| row.into_inner()).transpose()).transpose()?;
            // After an error, there are no more rows.
            if next.is_ok() {
                rows = Some(Ok(open));
            }
            Some(next.map(|(key, value)| Row { key, value }))
        })
    }

    fn summary(&self, path: &Path) -> io::Result<Summary> {
        let Some(numbers) = self.get(NUMBERS)? else { return Ok(Summary::default()) };
        let mut numbers = numbers.as_chunks().0.iter().map(|number| u64::from_le_bytes(*number));
        let mut next = || numbers.next().ok_or_else(|| invalid("the numbers of the state are incomplete"));
        let format = next()?;
        if format != FORMAT {
            let error = format!(
                "{} has format {format}, this program reads {FORMAT}; run the version that wrote it, or a newer one",
                path.display()
            );
            return Err(io::Error::new(io::ErrorKind::Unsupported, error));
        }
        let (revision, keys, bytes) = (next()?, next()?, next()?);
        let tokens = self.get(TOKENS)?.map(|tokens| Tokens::read(&mut &*tokens)).transpose()?;
        Ok(Summary { keys, bytes, revision, tokens: tokens.unwrap_or_default() })
    }
}

impl Row {
    /// The key of a pair or of a note.
    pub(super) fn key(&self) -> &[u8] {
        self.key.get(1..).unwrap_or_default()
    }

    /// The key, the revision and the value of a pair.
    pub(super) fn pair(&self) -> io::Result<(&str, u64, &[u8])> {
        let key = str::from_utf8(self.key()).map_err(|error| invalid(error.to_string()))?;
        let (revision, value) = decode(&self.value)?;
        Ok((key, revision, value))
    }
}

impl Summary {
    fn numbers(&self) -> Vec<u8> {
        [FORMAT, self.revision, self.keys, self.bytes].map(u64::to_le_bytes).concat()
    }

    fn written_tokens(&self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.tokens.write(&mut bytes)?;
        Ok(bytes)
    }

    /// Size of the pairs in files without outdated data.
    fn stored_bytes(&self) -> u64 {
        self.bytes.saturating_add(self.keys.saturating_mul(PAIR_BYTES))
    }
}

/// What a pair counts in [`Summary::bytes`].
pub(super) fn pair_bytes(key: &str, value: &[u8]) -> u64 {
    key.len().saturating_add(value.len()) as u64
}

fn name(kind: u8, name: &[u8]) -> Vec<u8> {
    [&[kind], name].concat()
}

fn encode(revision: u64, value: &[u8]) -> Vec<u8> {
    [&revision.to_le_bytes(), value].concat()
}

/// Returns the revision and the value that [`encode`] has written.
fn decode(stored: &[u8]) -> io::Result<(u64, &[u8])> {
    let (revision, value) =
        stored.split_first_chunk().ok_or_else(|| invalid("a stored value is too short"))?;
    Ok((u64::from_le_bytes(*revision), value))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Locks a folder, which the tree does not. An earlier node of the same process may be closing it.
fn lock_folder(folder: &File) -> io::Result<()> {
    for _ in 0..1000 {
        match flock(folder, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => thread::sleep(Duration::from_millis(10)),
            result => return Ok(result?),
        }
    }
    let cause = "the state is in use; drop all handles of the node that has it open";
    Err(io::Error::new(io::ErrorKind::ResourceBusy, cause))
}

/// Checks the list of files, which the tree does not. It would delete the files that a damaged list lacks.
fn check_list(path: &Path) -> io::Result<()> {
    let current = match fs::read(path.join("current")) {
        Ok(current) => current,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    let damaged = || invalid(format!("the list of files in {} is damaged", path.display()));
    let (number, checksum) = current.split_first_chunk().ok_or_else(damaged)?;
    let list = fs::read(path.join(format!("v{}", u64::from_le_bytes(*number)))).map_err(|_| damaged())?;
    let is_intact = checksum.starts_with(&xxh3_128(&list).to_le_bytes());
    is_intact.then_some(()).ok_or_else(damaged)
}

/// Errors of the system that show damage: a file is missing, short, or has wrong numbers.
const DAMAGE: [io::ErrorKind; 4] = [
    io::ErrorKind::NotFound,
    io::ErrorKind::UnexpectedEof,
    io::ErrorKind::InvalidInput,
    io::ErrorKind::InvalidData,
];

/// Calls the tree. Damage has an error of its own kind, after which the node fetches the state from other members. The tree checks
/// all blocks that it reads, but it may panic if files are missing.
fn guard<T>(call: impl FnOnce() -> Result<T, Error>) -> io::Result<T> {
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(Ok(result)) => Ok(result),
        Ok(Err(Error::Io(error))) if !DAMAGE.contains(&error.kind()) => Err(error),
        Ok(Err(Error::ChecksumMismatch { .. })) => Err(invalid("the state is damaged: a checksum is wrong")),
        Ok(Err(error)) => Err(invalid(format!("the state is damaged: {error}"))),
        Err(_) => Err(io::Error::other("the files of the state cannot be used")),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn put(number: u64, value: &[u8]) -> Change {
        let key = format!("{number:04}").into();
        Change { key, value: Some(Bytes::copy_from_slice(value)), revision: number }
    }

    /// If this fails, raise [`FORMAT`], and read both.
    #[test]
    fn rows_are_stored_as_before() {
        let summary = Summary { keys: 2, bytes: 3, revision: 258, ..Summary::default() };
        let numbers = [[1, 0], [2, 1], [2, 0], [3, 0]].map(|[low, high]| [low, high, 0, 0, 0, 0, 0, 0]);
        assert_eq!(summary.numbers(), numbers.concat());
        let stored = encode(258, b"value");
        assert_eq!(stored, *b"\x02\x01\0\0\0\0\0\0value");
        assert_eq!(decode(&stored).unwrap(), (258, &b"value"[..]));
        assert!(decode(b"short").is_err());
        assert_eq!((name(PAIR, b"key"), name(NOTE, b"key")), (b"kkey".to_vec(), b"nkey".to_vec()));
        assert_eq!((NUMBERS, TOKENS), (&b"s"[..], &b"t"[..]));
    }

    #[test]
    fn a_state_of_a_newer_version_is_refused_and_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (tables, _) = Tables::open(dir.path()).unwrap();
        let mut filling = tables.tree.ingestion().unwrap();
        filling.write(NUMBERS, (FORMAT + 1).to_le_bytes().repeat(4)).unwrap();
        filling.finish().unwrap();
        drop(tables);
        let error = Tables::open(dir.path()).map(|_| ()).unwrap_err();
        assert!(error.to_string().contains("has format 2, this program reads 1"), "{error}");
        assert_ne!(error.kind(), io::ErrorKind::InvalidData, "the node would fetch another state");
    }

    #[test]
    fn deleted_data_leaves_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let (tables, _) = Tables::open(dir.path()).unwrap();
        let write = |pairs: Vec<Change>, keys| {
            let summary = Summary { keys, bytes: keys * 100_000, ..Summary::default() };
            let pairs = pairs.into_iter().map(|change| (change.key.clone(), change)).collect();
            tables.write(&Changes { pairs, summary, ..Changes::default() }).unwrap();
            while tables.merge().unwrap() {}
            tables.tree.disk_space() / 1_000_000
        };
        assert_eq!(write((0..500).map(|number| put(number, &[1; 100_000])).collect(), 500), 50);
        let deleted = |number| Change { value: None, ..put(number, b"") };
        // One file has the rest.
        assert_eq!(write((10..500).map(deleted).collect(), 10), 16);
        assert_eq!(tables.pairs().from("").count(), 10);
    }
}
