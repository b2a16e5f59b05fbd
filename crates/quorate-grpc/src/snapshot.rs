//! Traits for reading and writing the data of snapshots. The transport only moves bytes; the application decides what
//! they mean and where they are stored.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::TransportError;

/// Opens snapshots to send, and creates those to receive.
///
/// All functions of this trait and of its associated types may block; they run on blocking threads.
pub trait SnapshotFiles: Send + Sync + 'static {
    /// The state machine's type for the data of a snapshot.
    type Data: Send + 'static;
    /// Reads a snapshot.
    type Source: SnapshotSource;
    /// Writes a snapshot.
    type Sink: SnapshotSink<Data = Self::Data>;

    /// Opens a snapshot for sending.
    ///
    /// # Errors
    /// If it cannot be read; the transfer then fails with a storage error.
    fn open(&self, data: &Self::Data) -> io::Result<Self::Source>;

    /// Begins to receive a snapshot of `length` bytes from the node `from`. Several may be in progress, one per sender.
    ///
    /// # Errors
    /// If it cannot be stored, for example for lack of space; the sender gets the error.
    fn create(&self, from: &str, length: u64) -> io::Result<Self::Sink>;

    /// The state of this node as a snapshot, if it has any, while one of `length` bytes is received. What they have in common is not
    /// sent. An older state will do too.
    ///
    /// # Errors
    /// If it cannot be read; everything is sent then.
    fn own(&self, _length: u64) -> io::Result<Option<Self::Source>> {
        Ok(None)
    }

    /// The data that was written to a sink whose transfer will not continue, for example because the leader has changed. What the
    /// next snapshot has in common with it is not sent again.
    ///
    /// # Errors
    /// If it cannot be read; it is discarded then.
    fn salvage(&self, _unfinished: Self::Sink) -> io::Result<Option<Self::Source>> {
        Ok(None)
    }
}

/// A snapshot that is being sent.
pub trait SnapshotSource: Send + 'static {
    /// Length in bytes.
    fn length(&self) -> u64;

    /// The crc32c of all data, if known without reading it.
    fn checksum(&self) -> Option<u32> {
        None
    }

    /// Fills `buffer` with the data at `offset`; never called beyond the end.
    ///
    /// # Errors
    /// If the data cannot be read.
    fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
}

/// A snapshot that is being received. Dropping it unfinished discards what was written.
pub trait SnapshotSink: Send + 'static {
    /// The data of the complete snapshot.
    type Data;

    /// Writes the next bytes.
    ///
    /// # Errors
    /// If they cannot be stored; what was written so far is then discarded.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Completes the snapshot, after all bytes were written and their checksum was verified.
    ///
    /// # Errors
    /// If the data cannot be made durable.
    fn finish(self) -> io::Result<Self::Data>;
}

/// Takes the complete snapshots of a [`SnapshotReceiver`](crate::SnapshotReceiver).
pub trait SnapshotInstaller: Send + Sync + 'static {
    /// The vote of the sender.
    type Vote: Clone + DeserializeOwned + Send + Sync;
    /// The sender's description of the snapshot.
    type Meta: DeserializeOwned + Send;
    /// The result of [`SnapshotSink::finish`].
    type Data;
    /// The response to the sender.
    type Response: Serialize;

    /// Whether a transfer with `vote` ends that of another sender with the vote `earlier`.
    fn supersedes(vote: &Self::Vote, earlier: &Self::Vote) -> bool;

    /// Installs a snapshot. Runs to completion even if the sender disconnects.
    fn install(
        &self,
        vote: Self::Vote,
        meta: Self::Meta,
        data: Self::Data,
    ) -> impl Future<Output = Result<Self::Response, TransportError>> + Send;
}
