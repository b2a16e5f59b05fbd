//! Sends a snapshot in chunks, from where the receiver stopped, for as long as it makes progress.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate::impls::TokioRuntime;
use quorate::{AsyncRuntime as _, RaftTypeConfig};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::codec;
use crate::error::TransportError;
use crate::identity::PeerAddress;
use crate::inner::TransportInner;
use crate::network::read_message;
use crate::pace::Pacer;
use crate::peer::{Lane, Peer};
use crate::shared_chunks::{SnapshotMessages, Theirs};
use crate::snapshot::SnapshotSource;
use crate::transport::Transport;
use crate::wire;

/// Maximum chunks waiting to be sent. A transfer holds these in memory, plus one being read and the window of the
/// stream.
const PIECES_WAITING_MAX: usize = 2;

/// Why a snapshot was not sent.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotSendError {
    /// The snapshot could not be read on this node.
    #[error("cannot read the snapshot: {0}")]
    Read(io::Error),
    /// The receiver or the connection to it failed.
    #[error(transparent)]
    Transport(#[from] TransportError),
}

impl Transport {
    /// Sends the snapshot of a `group` to the [handler](crate::CallHandler::accept_snapshot) of a member, and returns its response.
    /// Group 0 is that of the Raft library. `source` is dropped once the member has all data, which may be long before the response.
    ///
    /// A transfer to a slow disk takes a quarter of the connection's window. Run at most two large ones to a member at once.
    ///
    /// # Errors
    /// If `source` or the transfer fails; a repetition resumes it. [`TransportError::UnknownGroup`] if the member has only group 0.
    pub async fn send_snapshot<C, R: DeserializeOwned>(
        &self,
        (target, node): (&C::NodeId, &C::Node),
        group: u64,
        vote: &impl Serialize,
        meta: &impl Serialize,
        source: impl SnapshotSource,
    ) -> Result<R, SnapshotSendError>
    where
        C: RaftTypeConfig,
        C::Node: PeerAddress,
    {
        let transfer = SnapshotTransfer::new(&self.inner, self.peer::<C>(target, node), group, vote, meta)?;
        let response = transfer.run(|| Ok((source, ()))).await.inspect_err(|error| match error {
            SnapshotSendError::Read(_)
            | SnapshotSendError::Transport(TransportError::UnknownGroup { .. }) => {}
            SnapshotSendError::Transport(error) => transfer.peer.note_failure(error),
        });
        Ok(read_message(&response?)?)
    }
}

/// A snapshot transfer. `vote` and `meta` are already encoded.
pub(crate) struct SnapshotTransfer {
    inner: Arc<TransportInner>,
    peer: Arc<Peer>,
    group: u64,
    vote: Bytes,
    meta: Bytes,
    /// Maximum size of a chunk, in bytes.
    pub(crate) piece_max: usize,
    /// Maximum wait for the receiver to show progress.
    pub(crate) stall: Duration,
}

impl SnapshotTransfer {
    pub(crate) fn new(
        inner: &Arc<TransportInner>,
        peer: Arc<Peer>,
        group: u64,
        vote: &impl Serialize,
        meta: &impl Serialize,
    ) -> Result<Self, TransportError> {
        Ok(Self {
            inner: Arc::clone(inner),
            peer,
            group,
            vote: codec::encode("a vote", vote)?,
            meta: codec::encode("the meta data of a snapshot", meta)?,
            piece_max: inner.options.snapshot_chunk_max.min(inner.options.message_size_max).max(1),
            stall: inner.options.snapshot_stall_timeout,
        })
    }

