//! Snapshot files: written under a temporary name, synced, then renamed.
//!
//! A file consists of a header block with the lengths and checksum of the rest, the metadata, and the data. Everything
//! is verified before a reader is returned, and again while it reads, in a window of bounded size.

use std::io::{self, Read, Write};
use std::sync::{Arc, MutexGuard};

use quorate::rt::nonpoison::Mutex;

use crate::error::{LogError, READING};
use crate::files::{Directory, SYNC_EVERY, StoredFile};
use crate::format::{FILE_HEADER, decode_block, encode_block, take_u32, take_u64};
use crate::segment::TEMPORARY;
use crate::shared::Snapshots;

pub(crate) const MAGIC: [u8; 8] = *b"QRTSNAP\n";
const PREFIX: &str = "snapshot-";
const SUFFIX: &str = ".snap";
/// Size of the chunks in which data is written, in bytes.
const CHUNK: usize = 256 * 1024;
/// Maximum size of the metadata, in bytes.
const META_MAX: usize = 16 * 1024 * 1024;

/// The snapshots in a directory, which may be the log's.
///
/// All methods block; call them where blocking is allowed. Only one store may write to a directory.
#[derive(Clone, Debug)]
pub struct SnapshotStore<D: Directory> {
    directory: D,
    keep: usize,
    sizes: Arc<Mutex<SnapshotSizes>>,
    /// Locked from the choice of a temporary name until its file exists.
    creating: Arc<Mutex<()>>,
    /// The highest sequence number that this store has published. Locked until `sizes` names a new snapshot: another writer that finds
    /// the disk full would remove that one, and keep its predecessor.
    published: Arc<Mutex<u64>>,
}

/// Disk space taken by the snapshots of a [`SnapshotStore`], in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotSizes {
    /// The newest intact snapshot.
    pub newest: u64,
    /// Older snapshots, which are removed when a new one runs out of space.
    pub older: u64,
    /// Snapshots that are being written.
    pub unfinished: u64,
    /// Sequence number of the newest intact snapshot; `None` until it is known.
    sequence: Option<u64>,
}

/// The newest intact snapshot, and the errors of newer damaged ones.
#[derive(Debug)]
pub struct NewestSnapshot<D: Directory> {
    /// The newest intact snapshot; `None` if there are no snapshots.
    pub snapshot: Option<SnapshotReader<D>>,
    /// Errors of newer, damaged snapshots.
    pub damaged: Vec<LogError>,
}

impl<D: Directory> SnapshotStore<D> {
    /// Opens the snapshots in `directory`. Keeps the newest `keep` of them, at least one, and removes older ones when a
    /// new one is complete. Removes the leftovers of unfinished snapshots. All snapshots that exist then are durable.
    ///
    /// # Errors
    /// [`LogError::Io`].
    pub fn open(directory: D, keep: usize) -> Result<Self, LogError> {
        for name in list(&directory)? {
            if name.starts_with(PREFIX) && name.ends_with(TEMPORARY) {
                directory.remove(&name).map_err(|error| LogError::io("removing", &name, &error))?;
            }
        }
        // A killed process may have named a snapshot without syncing the directory. Log entries that the snapshot covers are
        // purged once it is found, so a power failure must not take it away.
        directory.sync().map_err(|error| LogError::io("syncing", directory.location(), &error))?;
        Ok(Self {
            directory,
            keep: keep.max(1),
            sizes: Arc::default(),
            creating: Arc::default(),
            published: Arc::default(),
        })
    }

    /// Disk space taken by the snapshots.
    pub fn sizes(&self) -> SnapshotSizes {
        *self.lock_sizes()
    }

    /// The directory of the snapshots.
    pub fn directory(&self) -> &D {
        &self.directory
    }

