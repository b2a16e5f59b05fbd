//! Sends and receives the snapshots of the main group: implements the transport's [`SnapshotFiles`].

use std::io::{self, Write};
use std::marker::PhantomData;
use std::sync::Arc;

use quorate_grpc::{SnapshotFiles, SnapshotSink, SnapshotSource};
use quorate_log::{Directory, SnapshotReader, SnapshotWriter};

use super::{NodeSnapshots, SnapshotFile, WITHHOLD_TIMEOUTS};
use crate::state::application::command::invalid;
use crate::state::application::stream::{ViewStream, read_exact_at};
use crate::state::checks::audit::Audited as _;
use crate::state::checks::divergences::MAIN;
use crate::state::records::header::check_format;
use crate::state::records::raft_types::NodeTypes;
use crate::state::replicated::backing::Backing;
use crate::state::replicated::views::TransferFailure;

/// Size of the format version and the length before the header of a snapshot.
const HEADER_START_BYTES: usize = 2 * size_of::<u32>();

impl<C: NodeTypes, D: Directory> SnapshotFiles for NodeSnapshots<C, D> {
    type Data = SnapshotFile<C, D>;
    type Source = SnapshotSend<D>;
    type Sink = Receiving<C, D>;

    fn open(&self, data: &SnapshotFile<C, D>) -> io::Result<SnapshotSend<D>> {
        let failure = &self.transfer_failure;
        let opened = self.check_sendable(data).and_then(|()| self.open_to_send(data));
        opened.inspect(|_| failure.forget()).inspect_err(|error| failure.record("send", error))
    }

    fn create(&self, _from: &str, length: u64) -> io::Result<Receiving<C, D>> {
        // The file, and the state that is read from it.
        let writer = self.backing.check_space(self, length, length).and_then(|()| self.begin());
        Ok(Receiving {
            writer: writer.inspect_err(|error| self.transfer_failure.record("receive", error))?,
            failure: self.transfer_failure.clone(),
            start: Vec::new(),
            written: 0,
            backing: self.backing.clone(),
            types: PhantomData,
        })
    }

    fn salvage(&self, unfinished: Receiving<C, D>) -> io::Result<Option<SnapshotSend<D>>> {
        let reader = unfinished.writer.finish_unnamed().map_err(io::Error::other)?;
        Ok(Some(SnapshotSend::File(Arc::new(reader))))
    }

    fn own(&self, length: u64) -> io::Result<Option<SnapshotSend<D>>> {
        let copy = self.backing.local_copy(self, length)?;
        Ok(copy.map(|stored| SnapshotSend::File(stored.reader)))
    }
}

impl<C: NodeTypes, D: Directory> NodeSnapshots<C, D> {
    /// Checks that a snapshot does not spread a wrong state without need.
    fn check_sendable(&self, data: &SnapshotFile<C, D>) -> io::Result<()> {
        let Some(state) = self.running() else { return Ok(()) };
        // The receiver would serve the state that this node has stopped serving.
        if !state.divergences.serves(MAIN) {
            return Err(io::Error::other("its state differs from that of the majority"));
        }
        let Some((_, mismatch)) = state.audit().record().replay_mismatch else { return Ok(()) };
        let is_older = matches!(data, SnapshotFile::Stored(stored)
            if stored.position.applied.as_ref().is_none_or(|last| last.index < mismatch));
        // If all members differ from their past, one of them must send its snapshot, or a member that lags would never catch up.
        if is_older
            || *self.withheld.lock().get_or_insert_default() >= self.election_timeouts(WITHHOLD_TIMEOUTS)
        {
            return Ok(());
        }
        Err(io::Error::other("it differs from its own past, and first waits for another member to send one"))
    }

    fn open_to_send(&self, data: &SnapshotFile<C, D>) -> io::Result<SnapshotSend<D>> {
        match data {
            SnapshotFile::Stored(stored) => Ok(SnapshotSend::File(stored.reader.clone())),
            SnapshotFile::Streamed(stream) => Ok(SnapshotSend::Stream(stream.clone())),
            SnapshotFile::View(view) => {
                let view = view.lock().take();
                let written = self.write_view(view.ok_or_else(|| invalid("this view was sent already"))?)?;
                self.views.set_sent(written.clone());
                self.open_to_send(&written.into_file())
            }
            SnapshotFile::Received(_) | SnapshotFile::Prepared(_) => {
                Err(invalid("a snapshot that was only received cannot be sent"))
            }
            SnapshotFile::Missing => Err(invalid("there is no snapshot")),
        }
    }
}

/// A snapshot that is sent to a follower.
pub enum SnapshotSend<D: Directory> {
    /// From a file.
    File(Arc<SnapshotReader<D>>),
    /// From a view.
    Stream(Arc<ViewStream>),
}

impl<D: Directory> SnapshotSource for SnapshotSend<D> {
    fn length(&self) -> u64 {
        match self {
            Self::File(reader) => reader.data_len(),
            Self::Stream(stream) => stream.length(),
        }
    }

    /// The checksum from when the file was opened and verified. With it, the receiver detects later damage.
    fn checksum(&self) -> Option<u32> {
        match self {
            Self::File(reader) => reader.checksum(),
            Self::Stream(stream) => Some(stream.checksum()),
        }
    }

    fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        read_exact_at(buffer, offset, |rest, offset| match &*self {
            Self::File(reader) => reader.read_at(rest, offset),
            Self::Stream(stream) => stream.read_at(rest, offset),
        })
    }
}

/// A snapshot that is received from the leader.
pub struct Receiving<C, D: Directory> {
    writer: SnapshotWriter<D>,
    failure: Arc<TransferFailure>,
    /// The first bytes, which hold the format version and the length of the header.
    start: Vec<u8>,
    /// Bytes written so far.
    written: u64,
    backing: Backing,
    types: PhantomData<C>,
}

impl<C: NodeTypes, D: Directory> SnapshotSink for Receiving<C, D> {
    type Data = SnapshotFile<C, D>;

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        // The leader may run a newer version. If its snapshot replaced the one here, this version could not start again.
        let missing = HEADER_START_BYTES.saturating_sub(self.start.len());
        self.start.extend(bytes.iter().take(missing));
        if let Some(format) = self.start.first_chunk() {
            check_format(u32::from_le_bytes(*format))?;
        }

        let wanted = usize::try_from(self.length_to_keep() - self.written).unwrap_or(usize::MAX);
        let (kept, _) = bytes.split_at(wanted.min(bytes.len()));
        self.written += kept.len() as u64;
        let written = self.writer.write_all(kept);
        written.inspect_err(|error| self.failure.record("receive", error))
    }

    fn finish(self) -> io::Result<SnapshotFile<C, D>> {
        let Self { writer, failure, backing, .. } = self;
        let received = backing.receive(writer);
        received.inspect(|_| failure.forget()).inspect_err(|error| failure.record("receive", error))
    }
}

impl<C: NodeTypes, D: Directory> Receiving<C, D> {
    /// Has no limit until the length of the header has arrived.
    fn length_to_keep(&self) -> u64 {
        match self.start.last_chunk() {
            Some(length) if self.start.len() == HEADER_START_BYTES => {
                let header_end = HEADER_START_BYTES as u64 + u64::from(u32::from_le_bytes(*length));
                self.backing.bytes_to_keep(header_end)
            }
            _ => u64::MAX,
        }
    }
}
