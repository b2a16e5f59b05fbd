//! Streams the snapshots of replicas to and from their files, with the writer and the reader of `quorate-log`. Functions block.
//!
//! The size of a stream is known only at its end. The disk also holds the log of all groups, so the space is checked as a file grows.

use std::io::{self, Read as _, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use quorate_grpc::{SnapshotFiles, SnapshotSink, SnapshotSource};
use quorate_host::HostDirectory;
use quorate_log::{SnapshotReader, SnapshotWriter};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::context::{Setup, report_unstored};
use super::scheduling::{DropOnWorker, DropQueue};
use crate::compaction::reclaim::ByteCounter;
use crate::fleet::model::entry::{Key, LogId};
use crate::fleet::model::types::GroupId;
use crate::fleet::model::wire::SNAPSHOT_NO_SPACE;
use crate::fleet::store::replica_state::{FrozenReplica, ReplicaState, SnapshotPosition};
use crate::state::application::command::invalid;
use crate::state::application::error::StateError;
use crate::state::application::stream::{ChunkWriter, read_exact_at};
use crate::storage::state_bytes::{FileRange, PIECE_BYTES, StateBytes};

/// Maximum size of a snapshot that a transfer holds in memory. Such snapshots have their own limit, so they do not wait for large ones.
pub(crate) const SMALL_BYTES_MAX: u64 = 512 << 10;
/// Bytes at the beginning of a snapshot that are sure to include its [`SnapshotPosition`].
pub(crate) const POSITION_BYTES_MAX: usize = 16 << 10;

/// A snapshot file that a transfer reads. It stays readable when a newer snapshot replaces it.
///
/// The sender's permits end with the file, and not with the response. That waits for the peer's state machine, which may take any time.
pub(crate) struct SourceFile {
    /// Its drop also wakes the driver, which passes the permits on.
    data: DropOnWorker<(SourceData, Vec<OwnedSemaphorePermit>)>,
    length: u64,
    checksum: u32,
}

enum SourceData {
    Small(Vec<u8>),
    Large { reader: SnapshotReader<HostDirectory>, _counted: Option<CountedBytes> },
    View(FileRange),
}

impl SourceFile {
    /// Opens and verifies the snapshot of a replica. Also returns its last entry.
    pub(crate) fn open(
        setup: &Setup,
        key: Key,
        permits: Vec<OwnedSemaphorePermit>,
        dropped: DropQueue,
    ) -> Result<(Self, Option<LogId>), StateError> {
        let mut reader =
            setup.snapshots.reader(key)?.ok_or(StateError::damaged("its snapshot is missing"))?;
        let mut start = Vec::new();
        let length = reader.data_len();
        let checksum = reader.data_crc();
        let is_small = length <= SMALL_BYTES_MAX;
        let wanted = if is_small { length } else { POSITION_BYTES_MAX as u64 };
        reader.by_ref().take(wanted).read_to_end(&mut start).map_err(|error| reader.classify(&error))?;
        let last = SnapshotPosition::of(&start)?.applied;
        let data =
            if is_small { SourceData::Small(start) } else { SourceData::Large { reader, _counted: None } };
        Ok((Self { data: DropOnWorker::new((data, permits), dropped), length, checksum }, last))
    }

    /// The same for a state on disk, from a view of it as it is now.
    pub(crate) fn of_view(
        setup: &Setup,
        state: &ReplicaState,
        permits: Vec<OwnedSemaphorePermit>,
        dropped: DropQueue,
    ) -> Result<(Self, Option<LogId>), StateError> {
        let frozen = state.freeze()?;
        let last = frozen.applied();
        let (length, checksum, data) =
            match frozen.into_bytes(setup.spool()).map_err(StateError::of_engine)? {
                StateBytes::Memory(bytes) => {
                    (bytes.len() as u64, crc32c::crc32c(&bytes), SourceData::Small(bytes.into()))
                }
                StateBytes::File(whole) => (whole.len, whole.expected, SourceData::View(whole)),
            };
        Ok((Self { data: DropOnWorker::new((data, permits), dropped), length, checksum }, last))
    }

    fn new(reader: SnapshotReader<HostDirectory>, counted: Option<CountedBytes>, dropped: DropQueue) -> Self {
        let length = reader.data_len();
        let checksum = reader.data_crc();
        let data = SourceData::Large { reader, _counted: counted };
        Self { data: DropOnWorker::new((data, Vec::new()), dropped), length, checksum }
    }
}

impl SnapshotSource for SourceFile {
    fn length(&self) -> u64 {
        self.length
    }

    /// With the checksum from when the file was verified, later damage fails the transfer. The next attempt to open it begins the repair.
    fn checksum(&self) -> Option<u32> {
        Some(self.checksum)
    }

    fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let (data, _) = &*self.data.get_mut().ok_or(io::ErrorKind::NotFound)?;
        read_exact_at(buffer, offset, |rest, offset| match data {
            SourceData::Small(bytes) => bytes.get(offset as usize..).unwrap_or_default().read(rest),
            SourceData::Large { reader, .. } => reader.read_at(rest, offset),
            SourceData::View(whole) => (whole.read_at)(rest, offset),
        })
    }
}