    /// Begins a snapshot. [`SnapshotReader::meta`] returns `meta`. The snapshot exists once [`SnapshotWriter::finish`]
    /// has returned; dropping the writer earlier removes the file.
    ///
    /// # Errors
    /// [`LogError::TooLarge`], [`LogError::NoSpace`] or [`LogError::Io`].
    pub fn create(&self, meta: &[u8]) -> Result<SnapshotWriter<D>, LogError> {
        check_meta(meta)?;
        // Two snapshots may be in progress, one built and one received. Each has its own name.
        let _creating = self.creating.lock();
        let taken = list(&self.directory)?;
        let newest = taken.iter().filter_map(|name| sequence_of(name.trim_end_matches(TEMPORARY))).max();
        let name = snapshot_name(newest.unwrap_or(0).saturating_add(1));
        let temporary = format!("{name}{TEMPORARY}");
        SnapshotWriter::create(Destination::Store(self.clone()), name, temporary, meta)
    }

    /// Finds the newest intact snapshot. Reads and verifies each candidate in full.
    ///
    /// # Errors
    /// [`LogError::SnapshotCorrupt`] if there are snapshots but none is intact. [`LogError::FormatTooNew`],
    /// [`LogError::UnknownFeatures`] or [`LogError::Io`].
    pub fn newest(&self) -> Result<NewestSnapshot<D>, LogError> {
        let mut damaged = Vec::new();
        for sequence in self.sequences()?.into_iter().rev() {
            match self.read(sequence) {
                Ok(snapshot) => {
                    self.measure(sequence)?;
                    return Ok(NewestSnapshot { snapshot: Some(snapshot), damaged });
                }
                Err(error @ LogError::SnapshotCorrupt { .. }) => {
                    tracing::warn!(%error, "damaged snapshot; trying an older one");
                    damaged.push(error);
                }
                Err(error) => return Err(error),
            }
        }
        match damaged.into_iter().next() {
            Some(newest) => Err(newest),
            None => Ok(NewestSnapshot { snapshot: None, damaged: Vec::new() }),
        }
    }

    /// Removes all snapshots. Open ones can still be read.
    ///
    /// # Errors
    /// [`LogError::Io`].
    pub fn clear(&self) -> Result<(), LogError> {
        let sequences = self.sequences()?;
        if sequences.is_empty() {
            return Ok(());
        }
        self.remove(sequences)?;
        let mut sizes = self.lock_sizes();
        (sizes.newest, sizes.older, sizes.sequence) = (0, 0, None);
        Ok(())
    }

    fn sequences(&self) -> Result<Vec<u64>, LogError> {
        let mut sequences: Vec<u64> =
            list(&self.directory)?.iter().filter_map(|name| sequence_of(name)).collect();
        sequences.sort_unstable();
        Ok(sequences)
    }

    fn read(&self, sequence: u64) -> Result<SnapshotReader<D>, LogError> {
        let name = snapshot_name(sequence);
        let file = self.directory.open(&name).map_err(|error| LogError::io("opening", &name, &error))?;
        SnapshotReader::verified(file, name)
    }

    fn remove_old(&self) -> Result<(), LogError> {
        let sequences = self.sequences()?;
        let old = sequences.len().saturating_sub(self.keep);
        self.remove(sequences.into_iter().take(old))
    }

    /// Removes all snapshots but the newest intact one, to free space. Returns whether there were any.
    fn remove_older(&self) -> Result<bool, LogError> {
        let _published = self.published.lock();
        let Some(newest) = self.sizes().sequence else { return Ok(false) };
        let older: Vec<u64> = self.sequences()?.into_iter().filter(|sequence| *sequence != newest).collect();
        if older.is_empty() {
            return Ok(false);
        }
        tracing::warn!(directory = %self.directory.location(), "the disk is full; removing older snapshots");
        self.remove(older)?;
        self.measure(newest).map(|()| true)
    }

    fn remove(&self, sequences: impl IntoIterator<Item = u64>) -> Result<(), LogError> {
        for sequence in sequences {
            let name = snapshot_name(sequence);
            self.directory.remove(&name).map_err(|error| LogError::io("removing", &name, &error))?;
        }
        self.directory.sync().map_err(|error| LogError::io("syncing", self.directory.location(), &error))
    }

