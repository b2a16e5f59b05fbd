//! The storage engine of a node: one keyspace of [fjall], an LSM tree, for all ranges.
//!
//! Each key begins with its slot and its [`Table`]. A keyspace for each slot would need its own write buffer and files, so the memory
//! would grow with the number of groups. To use this file for another state, replace [`Range`].

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::{Arc, OnceLock};

use fjall::{
    Database, Iter, Keyspace, KeyspaceCreateOptions, KvSeparationOptions, LsmError, PersistMode,
    Readable as _, Slice, Snapshot,
};
use quorate_node::fleet::{GroupId, Slot, StorageEngine};
use quorate_node::{Failed, NoSpaceYet};

use crate::range::Range;

const CACHE_BYTES: u64 = 16 << 20;
/// Size of a write buffer. Writes wait while four full ones are not flushed.
const MEMTABLE_BYTES: u64 = 16 << 20;
/// Disk space for two journals, the write buffers and a compaction. After a failed write, fjall accepts none until it is opened again.
const SPARE_BYTES: u64 = 256 << 20;
/// Size of the transactions that fill a slot, and rows in those that destroy one.
const FILL_BYTES: u64 = 512 << 10;
const DESTROY_ROWS: usize = 1024;
const PREFIX_BYTES: usize = size_of::<Slot>() + 1;
/// fjall panics at a longer key.
const KEY_BYTES_MAX: usize = u16::MAX as usize - PREFIX_BYTES;

#[derive(Clone)]
pub(crate) struct Engine {
    rows: Keyspace,
    database: Database,
}

/// The kinds of rows in a slot. The numbers are stored.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Table {
    /// One row: the size of the keys and values in `Data`.
    Size = 0,
    RaftMetadata = 1,
    /// One row: the part of the state that is small.
    Head = 2,
    Data = 3,
}

impl Engine {
    pub(crate) fn open(folder: &Path) -> Result<Self, Failed> {
        let database = Database::builder(folder)
            .cache_size(CACHE_BYTES)
            .max_cached_files(Some(256))
            // Also on few cores: the write buffer grows without limit while no worker is free to replace it.
            .worker_threads(4)
            // The Raft log has the newest commands, so a commit need not even reach the operating system.
            .manual_journal_persist(true)
            .open()?;
        // Values from 1 KiB on go to separate files, which compactions rewrite only to drop garbage.
        let options = KeyspaceCreateOptions::default()
            .max_memtable_size(MEMTABLE_BYTES)
            .with_kv_separation(Some(KvSeparationOptions::default()));
        Ok(Self { rows: database.keyspace("rows", || options)?, database })
    }

    fn rows_of(&self, slot: Slot) -> Rows {
        Rows { engine: self.clone(), slot, damage: Arc::default() }
    }
}

impl StorageEngine for Engine {
    type State = Range;

    fn state(&self, slot: Slot, group: GroupId) -> Range {
        Range::new(self.rows_of(slot), group)
    }

    fn slots(&self) -> Result<Vec<Slot>, Failed> {
        let (mut slots, mut next) = (Vec::new(), Some(Slot::MIN));
        while let Some(row) = next.and_then(|slot| self.rows.range(slot.to_be_bytes()..).next()) {
            let slot = Slot::from_be_bytes(*row.key()?.first_chunk().ok_or("a key has no slot")?);
            slots.push(slot);
            next = slot.checked_add(1);
        }
        Ok(slots)
    }

    fn bytes(&self, slot: Slot) -> Result<u64, Failed> {
        self.rows_of(slot).view().bytes()
    }

