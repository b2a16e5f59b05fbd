//! Disk access of the log: one directory of files, behind two small traits.
//!
//! All disk I/O of this crate goes through [`Directory`] and [`StoredFile`], so that a simulated disk can replace the
//! real one and lose, tear or corrupt data.

use std::io;
use std::time::Duration;

/// Size of the data after which a long file is synced, in bytes. The log's own syncs would wait for more.
pub(crate) const SYNC_EVERY: u64 = 4 * 1024 * 1024;
/// The same for the zeroes of a new segment, which every busy log writes.
const ZEROES_SYNC_EVERY: u64 = 1024 * 1024;

/// A flat directory for a log and its snapshots, and nothing else.
///
/// Names are plain file names without separators. Clones refer to the same directory. Creating, renaming and removing a
/// file are durable only after [`Directory::sync`].
pub trait Directory: Clone + Send + Sync + 'static {
    /// An open file of this directory.
    type File: StoredFile;
    /// Exclusive lock on the directory; released on drop.
    type Lock: Send + 'static;

    /// Creates an empty file for reading and writing; fails with `AlreadyExists` if the name is taken.
    fn create(&self, name: &str) -> io::Result<Self::File>;

    /// Opens an existing file for reading and writing; fails with `NotFound` if there is none.
    fn open(&self, name: &str) -> io::Result<Self::File>;

    /// Renames a file, replacing any file that has the new name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Open handles can still read it.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// The names of all files, sorted.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Makes the directory's entries durable (fsync of the directory itself).
    fn sync(&self) -> io::Result<()>;

    /// Free disk space in bytes; `u64::MAX`, the default, if unknown.
    fn free(&self) -> io::Result<u64> {
        Ok(u64::MAX)
    }

    /// Locks the directory for this process, without waiting.
    fn lock(&self) -> Result<Self::Lock, LockFailure>;

    /// Returns a unique id, which tells this log's files from another's.
    fn new_id(&self) -> u128;

    /// Location of the directory, for messages.
    fn location(&self) -> String;

    /// Time since any fixed moment, on a clock that never goes back. The log measures its syncs with it. Always zero by
    /// default: then they are counted, but not measured.
    fn now(&self) -> Duration {
        Duration::ZERO
    }
}

/// An open file. Any number of threads may read and write it, at offsets.
pub trait StoredFile: Send + Sync + 'static {
    /// Reads into `buf` from `offset`. Returns the number of bytes read: fewer than requested only at the end of the
    /// file.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all of `buf` at `offset`, extending the file if needed. Not durable until [`StoredFile::sync_data`].
    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()>;

    /// Makes all writes durable, including the file length needed to read them back (fdatasync).
    fn sync_data(&self) -> io::Result<()>;

    /// The length of the file in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Overwrites `from..to` with real zeroes and makes them durable.
    ///
    /// Overwriting existing blocks needs no change to the file system's metadata at each later sync. That makes
    /// syncs about twice as fast.
    fn zero_fill(&self, from: u64, to: u64) -> io::Result<()> {
        const CHUNK: usize = 256 * 1024;
        let zeroes = vec![0u8; usize::try_from(to.saturating_sub(from)).unwrap_or(CHUNK).min(CHUNK)];
        let mut at = from;
        let mut synced = from;
        while at < to {
            let step = to.saturating_sub(at).min(CHUNK as u64);
            let chunk = zeroes.get(..step as usize).unwrap_or(&zeroes);
            self.write_at(chunk, at)?;
            at = at.saturating_add(step);
            if at.saturating_sub(synced) >= ZEROES_SYNC_EVERY {
                self.sync_data()?;
                synced = at;
            }
        }
        self.sync_data()
    }

    /// Extends the file to `len` bytes, durably, and reserves their space. The new bytes read as zeroes.
    ///
    /// The default writes them. If an implementation does not, later syncs may be slower.
    fn allocate(&self, len: u64) -> io::Result<()> {
        self.zero_fill(self.size()?, len)
    }
}

/// Why locking a directory failed.
#[derive(Debug)]
pub enum LockFailure {
    /// Another holder has the lock.
    Held {
        /// Process id of the holder, if known.
        pid: Option<u32>,
    },
    /// The lock file could not be opened or locked.
    Io(io::Error),
}