    /// Updates the sizes of the finished files; `newest` is the newest intact one.
    fn measure(&self, newest: u64) -> Result<(), LogError> {
        let (mut newest_bytes, mut older_bytes) = (0, 0u64);
        for sequence in self.sequences()? {
            let name = snapshot_name(sequence);
            let size = self.directory.open(&name).and_then(|file| file.size());
            let size = size.map_err(|error| LogError::io(READING, &name, &error))?;
            match sequence == newest {
                true => newest_bytes = size,
                false => older_bytes = older_bytes.saturating_add(size),
            }
        }
        let mut sizes = self.lock_sizes();
        (sizes.newest, sizes.older, sizes.sequence) = (newest_bytes, older_bytes, Some(newest));
        Ok(())
    }

    fn lock_sizes(&self) -> MutexGuard<'_, SnapshotSizes> {
        self.sizes.lock()
    }
}

/// The owner of the file that a [`SnapshotWriter`] writes.
pub(crate) enum Destination<D: Directory> {
    Store(SnapshotStore<D>),
    /// The group of a shared log with this key.
    Group(Snapshots<D>, u64),
}

impl<D: Directory> Destination<D> {
    fn directory(&self) -> &D {
        match self {
            Self::Store(store) => &store.directory,
            Self::Group(snapshots, _) => &snapshots.directory,
        }
    }

    fn write(&self, file: &D::File, bytes: &[u8], position: u64) -> io::Result<()> {
        let store = match self {
            Self::Store(store) => store,
            Self::Group(snapshots, _) => {
                snapshots.check_space(bytes.len() as u64)?;
                return file.write_at(bytes, position);
            }
        };
        while let Err(error) = file.write_at(bytes, position) {
            let is_full = matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
            if !is_full || !store.remove_older()? {
                return Err(error);
            }
        }
        let mut sizes = store.lock_sizes();
        sizes.unfinished = sizes.unfinished.saturating_add(bytes.len() as u64);
        Ok(())
    }
}

/// Writes a snapshot: write the data, then call [`SnapshotWriter::finish`].
pub struct SnapshotWriter<D: Directory> {
    destination: Destination<D>,
    name: String,
    /// Temporary file name; `None` once the snapshot is finished.
    temporary: Option<String>,
    /// Shared with the reader, so that the end of a snapshot needs no further descriptor.
    file: Arc<D::File>,
    position: u64,
    /// Position up to which the file was synced.
    synced: u64,
    buffer: Vec<u8>,
    crc: u32,
    meta_len: u32,
    data_len: u64,
}

impl<D: Directory> SnapshotWriter<D> {
    pub(crate) fn create(
        destination: Destination<D>,
        name: String,
        temporary: String,
        meta: &[u8],
    ) -> Result<Self, LogError> {
        let directory = destination.directory();
        let file = directory
            .create(&temporary)
            .map_err(|error| LogError::io_or_full("creating", &name, directory, &error))?;
        let mut writer = Self {
            destination,
            name,
            temporary: Some(temporary),
            file: Arc::new(file),
            position: 0,
            synced: 0,
            buffer: Vec::new(),
            crc: 0,
            meta_len: meta.len() as u32,
            data_len: 0,
        };
        // The header is written last. Reserve its space now, because the disk may be full by then.
        let begun = writer.destination.write(&writer.file, &[0; FILE_HEADER], 0).and_then(|()| {
            writer.position = FILE_HEADER as u64;
            writer.put(meta)
        });
        begun.map_err(|error| writer.failed("writing", &error))?;
        Ok(writer)
    }

