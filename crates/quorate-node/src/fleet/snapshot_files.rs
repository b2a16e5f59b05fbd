//! Streams the snapshots of replicas to and from their files, with the writer and the reader of `quorate-log`. Functions block.
//!
//! The size of a stream is known only at its end. The disk also holds the log of all groups, so the space is checked as a file grows.

use std::io::{self, Read as _, Write};

use bytes::Bytes;
use quorate_host::HostDirectory;
use quorate_log::{LogError, SnapshotReader, SnapshotWriter};
use tokio::sync::OwnedSemaphorePermit;

use super::context::Setup;
use super::entry::Key;
use super::replica_state::FrozenReplica;
use crate::state::stream::ChunkWriter;
use crate::storage::state_bytes::PIECE_BYTES;

/// Size of the parts in which a snapshot is sent. One is in flight at a time, so entries of other groups wait little.
const PART_BYTES: u64 = 512 << 10;

/// The file of a snapshot that is being sent. It stays readable when a newer snapshot replaces it.
pub(crate) struct OutgoingFile {
    pub(crate) reader: SnapshotReader<HostDirectory>,
    pub(crate) _permit: OwnedSemaphorePermit,
}

impl OutgoingFile {
    /// Reads the next part, which begins at `offset`. Returns the file too, unless that part is the last.
    ///
    /// The read of the last part fails if any part was damaged, so the peer never completes such a snapshot. The permit ends with the file:
    /// the last response waits for the peer's state machine, which may take any time.
    pub(crate) fn next_part(mut self, offset: u64) -> Result<(Bytes, Option<Self>), LogError> {
        let left = self.reader.data_len().saturating_sub(offset);
        let mut part = vec![0; left.min(PART_BYTES) as usize];
        self.reader.read_exact(&mut part).map_err(|error| self.reader.classify(&error))?;
        Ok((part.into(), (left > PART_BYTES).then_some(self)))
    }
}

/// The temporary file of a snapshot that is being received. It is created by the first write, and removed when this is dropped.
pub(crate) struct IncomingFile {
    key: Key,
    /// Disk space that this snapshot will free, in bytes.
    replaced: u64,
    writer: Option<SnapshotWriter<HostDirectory>>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl IncomingFile {
    /// Does not block. The permit is needed if the file stays open between two jobs.
    pub(crate) fn new(key: Key, replaced: u64, permit: Option<OwnedSemaphorePermit>) -> Self {
        Self { key, replaced, writer: None, _permit: permit }
    }

    pub(crate) fn append(mut self, setup: &Setup, part: &[u8]) -> io::Result<Self> {
        self.writer = Some(self.write(setup, part)?);
        Ok(self)
    }

    /// Adds the last part, and replaces the snapshot of the replica.
    pub(crate) fn finish(mut self, setup: &Setup, part: &[u8]) -> io::Result<SnapshotReader<HostDirectory>> {
        Ok(self.write(setup, part)?.finish()?)
    }

    fn write(&mut self, setup: &Setup, part: &[u8]) -> io::Result<SnapshotWriter<HostDirectory>> {
        let mut writer = match self.writer.take() {
            // The driver has checked the space for the first part.
            None => setup.snapshots.create(self.key, part.len() as u64)?,
            Some(writer) => check_space(setup, writer.data_len(), part, self.replaced).map(|()| writer)?,
        };
        writer.write_all(part).map(|()| writer)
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
            check_space(setup, writer.data_len(), piece, 0)?;
            checked = end;
        }
        writer.write_all(piece)
    }))?;
    Ok(writer.finish()?.data_len())
}

/// The size of a snapshot, without storing it.
pub(crate) fn measure(frozen: FrozenReplica) -> io::Result<u64> {
    let mut bytes = 0_u64;
    frozen.write_snapshot(ChunkWriter(|piece: &[u8]| {
        bytes = bytes.saturating_add(piece.len() as u64);
        Ok(())
    }))?;
    Ok(bytes)
}

fn check_space(setup: &Setup, written: u64, piece: &[u8], replaced: u64) -> io::Result<()> {
    if setup.log.has_space_for_stream(written.saturating_add(piece.len() as u64), written, replaced) {
        return Ok(());
    }
    Err(io::Error::new(
        io::ErrorKind::StorageFull,
        "it would leave too little disk space for the log of the groups",
    ))
}
