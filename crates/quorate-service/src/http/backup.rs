//! `/v1/backup`: a backup, sent while it is read from the disk.

use std::io::{self, Read as _};
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream};
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate_node::recovery::{Backup, BackupError};

use super::app::{App, TimedNode};
use super::authorize::{Admin, Grant};
use super::error::ApiError;
use super::{UNBUFFERED, groups};
use crate::access::TokenRole;

/// Number of bytes read from the disk at a time.
pub(super) const PIECE_BYTES: usize = 256 * 1024;

/// Takes a backup on this node. The client detects an incomplete one by its length and its checksum.
pub(super) async fn backup(State(app): State<App>, Admin(node): Admin) -> Result<Response, ApiError> {
    if let Some(fleet) = app.hosted.fleet() {
        return groups::send_file(fleet.backup().await);
    }
    let backup = node.backup().await.map_err(not_taken)?;
    Ok(send(backup, move || node.note_backup(Duration::ZERO)))
}

/// Takes a backup of the state that a majority has outvoted on this node; in a fleet, of all such replicas. It does not count as a backup
/// of the cluster.
pub(super) async fn forced_backup(
    State(app): State<App>,
    TimedNode(node): TimedNode,
    grant: Grant,
) -> Result<Response, ApiError> {
    // `Admin` would fail, because it reads the state. The backup catches up with the leader too, so the token is checked after it.
    let check_token = || app.authorizer.tokens().permit(grant.id(), TokenRole::Admin, "").map(drop);
    if let Some(fleet) = app.hosted.fleet() {
        let file = groups::send_file(fleet.force_backup().await)?;
        check_token()?;
        return Ok(file);
    }
    let backup = node.force_backup().await.map_err(not_taken)?;
    check_token()?;
    Ok(send(backup, || ()))
}

/// Calls `on_sent` with the last bytes.
fn send(backup: Backup, on_sent: impl Fn() + Send + 'static) -> Response {
    let length = backup.info().bytes;
    let pieces = stream::unfold(Some(backup), |backup| async move {
        match TokioRuntime::spawn_blocking(move || piece(backup?)).await {
            Ok(Some(Ok((bytes, backup)))) => Some((Ok(bytes), Some(backup))),
            Ok(Some(Err(error))) => Some((Err(error), None)),
            Ok(None) => None,
            Err(error) => Some((Err(io::Error::other(error)), None)),
        }
    });
    let mut left = length;
    let pieces = pieces.inspect_ok(move |piece| {
        left = left.saturating_sub(piece.len() as u64);
        if left == 0 {
            on_sent();
        }
    });
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_LENGTH, length.to_string()),
    ];
    (UNBUFFERED, headers, Body::from_stream(pieces)).into_response()
}

pub(super) fn not_taken(error: BackupError) -> ApiError {
    match error {
        BackupError::NotTaken(error) => ApiError::from(error),
        BackupError::NotOutvoted => ApiError::conflict("not_outvoted", error),
        error => ApiError::failed(error),
    }
}

/// Reads the next bytes of a backup; `None` at its end.
fn piece(mut backup: Backup) -> Option<io::Result<(Bytes, Backup)>> {
    let mut bytes = vec![0; PIECE_BYTES];
    match backup.read(&mut bytes) {
        Ok(0) => None,
        Ok(read) => {
            bytes.truncate(read);
            Some(Ok((bytes.into(), backup)))
        }
        Err(error) => {
            tracing::warn!(%error, "a backup was interrupted");
            Some(Err(error))
        }
    }
}
