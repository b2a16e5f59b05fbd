//! The files of a state: a log-structured tree of the library `lsm-tree`, and what is stored in it.
//!
//! The first byte of a key tells what its value is. All changes of a transaction become one new file, so a crash leaves all or none
//! of them. The tree has no log of its own: what it lacks after a crash is in the log of the node.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{env, io, iter, str, thread};

use imbl::OrdMap;
use lsm_tree::config::PartitioningPolicy;
use lsm_tree::{
    AbstractTree as _, AnyTree, Cache, Config, Error, Guard as _, KvSeparationOptions, SeqNo,
    SequenceNumberCounter, Slice, ValueType,
};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use xxhash_rust::xxh3::xxh3_128;

use crate::budget::Buffer;
use crate::disk::files::{Files, Folder};
use crate::disk::filter::{Control, Filters};
use crate::disk::merges::{LARGE_VALUES_FILE_BYTES, LARGE_VALUES_PART, Merges};
use crate::machine::TooLarge;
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
const CACHE_BYTES: usize = 64 * 1024 * 1024;

/// Values from this size on are in files of their own, in bytes. So they are not written again whenever keys are merged.
const LARGE_VALUE_BYTES: u32 = 1024;

/// What a pair takes in a file beside its key and value, in bytes, at most.
const PAIR_BYTES: u64 = 32;

/// Number of overlapping files at which further ones wait for a merge.
const OVERLAPPING_MANY: usize = 24;

/// Maximum number of overlapping files, while merges fail. The tree counts them in one byte.
const OVERLAPPING_MAX: usize = 200;

/// The open files.
pub(super) struct Tables {
    files: Files,
    merges: Merges,
}

/// The keys and values after a transaction. They stay in the files until this is dropped.
pub(super) struct Pairs {
    tree: AnyTree,
    /// The first change that is not visible.
    end: Arc<SeqNo>,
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
        check_working_directory()?;
        let folder = File::open(path)?;
        lock_folder(&folder)?;
        check_list(path)?;
        let folder = Folder::new(path, folder)?;
        let changes = SequenceNumberCounter::default();
        // Otherwise, a read may load the whole index of a large file.
        let in_parts = PartitioningPolicy::new([false, true]);
        let control = Control::new(folder.clone());
        let large_values = KvSeparationOptions::default()
            .separation_threshold(LARGE_VALUE_BYTES)
            .file_target_size(LARGE_VALUES_FILE_BYTES)
            .age_cutoff(LARGE_VALUES_PART);
        let config = Config::new(folder.path(), changes.clone(), SequenceNumberCounter::default())
            .use_cache(Arc::new(Cache::with_capacity_bytes(Buffer::DiskCache.bytes(CACHE_BYTES) as u64)))
            .index_block_partitioning_policy(in_parts.clone())
            .filter_block_partitioning_policy(in_parts)
            .with_kv_separation(Some(large_values))
            .with_compaction_filter_factory(Some(Arc::new(Filters(control.clone()))));
        let opened = guard(|| {
            let tree = config.open()?;
            changes.set(tree.get_highest_seqno().map_or(0, |newest| newest.saturating_add(1)));
            Ok(tree)
        });
        let tree = opened.map_err(|error| match error.kind() {
            io::ErrorKind::Other => invalid(error.to_string()),
            _ => error,
        })?;
        let tables = Self { merges: Merges::new(control, &tree), files: Files::new(tree, folder, changes) };
        let summary = tables.pairs().summary(path)?;
        *tables.files.adding() = summary.stored_bytes();
        Ok((tables, summary))
    }

    /// The pairs after the last transaction.
    pub(super) fn pairs(&self) -> Arc<Pairs> {
        Arc::new(Pairs { tree: self.files.tree.clone(), end: self.files.moment() })
    }

    pub(super) fn notes(&self) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let pairs = self.pairs();
        let notes =
            pairs.rows(NOTE, &[], None).map(|row| row.map(|row| (row.key().to_vec(), row.value.to_vec())));
        notes.collect()
    }

    /// Stores changes. They are durable afterwards.
    ///
    /// # Errors
    ///
    /// After a [lack of space](crate::disk::files::is_lack_of_space), nothing has changed. All other errors are final.
    pub(super) fn write(&self, changes: &Changes) -> io::Result<()> {
        let overlapping = || self.files.tree.l0_run_count();
        while overlapping() > OVERLAPPING_MANY {
            match self.merges.merger(&self.files, &|| ()).merge_levels() {
                Ok(true) => {}
                Err(error) if overlapping() >= OVERLAPPING_MAX || error.kind() == io::ErrorKind::Other => {
                    return Err(error);
                }
                // The thread that merges meets the same error, and handles it.
                Ok(false) | Err(_) => break,
            }
        }
        let mut adding = self.files.adding();
        if overlapping() >= OVERLAPPING_MAX || self.files.folder.free()? < changes.stored_bytes() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let Changes { pairs, notes, has_new_tokens, summary } = changes;
        let pairs = pairs.iter().map(|(key, Change { revision, value, .. })| {
            (name(PAIR, key.as_bytes()), value.as_ref().map(|value| encode(*revision, value)))
        });
        let notes = notes.iter().map(|(key, value)| (name(NOTE, key), value.clone()));
        let numbers = (NUMBERS.into(), Some(summary.numbers()));
        let tokens = has_new_tokens.then(|| summary.written_tokens()).transpose()?;
        let tokens = tokens.map(|tokens| (TOKENS.into(), Some(tokens)));
        self.files.add(&adding, pairs.chain(notes).chain([numbers]).chain(tokens))?;
        *adding = summary.stored_bytes();
        Ok(())
    }

    /// Stores all pairs of a new state. `read` passes them to its argument, in order, and returns the revision and the tokens.
    pub(super) fn fill(
        &self,
        read: impl FnOnce(&mut dyn FnMut(&str, u64, &[u8]) -> io::Result<()>) -> io::Result<(u64, Tokens)>,
    ) -> io::Result<Summary> {
        let mut adding = self.files.adding();
        let mut filling = guard(|| self.files.tree.ingestion())?;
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
        self.files.folder.sync_large_values()?;
        *adding = summary.stored_bytes();
        Ok(summary)
    }

    /// See [`Merger::merge`](crate::disk::merges::Merger::merge). After each step, `move_readers` replaces the [`Pairs`] that are kept.
    pub(super) fn merge(&self, move_readers: &dyn Fn()) -> io::Result<bool> {
        self.merges.merger(&self.files, move_readers).merge()
    }

    /// Ends merges, before the files are closed.
    pub(super) fn stop_merging(&self) {
        self.merges.stop();
    }

    /// Free space that merges need, in bytes.
    pub(super) fn needs(&self) -> u64 {
        self.merges.needs()
    }

    #[cfg(test)]
    pub(super) fn files(&self) -> &Files {
        &self.files
    }
}

