//! The routes of a node with many groups: their status, moves, removals, backups and restores.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io::{self, Write as _};
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures_util::stream::{BoxStream, StreamExt as _};
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate_host::Host;
use quorate_host::fs::File;
use quorate_host::new_file::unnamed_in;
use quorate_node::ProposeError;
use quorate_node::fleet::{
    BalancingChange, EncodedState, Fleet, GroupError, GroupId, GroupSurvey, ListedGroup, Placement, Restored,
};
use quorate_node::recovery::BackupError;
use tokio::sync::Mutex;

use super::app::{App, time_limit};
use super::authorize::Admin;
use super::error::ApiError;
use super::json::JsonBody;
use super::state_upload::StateUpload;
use super::{RETRY_AFTER_MS, UNBUFFERED};
use crate::api::Done;
use crate::cli::input_file::temporary_folder;
use crate::groups::scope::GroupSet;
use crate::groups::{
    BalancingReply, CreateGroups, GroupsReply, MoveGroup, PIECE_BYTES, ReleaseTimers, Remaining, RemoveGroup,
    RestoreGroup, RestoreTokens, SkipGroupEntry, StatePiece,
};
use crate::service::tokens;

/// Maximum groups in a response of `/v1/placements`.
const LISTED_MAX: usize = 1000;

type Answer<T> = Result<Json<T>, ApiError>;

/// Makes a repeated import wait for the one whose client has gone away. Each holds the whole state, in memory or in files.
type ImportTurn = Arc<Mutex<()>>;

const DONE: Json<Done> = Json(Done { ok: true });

pub(super) fn routes(app: &App) -> Router<App> {
    let Some(fleet) = app.hosted.fleet() else { return Router::new() };
    Router::new()
        .route("/v1/groups", get(all))
        .route("/v1/groups/{group}", get(one))
        .route("/v1/placements/{first}", get(placements))
        .route("/v1/balancing", get(balancing))
        .route("/v1/admin/change-balancing", post(change_balancing))
        .route("/v1/admin/create-groups", post(create))
        .route("/v1/admin/move-group", post(place))
        .route("/v1/admin/remove-group", post(remove))
        .route("/v1/admin/skip-group-entry", post(skip))
        .route("/v1/admin/partial-backup", get(partial_backup))
        .route("/v1/admin/survivors", get(survivors))
        .route("/v1/admin/upload-state", post(upload))
        .route("/v1/admin/restore-group", post(restore))
        .route("/v1/admin/release-timers", post(release_timers))
        .route("/v1/admin/restore-tokens", post(restore_tokens))
        .route("/v1/admin/import-groups", post(import).layer(Extension(ImportTurn::default())))
        .layer(Extension(fleet.clone()))
        .layer(Extension(StateUpload::default()))
}

async fn all(Extension(fleet): Extension<Fleet<()>>) -> Json<GroupsReply> {
    Json(fleet.survey().await.into())
}

async fn one(Extension(fleet): Extension<Fleet<()>>, Path(id): Path<String>) -> Answer<GroupSurvey> {
    let id = id.parse().map_err(|_| ApiError::invalid("the id of a group is a number"))?;
    Ok(Json(fleet.survey_group(id).await?))
}

async fn placements(
    Extension(fleet): Extension<Fleet<()>>,
    Path(first): Path<String>,
) -> Answer<Vec<ListedGroup>> {
    let first = first.parse().map_err(|_| ApiError::invalid("the id of a group is a number"))?;
    Ok(Json(fleet.list_groups(first.., LISTED_MAX)))
}

async fn balancing(Extension(fleet): Extension<Fleet<()>>) -> Answer<BalancingReply> {
    let settings = fleet.fetch_balancing().await?;
    let members = fleet.node().members().members.into_iter().map(|member| member.id);
    let (drained, others): (BTreeSet<_>, _) = members.partition(|id| settings.drained.contains(id));
    let drains = drained.into_iter().map(|id| (id, Remaining::default())).collect();
    let mut reply = BalancingReply { settings, automatic: 0, moving: 0, drains };
    for ListedGroup { placement, is_moving, nodes, .. } in fleet.list_groups(0.., usize::MAX) {
        reply.automatic += u64::from(placement.copies.is_some());
        reply.moving += u64::from(placement.copies.is_some() && is_moving);
        for (id, remaining) in reply.drains.iter_mut().filter(|(id, _)| nodes.contains(id)) {
            let is_placed = placement.nodes().any(|node| node == *id);
            match placement.copies {
                None if is_placed => remaining.explicit += 1,
                Some(_) if is_placed && others.is_subset(&placement.voters) => remaining.without_target += 1,
                _ => remaining.leaving += 1,
            }
        }
    }
    Ok(Json(reply))
}

