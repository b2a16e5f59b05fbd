//! Rows in a log-structured tree of the library `lsm-tree`.

use std::fs::{self, File};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{env, io, iter, thread};

use lsm_tree::config::{CompressionPolicy, PartitioningPolicy};
use lsm_tree::file::TABLES_FOLDER;
use lsm_tree::{
    AbstractTree as _, AnyTree, Cache, Config, Error, Guard as _, KvSeparationOptions, SeqNo,
    SequenceNumberCounter, Slice, ValueType,
};
use quorate_rt::nonpoison::Mutex;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use xxhash_rust::xxh3::xxh3_128;

use crate::engine::damage;
use crate::engine::files::{Files, TreeFolder};
use crate::engine::filter::{Control, Filters};
use crate::engine::merges::{LARGE_VALUES_FILE_BYTES, LARGE_VALUES_PART, Merges};
use crate::engine::runs::Runs;
use crate::engine::{
    Garbage, GiveUp, Layers, Layout, Names, Put, Row, Rows, Store, Stored, TooLarge, cut_bound, invalid,
};

/// Values from this size on are in files of their own, in bytes. So they are not written again whenever keys are merged.
pub(super) const LARGE_VALUE_BYTES: u32 = 1024;

/// Number of overlapping files at which further ones wait for a merge.
const OVERLAPPING_MANY: usize = 24;

/// Maximum number of overlapping files, while merges fail. The tree counts them in one byte.
const OVERLAPPING_MAX: usize = 200;

/// The open tree.
pub(super) struct Tree {
    pub(super) files: Files,
    merges: Merges,
    /// Locked while damaged files are replaced.
    mending: Mutex<()>,
}

/// Its rows after a transaction.
struct TreeVersion {
    tree: AnyTree,
    /// The first change that is not visible.
    end: Arc<SeqNo>,
}

impl Tree {
    pub(super) fn open(path: &Path, layout: Layout, cache_bytes: usize) -> io::Result<Self> {
        check_working_directory()?;
        let folder = File::open(path)?;
        lock_folder(&folder)?;
        // After a kill, the newest list of files may exist only in the page cache. The tree is about to delete what the older one needs.
        folder.sync_all()?;
        check_list(path)?;
        damage::remove_replacement(path);
        let folder = TreeFolder::new(path, folder, layout)?;
        let changes = SequenceNumberCounter::default();
        // Otherwise, a read may load the whole index of a large file.
        let in_parts = PartitioningPolicy::new([false, true]);
        let control = Control::new(folder.clone());
        let large_values = KvSeparationOptions::default()
            .separation_threshold(LARGE_VALUE_BYTES)
            .file_target_size(LARGE_VALUES_FILE_BYTES)
            .age_cutoff(LARGE_VALUES_PART);
        let config = Config::new(folder.path(), changes.clone(), SequenceNumberCounter::default())
            .use_cache(Arc::new(Cache::with_capacity_bytes(cache_bytes as u64)))
            .index_block_partitioning_policy(in_parts.clone())
            .filter_block_partitioning_policy(in_parts)
            .with_compaction_filter_factory(Some(Arc::new(Filters(control.clone()))));
        let config = match layout {
            Layout::Single => config.with_kv_separation(Some(large_values)),
            // The default depends on the features that other crates turn on. A program without them could not read the files.
            Layout::Slots => config
                .data_block_compression_policy(CompressionPolicy::disabled())
                .index_block_compression_policy(CompressionPolicy::disabled()),
        };
        let opened = guard(|| {
            let tree = config.open()?;
            changes.set(tree.get_highest_seqno().map_or(0, |newest| newest.saturating_add(1)));
            Ok(tree)
        });
        let tree = opened.map_err(|error| match error.kind() {
            io::ErrorKind::Other => invalid(error.to_string()),
            _ => error,
        })?;
        Ok(Self {
            merges: Merges::new(control, &tree),
            files: Files::new(tree, folder, changes),
            mending: Mutex::default(),
        })
    }
}

impl Store for Tree {
    fn rows(&self) -> Box<dyn Rows> {
        Box::new(TreeVersion { tree: self.files.tree.clone(), end: self.files.moment() })
    }

    fn layers(&self) -> Arc<dyn Layers> {
        Arc::new(Runs::of(&self.files.tree))
    }

