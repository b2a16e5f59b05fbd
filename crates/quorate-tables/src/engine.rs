//! Sorted rows in files, for the tables of this crate and for the key-value server. Not a stable API.
//!
//! A [`Store`] turns each transaction into one new file, and merges these files. It has no log of its own: what it lacks after a crash
//! is in the log of the node. A [`Scheduler`](scheduler::Scheduler) decides when the changes in memory become such a transaction.

mod damage;
mod files;
mod filter;
mod flat;
pub mod gaps;
mod merges;
mod runs;
pub mod scheduler;
mod tree;

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

pub use lsm_tree::Slice;
use quorate_host::Host;
use rustix::io::Errno;

pub use self::files::TreeFolder;
pub(crate) use self::files::is_lack_of_space;
use self::flat::Flat;
#[cfg(test)]
pub(crate) use self::merges::MergeCounts;
use self::tree::Tree;

/// Minimum size of deleted rows that is worth a write and a merge, in bytes.
pub(crate) const FREED_MIN: u64 = 32 * 1024;

/// What a row takes in a file beside its key, its value and the index, in bytes, about.
pub(crate) const ROW_BYTES: usize = 16;

/// Size of a block of rows, and of a part of the index, in bytes.
const BLOCK_BYTES: usize = 4096;

/// Size at which the bound of a range is cut, in bytes. All names are shorter, and the tree panics at 64 KiB.
const BOUND_BYTES_MAX: usize = 65_000;

/// How a store is used. It must be the same at each opening.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    /// One state, which is read through [`Rows`]. Large values are in files of their own, so merges need not write them again.
    Single,
    /// Many states in spans of names, which are read through [`Layers`]. All values stay beside their names. A file of large values
    /// would mix all states, so none of them could return its space, or be repaired, alone.
    Slots,
}

/// Sorted rows in the files of a folder: a log-structured tree, except on a simulated machine.
pub trait Store: Send + Sync {
    /// The rows after the last transaction.
    fn rows(&self) -> Box<dyn Rows>;

    /// The same for [`Layout::Slots`].
    fn layers(&self) -> Arc<dyn Layers>;

    /// Stores sorted changes of `bytes` in one durable transaction. All rows have `size` bytes then.
    fn add(&self, changes: &mut dyn Iterator<Item = Stored>, bytes: u64, size: u64) -> io::Result<()>;