    /// Makes the snapshot durable and the newest one, verifies it by reading it back, then removes older ones.
    /// In a [`SnapshotStore`], it succeeds without free file descriptors; older snapshots then stay until the next one.
    ///
    /// # Errors
    /// [`LogError::NoSpace`], [`LogError::Io`] or [`LogError::SnapshotCorrupt`]. The newest intact snapshot is kept.
    pub fn finish(mut self) -> Result<SnapshotReader<D>, LogError> {
        let Some(temporary) = self.temporary.clone() else { return Err(LogError::Closed) };
        self.complete_file().map_err(|error| self.failed("publishing", &error))?;
        let store = match &self.destination {
            Destination::Store(store) => store,
            Destination::Group(snapshots, key) => {
                let reader = snapshots.replace(*key, &temporary)?;
                self.temporary = None;
                return snapshots.sync().map(|()| reader);
            }
        };
        let mut highest = store.published.lock();
        // Choose the number now: the newest snapshot is the one finished last, not the one begun last.
        let newest = match store.sequences() {
            // The temporary name is above those of the files that existed at its creation. Later files come from this store.
            Err(LogError::Shortage { .. }) => sequence_of(&self.name).max(Some(*highest)),
            listed => listed?.last().copied(),
        };
        let sequence = newest.unwrap_or(0).saturating_add(1);
        *highest = sequence.max(*highest);
        self.name = snapshot_name(sequence);
        let published = store.directory.rename(&temporary, &self.name).and_then(|()| {
            self.temporary = None;
            store.directory.sync()
        });
        published.map_err(|error| self.failed("publishing", &error))?;
        // Verify before removing older snapshots: they are needed if this one is damaged.
        let reader = SnapshotReader::verified_shared(Arc::clone(&self.file), self.name.clone())?;
        match store.remove_old().and_then(|()| store.measure(sequence)) {
            Err(LogError::Shortage { .. }) => {
                let mut sizes = store.lock_sizes();
                // Further old files may exist. They do not count as space that can be freed.
                let older = if store.keep > 1 { sizes.newest } else { 0 };
                (sizes.newest, sizes.older, sizes.sequence) = (self.position, older, Some(sequence));
            }
            removed => removed?,
        }
        Ok(reader)
    }

    /// Ends the snapshot without storing it: it is neither durable nor the newest one. Its file has no name, and is gone
    /// once the reader is dropped. For a snapshot that is only passed on.
    ///
    /// # Errors
    /// [`LogError::NoSpace`] or [`LogError::Io`].
    pub fn finish_unnamed(mut self) -> Result<SnapshotReader<D>, LogError> {
        let Some(temporary) = self.temporary.clone() else { return Err(LogError::Closed) };
        let mut meta = vec![0; self.meta_len as usize];
        let file = self.flush_buffer().and_then(|()| {
            self.destination.directory().remove(&temporary)?;
            self.temporary = None;
            self.file.read_at(&mut meta, FILE_HEADER as u64)?;
            Ok(Arc::clone(&self.file))
        });
        let file = file.map_err(|error| self.failed("writing", &error))?;
        let begin = (FILE_HEADER as u64).saturating_add(u64::from(self.meta_len));
        let (name, meta_crc) = (self.name.clone(), crc32c::crc32c(&meta));
        let (data_len, crc) = (self.data_len, self.crc);
        Ok(SnapshotReader { file, name, meta, begin, data_len, read: 0, running: meta_crc, meta_crc, crc })
    }

    /// Makes all data written so far durable, so that [`SnapshotWriter::finish`] needs no more space.
    ///
    /// # Errors
    /// [`LogError::NoSpace`] or [`LogError::Io`].
    pub fn sync(&mut self) -> Result<(), LogError> {
        let synced = self.flush_buffer().and_then(|()| self.file.sync_data());
        synced.map_err(|error| self.failed("writing", &error))
    }

    /// Size of the data written so far, in bytes.
    pub fn data_len(&self) -> u64 {
        self.data_len
    }

    /// Writes the rest of the data and the header, durably.
    fn complete_file(&mut self) -> io::Result<()> {
        self.flush_buffer()?;
        self.file.write_at(&encode_lengths(self.meta_len, self.data_len, self.crc), 0)?;
        self.file.sync_data()
    }

    pub(crate) fn failed(&self, operation: &'static str, error: &io::Error) -> LogError {
        LogError::io_or_full(operation, &self.name, self.destination.directory(), error)
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= CHUNK { self.flush_buffer() } else { Ok(()) }
    }

