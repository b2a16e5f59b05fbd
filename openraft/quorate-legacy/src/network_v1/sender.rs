//! The sender of a transfer, which splits a snapshot into chunks.

use std::future::poll_fn;
use std::io::SeekFrom;
use std::task::Poll;
use std::time::{Duration, SystemTime};
use std::{io, process};

use openraft::errors::decompose::DecomposeResult;
use openraft::errors::{NetworkError, RPCError, StorageError, StreamingError};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::SnapshotResponse;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::{SnapshotMetaOf, VoteOf};
use openraft::{OptionalSend, RaftTypeConfig};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncSeek, AsyncSeekExt};

use super::{
    InstallSnapshotError, InstallSnapshotRequest, InstallSnapshotResponse, RaftNetwork, SnapshotMeta,
    SnapshotMismatch,
};

/// Default size of a chunk, in bytes.
const CHUNK_SIZE_DEFAULT: usize = 3 * 1024 * 1024;
/// Consecutive failures of a chunk after which retries pause.
const RETRIES_AT_ONCE_MAX: u32 = 3;
/// Consecutive failures of a chunk after which the transfer is aborted. The library later starts another one.
const FAILURES_MAX: u32 = 20;
/// How often the receiver may make the sender go back to an earlier chunk.
const RESTARTS_MAX: u32 = 8;
/// The pause after a backoff is exhausted.
const BACKOFF_LAST: Duration = Duration::from_millis(500);

/// The result of sending a chunk: a response, a rejected chunk, or no response.
pub type ChunkResult<C> = Result<Result<InstallSnapshotResponse<C>, InstallSnapshotError>, RPCError<C>>;

/// A connection that carries chunks to one node.
pub trait Link<C: RaftTypeConfig>: OptionalSend {
    /// Sends one chunk.
    fn send(
        &mut self,
        chunk: InstallSnapshotRequest<C>,
        option: RPCOption,
    ) -> impl Future<Output = ChunkResult<C>> + OptionalSend;

    /// Delays between attempts to send a chunk.
    fn backoff(&self) -> Backoff;
}

impl<C: RaftTypeConfig, N: RaftNetwork<C>> Link<C> for &mut N {
    #[expect(deprecated, reason = "version 1 sends chunks")]
    async fn send(&mut self, chunk: InstallSnapshotRequest<C>, option: RPCOption) -> ChunkResult<C> {
        self.install_snapshot(chunk, option).await.decompose()
    }

    fn backoff(&self) -> Backoff {
        N::backoff(self)
    }
}

/// Sends `data` in chunks, and retries those that fail. Stops early if the receiver has another vote.
///
/// # Errors
///
/// [`StreamingError::StorageError`] if `data` cannot be read, or the last error of a chunk that failed too often.
pub async fn send<C, SD>(
    link: impl Link<C>,
    vote: VoteOf<C>,
    meta: SnapshotMeta<C>,
    data: SD,
    option: RPCOption,
) -> Result<SnapshotResponse<C>, StreamingError<C>>
where
    C: RaftTypeConfig,
    SD: AsyncRead + AsyncSeek + Unpin + OptionalSend,
{
    Transfer { link, vote, meta, data, option, offset: 0, failures: 0, restarts: 0, delays: None }.run().await
}

/// A transfer of a snapshot to a node.
struct Transfer<C, L, SD>
where
    C: RaftTypeConfig,
{
    link: L,
    vote: VoteOf<C>,
    meta: SnapshotMeta<C>,
    data: SD,
    option: RPCOption,
    /// Offset of the next chunk.
    offset: u64,
    failures: u32,
    restarts: u32,
    delays: Option<Backoff>,
}