async fn change_balancing(
    _: Admin,
    Extension(fleet): Extension<Fleet<()>>,
    headers: HeaderMap,
    JsonBody(change): JsonBody<BalancingChange>,
) -> Answer<Done> {
    limited(&fleet, &headers)?.change_balancing(change).await?;
    Ok(DONE)
}

async fn create(
    _: Admin,
    Extension(fleet): Extension<Fleet<()>>,
    headers: HeaderMap,
    JsonBody(CreateGroups { ids, placement }): JsonBody<CreateGroups>,
) -> Answer<Done> {
    let ids: GroupSet = ids.parse().map_err(ApiError::invalid)?;
    limited(&fleet, &headers)?.create_many(ids.ids(), placement).await?;
    Ok(DONE)
}

async fn place(
    _: Admin,
    Extension(fleet): Extension<Fleet<()>>,
    headers: HeaderMap,
    JsonBody(MoveGroup { id, placement }): JsonBody<MoveGroup>,
) -> Answer<Done> {
    let Err(error) = limited(&fleet, &headers)?.place(id, placement.clone()).await else { return Ok(DONE) };
    let is_wanted =
        |now: Placement| now == placement || now.copies.is_some() && now.copies == placement.copies;
    // Clients repeat a change with an unknown outcome. That would undo the later placement.
    if matches!(error, GroupError::OutcomeUnknown { .. }) && !fleet.placement(id).is_some_and(is_wanted) {
        let cause = format!(
            "another placement or a removal of group {id} has replaced this move, which may have completed first; see `group show {id}`"
        );
        return Err(ApiError::overtaken("placement_replaced", cause));
    }
    Err(error.into())
}

async fn skip(
    _: Admin,
    Extension(fleet): Extension<Fleet<()>>,
    headers: HeaderMap,
    JsonBody(SkipGroupEntry { id, entry }): JsonBody<SkipGroupEntry>,
) -> Answer<Done> {
    limited(&fleet, &headers)?.skip_entry(id, entry).await?;
    Ok(DONE)
}

async fn remove(
    _: Admin,
    Extension(fleet): Extension<Fleet<()>>,
    headers: HeaderMap,
    JsonBody(RemoveGroup { id, abandon }): JsonBody<RemoveGroup>,
) -> Answer<Done> {
    let fleet = limited(&fleet, &headers)?;
    if abandon {
        fleet.abandon(id).await?
    } else {
        fleet.remove(id).await?
    }
    Ok(DONE)
}

/// Sends a backup that can be restored although groups are missing.
async fn partial_backup(_: Admin, Extension(fleet): Extension<Fleet<()>>) -> Result<Response, ApiError> {
    send_file(fleet.partial_backup().await)
}

/// Sends the states of the groups that have lost their quorum, in the format of a backup.
async fn survivors(_: Admin, Extension(fleet): Extension<Fleet<()>>) -> Result<Response, ApiError> {
    send_file(fleet.salvage().await)
}

/// The size is not known in advance. The file itself tells whether it is complete.
pub(super) fn send_file(file: Result<BoxStream<'static, Bytes>, BackupError>) -> Result<Response, ApiError> {
    let body = Body::from_stream(file.map_err(super::backup::not_taken)?.map(Ok::<_, Infallible>));
    Ok((UNBUFFERED, [(header::CONTENT_TYPE, "application/octet-stream")], body).into_response())
}

async fn upload(
    _: Admin,
    Extension(fleet): Extension<Fleet<()>>,
    Extension(upload): Extension<StateUpload>,
    JsonBody(StatePiece { upload: id, number, data }): JsonBody<StatePiece>,
) -> Answer<Done> {
    uncancelled(async move { upload.add(&fleet, (id, number), decode(&data)?).await }).await?;
    Ok(DONE)
}

async fn restore(
    _: Admin,
    Extension(fleet): Extension<Fleet<()>>,
    Extension(upload): Extension<StateUpload>,
    headers: HeaderMap,
    JsonBody(RestoreGroup { origin, group, last, how }): JsonBody<RestoreGroup>,
) -> Answer<Restored> {
    let (piece, data) = ((last.upload, last.number), decode(&last.data)?);
    let fleet = limited(&fleet, &headers)?;
    let restoring = async move {
        // Small states are restored concurrently, so they must not replace the upload of a large one.
        let state = if last.number == 0 {
            Bytes::from(data).into()
        } else {
            upload.add(&fleet, piece, data).await?;
            upload.finish(last.upload).await?
        };
        Ok((fleet.restore_group(origin, group, state, how.unwrap_or_default()).await?, upload))
    };
    let (restored, upload) = uncancelled(restoring).await?;
    // After an error, the client may repeat this request.
    upload.discard(piece).await;
    Ok(Json(restored))
}

