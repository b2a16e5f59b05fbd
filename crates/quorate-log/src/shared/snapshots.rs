//! The snapshots of the groups of a shared log: one file for each key, with the writer and the reader of all snapshot files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, Read, Write};
use std::panic::RefUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use quorate::rt::nonpoison::Mutex;

use crate::error::LogError;
use crate::files::{Directory, StoredFile};
use crate::format::{FILE_HEADER, FORMAT_VERSION, decode_block};
use crate::segment::TEMPORARY;
use crate::snapshot::{Destination, MAGIC, SnapshotReader, SnapshotWriter};

const PREFIX: &str = "group-";
const SUFFIX: &str = ".snap";

/// The snapshots of the groups; clones share them. All methods block. Calls for different keys may run at the same time.
#[derive(Debug, Clone)]
pub struct Snapshots<D: Directory> {
    pub(crate) directory: D,
    owner: u128,
    /// Number of saves, which gives each temporary file its own name.
    saves: Arc<AtomicU64>,
    sizes: Arc<Mutex<Sizes>>,
    /// The largest of these sizes. The log leaves that much space free, so it must fall when that snapshot shrinks or goes.
    largest: Arc<AtomicU64>,
    pub(super) on_shrink: Option<ShrinkHook>,
}

/// Called after a snapshot was removed, or replaced by a smaller one.
#[derive(Clone)]
pub(super) struct ShrinkHook(pub(super) Arc<dyn Fn() + Send + Sync + RefUnwindSafe>);

impl fmt::Debug for ShrinkHook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ShrinkHook")
    }
}

/// The sizes of the snapshots that were saved or loaded and still exist, in bytes.
#[derive(Debug, Default)]
struct Sizes {
    by_key: BTreeMap<u64, u64>,
    /// Size and key.
    ordered: BTreeSet<(u64, u64)>,
}

impl<D: Directory> Snapshots<D> {
    /// Removes unfinished files. The caller holds the lock of the directory.
    pub(super) fn open(directory: D, owner: u128) -> Result<Self, LogError> {
        let snapshots = Self {
            directory,
            owner,
            saves: Arc::default(),
            sizes: Arc::default(),
            largest: Arc::default(),
            on_shrink: None,
        };
        for name in snapshots.list()? {
            if name.starts_with(PREFIX) && name.ends_with(TEMPORARY) {
                snapshots.directory.remove(&name).map_err(|error| LogError::io("removing", &name, &error))?;
            }
        }
        // A killed process may have named a snapshot without a sync, and its group may be purged once it is found.
        snapshots.sync()?;
        Ok(snapshots)
    }

