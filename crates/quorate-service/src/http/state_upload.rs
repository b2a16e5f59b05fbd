//! Receives the state of a group that is restored, if it is too large for one request.

use std::sync::Arc;
use std::time::Duration;

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate_node::fleet::{EncodedState, Fleet, Spool};
use tokio::sync::Mutex;

use super::error::ApiError;
use crate::groups::PIECE_BYTES;

/// Maximum pieces of a state: 4 GiB.
const PIECES_MAX: usize = 4096;

/// Time without a new piece after which an upload is dropped.
const UPLOAD_PAUSE_MAX: Duration = Duration::from_secs(300);

/// The upload in progress. A new one replaces it.
#[derive(Clone, Default)]
pub(super) struct StateUpload(Arc<Mutex<Option<ReceivedPieces>>>);

struct ReceivedPieces {
    id: u64,
    count: usize,
    content: UploadContent,
}

enum UploadContent {
    Partial(Spool),
    Complete(EncodedState),
}

impl StateUpload {
    /// Adds a piece, unless it is a repetition.
    pub(super) async fn add(
        &self,
        fleet: &Fleet<()>,
        (id, number): (u64, usize),
        data: Vec<u8>,
    ) -> Result<(), ApiError> {
        if number > PIECES_MAX || data.len() > PIECE_BYTES {
            return Err(ApiError::invalid(format!(
                "a state has at most {PIECES_MAX} pieces of {PIECE_BYTES} bytes"
            )));
        }
        let mut received = self.0.lock().await;
        if received.as_ref().is_some_and(|it| it.id == id && it.count > number) {
            return Ok(());
        }
        let spool = match received.take_if(|it| it.id == id && it.count == number) {
            Some(ReceivedPieces { content: UploadContent::Partial(spool), .. }) => spool,
            None if number == 0 => Spool::of(fleet),
            _ => return Err(upload_gone()),
        };
        let content = UploadContent::Partial(spool.push(data.into()).await.map_err(not_stored)?);
        *received = Some(ReceivedPieces { id, count: number + 1, content });
        // A spool keeps the log of the groups open, so the timer must not hold it after a shutdown.
        let upload = Arc::downgrade(&self.0);
        drop(TokioRuntime::spawn(async move {
            tokio::time::sleep(UPLOAD_PAUSE_MAX).await;
            if let Some(upload) = upload.upgrade() {
                Self(upload).discard((id, number)).await;
            }
        }));
        Ok(())
    }

    /// Returns the state after its last piece. It stays here, so that the client can repeat a restore that fails.
    pub(super) async fn finish(&self, id: u64) -> Result<EncodedState, ApiError> {
        let mut received = self.0.lock().await;
        let ReceivedPieces { count, content, .. } =
            received.take_if(|it| it.id == id).ok_or_else(upload_gone)?;
        let state = match content {
            UploadContent::Partial(spool) => spool.into_state().await.map_err(not_stored)?,
            UploadContent::Complete(state) => state,
        };
        *received = Some(ReceivedPieces { id, count, content: UploadContent::Complete(state.clone()) });
        Ok(state)
    }

    /// Drops an upload if this is still its last piece.
    pub(super) async fn discard(&self, (id, number): (u64, usize)) {
        self.0.lock().await.take_if(|it| it.id == id && it.count - 1 == number);
    }
}

fn upload_gone() -> ApiError {
    let error = "the first pieces of the state are gone: the node has restarted, or another restore runs";
    ApiError::conflict("upload_gone", error)
}

fn not_stored(error: std::io::Error) -> ApiError {
    ApiError::failed(format!("cannot store the uploaded state: {error}; check the disk of the node"))
}