impl<C, L, SD> Transfer<C, L, SD>
where
    C: RaftTypeConfig,
    L: Link<C>,
    SD: AsyncRead + AsyncSeek + Unpin + OptionalSend,
{
    async fn run(mut self) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let end = self.data.seek(SeekFrom::End(0)).await.map_err(|error| self.unreadable(error))?;
        loop {
            let data = self.read(end).await.map_err(|error| self.unreadable(error))?;
            let next = self.offset.saturating_add(data.len() as u64);
            let done = next >= end;
            match self.send(data, done).await {
                Ok(Ok(answer)) if done || answer.vote != self.vote => {
                    return Ok(SnapshotResponse::new(answer.vote));
                }
                Ok(Ok(_)) => {
                    self.offset = next;
                    (self.failures, self.delays) = (0, None);
                    yield_once().await;
                }
                Ok(Err(InstallSnapshotError::SnapshotMismatch(mismatch))) => self.restart(mismatch).await?,
                Err(error) => self.pause(error.into()).await?,
            }
        }
    }

    /// Reads the chunk at the current offset. Empty only at the end.
    async fn read(&mut self, end: u64) -> Result<Vec<u8>, io::Error> {
        let size = self.option.snapshot_chunk_size().unwrap_or(CHUNK_SIZE_DEFAULT).max(1);
        let left = usize::try_from(end.saturating_sub(self.offset)).unwrap_or(usize::MAX);
        let mut chunk = vec![0; size.min(left)];
        self.data.seek(SeekFrom::Start(self.offset)).await?;
        self.data.read_exact(&mut chunk).await?;
        Ok(chunk)
    }

    async fn send(&mut self, data: Vec<u8>, done: bool) -> ChunkResult<C> {
        let request = InstallSnapshotRequest {
            vote: self.vote.clone(),
            meta: self.meta.clone(),
            offset: self.offset,
            data,
            done,
        };
        let ttl = self.option.hard_ttl();
        match C::timeout(ttl, self.link.send(request, self.option.clone())).await {
            Ok(answer) => answer,
            Err(_) => {
                let late = format!("a chunk of snapshot {} had no answer within {ttl:?}", self.place());
                Err(NetworkError::from_string(late).into())
            }
        }
    }

    /// Goes back to where the receiver can continue, or to the start.
    async fn restart(&mut self, mismatch: SnapshotMismatch) -> Result<(), StreamingError<C>> {
        tracing::info!(%mismatch, "the receiver of a snapshot is missing earlier chunks");
        let error = NetworkError::new(&mismatch).into();
        self.restarts = self.restarts.saturating_add(1);
        if self.restarts > RESTARTS_MAX {
            return Err(error);
        }
        let SnapshotMismatch { expect, .. } = mismatch;
        let resumes = expect.id == self.meta.snapshot_id && expect.offset < self.offset;
        self.offset = if resumes { expect.offset } else { 0 };
        self.pause(error).await
    }

    /// Waits before the next attempt, or returns the error after too many failures.
    async fn pause(&mut self, error: StreamingError<C>) -> Result<(), StreamingError<C>> {
        self.failures = self.failures.saturating_add(1);
        if self.failures > FAILURES_MAX {
            return Err(error);
        }
        tracing::debug!(%error, chunk = self.place(), failures = self.failures, "sending a snapshot chunk failed");
        if self.failures <= RETRIES_AT_ONCE_MAX {
            yield_once().await;
        } else {
            let delays = self.delays.get_or_insert_with(|| self.link.backoff());
            C::sleep(delays.next().unwrap_or(BACKOFF_LAST)).await;
        }
        Ok(())
    }

    fn place(&self) -> String {
        format!("{}+{}", self.meta.snapshot_id, self.offset)
    }

    fn unreadable(&self, error: io::Error) -> StreamingError<C> {
        StorageError::read_snapshot(Some(self.meta.signature()), C::err_from_error(&error)).into()
    }
}

/// A unique id for a transfer, made of the last index, the process id and the time.
pub(super) fn name_of<C: RaftTypeConfig>(meta: &SnapshotMetaOf<C>) -> String {
    let index = meta.last_log_id.as_ref().map_or(0, |last| last.index);
    let time = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    format!("{index}-{}-{}", process::id(), time.as_nanos())
}

/// Yields to other tasks, because a network that responds immediately would otherwise block its thread for a whole
/// snapshot.
async fn yield_once() {
    let mut yielded = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
