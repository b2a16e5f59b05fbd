//! `/v1/leases`: grant, renew, revoke and inspect.

use axum::Json;
use axum::http::Uri;

use super::app::{Caller, Requested};
use super::authorize::Grant;
use super::error::ApiError;
use super::json::Sent;
use super::transaction::{refusal, rejected};
use crate::api::Done;
use crate::machine::{Command, Expiry, Rejection, Response as Applied, check_key};
use crate::requests::{LeaseGranted, LeaseInfo, LeaseRequest, TTL_MS_MAX};

pub(super) async fn grant(
    Caller(node): Caller,
    grant: Grant,
    Requested(id): Requested,
    Sent(LeaseRequest { ttl_ms, prefix }): Sent<LeaseRequest>,
) -> Result<Json<LeaseGranted>, ApiError> {
    let prefix = prefix.unwrap_or_else(|| grant.prefix().to_owned());
    if !prefix.is_empty() {
        check_key(&prefix)?;
    }
    let command = grant.command(Command::GrantLease { ttl_ms: checked(ttl_ms)?, prefix })?;
    match node.propose_for_client(id, command).await? {
        Applied::Written { revision, .. } => Ok(Json(LeaseGranted { id: revision, ttl_ms })),
        other => Err(rejected(other)),
    }
}

pub(super) async fn renew(
    Caller(node): Caller,
    grant: Grant,
    Requested(id): Requested,
    uri: Uri,
) -> Result<Json<Done>, ApiError> {
    done(node.propose_for_client(id, grant.command(Command::RenewLease(lease_of(&uri)?))?).await?)
}

pub(super) async fn revoke(
    Caller(node): Caller,
    grant: Grant,
    Requested(id): Requested,
    uri: Uri,
) -> Result<Json<Done>, ApiError> {
    done(node.propose_for_client(id, grant.command(Command::RevokeLease(lease_of(&uri)?))?).await?)
}

pub(super) async fn inspect(
    Caller(node): Caller,
    grant: Grant,
    uri: Uri,
) -> Result<Json<LeaseInfo>, ApiError> {
    let id = lease_of(&uri)?;
    let found = node.query(false, move |state| grant.view(state)?.lease(id)).await??;
    let (lease, keys) = found.ok_or_else(|| refusal(Rejection::NoLease))?;
    let remaining = node.time().map(|now| lease.end.as_millis().saturating_sub(now.as_millis()));
    Ok(Json(LeaseInfo {
        id,
        ttl_ms: lease.ttl_ms,
        remaining_ms: remaining.unwrap_or(u64::MAX).min(lease.ttl_ms),
        prefix: lease.prefix.to_string(),
        keys: keys.iter().map(|key| key.to_string()).collect(),
    }))
}

/// The expiry that a write asks for.
pub(super) fn expiry(ttl_ms: Option<u64>, lease: Option<u64>) -> Result<Option<Expiry>, ApiError> {
    match (ttl_ms, lease) {
        (Some(_), Some(_)) => {
            Err(ApiError::invalid("a key has a time to live or a lease: give only one of them"))
        }
        (Some(ttl_ms), None) => Ok(Some(Expiry::AfterMs(checked(ttl_ms)?))),
        (None, lease) => Ok(lease.map(Expiry::Lease)),
    }
}

fn checked(ttl_ms: u64) -> Result<u64, ApiError> {
    if !(1..=TTL_MS_MAX).contains(&ttl_ms) {
        return Err(ApiError::invalid(format!(
            "ttl_ms is {ttl_ms}: give 1 to {TTL_MS_MAX}, which is ten years"
        )));
    }
    Ok(ttl_ms)
}

/// The id in `/v1/leases/ID`.
fn lease_of(uri: &Uri) -> Result<u64, ApiError> {
    let text = uri.path().split('/').nth(3).unwrap_or_default();
    text.parse().map_err(|_| {
        ApiError::invalid(format!("{text:?} is not a lease: give the id that its grant returned"))
    })
}

fn done(applied: Applied) -> Result<Json<Done>, ApiError> {
    if applied == Applied::Done { Ok(Json(Done { ok: true })) } else { Err(rejected(applied)) }
}