impl Changes {
    /// Their size in a file, in bytes.
    fn stored_bytes(&self) -> u64 {
        let pairs = self
            .pairs
            .iter()
            .map(|(key, change)| pair_bytes(key, change.value.as_deref().unwrap_or_default()));
        let notes = self.notes.values().map(|value| value.as_ref().map_or(0, Vec::len) as u64);
        pairs.chain(notes).map(|bytes| bytes.saturating_add(PAIR_BYTES)).sum()
    }

    /// Adds changes that came later.
    pub(super) fn append(&mut self, later: Self) {
        self.pairs.extend(later.pairs);
        self.notes.extend(later.notes);
        self.has_new_tokens |= later.has_new_tokens;
        self.summary = later.summary;
    }
}

impl Pairs {
    /// Passes the revision and the value of a key to `look`, if the key exists.
    pub(super) fn look<T>(&self, key: &str, look: impl FnOnce(Option<(u64, &[u8])>) -> T) -> io::Result<T> {
        let stored = self.get(&name(PAIR, key.as_bytes()))?;
        Ok(look(stored.as_deref().map(decode).transpose()?))
    }

    /// As [`look`](Self::look) for a key that exists, but a value of more than `bytes_max` is not loaded.
    pub(super) fn look_within<T>(
        &self,
        key: &str,
        bytes_max: usize,
        look: impl FnOnce((u64, &[u8])) -> T,
    ) -> io::Result<Option<Result<T, TooLarge>>> {
        let name = name(PAIR, key.as_bytes());
        // The row has a small value itself, which saves a second search.
        let Some(row) = guard(|| self.tree.get_internal_entry(&name, *self.end))? else { return Ok(None) };
        let is_apart = row.key.value_type == ValueType::Indirection;
        let size = match is_apart {
            true => guard(|| self.tree.size_of(&name, *self.end))?.unwrap_or(0) as usize,
            false => row.value.len(),
        };
        if size.saturating_sub(size_of::<u64>()) > bytes_max {
            return Ok(Some(Err(TooLarge)));
        }
        let stored = if is_apart { self.get(&name)? } else { Some(row.value) };
        Ok(stored.as_deref().map(decode).transpose()?.map(look).map(Ok))
    }

    fn get(&self, name: &[u8]) -> io::Result<Option<Slice>> {
        guard(|| self.tree.get(name, *self.end))
    }

    /// All pairs from this key on, in order.
    pub(super) fn from(&self, first: &str) -> impl Iterator<Item = io::Result<Row>> {
        self.between(first, None)
    }

    /// The pairs from `first` on and before `end`, in order. Reads no value beyond them.
    pub(super) fn between(
        &self,
        first: &str,
        end: Option<&[u8]>,
    ) -> impl Iterator<Item = io::Result<Row>> + use<> {
        self.rows(PAIR, first.as_bytes(), end)
    }

    /// The rows of this kind, from `first` on and before `end`.
    fn rows(
        &self,
        kind: u8,
        first: &[u8],
        end: Option<&[u8]>,
    ) -> impl Iterator<Item = io::Result<Row>> + use<> {
        let end = end.map_or_else(|| vec![kind.saturating_add(1)], |end| name(kind, end.max(first)));
        let range = name(kind, first)..end;
        let mut rows = Some(guard(|| Ok(self.tree.range(range, *self.end, None))));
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

/// Checks that the process has a working directory. The tree panics without one, although it does not use it.
fn check_working_directory() -> io::Result<()> {
    env::current_dir().map(drop).map_err(|error| {
        io::Error::other(format!(
            "the working directory of the process is gone ({error}); start the node from a directory that exists"
        ))
    })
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
pub(super) fn guard<T>(call: impl FnOnce() -> Result<T, Error>) -> io::Result<T> {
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
    use super::*;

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
        let mut filling = tables.files.tree.ingestion().unwrap();
        filling.write(NUMBERS, (FORMAT + 1).to_le_bytes().repeat(4)).unwrap();
        filling.finish().unwrap();
        drop(tables);
        let error = Tables::open(dir.path()).map(|_| ()).unwrap_err();
        assert!(error.to_string().contains("has format 2, this program reads 1"), "{error}");
        assert_ne!(error.kind(), io::ErrorKind::InvalidData, "the node would fetch another state");
    }
}