    fn add(&self, changes: &mut dyn Iterator<Item = Stored>, bytes: u64, size: u64) -> io::Result<()> {
        let overlapping = || self.files.tree.l0_run_count();
        while overlapping() > OVERLAPPING_MANY || self.merges.is_behind(&self.files, bytes)? {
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
        if overlapping() >= OVERLAPPING_MAX || self.files.folder.free()? < bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.files.add(&adding, changes)?;
        self.merges.count_added(&self.files.tree, bytes);
        *adding = size;
        Ok(())
    }

    fn fill(&self, read: &mut dyn FnMut(Put<'_>) -> io::Result<u64>) -> io::Result<()> {
        let mut adding = self.files.adding();
        let mut syncs = self.files.syncs();
        let mut filling = guard(|| self.files.tree.ingestion())?;
        let size = read(&mut |name, value| {
            syncs.count(&name, &value);
            guard(|| filling.write(name, value))
        })?;
        guard(|| filling.finish())?;
        self.files.folder.sync_large_values()?;
        *adding = size;
        Ok(())
    }

    fn set_size(&self, size: u64) {
        *self.files.adding() = size;
        if self.files.folder.layout == Layout::Slots {
            self.merges.allow_for_compression(size.saturating_sub(self.files.tree.disk_space()));
        }
    }

    fn merge(&self, move_readers: &dyn Fn()) -> io::Result<bool> {
        self.merges.merger(&self.files, move_readers).merge()
    }

    fn reclaim(&self, garbage: Garbage, _freed: u64, size: u64) {
        self.merges.set_garbage(garbage);
        *self.files.adding() = size;
    }

    fn mend(&self, give_up: GiveUp<'_>) -> io::Result<bool> {
        let _alone = self.mending.lock();
        let mut is_mended = false;
        for table in self.files.tree.current_version().iter_tables() {
            self.merges.check()?;
            if damage::is_intact(table)? {
                continue;
            }
            if damage::can_merge(table)? {
                self.merges.demand_removal();
            } else {
                is_mended |= damage::replace(table, self.files.folder.path(), give_up)?;
            }
        }
        Ok(is_mended)
    }

    fn backlog(&self) -> usize {
        self.files.tree.l0_run_count()
    }

    fn free(&self) -> io::Result<u64> {
        self.files.folder.free()
    }

    fn folder(&self) -> Option<Arc<TreeFolder>> {
        Some(self.files.folder.clone())
    }

    fn stop_merging(&self) {
        self.merges.stop();
    }

    fn needs(&self) -> u64 {
        self.merges.needs()
    }
}

impl Rows for TreeVersion {
    fn get_within(&self, name: &[u8], bytes_max: usize) -> io::Result<Option<Result<Slice, TooLarge>>> {
        // The row has a small value itself, which saves a second search.
        let Some(row) = guard(|| self.tree.get_internal_entry(name, *self.end))? else { return Ok(None) };
        let is_apart = row.key.value_type == ValueType::Indirection;
        let size = match is_apart {
            true => guard(|| self.tree.size_of(name, *self.end))?.unwrap_or(0) as usize,
            false => row.value.len(),
        };
        if size > bytes_max {
            return Ok(Some(Err(TooLarge)));
        }
        Ok(if is_apart { self.get(name)? } else { Some(row.value) }.map(Ok))
    }

    fn get(&self, name: &[u8]) -> io::Result<Option<Slice>> {
        guard(|| self.tree.get(name, *self.end))
    }

    fn range(&self, range: Names) -> Box<dyn Iterator<Item = io::Result<Row>>> {
        let range = cut_bound(&range.start).to_vec()..cut_bound(&range.end).to_vec();
        let mut rows = Some(guard(|| Ok(self.tree.range(range, *self.end, None))));
        Box::new(iter::from_fn(move || {
            let mut open = match rows.take()? {
                Ok(open) => open,
                Err(error) => return Some(Err(error)),
            };
            let next = guard(|| open.next().map(|row| row.into_inner()).transpose()).transpose()?;
            if next.is_ok() {
                rows = Some(Ok(open));
            }
            Some(next.map(|(key, value)| Row { key, value }))
        }))
    }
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
    let damaged = || invalid(format!("the list of files in {} is damaged", path.display()));
    let current = match fs::read(path.join("current")) {
        Ok(current) => current,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            // The first opening writes the list before any rows. If a crash has interrupted it, the tree begins again.
            let has_rows =
                fs::read_dir(path.join(TABLES_FOLDER)).is_ok_and(|mut files| files.next().is_some());
            return if has_rows { Err(damaged()) } else { Ok(()) };
        }
        Err(error) => return Err(error),
    };
    let (number, checksum) = current.split_first_chunk().ok_or_else(damaged)?;
    let list = fs::read(path.join(format!("v{}", u64::from_le_bytes(*number))));
    let list = list.map_err(|error| if DAMAGE.contains(&error.kind()) { damaged() } else { error })?;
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
