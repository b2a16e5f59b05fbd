//! Routes that compare the members, and refill one that differs. They take as long as their work, and ignore the client's time limit.
//!
//! A verification must work without a leader, and changes no data. So the tokens that this node has applied decide, as for a snapshot.

use axum::Json;
use axum::extract::State;
use futures_util::stream::{self, StreamExt as _};
use quorate_node::ReadError;
use quorate_node::divergence::{RefillError, Refilled, Verification};
use quorate_node::fleet::{Fleet, GroupError};

use super::app::App;
use super::authorize::Admin;
use super::error::ApiError;
use super::json::JsonBody;
use crate::api::{RefillRequest, VerificationPage, VerifyGroupsRequest, VerifyRequest};

/// Maximum groups in a response.
const PAGE_GROUPS_MAX: usize = 128;
/// Maximum groups that a request compares at once. The members keep capacity for their scheduled comparisons.
const CONCURRENT_GROUPS_MAX: usize = 2;

pub(super) async fn verify(
    State(app): State<App>,
    JsonBody(VerifyRequest { group }): JsonBody<VerifyRequest>,
) -> Result<Json<Verification>, ApiError> {
    app.node.cluster_id().ok_or(ReadError::Uninitialized)?;
    let Some(group) = group else { return Ok(Json(app.node.verify().await)) };
    Ok(Json(fleet(&app)?.verify(group).await?))
}

pub(super) async fn verify_groups(
    State(app): State<App>,
    JsonBody(VerifyGroupsRequest { from }): JsonBody<VerifyGroupsRequest>,
) -> Result<Json<VerificationPage>, ApiError> {
    let mut page = VerificationPage::default();
    let Some(fleet) = app.hosted.fleet() else { return Ok(Json(page)) };
    // A catalog that lags would leave out groups unnoticed. One that differs fails the verification in any case.
    if app.node.is_serving() {
        app.node.read(|()| ()).await?;
    }
    let mut ids = fleet.groups();
    ids.retain(|id| *id >= from);
    ids.sort_unstable();
    page.next = ids.get(PAGE_GROUPS_MAX).copied();
    ids.truncate(PAGE_GROUPS_MAX);
    let mut results = stream::iter(ids)
        .map(|id| async move { (id, fleet.verify(id).await) })
        .buffer_unordered(CONCURRENT_GROUPS_MAX);
    while let Some((id, result)) = results.next().await {
        if !matches!(result, Err(GroupError::NotFound { .. })) {
            page.groups.insert(id, result?);
        }
    }
    Ok(Json(page))
}

pub(super) async fn refill(
    State(app): State<App>,
    admin: Result<Admin, ApiError>,
    JsonBody(RefillRequest { id, from, group }): JsonBody<RefillRequest>,
) -> Result<Json<Refilled>, ApiError> {
    // A node that has stopped serving cannot read the newest tokens. Its own have admitted the request as that of an admin. That is enough
    // to take the state of the majority itself, but not to choose a state, or to refill another replica.
    if app.node.is_serving() || from.is_some() || group.is_some() || id != app.node.status().id {
        admin?;
    }
    let refilled = match (group, from) {
        (None, _) => app.node.refill(id, from).await,
        (Some(group), None) => fleet(&app)?.refill(group, id).await,
        (Some(_), Some(_)) => {
            return Err(ApiError::invalid("a group is refilled only from its majority: leave out `from`"));
        }
    };
    refilled.map(Json).map_err(|error| match error {
        // Only the catalog was compared, so a group of this member may still differ.
        RefillError::Agrees { .. } if group.is_none() && app.hosted.fleet().is_some() => {
            ApiError::conflict("not_refilled", format!("{error} of its catalog; for a group, add --group"))
        }
        RefillError::Agrees { .. } => ApiError::conflict("agrees", error),
        RefillError::Refused { .. } => ApiError::conflict("not_refilled", error),
        _ => ApiError::unknown(error),
    })
}

fn fleet(app: &App) -> Result<&Fleet<()>, ApiError> {
    app.hosted.fleet().ok_or_else(|| ApiError::invalid("this application has no groups: leave out the group"))
}