    /// Stores the first rows. `read` passes them to its argument, in order, and returns their size.
    fn fill(&self, read: &mut dyn FnMut(Put<'_>) -> io::Result<u64>) -> io::Result<()>;

    /// Records the size of all rows, after the files were opened.
    fn set_size(&self, _size: u64) {}

    /// Asks merges to return the space of all garbage, and of deleted rows. Both have grown by `freed` bytes since the last call, and the
    /// other rows have `size` bytes.
    ///
    /// Until this call, the size must include the new garbage. Otherwise a merge could try to remove it, find nothing, and never try again.
    fn reclaim(&self, garbage: Garbage, freed: u64, size: u64);

    /// Merges some files, if that is due, and returns whether more may be due. After each step, `move_readers` replaces the
    /// [`Rows`] or [`Layers`] that are kept, so that older files can be deleted.
    fn merge(&self, move_readers: &dyn Fn()) -> io::Result<bool>;

    /// Reads all files, and replaces the damaged ones at which merges fail. Returns whether it has replaced any.
    fn mend(&self, _give_up: GiveUp<'_>) -> io::Result<bool> {
        Ok(false)
    }

    /// Number of transactions that wait for their first merge. It exceeds 25 only while merges fail, and at 200 no more are accepted.
    fn backlog(&self) -> usize {
        0
    }

    /// The folder, if it is on a real disk.
    fn folder(&self) -> Option<Arc<TreeFolder>> {
        None
    }

    /// Ends merges, before the files are closed.
    fn stop_merging(&self) {}

    /// Free space on the disk, in bytes.
    fn free(&self) -> io::Result<u64>;

    /// Free space that merges need, in bytes.
    fn needs(&self) -> u64;
}

/// The rows of one moment. All files of that moment and of later ones stay until this is dropped.
pub trait Rows: Send + Sync {
    /// A value of more than `bytes_max` is not loaded.
    fn get_within(&self, name: &[u8], bytes_max: usize) -> io::Result<Option<Result<Slice, TooLarge>>>;

    fn get(&self, name: &[u8]) -> io::Result<Option<Slice>> {
        Ok(self.get_within(name, usize::MAX)?.and_then(Result::ok))
    }

    /// The bounds may have any size. After an error, there are no more rows.
    fn range(&self, names: Names) -> Box<dyn Iterator<Item = io::Result<Row>>>;
}

/// The rows of one moment, with their tombstones. Only the files that this reads stay for it.
pub trait Layers: Send + Sync {
    fn value(&self, name: &[u8]) -> io::Result<Option<Slice>>;

    /// The same without the files that these names do not need.
    fn part(&self, names: &Names) -> Arc<dyn Layers>;

    /// Opens each layer. The first one that has a name decides.
    fn open(&self, names: &Names, direction: Direction) -> Vec<Layer>;
}

/// Names in order, each with its value unless it is deleted. It must not be used after an error.
pub type Layer = Box<dyn Iterator<Item = io::Result<(Slice, Option<Slice>)>> + Send>;

/// The order in which names are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    Forward,
    Backward,
}

/// A span of names.
pub type Names = Range<Vec<u8>>;

/// Sorted spans of names that are never read again, not even after a crash. Merges drop their rows without tombstones.
#[derive(Clone, Default)]
pub struct Garbage(pub(crate) Arc<[Names]>);

/// The rows that cannot be read from a file.
#[derive(Default, PartialEq, Eq)]
pub struct Loss {
    pub(crate) spans: Vec<Names>,
    /// Whether the device has refused a read. Unlike after a wrong checksum, the rows may still exist.
    pub(crate) may_pass: bool,
}

/// Decides whether a damaged file is replaced. Reads of the lost names then give wrong results instead of errors. So before it returns
/// `true`, it must durably ensure that no read trusts them.
pub type GiveUp<'a> = &'a dyn Fn(&Loss) -> io::Result<bool>;

/// The name of a row, and its value unless it is deleted.
pub type Stored = (Vec<u8>, Option<Vec<u8>>);

/// Takes the name and the value of a row.
pub type Put<'a> = &'a mut dyn FnMut(Vec<u8>, Vec<u8>) -> io::Result<()>;

/// A name and its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    pub key: Slice,
    pub value: Slice,
}

/// A value is larger than its reader wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooLarge;

/// Opens the files in a real or simulated folder, or creates them. `cache_bytes` is the memory for their blocks.
///
/// # Errors
///
/// [`InvalidData`](io::ErrorKind::InvalidData) if they are damaged, and errors of the disk.
pub fn open(folder: &Path, layout: Layout, cache_bytes: usize) -> io::Result<Box<dyn Store>> {
    Ok(match Host::default().native_path(folder) {
        Some(folder) => Box::new(Tree::open(folder, layout, cache_bytes)?),
        None => Box::new(Flat::open(folder, layout)?),
    })
}

impl Direction {
    pub(crate) fn opposite(self) -> Self {
        match self {
            Self::Forward => Self::Backward,
            Self::Backward => Self::Forward,
        }
    }

    pub(crate) fn next<I: DoubleEndedIterator>(self, items: &mut I) -> Option<I::Item> {
        match self {
            Self::Forward => items.next(),
            Self::Backward => items.next_back(),
        }
    }
}

impl Garbage {
    /// The spans that end after a name.
    fn after(&self, name: &[u8]) -> impl Iterator<Item = &Names> {
        self.0.iter().skip(self.0.partition_point(|span| *span.end <= *name))
    }

    fn around(&self, name: &[u8]) -> Option<&Names> {
        self.after(name).next().filter(|span| *span.start <= *name)
    }
}

/// What a row takes in a file beside its value, in bytes, about. That is also the size of its tombstone.
///
/// Both levels of the index repeat the last key of each block below them. So a key that fills a block is stored three times.
pub fn stored_key_bytes(key: &[u8]) -> usize {
    let index_bytes = 2 * key.len() * key.len().min(BLOCK_BYTES) / BLOCK_BYTES;
    key.len() + index_bytes + ROW_BYTES
}

/// Drops the bytes of a bound that cannot change its comparison with a name.
pub(crate) fn cut_bound(bound: &[u8]) -> &[u8] {
    bound.get(..BOUND_BYTES_MAX).unwrap_or(bound)
}

pub(crate) fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

pub(crate) fn is_damage(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

/// Whether this is `EIO`: a bad sector, or an outage of the disk.
pub(crate) fn is_device_error(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::IO)
}
