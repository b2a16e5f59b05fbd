//! The receiver of a transfer, which joins the chunks.

use std::io;
use std::io::SeekFrom;
use std::sync::{Arc, Weak};
use std::time::Duration;

use openraft::async_runtime::Mutex;
use openraft::errors::{Fatal, RaftError, StorageError};
use openraft::storage::{RaftStateMachine, Snapshot};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::{InstantOf, MutexOf, SnapshotDataOf};
use openraft::{OptionalSend, Raft, RaftTypeConfig, SnapshotId};
use tokio::io::{AsyncSeek, AsyncSeekExt, AsyncWrite, AsyncWriteExt};

use super::{
    InstallSnapshotError, InstallSnapshotRequest, InstallSnapshotResponse, SnapshotMeta, SnapshotMismatch,
};

/// Minimum time to keep an unfinished snapshot after its last chunk.
const IDLE_MIN: Duration = Duration::from_secs(60);
/// Maximum time to keep it.
const IDLE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Within these bounds, it is kept for this many chunk timeouts.
const IDLE_CHUNKS: u32 = 4;

/// A state machine that can receive a snapshot in chunks.
pub trait SnapshotReceiverFactory<C>: RaftStateMachine<C>
where
    C: RaftTypeConfig,
{
    /// The destination of the chunks.
    type SnapshotReceiver: OptionalSend + 'static;

    /// Creates an empty destination for a snapshot.
    fn begin_receiving_snapshot(
        &mut self,
    ) -> impl Future<Output = Result<Self::SnapshotReceiver, io::Error>> + OptionalSend;
}

/// Receives snapshots in chunks. Implemented by [`Raft`].
pub trait ChunkedSnapshotReceiver<C>: private::Sealed<C>
where
    C: RaftTypeConfig,
{
    /// The destination of the chunks.
    type SnapshotData: OptionalSend + 'static;

    /// Receives a chunk of a leader's snapshot. The last chunk installs the snapshot.
    ///
    /// A node receives one snapshot at a time. The first chunk of another snapshot replaces the current one. An
    /// unfinished snapshot is discarded if no chunk arrives for some time. A chunk that leaves a gap is rejected with a
    /// [`SnapshotMismatch`], which says where the sender can continue. The response contains this node's vote. The
    /// sender's vote is checked only when the snapshot is complete.
    ///
    /// Cancel safe: the same chunk may be sent again. Unlike in openraft, the future is `Send`, so that a server can spawn it.
    fn install_snapshot(
        &self,
        req: InstallSnapshotRequest<C>,
    ) -> impl Future<Output = Result<InstallSnapshotResponse<C>, RaftError<C, InstallSnapshotError>>> + OptionalSend;
}

mod private {
    use super::*;

    pub trait Sealed<C: RaftTypeConfig> {}

    impl<C, SM> Sealed<C> for Raft<C, SM>
    where
        C: RaftTypeConfig,
        SM: SnapshotReceiverFactory<C, SnapshotReceiver = SnapshotDataOf<C, SM>>,
        SnapshotDataOf<C, SM>: AsyncWrite + AsyncSeek + Unpin,
    {
    }
}

impl<C, SM> ChunkedSnapshotReceiver<C> for Raft<C, SM>
where
    C: RaftTypeConfig,
    SM: SnapshotReceiverFactory<C, SnapshotReceiver = SnapshotDataOf<C, SM>>,
    SnapshotDataOf<C, SM>: AsyncWrite + AsyncSeek + Unpin,
{
    type SnapshotData = SM::SnapshotData;

    async fn install_snapshot(
        &self,
        req: InstallSnapshotRequest<C>,
    ) -> Result<InstallSnapshotResponse<C>, RaftError<C, InstallSnapshotError>> {
        tracing::debug!(id = %self.node_id(), %req, "received a snapshot chunk");
        // This also fails if the node has stopped.
        let vote = self.with_raft_state(|state| state.vote_ref().clone()).await?;
        let inbox = self.extensions().get::<Inbox<C, SM::SnapshotData>>();
        let mut slot = inbox.slot.lock().await;
        let id = &req.meta.snapshot_id;
        // The last chunk was sent again, because the response was late or lost.
        if req.done && slot.installed.as_ref() == Some(id) {
            return Ok(InstallSnapshotResponse { vote });
        }
        if slot.unfinished.as_ref().is_none_or(|unfinished| unfinished.id != *id) {
            if req.offset != 0 {
                return Err(mismatch(&req, 0));
            }
            let receiver = self.with_state_machine(|machine| Box::pin(machine.begin_receiving_snapshot()));
            let data = receiver.await?.map_err(|error| unwritable(&req.meta, error))?;
            slot.unfinished = Some(Unfinished { id: id.clone(), data, end: 0, touched: C::now() });
            let chunks_ms = self.config().install_snapshot_timeout.saturating_mul(IDLE_CHUNKS.into());
            let idle = Duration::from_millis(chunks_ms).clamp(IDLE_MIN, IDLE_MAX);
            drop(C::spawn(forget_when_idle::<C, _>(Arc::downgrade(&inbox.slot), id.clone(), idle)));
        }
        let Some(unfinished) = &mut slot.unfinished else { return Err(mismatch(&req, 0)) };
        // The sender must not leave a gap.
        if req.offset > unfinished.end {
            return Err(mismatch(&req, unfinished.end));
        }
        if let Err(error) = unfinished.write(&req).await {
            slot.unfinished = None;
            return Err(unwritable(&req.meta, error));
        }
        match slot.unfinished.take_if(|_| req.done) {
            Some(whole) => {
                let name = req.meta.snapshot_id.clone();
                let snapshot = Snapshot { meta: req.meta.into_meta(), snapshot: whole.data };
                let response = self.install_full_snapshot(req.vote.clone(), snapshot).await?;
                slot.installed = (response.vote == req.vote).then_some(name);
                Ok(response.into())
            }
            None => Ok(InstallSnapshotResponse { vote }),
        }
    }
}