    fn flush_buffer(&mut self) -> io::Result<()> {
        self.destination.write(&self.file, &self.buffer, self.position)?;
        self.crc = crc32c::crc32c_append(self.crc, &self.buffer);
        self.position = self.position.saturating_add(self.buffer.len() as u64);
        self.buffer.clear();
        if self.position.saturating_sub(self.synced) >= SYNC_EVERY {
            self.file.sync_data()?;
            self.synced = self.position;
        }
        Ok(())
    }
}

impl<D: Directory> Write for SnapshotWriter<D> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = bytes.get(..CHUNK).unwrap_or(bytes);
        self.put(bytes)?;
        self.data_len = self.data_len.saturating_add(bytes.len() as u64);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<D: Directory> Drop for SnapshotWriter<D> {
    fn drop(&mut self) {
        if let Destination::Store(store) = &self.destination {
            let mut sizes = store.lock_sizes();
            sizes.unfinished = sizes.unfinished.saturating_sub(self.position);
        }
        if let Some(temporary) = self.temporary.take()
            && let Err(error) = self.destination.directory().remove(&temporary)
        {
            tracing::warn!(%error, file = temporary, "could not remove an unfinished snapshot");
        }
    }
}

impl<D: Directory> std::fmt::Debug for SnapshotWriter<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotWriter").field("name", &self.name).finish_non_exhaustive()
    }
}

/// A verified snapshot, read from the beginning. It stays readable when a newer one replaces it. If its bytes change
/// during reading, the last read fails with `InvalidData`.
pub struct SnapshotReader<D: Directory> {
    file: Arc<D::File>,
    name: String,
    meta: Vec<u8>,
    begin: u64,
    data_len: u64,
    read: u64,
    running: u32,
    meta_crc: u32,
    crc: u32,
}

impl<D: Directory> SnapshotReader<D> {
    /// Reads and verifies a whole snapshot file.
    #[doc(hidden)]
    pub fn verified(file: D::File, name: String) -> Result<Self, LogError> {
        Self::verified_shared(Arc::new(file), name)
    }

    pub(crate) fn verified_shared(file: Arc<D::File>, name: String) -> Result<Self, LogError> {
        let mut block = vec![0u8; FILE_HEADER];
        let got = file.read_at(&mut block, 0).map_err(|error| LogError::io(READING, &name, &error))?;
        block.truncate(got);
        let corrupt = |what: &str| LogError::SnapshotCorrupt { file: name.clone(), what: what.into() };
        let (mut body, _) = match decode_block(&name, MAGIC, &block) {
            Err(LogError::Corrupt { what, .. }) => return Err(corrupt(&what)),
            decoded => decoded?,
        };
        let mut header = || Some((take_u32(&mut body)?, take_u64(&mut body)?, take_u32(&mut body)?));
        let (meta_len, data_len, crc) = header().ok_or_else(|| corrupt("short header"))?;
        let begin = (FILE_HEADER as u64).saturating_add(u64::from(meta_len));
        let size = file.size().map_err(|error| LogError::io(READING, &name, &error))?;
        if size != begin.saturating_add(data_len) || meta_len as usize > META_MAX {
            return Err(corrupt("its length is not what its header says"));
        }
        let mut meta = vec![0u8; meta_len as usize];
        file.read_at(&mut meta, FILE_HEADER as u64).map_err(|error| LogError::io(READING, &name, &error))?;
        let meta_crc = crc32c::crc32c(&meta);
        let mut reader =
            SnapshotReader { file, name, meta, begin, data_len, read: 0, running: meta_crc, meta_crc, crc };
        io::copy(&mut reader, &mut io::sink()).map_err(|error| reader.classify(&error))?;
        reader.rewind();
        Ok(reader)
    }

    /// Converts an error of a read from this snapshot, so that [`LogError::is_damage`] applies.
    pub fn classify(&self, error: &io::Error) -> LogError {
        match error.kind() {
            io::ErrorKind::InvalidData => {
                LogError::SnapshotCorrupt { file: self.name.clone(), what: "it fails its checksum".into() }
            }
            _ => LogError::io(READING, &self.name, error),
        }
    }