    /// fjall cannot delete a range of keys. This reads no separate values, and later compactions free the space.
    fn destroy(&self, slot: Slot) -> Result<(), Failed> {
        let mut rows = self.rows.prefix(slot.to_be_bytes()).peekable();
        while rows.peek().is_some() {
            let mut batch = self.database.batch();
            for row in rows.by_ref().take(DESTROY_ROWS) {
                batch.remove(&self.rows, row.key()?);
            }
            batch.commit().map_err(write_error)?;
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), Failed> {
        self.database.persist(PersistMode::SyncAll).map_err(write_error)
    }

    fn spare_bytes(&self) -> u64 {
        SPARE_BYTES
    }
}

/// A handle on the rows of one slot.
#[derive(Clone)]
pub(crate) struct Rows {
    pub(crate) engine: Engine,
    slot: Slot,
    damage: Arc<OnceLock<String>>,
}

impl Rows {
    pub(crate) fn view(&self) -> View {
        View { snapshot: self.engine.database.snapshot(), rows: self.clone() }
    }

    /// The first damage that a read has found.
    pub(crate) fn damage(&self) -> Option<String> {
        self.damage.get().cloned()
    }

    fn key(&self, table: Table, key: &[u8]) -> Vec<u8> {
        [&self.slot.to_be_bytes()[..], &[table as u8], key].concat()
    }

    /// Reports a wrong checksum, and a missing or truncated file, as damage. The node then replaces the replica.
    fn checked<T>(&self, read: fjall::Result<T>) -> Result<T, Failed> {
        use ErrorKind::{InvalidData, NotFound, UnexpectedEof};
        read.map_err(|error| match error {
            fjall::Error::Storage(LsmError::Io(error))
                if !matches!(error.kind(), InvalidData | NotFound | UnexpectedEof) =>
            {
                error.into()
            }
            fjall::Error::Storage(error) => {
                self.damage.get_or_init(|| error.to_string());
                io::Error::new(InvalidData, error).into()
            }
            error => error.into(),
        })
    }
}

/// The rows of a slot at one time. Drop it soon: until then, fjall keeps all later write buffers in memory.
pub(crate) struct View {
    snapshot: Snapshot,
    rows: Rows,
}

impl View {
    pub(crate) fn get(&self, table: Table, key: &[u8]) -> Result<Option<Slice>, Failed> {
        if key.len() > KEY_BYTES_MAX {
            return Ok(None);
        }
        self.rows.checked(self.snapshot.get(&self.rows.engine.rows, self.rows.key(table, key)))
    }

    /// The size of all data.
    pub(crate) fn bytes(&self) -> Result<u64, Failed> {
        self.get(Table::Size, b"")?.map_or(Ok(0), |bytes| Ok(u64::from_be_bytes((*bytes).try_into()?)))
    }

    /// The size of one key and its value in the data, or 0. Reads no separate value.
    pub(crate) fn bytes_of(&self, key: &[u8]) -> Result<u64, Failed> {
        let size = self.snapshot.size_of(&self.rows.engine.rows, self.rows.key(Table::Data, key));
        Ok(self.rows.checked(size)?.map_or(0, |size| key.len() as u64 + u64::from(size)))
    }

    /// The keys of the data from `first` on. Reads no separate values.
    pub(crate) fn keys(&self, first: &[u8]) -> impl Iterator<Item = Result<Slice, Failed>> {
        self.scan(Table::Data, first).map(|row| Ok(unprefixed(&self.rows.checked(row.key())?)))
    }

    pub(crate) fn pairs(&self, table: Table) -> impl Iterator<Item = Result<(Slice, Slice), Failed>> {
        self.scan(table, b"")
            .map(|row| self.rows.checked(row.into_inner()).map(|(key, value)| (unprefixed(&key), value)))
    }