    /// Sends the source that `open` returns, and returns the receiver's response. `open` may block. Its second result is kept until the
    /// end, so that the application does not delete the file during the transfer.
    pub(crate) async fn run<S: SnapshotSource, K: Send + 'static>(
        &self,
        open: impl FnOnce() -> io::Result<(S, K)> + Send + 'static,
    ) -> Result<wire::Message, SnapshotSendError> {
        let piece_max = self.piece_max;
        let opened = blocking(move || {
            let (mut source, kept) = open()?;
            let checksum = match source.checksum() {
                Some(checksum) => checksum,
                None => checksum_of(&mut source, piece_max)?,
            };
            Ok((source, checksum, kept))
        });
        let (source, checksum, _kept) = opened.await?;
        let length = source.length();
        let (pieces, receiver) = mpsc::channel(PIECES_WAITING_MAX);
        let mut first = header(self.vote.clone(), self.meta.clone(), length, checksum);
        if let Some(wire::snapshot_up::Part::Header(header)) = &mut first.part {
            (header.group, header.compares) = (self.group, true);
        }
        if pieces.try_send(first).is_err() {
            return Err(lost("the transfer could not begin").into());
        }
        let deadline = Instant::now().checked_add(self.stall).unwrap_or_else(Instant::now);
        let mut link = self.peer.link(Lane::Bulk, deadline).await?;
        let up = futures_util::stream::unfold(receiver, |mut receiver| async move {
            Some((receiver.recv().await?, receiver))
        });
        let started = timeout(self.stall, link.client.install_snapshot(up)).await;
        let mut down = started
            .map_err(|_| TransportError::TimedOut(self.stall))?
            .map_err(|status| TransportError::from_status(&status))?
            .into_inner();
        let mut theirs = Theirs::default();
        let offset = loop {
            match self.next_answer(&mut down).await? {
                ReceiverMessage::Own(chunks) => theirs.add(&chunks)?,
                ReceiverMessage::Received(offset) if offset <= length => break offset,
                ReceiverMessage::Received(_) => {
                    return Err(malformed("the receiver has too much data").into());
                }
                ReceiverMessage::Installing => break length,
                ReceiverMessage::Done(message) => return Ok(message),
            }
        };
        let parts = SnapshotMessages::new(source, offset, theirs);
        self.exchange(self.feed(parts, pieces, &link.pace), length, down).await
    }

    /// Sends chunks and reads responses concurrently, until the receiver is done. Keeps the source that `feed` returns until all
    /// `length` bytes have arrived, so that a caller can limit the data in flight by its sources.
    async fn exchange<S>(
        &self,
        feed: impl Future<Output = Result<S, SnapshotSendError>>,
        length: u64,
        mut down: tonic::Streaming<wire::SnapshotDown>,
    ) -> Result<wire::Message, SnapshotSendError> {
        tokio::pin!(feed);
        let (mut is_feeding, mut has_arrived, mut source) = (true, false, None);
        loop {
            source.take_if(|_| has_arrived);
            tokio::select! {
                biased;
                answer = self.next_answer(&mut down) => match answer? {
                    ReceiverMessage::Done(message) => return Ok(message),
                    ReceiverMessage::Received(bytes) => has_arrived = bytes >= length,
                    ReceiverMessage::Installing => has_arrived = true,
                    ReceiverMessage::Own(_) => return Err(malformed("chunks of the receiver after data").into()),
                },
                fed = &mut feed, if is_feeding => {
                    source = Some(fed?);
                    is_feeding = false;
                }
            }
        }
    }

    async fn feed<S: SnapshotSource>(
        &self,
        mut parts: SnapshotMessages<S>,
        pieces: mpsc::Sender<wire::SnapshotUp>,
        pace: &Pacer,
    ) -> Result<SnapshotMessages<S>, SnapshotSendError> {
        loop {
            let size = self.piece_max.min(pace.window());
            let (part, returned) = blocking(move || Ok((parts.next(size)?, parts))).await?;
            parts = returned;
            let Some((message, sent)) = part else { return Ok(parts) };
            if pieces.send(message).await.is_err() {
                // The stream has ended; its other half reports why.
                return Ok(parts);
            }
            self.inner.metrics.snapshot_bytes_sent.add(sent);
        }
    }

    async fn next_answer(
        &self,
        down: &mut tonic::Streaming<wire::SnapshotDown>,
    ) -> Result<ReceiverMessage, TransportError> {
        let message = match timeout(self.stall, down.message()).await {
            Ok(message) => message.map_err(|status| TransportError::from_status(&status))?,
            Err(_) => return Err(TransportError::TimedOut(self.stall)),
        };
        read_answer(message)
    }
}

/// The first message of a transfer; `vote` and `meta` are already encoded.
pub(crate) fn header(vote: Bytes, meta: Bytes, length: u64, checksum: u32) -> wire::SnapshotUp {
    let (encoding, compares) = (codec::ENCODING, false);
    let header = wire::SnapshotHeader { encoding, group: 0, vote, meta, length, checksum, compares };
    wire::SnapshotUp { part: Some(wire::snapshot_up::Part::Header(header)) }
}

/// The chunk of the data that begins at `offset`.
pub(crate) fn piece(offset: u64, data: Bytes) -> wire::SnapshotUp {
    let chunk = wire::SnapshotChunk { offset, checksum: crc32c::crc32c(&data), data };
    wire::SnapshotUp { part: Some(wire::snapshot_up::Part::Chunk(chunk)) }
}

pub(crate) fn read_answer(message: Option<wire::SnapshotDown>) -> Result<ReceiverMessage, TransportError> {
    match message.and_then(|message| message.part) {
        Some(wire::snapshot_down::Part::Received(bytes)) => Ok(ReceiverMessage::Received(bytes)),
        Some(wire::snapshot_down::Part::Installing(_)) => Ok(ReceiverMessage::Installing),
        Some(wire::snapshot_down::Part::Done(message)) => Ok(ReceiverMessage::Done(message)),
        Some(wire::snapshot_down::Part::Own(chunks)) => Ok(ReceiverMessage::Own(chunks)),
        None => Err(lost("the receiver left without a response")),
    }
}

/// A message from the receiver.
pub(crate) enum ReceiverMessage {
    Received(u64),
    Installing,
    Done(wire::Message),
    Own(wire::OwnChunks),
}

fn checksum_of<S: SnapshotSource>(source: &mut S, piece_max: usize) -> io::Result<u32> {
    let length = source.length();
    let mut buffer = vec![0; piece_max];
    let (mut offset, mut checksum) = (0, 0);
    while offset < length {
        let left = usize::try_from(length.saturating_sub(offset)).unwrap_or(usize::MAX);
        let piece_len = left.min(piece_max);
        let piece = buffer.get_mut(..piece_len).unwrap_or_default();
        source.read_at(offset, piece)?;
        checksum = crc32c::crc32c_append(checksum, piece);
        offset = offset.saturating_add(u64::try_from(piece_len).unwrap_or(u64::MAX));
    }
    Ok(checksum)
}

async fn blocking<T: Send + 'static>(
    read: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, SnapshotSendError> {
    TokioRuntime::spawn_blocking(read).await.and_then(|result| result).map_err(SnapshotSendError::Read)
}

fn lost(message: &str) -> TransportError {
    TransportError::Lost { message: message.into() }
}

fn malformed(what: &str) -> TransportError {
    TransportError::Malformed { what: what.into() }
}