    /// The metadata passed to [`SnapshotStore::create`].
    pub fn meta(&self) -> &[u8] {
        &self.meta
    }

    /// Size of the data, in bytes.
    pub fn data_len(&self) -> u64 {
        self.data_len
    }

    /// CRC-32C of the data as verified; `None` if there is metadata, because the stored checksum covers both.
    pub fn checksum(&self) -> Option<u32> {
        self.meta.is_empty().then_some(self.crc)
    }

    /// CRC-32C of the data alone.
    pub fn data_crc(&self) -> u32 {
        let data_len = usize::try_from(self.data_len).unwrap_or(usize::MAX);
        self.crc ^ crc32c::crc32c_combine(self.meta_crc, 0, data_len)
    }

    /// File name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Starts again from the beginning.
    pub fn rewind(&mut self) {
        self.read = 0;
        self.running = self.meta_crc;
    }

    /// Another reader of the same file, at the beginning.
    #[doc(hidden)]
    pub fn rewound(&self) -> Self {
        let (file, name, meta) = (Arc::clone(&self.file), self.name.clone(), self.meta.clone());
        Self { file, name, meta, read: 0, running: self.meta_crc, ..*self }
    }

    /// Reads data at an offset without verifying it, for a transfer that verifies the whole itself. Returns the number
    /// of bytes read: fewer than requested only at the end.
    ///
    /// # Errors
    /// Any error of the operating system.
    pub fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let rest = usize::try_from(self.data_len.saturating_sub(offset)).unwrap_or(usize::MAX);
        let len = rest.min(buf.len());
        let buf = buf.get_mut(..len).unwrap_or_default();
        self.file.read_at(buf, self.begin.saturating_add(offset))
    }
}

impl<D: Directory> Read for SnapshotReader<D> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let got = self.read_at(buf, self.read)?;
        self.running = crc32c::crc32c_append(self.running, buf.get(..got).unwrap_or_default());
        self.read = self.read.saturating_add(got as u64);
        let ended = self.read == self.data_len;
        let short = got == 0 && !ended && !buf.is_empty();
        if short || (ended && self.running != self.crc) {
            let what = format!("snapshot {} fails its checksum", self.name);
            return Err(io::Error::new(io::ErrorKind::InvalidData, what));
        }
        Ok(got)
    }
}

impl<D: Directory> std::fmt::Debug for SnapshotReader<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotReader")
            .field("name", &self.name)
            .field("data_len", &self.data_len)
            .finish_non_exhaustive()
    }
}

/// The header block of a snapshot file with this metadata, and with data of this length and CRC-32C.
pub(crate) fn encode_header(meta: &[u8], data_len: u64, data_crc: u32) -> Result<Vec<u8>, LogError> {
    check_meta(meta)?;
    let crc = crc32c::crc32c_combine(
        crc32c::crc32c(meta),
        data_crc,
        usize::try_from(data_len).unwrap_or(usize::MAX),
    );
    Ok(encode_lengths(meta.len() as u32, data_len, crc))
}

fn encode_lengths(meta_len: u32, data_len: u64, crc: u32) -> Vec<u8> {
    let lengths = [&meta_len.to_le_bytes()[..], &data_len.to_le_bytes(), &crc.to_le_bytes()].concat();
    encode_block(MAGIC, &lengths)
}

fn check_meta(meta: &[u8]) -> Result<(), LogError> {
    if meta.len() > META_MAX {
        return Err(LogError::TooLarge { bytes: meta.len() as u64, max: META_MAX as u64 });
    }
    Ok(())
}

fn list<D: Directory>(directory: &D) -> Result<Vec<String>, LogError> {
    directory.list().map_err(|error| LogError::io("listing", directory.location(), &error))
}

fn snapshot_name(sequence: u64) -> String {
    format!("{PREFIX}{sequence:016}{SUFFIX}")
}

pub(crate) fn sequence_of(name: &str) -> Option<u64> {
    let sequence = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.parse().ok()?;
    (snapshot_name(sequence) == name).then_some(sequence)
}