/// Responds with the groups whose timers were held.
async fn release_timers(
    _: Admin,
    Extension(fleet): Extension<Fleet<()>>,
    headers: HeaderMap,
    JsonBody(ReleaseTimers { ids }): JsonBody<ReleaseTimers>,
) -> Answer<Vec<GroupId>> {
    let ids: GroupSet = ids.parse().map_err(ApiError::invalid)?;
    let fleet = limited(&fleet, &headers)?;
    // A range may have more ids than fit into memory.
    let existing = fleet.fetch_groups().await?.into_iter().map(|(id, _)| id);
    Ok(Json(fleet.release_timers(&existing.filter(|id| ids.contains(*id)).collect()).await?))
}

/// Takes the last piece of the backup of a single group, and creates groups from that backup.
async fn import(
    _: Admin,
    State(app): State<App>,
    Extension(fleet): Extension<Fleet<()>>,
    Extension(upload): Extension<StateUpload>,
    Extension(turn): Extension<ImportTurn>,
    headers: HeaderMap,
    JsonBody(last): JsonBody<StatePiece>,
) -> Answer<Restored> {
    let (piece, timeout) = ((last.upload, last.number), limited(&fleet, &headers)?.timeout());
    let turn = turn.lock_owned().await;
    uncancelled(async move {
        let _turn = turn;
        upload.add(&fleet, piece, decode(&last.data)?).await?;
        let backup = upload.finish(last.upload).await?;
        upload.discard(piece).await;
        let refused = |error| ApiError::conflict("not_imported", error);
        let file = unnamed_copy(backup).await.map_err(|error| {
            refused(format!("the node cannot copy the backup: {error}; its TMPDIR can name another folder"))
        })?;
        app.hosted.import(file, timeout).await.map(Json).map_err(|error| match error {
            BackupError::Damaged { cause, .. } => refused(format!("the file cannot be imported: {cause}")),
            BackupError::Io(_) | BackupError::Wrapped { .. } => refused(error.to_string()),
            error => ApiError::overtaken("import_incomplete", error),
        })
    })
    .await
}

/// Copies an upload to a file. The file loses its name while it is empty, so that a crash leaves no data behind.
async fn unnamed_copy(mut rest: EncodedState) -> io::Result<File> {
    let mut file = Host::default().blocking(|| unnamed_in(&temporary_folder())).await??;
    while rest.size() > 0 {
        let piece;
        (piece, rest) = rest.split(PIECE_BYTES).await?;
        file = Host::default().blocking(move || file.write_all(&piece).map(|()| file)).await??;
    }
    Ok(file)
}

/// Completes the work even if the client goes away, which drops its handler. That would lose the pieces of an upload. Between the removal
/// of an old group and the state of the new one, it would leave neither.
async fn uncancelled<T: Send + 'static>(
    work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
) -> Result<T, ApiError> {
    TokioRuntime::spawn(work).await.map_err(|error| ApiError::failed(error.to_string()))?
}

/// Responds whether the cluster has the tokens of the backup now. It keeps its own, if it has any.
async fn restore_tokens(
    _: Admin,
    Extension(fleet): Extension<Fleet<()>>,
    JsonBody(RestoreTokens { metadata }): JsonBody<RestoreTokens>,
) -> Answer<bool> {
    let metadata = decode(&metadata)?;
    tokens::decode(&metadata).map_err(ApiError::invalid)?;
    Ok(Json(fleet.restore_metadata(metadata.into()).await?))
}

fn decode(base64: &str) -> Result<Vec<u8>, ApiError> {
    BASE64_STANDARD.decode(base64).map_err(|_| ApiError::invalid("the data is not in base64"))
}

/// The fleet, with the time limit that the client sent.
fn limited(fleet: &Fleet<()>, headers: &HeaderMap) -> Result<Fleet<()>, ApiError> {
    Ok(time_limit(headers)?.map_or_else(|| fleet.clone(), |limit| fleet.with_timeout(limit)))
}

impl From<GroupError> for ApiError {
    fn from(error: GroupError) -> Self {
        let code = match &error {
            GroupError::Catalog(error) | GroupError::Request(error) => {
                return ProposeError::clone(error).into();
            }
            GroupError::Overloaded { .. } => return Self::overloaded(RETRY_AFTER_MS, error),
            _ if error.may_have_effect() => return Self::unknown(error),
            GroupError::NotFound { .. } => "no_group",
            GroupError::Exists { .. } => "group_exists",
            GroupError::NotHere { .. } => "not_here",
            GroupError::Invalid { .. } => "invalid",
            GroupError::NoLeader { .. } => "no_leader",
            GroupError::TooLarge { .. } => "too_large",
            GroupError::NoSpace { .. } => "no_space",
            GroupError::OverQuota { .. } => "over_quota",
            GroupError::TooNew { .. } => "too_new",
            GroupError::Stopped(_) => "stopped",
            _ => "failed",
        };
        let status = StatusCode::from_u16(error.http_status());
        Self::new(status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), code, error)
    }
}
