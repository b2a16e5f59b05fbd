//! Sends and receives snapshots in chunks.

use std::io::{self, SeekFrom};
use std::pin::pin;

use futures_util::future::{Either, select};
use quorate_legacy::chunks::{self, ChunkResult, Link};
use quorate_legacy::network_v1 as legacy;
use tokio::io::{AsyncRead, AsyncSeek, AsyncSeekExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::bridge::Convert as _;
use crate::bridge::types::Types;
use crate::error::decompose::DecomposeResult;
use crate::error::{
    Fatal, InstallSnapshotError, RaftError, ReplicationClosed, SnapshotMismatch, StreamingError,
};
use crate::network::{Backoff, RPCOption};
use crate::raft::{InstallSnapshotRequest, SnapshotResponse};
use crate::{
    ErrorSubject, ErrorVerb, OptionalSend, Raft, RaftNetwork, RaftTypeConfig, Snapshot, SnapshotId,
    SnapshotMeta, StorageError, ToStorageResult as _, Vote, add_async_trait,
};

/// A way to transfer snapshots.
#[add_async_trait]
pub trait SnapshotTransport<C: RaftTypeConfig>: OptionalSend {
    /// Sends `snapshot` with [`RaftNetwork::install_snapshot`], unless `cancel` completes first.
    async fn send_snapshot<Net: RaftNetwork<C> + ?Sized>(
        net: &mut Net,
        vote: Vote<C::NodeId>,
        snapshot: Snapshot<C>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<C::NodeId>, StreamingError<C, Fatal<C::NodeId>>>;

    /// Adds a chunk to `streaming`, which the caller keeps between calls. Returns the snapshot after its last chunk.
    async fn receive_snapshot(
        streaming: &mut Option<Streaming<C>>,
        raft: &Raft<C>,
        req: InstallSnapshotRequest<C>,
    ) -> Result<Option<Snapshot<C>>, RaftError<C::NodeId, InstallSnapshotError>>;
}

/// Transfers snapshots in chunks.
pub struct Chunked {}

impl<C: RaftTypeConfig> SnapshotTransport<C> for Chunked
where
    C::SnapshotData: AsyncRead + AsyncWrite + AsyncSeek + Unpin,
{
    async fn send_snapshot<Net: RaftNetwork<C> + ?Sized>(
        net: &mut Net,
        vote: Vote<C::NodeId>,
        snapshot: Snapshot<C>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<C::NodeId>, StreamingError<C, Fatal<C::NodeId>>> {
        let Snapshot { meta, snapshot: data } = snapshot;
        let named = legacy::SnapshotMeta::new(meta.clone().convert(), meta.snapshot_id.clone());
        let sending = chunks::send(Caller::<C, Net> { net, meta }, vote.convert(), named, data, option);
        match select(pin!(cancel), pin!(sending)).await {
            Either::Left((closed, _)) => Err(StreamingError::Closed(closed)),
            Either::Right((sent, _)) => sent.convert(),
        }
    }

    async fn receive_snapshot(
        streaming: &mut Option<Streaming<C>>,
        raft: &Raft<C>,
        req: InstallSnapshotRequest<C>,
    ) -> Result<Option<Snapshot<C>>, RaftError<C::NodeId, InstallSnapshotError>> {
        let meta = req.meta.clone();
        let id = &meta.snapshot_id;
        // The sender of 0.9 goes back to the start after any mismatch.
        let mismatch = || SnapshotMismatch { expect: (id, 0).into(), got: (id, req.offset).into() };
        let mut begun = match streaming.take_if(|begun| begun.is_continued_by(&req)) {
            Some(begun) => begun,
            None if req.offset != 0 => return Err(RaftError::APIError(mismatch().into())),
            None => {
                *streaming = None;
                Streaming::new(id.clone(), raft.new_snapshot_data().await?)
            }
        };
        if !begun.receive(req).await? {
            *streaming = Some(begun);
            return Ok(None);
        }
        begun.data.shutdown().await.sto_res(|| about(&meta))?;
        Ok(Some(Snapshot { meta, snapshot: begun.data }))
    }
}

/// A snapshot that is being received.
pub struct Streaming<C: RaftTypeConfig> {
    id: SnapshotId,
    data: Box<C::SnapshotData>,
    /// The sender of the last chunk.
    sender: Option<Vote<C::NodeId>>,
    /// End of the bytes that were written.
    end: u64,
}

impl<C: RaftTypeConfig> Streaming<C> {
    /// Begins to receive a snapshot into the empty `snapshot_data`.
    pub fn new(snapshot_id: SnapshotId, snapshot_data: Box<C::SnapshotData>) -> Self {
        Self { id: snapshot_id, data: snapshot_data, sender: None, end: 0 }
    }

    /// The id of the snapshot.
    pub fn snapshot_id(&self) -> &SnapshotId {
        &self.id
    }

    /// The data that was received.
    pub fn into_snapshot_data(self) -> Box<C::SnapshotData> {
        self.data
    }

    /// Whether a chunk belongs to this transfer and leaves no gap. Two leaders may give the same id to different snapshots.
    fn is_continued_by(&self, chunk: &InstallSnapshotRequest<C>) -> bool {
        self.id == chunk.meta.snapshot_id
            && self.sender.as_ref().is_none_or(|sender| *sender == chunk.vote)
            && (1..=self.end).contains(&chunk.offset)
    }
}

impl<C: RaftTypeConfig> Streaming<C>
where
    C::SnapshotData: AsyncWrite + AsyncSeek + Unpin,
{
    /// Writes a chunk at its offset. Returns whether it is the last one.
    pub async fn receive(&mut self, req: InstallSnapshotRequest<C>) -> Result<bool, StorageError<C::NodeId>> {
        self.write(req.offset, &req.data).await.sto_res(|| about(&req.meta))?;
        self.sender = Some(req.vote);
        Ok(req.done)
    }

    async fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.data.seek(SeekFrom::Start(offset)).await?;
        self.data.write_all(bytes).await?;
        self.end = self.end.max(offset.saturating_add(bytes.len() as u64));
        Ok(())
    }
}

fn about<NID: crate::NodeId, N: crate::Node>(meta: &SnapshotMeta<NID, N>) -> (ErrorSubject<NID>, ErrorVerb) {
    (ErrorSubject::Snapshot(Some(meta.signature())), ErrorVerb::Write)
}

/// Passes the chunks of one snapshot to the application's network.
struct Caller<'a, C: RaftTypeConfig, Net: ?Sized> {
    net: &'a mut Net,
    meta: SnapshotMeta<C::NodeId, C::Node>,
}

impl<C: RaftTypeConfig, Net: RaftNetwork<C> + ?Sized> Link<Types<C>> for Caller<'_, C, Net> {
    #[allow(deprecated)]
    async fn send(
        &mut self,
        chunk: legacy::InstallSnapshotRequest<Types<C>>,
        option: RPCOption,
    ) -> ChunkResult<Types<C>> {
        let legacy::InstallSnapshotRequest { vote, offset, data, done, .. } = chunk;
        let request =
            InstallSnapshotRequest { vote: vote.convert(), meta: self.meta.clone(), offset, data, done };
        let sent = self.net.install_snapshot(request, option).await;
        let response = DecomposeResult::<C, _, _>::decompose(sent).map_err(|error| error.convert())?;
        Ok(response.map(|response| legacy::InstallSnapshotResponse { vote: response.vote.convert() }))
    }

    fn backoff(&self) -> Backoff {
        self.net.backoff()
    }
}
