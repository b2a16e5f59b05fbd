//! `/v1/leases`: grant, renew, revoke, inspect and list.

use std::cmp::Reverse;

use axum::Json;
use axum::http::Uri;
use quorate_node::Node;
use quorate_node::monitoring::Role;
use quorate_service::extension::http::{self as service, JsonBody};

use super::app::{KvCaller, Requested};
use super::authorize::KvGrant;
use super::error::ApiError;
use super::query::Params;
use super::transaction::{refusal, rejected};
use crate::access::{AccessError, TokenId};
use crate::api::{Done, RANGE_BYTES_MAX, RANGE_LIMIT_MAX};
use crate::leases::remaining_ms;
use crate::machine::{
    Command, EXPIRING_BYTES_MAX, EXPIRING_MAX, Expiry, Readable, Rejection, Response as Applied, check_key,
};
use crate::node::WriteId;
use crate::requests::{
    LeaseGranted, LeaseInfo, LeasePage, LeaseRequest, LeaseSummary, LeaseUsage, TTL_MS_MAX, TokenUsage,
};

/// Maximum number of leases that one page of a list examines. Those of other tokens take time too.
const EXAMINED_MAX: usize = 16 * 1024;

/// Maximum number of tokens whose usage is shown.
const USAGE_TOKENS_MAX: usize = 1000;

pub(super) async fn grant(
    KvCaller(node): KvCaller,
    grant: KvGrant,
    Requested(id): Requested,
    JsonBody(LeaseRequest { ttl_ms, prefix }): JsonBody<LeaseRequest>,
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

/// Ignores an idempotency key: a second renewal is harmless, and a stored response would renew nothing.
pub(super) async fn renew(
    KvCaller(node): KvCaller,
    grant: KvGrant,
    service::Requested(id): service::Requested,
    uri: Uri,
) -> Result<Json<Done>, ApiError> {
    let lease = lease_of(&uri)?;
    let command = grant.command(Command::RenewLease(lease))?;
    let renewed = done(node.propose_for_client(WriteId::Request(id), command).await?)?;
    // A copy with a request id gets the first response, and the lease may have ended since. The leader's own state shows that.
    let exists = |is_stale| node.query(is_stale, move |state| state.leases().get(lease).is_some());
    if id.is_none() || node.role() == Role::Leader && matches!(exists(true).await, Ok(true)) {
        return Ok(renewed);
    }
    match exists(false).await {
        Ok(true) => Ok(renewed),
        Ok(false) => Err(refusal(Rejection::NoLease)),
        // The error of the read would say that nothing has changed.
        Err(_) => Err(ApiError::no_result()),
    }
}

pub(super) async fn revoke(
    KvCaller(node): KvCaller,
    grant: KvGrant,
    Requested(id): Requested,
    uri: Uri,
) -> Result<Json<Done>, ApiError> {
    done(node.propose_for_client(id, grant.command(Command::RevokeLease(lease_of(&uri)?))?).await?)
}

pub(super) async fn inspect(
    KvCaller(node): KvCaller,
    grant: KvGrant,
    uri: Uri,
) -> Result<Json<LeaseInfo>, ApiError> {
    let id = lease_of(&uri)?;
    let found = node.query(false, move |state| grant.view(state)?.lease(id)).await??;
    let (lease, keys) = found.ok_or_else(|| refusal(Rejection::NoLease))?;
    Ok(Json(LeaseInfo {
        id,
        ttl_ms: lease.ttl_ms,
        remaining_ms: remaining_ms(node.time(), lease.end).min(lease.ttl_ms),
        prefix: lease.prefix.to_string(),
        keys: keys.iter().map(|key| key.to_string()).collect(),
    }))
}

pub(super) async fn list(
    KvCaller(node): KvCaller,
    grant: KvGrant,
    mut params: Params,
) -> Result<Json<LeasePage>, ApiError> {
    let owner = token_of(&mut params)?;
    let first = params.number("start")?.unwrap_or(0);
    params.finish()?;
    let clock = Node::clone(&node);
    let read = move |state: &dyn Readable| {
        let (view, now, mut page, mut bytes) = (grant.view(state)?, clock.time(), LeasePage::default(), 0);
        for (examined, (id, lease)) in view.leases(first).enumerate() {
            if examined >= EXAMINED_MAX || page.leases.len() >= RANGE_LIMIT_MAX || bytes >= RANGE_BYTES_MAX {
                page.next = Some(id);
                break;
            }
            let Some(lease) = lease.filter(|lease| owner.is_none() || lease.owner == owner) else { continue };
            bytes += lease.prefix.len();
            page.leases.push(LeaseSummary {
                id,
                ttl_ms: lease.ttl_ms,
                remaining_ms: remaining_ms(now, lease.end).min(lease.ttl_ms),
                prefix: lease.prefix.to_string(),
                keys: lease.keys.count as u64,
                token: lease.owner.map(|owner| owner.to_string()),
            });
        }
        Ok::<_, AccessError>(page)
    };
    Ok(Json(node.query(false, read).await??))
}

pub(super) async fn usage(KvCaller(node): KvCaller, grant: KvGrant) -> Result<Json<LeaseUsage>, ApiError> {
    let leases = node.query(false, move |state| grant.view(state).map(|_| state.leases().clone())).await??;
    let (total, shares) = leases.usage();
    let mut shares: Vec<_> = shares.iter().collect();
    // By the larger of the two parts that a token has of the limits.
    shares.sort_by_key(|(_, own)| {
        Reverse((own.count as u64 * EXPIRING_BYTES_MAX as u64).max(own.bytes as u64 * EXPIRING_MAX as u64))
    });
    let tokens = shares.into_iter().take(USAGE_TOKENS_MAX).map(|(token, own)| TokenUsage {
        token: token.to_string(),
        count: own.count as u64,
        bytes: own.bytes as u64,
    });
    Ok(Json(LeaseUsage { count: total.count as u64, bytes: total.bytes as u64, tokens: tokens.collect() }))
}

/// Takes the parameter that selects what one access token holds.
pub(super) fn token_of(params: &mut Params) -> Result<Option<TokenId>, ApiError> {
    let invalid =
        |text| ApiError::invalid(format!("token is {text:?}: give an id as `quorate lease usage` shows it"));
    params.take("token").map(|text| text.parse().map_err(|_| invalid(text))).transpose()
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
