//! Collects the state of a group for a backup, an import or a recovery, in a snapshot file without a name.
//!
//! The state cannot go straight to its reader. Backup files and queries name its size first, a frozen state can be written only once, and
//! a backup asks another replica if a transfer breaks.

use std::io::{self, Read as _, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_host::{Host, HostDirectory};
use quorate_log::shared::SharedLog;
use quorate_log::{LogError, SnapshotWriter};

use super::Fleet;
use super::context::Setup;
use crate::state::serde_snapshot::Scratch;
use crate::storage::groups_folder::GroupSnapshots;
use crate::storage::state_bytes::{IN_MEMORY_BYTES_MAX, PIECE_BYTES, StateBytes};

/// Time to write a state, in addition to the request timeout. That alone is too short to bring a large state to the disk.
pub(crate) const SPOOL_TIME: Duration = Duration::from_secs(40);

/// A small state stays in memory. So does one for which the disk has no space: a backup must be possible on a full node. Writes block.
/// Not a stable API.
#[derive(Default)]
pub struct Spool {
    /// `None` if the disk is not used.
    disk: Option<Arc<(SharedLog<HostDirectory>, GroupSnapshots)>>,
    file: Option<Box<SnapshotWriter<HostDirectory>>>,
    /// The bytes after those in the file.
    buffer: Vec<u8>,
}

/// The state of a group as a backup holds it; a large one is in a file. Cheap to clone. Not a stable API.
#[derive(Clone)]
pub struct EncodedState(pub(crate) StateBytes);

impl EncodedState {
    /// Its size in bytes.
    pub fn size(&self) -> u64 {
        self.0.len()
    }

    /// Removes up to `count` bytes from the beginning. Returns them and the rest.
    pub async fn split(self, count: usize) -> io::Result<(Bytes, Self)> {
        self.0.unblocked(move |mut rest| Ok((rest.split_to(count)?, Self(rest)))).await
    }
}

impl From<Bytes> for EncodedState {
    fn from(bytes: Bytes) -> Self {
        Self(bytes.into())
    }
}

impl Spool {
    /// An empty spool on the disk of this node.
    pub fn of(fleet: &Fleet<()>) -> Self {
        Self::new(&fleet.client.setup)
    }

    /// Returns all pieces without blocking.
    pub async fn into_state(self) -> io::Result<EncodedState> {
        Host::default().blocking(|| self.finish()).await?.map(EncodedState)
    }

    pub(crate) fn new(setup: &Setup) -> Self {
        Self { disk: Some(Arc::new((setup.log.clone(), setup.snapshots.clone()))), ..Self::default() }
    }

    /// Further spools on the same disk, for the snapshots of states with serde's traits.
    pub(crate) fn scratch(&self) -> Arc<Scratch> {
        let disk = self.disk.clone();
        Arc::new(move |write| {
            let mut spool = Self { disk: disk.clone(), ..Self::default() };
            write(&mut spool)?;
            let bytes = spool.finish()?;
            Ok([Box::new(bytes.clone()), Box::new(bytes)])
        })
    }

    /// Adds a piece without blocking.
    pub async fn push(mut self, piece: Bytes) -> io::Result<Self> {
        Host::default().blocking(move || self.write_all(&piece).map(|()| self)).await?
    }

    /// The number of bytes so far.
    pub(crate) fn size(&self) -> u64 {
        self.file.as_ref().map_or(0, |file| file.data_len()).saturating_add(self.buffer.len() as u64)
    }

    /// Blocks.
    pub(crate) fn finish(mut self) -> io::Result<StateBytes> {
        if self.buffer.len() > IN_MEMORY_BYTES_MAX {
            self.spill()?;
        }
        let Some(mut file) = self.file else { return Ok(StateBytes::Memory(self.buffer.into())) };
        file.write_all(&self.buffer)?;
        Ok(file.finish_unnamed()?.into())
    }

    fn spill(&mut self) -> io::Result<()> {
        let Some((log, snapshots)) = self.disk.as_deref() else { return Ok(()) };
        let written = self.file.as_ref().map_or(0, |file| file.data_len());
        // The backup may be written to the same disk, so leave space for a second copy.
        let needed = self.size().saturating_mul(2);
        if log.has_space_for_stream(needed, written, 0) {
            // The key appears only in the temporary name.
            match self.file.take().map_or_else(|| snapshots.create(0, 0).map(Box::new), Ok) {
                Ok(file) => {
                    self.file.insert(file).write_all(&self.buffer)?;
                    self.buffer.clear();
                    self.buffer.shrink_to(2 * IN_MEMORY_BYTES_MAX);
                    return Ok(());
                }
                // Tried again when the buffer has grown by its limit, and at the end.
                Err(error @ LogError::Shortage { .. }) => {
                    if self.buffer.len() <= IN_MEMORY_BYTES_MAX {
                        tracing::warn!(%error, "holding a group's state in memory until a file can be created");
                    }
                    return Ok(());
                }
                Err(_) => {}
            }
        }
        tracing::warn!("the disk cannot take a temporary copy of a group's state; holding it in memory");
        let mut bytes = Vec::new();
        if let Some(file) = self.file.take() {
            file.finish_unnamed()?.read_to_end(&mut bytes)?;
        }
        bytes.append(&mut self.buffer);
        (self.disk, self.buffer) = (None, bytes);
        Ok(())
    }
}

impl Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = bytes.get(..PIECE_BYTES).unwrap_or(bytes);
        let limit = self.buffer.len().max(1).next_multiple_of(IN_MEMORY_BYTES_MAX);
        if self.buffer.len().saturating_add(piece.len()) > limit {
            self.spill()?;
        }
        self.buffer.write(piece)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