/// The snapshot that a node is receiving.
struct Inbox<C, SD>
where
    C: RaftTypeConfig,
    SD: OptionalSend + 'static,
{
    slot: Arc<MutexOf<C, Slot<C, SD>>>,
}

impl<C, SD> Clone for Inbox<C, SD>
where
    C: RaftTypeConfig,
    SD: OptionalSend + 'static,
{
    fn clone(&self) -> Self {
        Self { slot: self.slot.clone() }
    }
}

impl<C, SD> Default for Inbox<C, SD>
where
    C: RaftTypeConfig,
    SD: OptionalSend + 'static,
{
    fn default() -> Self {
        Self { slot: Arc::new(C::mutex(Slot { unfinished: None, installed: None })) }
    }
}

struct Slot<C: RaftTypeConfig, SD> {
    unfinished: Option<Unfinished<C, SD>>,
    /// The id of the last installed snapshot.
    installed: Option<SnapshotId>,
}

/// A snapshot with all bytes before `end`.
struct Unfinished<C: RaftTypeConfig, SD> {
    id: SnapshotId,
    data: SD,
    end: u64,
    touched: InstantOf<C>,
}

impl<C, SD> Unfinished<C, SD>
where
    C: RaftTypeConfig,
    SD: AsyncWrite + AsyncSeek + Unpin + OptionalSend,
{
    async fn write(&mut self, req: &InstallSnapshotRequest<C>) -> Result<(), io::Error> {
        self.data.seek(SeekFrom::Start(req.offset)).await?;
        self.data.write_all(&req.data).await?;
        self.end = self.end.max(req.offset.saturating_add(req.data.len() as u64));
        self.touched = C::now();
        if req.done {
            self.data.shutdown().await?;
            // The library reads the snapshot from the start, as if it had arrived in one piece.
            self.data.seek(SeekFrom::Start(0)).await?;
        }
        Ok(())
    }
}

/// Discards the snapshot `id` if no chunk of it has arrived for `idle`, because its sender is gone.
async fn forget_when_idle<C, SD>(slot: Weak<MutexOf<C, Slot<C, SD>>>, id: SnapshotId, idle: Duration)
where
    C: RaftTypeConfig,
    SD: OptionalSend + 'static,
{
    while let Some(slot) = slot.upgrade() {
        let deadline = {
            let mut slot = slot.lock().await;
            let Some(unfinished) = slot.unfinished.as_ref().filter(|unfinished| unfinished.id == id) else {
                return;
            };
            let deadline = unfinished.touched + idle;
            if C::now() >= deadline {
                tracing::warn!(id, "discarding an unfinished snapshot: no chunk arrived for {idle:?}");
                slot.unfinished = None;
                return;
            }
            deadline
        };
        drop(slot);
        C::sleep_until(deadline).await;
    }
}

fn mismatch<C: RaftTypeConfig>(
    req: &InstallSnapshotRequest<C>,
    end: u64,
) -> RaftError<C, InstallSnapshotError> {
    let id = &req.meta.snapshot_id;
    let mismatch = SnapshotMismatch { expect: (id, end).into(), got: (id, req.offset).into() };
    RaftError::APIError(mismatch.into())
}

fn unwritable<C: RaftTypeConfig>(
    meta: &SnapshotMeta<C>,
    error: io::Error,
) -> RaftError<C, InstallSnapshotError> {
    let error = StorageError::write_snapshot(Some(meta.signature()), C::err_from_error(&error));
    RaftError::Fatal(Fatal::StorageError(error))
}