    pub(super) fn largest(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.largest)
    }

    /// The size of a group's snapshot in bytes; 0 unless it was saved or loaded. Does not block.
    pub(super) fn size(&self, key: u64) -> u64 {
        self.sizes.lock().by_key.get(&key).copied().unwrap_or(0)
    }

    /// Begins a snapshot of a group. [`SnapshotWriter::finish`] replaces the old one atomically; dropping the writer removes the file.
    ///
    /// `bytes` is its expected size. If that is unknown, pass 0, and ask
    /// [`has_space_for_stream`](super::SharedLog::has_space_for_stream) as it grows.
    ///
    /// # Errors
    /// [`LogError::NoSpace`], [`LogError::Shortage`] or [`LogError::Io`].
    pub fn create(&self, key: u64, bytes: u64) -> Result<SnapshotWriter<D>, LogError> {
        self.check_space(bytes)?;
        let name = file_name(key);
        let temporary = format!("{name}.{}{TEMPORARY}", self.saves.fetch_add(1, Ordering::Relaxed));
        SnapshotWriter::create(Destination::Group(self.clone(), key), name, temporary, &self.meta(key))
    }

    /// Replaces the snapshot of a group atomically by these bytes. It is durable on return.
    ///
    /// # Errors
    /// Those of [`create`](Self::create) and [`SnapshotWriter::finish`]. The group then has its old snapshot or the new one.
    pub fn save(&self, key: u64, bytes: &[u8]) -> Result<(), LogError> {
        let mut writer = self.create(key, bytes.len() as u64)?;
        writer.write_all(bytes).map_err(|error| writer.failed("writing", &error))?;
        writer.finish().map(drop)
    }

    /// Opens and verifies the snapshot of a group; `None` if it has none.
    ///
    /// # Errors
    /// [`LogError::SnapshotCorrupt`], [`LogError::FormatTooNew`], [`LogError::Shortage`] or [`LogError::Io`].
    pub fn reader(&self, key: u64) -> Result<Option<SnapshotReader<D>>, LogError> {
        let name = file_name(key);
        let file = match self.directory.open(&name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(|error| LogError::io("opening", &name, &error))?,
        };
        let file = Arc::new(file);
        let reader = match SnapshotReader::<D>::verified_shared(file.clone(), name.clone()) {
            Err(LogError::FormatTooNew { .. }) if has_damaged_version(&*file) => {
                return Err(LogError::SnapshotCorrupt {
                    file: name,
                    what: "its format version is damaged".into(),
                });
            }
            verified => verified?,
        };
        if reader.meta() != self.meta(key) {
            return Err(LogError::SnapshotCorrupt {
                file: name,
                what: "it belongs to another group or node".into(),
            });
        }
        self.set_size(key, Some(reader.data_len()));
        Ok(Some(reader))
    }

    /// Reads the whole snapshot of a group into memory; `None` if it has none.
    ///
    /// # Errors
    /// As for [`reader`](Self::reader).
    pub fn load(&self, key: u64) -> Result<Option<Bytes>, LogError> {
        let Some(mut reader) = self.reader(key)? else { return Ok(None) };
        let mut bytes = Vec::with_capacity(usize::try_from(reader.data_len()).unwrap_or(0));
        reader.read_to_end(&mut bytes).map_err(|error| reader.classify(&error))?;
        Ok(Some(bytes.into()))
    }

    /// Size of the file of a group's snapshot in bytes, also if it is damaged. `None` if there is none, or it cannot be opened.
    pub fn file_bytes(&self, key: u64) -> Option<u64> {
        self.directory.open(&file_name(key)).and_then(|file| file.size()).ok()
    }

    /// Removes the snapshot of a group durably, if there is one.
    ///
    /// # Errors
    /// [`LogError::Io`].
    pub fn remove(&self, key: u64) -> Result<(), LogError> {
        let name = file_name(key);
        self.set_size(key, None);
        match self.directory.remove(&name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(LogError::io("removing", name, &error)),
            Ok(()) => self.sync(),
        }
    }

    /// The keys that have a snapshot, in ascending order.
    ///
    /// # Errors
    /// [`LogError::Shortage`] or [`LogError::Io`].
    pub fn keys(&self) -> Result<Vec<u64>, LogError> {
        Ok(self.list()?.iter().filter_map(|name| key_of(name)).collect())
    }

    fn set_size(&self, key: u64, size: Option<u64>) {
        let has_shrunk = size.unwrap_or(0) < self.size(key);
        self.record_size(key, size);
        if has_shrunk && let Some(ShrinkHook(hook)) = &self.on_shrink {
            hook();
        }
    }

    fn record_size(&self, key: u64, size: Option<u64>) {
        let Sizes { by_key, ordered } = &mut *self.sizes.lock();
        if let Some(old) = by_key.remove(&key) {
            ordered.remove(&(old, key));
        }
        by_key.extend(size.map(|size| (key, size)));
        ordered.extend(size.map(|size| (size, key)));
        self.largest.store(ordered.last().map_or(0, |(size, _)| *size), Ordering::Relaxed);
    }

    /// Makes a durable file the snapshot of a group. It is verified first, because the group keeps no older snapshot.
    pub(crate) fn replace(&self, key: u64, temporary: &str) -> Result<SnapshotReader<D>, LogError> {
        let name = file_name(key);
        let failed = |error| LogError::io_or_full("publishing", &name, &self.directory, &error);
        let reader = SnapshotReader::verified(self.directory.open(temporary).map_err(failed)?, name.clone())?;
        self.directory.rename(temporary, &name).map_err(failed)?;
        self.set_size(key, Some(reader.data_len()));
        Ok(reader)
    }

    pub(crate) fn check_space(&self, bytes: u64) -> Result<(), LogError> {
        // A write that cannot succeed would fill the disk for a moment, and the log of all groups with it.
        if bytes > 0 && self.directory.free().is_ok_and(|free| free < bytes) {
            return Err(LogError::NoSpace { directory: self.directory.location() });
        }
        Ok(())
    }

    /// The metadata of a snapshot, which tells it from a file that was renamed or copied.
    fn meta(&self, key: u64) -> Vec<u8> {
        [&self.owner.to_le_bytes()[..], &key.to_le_bytes()].concat()
    }

    fn list(&self) -> Result<Vec<String>, LogError> {
        self.directory.list().map_err(|error| LogError::io("listing", self.directory.location(), &error))
    }

    pub(crate) fn sync(&self) -> Result<(), LogError> {
        self.directory.sync().map_err(|error| LogError::io("syncing", self.directory.location(), &error))
    }
}

/// The checksum of the header covers the version. If it holds with our version, no newer release has written the file.
fn has_damaged_version(file: &impl StoredFile) -> bool {
    let mut block = vec![0; FILE_HEADER];
    let is_read = file.read_at(&mut block, 0).is_ok();
    block.splice(8..12, FORMAT_VERSION.to_le_bytes());
    is_read && decode_block("", MAGIC, &block).is_ok()
}

fn file_name(key: u64) -> String {
    format!("{PREFIX}{key:020}{SUFFIX}")
}

fn key_of(name: &str) -> Option<u64> {
    let key = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.parse().ok()?;
    (file_name(key) == name).then_some(key)
}