    fn scan(&self, table: Table, first: &[u8]) -> Iter {
        let end = [&self.rows.slot.to_be_bytes()[..], &[table as u8 + 1]].concat();
        self.snapshot.range(&self.rows.engine.rows, self.rows.key(table, first)..end)
    }
}

/// Changes of one slot, which are stored together or not at all. Reads of the data see them.
///
/// The node runs one transaction of a slot at a time. So this needs neither the lock nor the conflict checks of fjall's transactions.
pub(crate) struct Transaction {
    view: View,
    /// `None` deletes a key.
    data: BTreeMap<Vec<u8>, Option<Slice>>,
    /// The other tables, by keys with their prefix.
    others: BTreeMap<Vec<u8>, Option<Slice>>,
    filled_bytes: u64,
}

impl Transaction {
    pub(crate) fn new(view: View) -> Self {
        Self { view, data: BTreeMap::new(), others: BTreeMap::new(), filled_bytes: 0 }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Slice>, Failed> {
        self.data.get(key).map_or_else(|| self.view.get(Table::Data, key), |value| Ok(value.clone()))
    }

    /// At most `count` keys of the data, from `first` on.
    pub(crate) fn keys(&self, first: &[u8], count: usize) -> Result<Vec<Slice>, Failed> {
        let is_changed = |key: &Slice| self.data.contains_key(&**key);
        let unchanged = self.view.keys(first).filter(|key| !key.as_ref().is_ok_and(is_changed));
        let mut keys = unchanged.take(count).collect::<Result<BTreeSet<_>, _>>()?;
        let written = self.data.range(first.to_vec()..).filter(|(_, value)| value.is_some());
        keys.extend(written.take(count).map(|(key, _)| Slice::new(key)));
        Ok(keys.into_iter().take(count).collect())
    }

    /// `None` deletes the key.
    pub(crate) fn set(&mut self, table: Table, key: &[u8], value: Option<&[u8]>) -> Result<(), Failed> {
        if key.len() > KEY_BYTES_MAX {
            return value.map_or(Ok(()), |_| Err(format!("a key has over {KEY_BYTES_MAX} bytes").into()));
        }
        match table {
            Table::Data => self.data.insert(key.to_vec(), value.map(Slice::new)),
            _ => self.others.insert(self.view.rows.key(table, key), value.map(Slice::new)),
        };
        Ok(())
    }

    /// Adds data of a snapshot, and commits from time to time. The log leaves the spare bytes free, but this data is in no log.
    pub(crate) fn fill(&mut self, key: &[u8], value: &[u8]) -> Result<(), Failed> {
        self.set(Table::Data, key, Some(value))?;
        self.filled_bytes += (key.len() + value.len()) as u64;
        if self.filled_bytes < FILL_BYTES {
            return Ok(());
        }
        let disk = rustix::fs::statvfs(self.view.rows.engine.rows.path())?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < SPARE_BYTES {
            return Err(NoSpaceYet.into());
        }
        self.write()?;
        *self = Self::new(self.view.rows.view());
        Ok(())
    }

    pub(crate) fn commit(mut self) -> Result<(), Failed> {
        self.write()
    }

    fn write(&mut self) -> Result<(), Failed> {
        let (rows, mut growth) = (&self.view.rows, 0);
        let mut batch = rows.engine.database.batch();
        let mut put = |key: Vec<u8>, value| match value {
            Some(value) => batch.insert(&rows.engine.rows, key, value),
            None => batch.remove(&rows.engine.rows, key),
        };
        while let Some((key, value)) = self.data.pop_first() {
            growth += value.as_ref().map_or(0, |value| key.len() + value.len()) as i64;
            growth -= self.view.bytes_of(&key)? as i64;
            put(rows.key(Table::Data, &key), value);
        }
        while let Some((key, value)) = self.others.pop_first() {
            put(key, value);
        }
        if growth != 0 {
            let bytes = self.view.bytes()?.saturating_add_signed(growth);
            put(rows.key(Table::Size, b""), Some(Slice::new(&bytes.to_be_bytes())));
        }
        batch.commit().map_err(write_error)
    }
}

fn unprefixed(key: &[u8]) -> Slice {
    Slice::new(key.get(PREFIX_BYTES..).unwrap_or_default())
}

/// Hides the kind of the error, because the node would retry after `StorageFull`.
fn write_error(error: fjall::Error) -> Failed {
    format!(
        "a write or a compaction has failed ({error}); make space on the disk, and restart the node. If that does not help, remove \
         groups/state in its data directory, and the node copies its replicas from the others"
    )
    .into()
}