/// The files with which one replica receives snapshots.
#[derive(Clone)]
pub(crate) struct ReplicaFiles {
    pub(crate) setup: Setup,
    pub(crate) group: GroupId,
    pub(crate) key: Key,
    /// Disk space that a received snapshot will free, in bytes.
    pub(crate) replaced: u64,
    /// Permits to keep the file of a received snapshot open.
    pub(crate) permits: Arc<Semaphore>,
    pub(crate) dropped: DropQueue,
    pub(crate) progress: Arc<ReceptionProgress>,
    pub(crate) interrupted: Arc<InterruptedSpace>,
}

/// The state of the files of one reception, for the driver.
#[derive(Default)]
pub(crate) struct ReceptionProgress {
    /// Size of its files, including those of earlier transfers that it keeps.
    pub(crate) bytes: AtomicU64,
    /// Whether an error has removed the files, so that there is nothing to resume.
    pub(crate) has_failed: AtomicBool,
}

/// The share of one file in [`ReceptionProgress::bytes`], until this is dropped.
struct CountedBytes {
    progress: Arc<ReceptionProgress>,
    bytes: u64,
}

impl CountedBytes {
    fn add(&mut self, bytes: u64) {
        self.bytes = self.bytes.saturating_add(bytes);
        self.progress.bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Drop for CountedBytes {
    fn drop(&mut self) {
        self.progress.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The disk space of all interrupted transfers of a node.
///
/// The driver cannot tell whether a snapshot needs that space: it knows the free space only as of the last write to the log.
#[derive(Default)]
pub(crate) struct InterruptedSpace {
    pub(crate) bytes: AtomicU64,
    /// Set by a transfer that has lacked space, and would fit without the interrupted ones.
    pub(crate) is_needed: AtomicBool,
}

impl ReplicaFiles {
    /// Begins to receive a snapshot. `None` if too many files are open. Does not block.
    fn begin(self, length: u64) -> Option<DropOnWorker<IncomingFile>> {
        let is_small = length <= SMALL_BYTES_MAX;
        let permit = if is_small { None } else { Some(self.permits.clone().try_acquire_owned().ok()?) };
        let dropped = self.dropped.clone();
        let counted = CountedBytes { progress: self.progress.clone(), bytes: 0 };
        Some(DropOnWorker::new(
            IncomingFile { files: self, length, start: Vec::new(), writer: None, counted, permit },
            dropped,
        ))
    }

    /// Records the failure of a transfer. Returns the error as the sender gets it.
    fn fail(&self, length: u64, error: io::Error) -> io::Error {
        self.progress.has_failed.store(true, Ordering::Relaxed);
        let error = report_unstored(self.group, error);
        if !error.is_lack_of_space() {
            return error.into_io();
        }
        // A snapshot that can never fit is sent again and again. It must not keep all others from resuming.
        let fits = |freed| self.setup.log.has_space_for_stream(length, freed, self.replaced);
        let [own, others] =
            [&self.progress.bytes, &self.interrupted.bytes].map(|it| it.load(Ordering::Relaxed));
        if !fits(own) && fits(own.saturating_add(others)) {
            self.interrupted.is_needed.store(true, Ordering::Relaxed);
        }
        io::Error::new(io::ErrorKind::StorageFull, SNAPSHOT_NO_SPACE)
    }
}

impl SnapshotFiles for ReplicaFiles {
    type Data = DropOnWorker<IncomingFile>;
    type Source = SourceFile;
    type Sink = DropOnWorker<IncomingFile>;

    fn open(&self, _data: &Self::Data) -> io::Result<SourceFile> {
        Err(invalid("a snapshot that was only received cannot be sent"))
    }

    fn create(&self, from: &str, length: u64) -> io::Result<Self::Sink> {
        // The driver has checked the space for a small one.
        if length > SMALL_BYTES_MAX {
            check_space(&self.setup, 0, length, self.replaced).map_err(|error| self.fail(length, error))?;
            tracing::info!(group = self.group, from, bytes = length, "receiving a snapshot");
        }
        let file = self.clone().begin(length);
        self.progress.has_failed.store(file.is_none(), Ordering::Relaxed);
        file.ok_or_else(|| io::Error::other("too many snapshots are being received"))
    }

    fn own(&self, _length: u64) -> io::Result<Option<SourceFile>> {
        if self.setup.slots().is_some() {
            return Ok(None);
        }
        Ok(self
            .setup
            .snapshots
            .reader(self.key)?
            .map(|reader| SourceFile::new(reader, None, self.dropped.clone())))
    }

    fn salvage(&self, mut unfinished: Self::Sink) -> io::Result<Option<SourceFile>> {
        let Some(IncomingFile { writer: Some(writer), length, counted, .. }) = unfinished.take() else {
            return Ok(None);
        };
        // The next snapshot has about the same size. If it needs this space, free it now: a `SourceFile` would do so too late.
        check_space(&self.setup, 0, length, self.replaced)?;
        Ok(Some(SourceFile::new(writer.finish_unnamed()?, Some(counted), self.dropped.clone())))
    }
}

/// A snapshot that is being received. Its temporary file is created by the first write, and removed when this is dropped.
pub(crate) struct IncomingFile {
    files: ReplicaFiles,
    length: u64,
    /// The first bytes; of a small snapshot, all.
    start: Vec<u8>,
    writer: Option<SnapshotWriter<HostDirectory>>,
    counted: CountedBytes,
    /// `None` for a small snapshot.
    permit: Option<OwnedSemaphorePermit>,
}

impl IncomingFile {
    /// Does not block.
    pub(crate) fn position(&self) -> io::Result<SnapshotPosition> {
        SnapshotPosition::of(&self.start).map_err(StateError::into_io)
    }

    /// Replaces the snapshot of the replica.
    pub(crate) fn publish(mut self) -> io::Result<SnapshotReader<HostDirectory>> {
        let writer = self.writer.take().map_or_else(|| self.create(&self.start), Ok)?;
        Ok(writer.finish()?)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.permit.is_none() {
            return self.start.write_all(bytes);
        }
        self.start.extend(bytes.iter().take(POSITION_BYTES_MAX - self.start.len()));
        // The leader may run a newer version. Refuse its format now, and not after the whole transfer.
        if self.start.len() == POSITION_BYTES_MAX {
            self.position()?;
        }
        let Some(writer) = &mut self.writer else {
            return self.create(bytes).map(|writer| self.writer = Some(writer));
        };
        check_space(&self.files.setup, writer.data_len(), bytes.len() as u64, self.files.replaced)?;
        writer.write_all(bytes)
    }

    fn create(&self, first: &[u8]) -> io::Result<SnapshotWriter<HostDirectory>> {
        let mut writer = self.files.setup.snapshots.create(self.files.key, first.len() as u64)?;
        writer.write_all(first).map(|()| writer)
    }
}

impl SnapshotSink for DropOnWorker<IncomingFile> {
    type Data = Self;

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let file = self.get_mut().ok_or(io::ErrorKind::NotFound)?;
        file.append(bytes).map_err(|error| file.files.fail(file.length, error))?;
        file.counted.add(bytes.len() as u64);
        Ok(())
    }

    /// The file is made durable only after the core has accepted it.
    fn finish(mut self) -> io::Result<Self> {
        if let Some(file) = self.get_mut().filter(|file| file.permit.is_some()) {
            tracing::info!(group = file.files.group, "received a snapshot");
        }
        Ok(self)
    }
}

/// Replaces the snapshot of a replica, and returns its size.
///
/// With an `expected` size that fits, it may use the space that the log keeps free. Without one, it fails before it takes any of that.
pub(crate) fn store(
    setup: &Setup,
    key: Key,
    frozen: FrozenReplica,
    expected: Option<u64>,
) -> io::Result<u64> {
    let mut writer = setup.snapshots.create(key, expected.unwrap_or(0))?;
    let mut checked = 0;
    frozen.write_snapshot(ChunkWriter(|piece: &[u8]| {
        let end = writer.data_len().saturating_add(piece.len() as u64);
        if expected.is_none() && end - checked >= PIECE_BYTES as u64 {
            check_space(setup, writer.data_len(), piece.len() as u64, 0)?;
            checked = end;
        }
        writer.write_all(piece)
    }))?;
    Ok(writer.finish()?.data_len())
}

/// The size of a snapshot, without storing it.
pub(crate) fn measure(frozen: FrozenReplica) -> io::Result<u64> {
    let mut counter = ByteCounter(0);
    frozen.write_snapshot(&mut counter)?;
    Ok(counter.0)
}

fn check_space(setup: &Setup, written: u64, more: u64, replaced: u64) -> io::Result<()> {
    if setup.log.has_space_for_stream(written.saturating_add(more), written, replaced) {
        return Ok(());
    }
    Err(io::Error::new(
        io::ErrorKind::StorageFull,
        "it would leave too little disk space for the log of the groups",
    ))
}
