//! Writes of several keys: `/v1/transaction` and `/v1/delete-prefix`.

use axum::Json;
use axum::http::StatusCode;
use quorate_service::extension::http::JsonBody;

use super::app::{KvCaller, Requested};
use super::authorize::KvGrant;
use super::error::ApiError;
use super::kv::{check_value, unexpected};
use super::leases::expiry;
use crate::machine::{
    Command, Comparison, Operation, Rejection, Response as Applied, Transaction, check_key,
};
use crate::requests::{Compared, PrefixDeleted, PrefixRequest, RequestStep, Transacted, TransactionRequest};

pub(super) async fn transaction(
    KvCaller(node): KvCaller,
    grant: KvGrant,
    Requested(id): Requested,
    JsonBody(request): JsonBody<TransactionRequest>,
) -> Result<Json<Transacted>, ApiError> {
    match node.propose_for_client(id, grant.command(transaction_command(request)?)?).await? {
        Applied::Written { revision, .. } => Ok(Json(Transacted { revision: Some(revision) })),
        Applied::Done => Ok(Json(Transacted { revision: None })),
        other => Err(rejected(other)),
    }
}

pub(super) fn transaction_command(request: TransactionRequest) -> Result<Command, ApiError> {
    let mut transaction = Transaction::default();
    for Compared { key, expect } in request.expect {
        transaction.comparisons.push(Comparison::new(key, expect.try_into()?));
    }
    for write in request.writes {
        transaction.writes.push(match write {
            RequestStep::Put { key, value, ttl_ms, lease } => {
                Operation::Put { key, value: value.into_bytes()?, expiry: expiry(ttl_ms, lease)? }
            }
            RequestStep::Delete { key } => Operation::Delete { key },
        });
    }
    // These errors say more than that of the whole transaction.
    transaction.keys().try_for_each(check_key)?;
    transaction.values().try_for_each(check_value)?;
    transaction.check().map_err(ApiError::invalid)?;
    Ok(Command::Transaction(transaction))
}

pub(super) async fn delete_prefix(
    KvCaller(node): KvCaller,
    grant: KvGrant,
    Requested(id): Requested,
    JsonBody(PrefixRequest { prefix }): JsonBody<PrefixRequest>,
) -> Result<Json<PrefixDeleted>, ApiError> {
    // A variable was empty, most likely.
    if prefix.is_empty() {
        return Err(ApiError::invalid(
            "the prefix is empty, which would delete all keys: give at least one character",
        ));
    }
    check_key(&prefix)?;
    Ok(Json(match node.propose_for_client(id, grant.command(Command::DeletePrefix(prefix))?).await? {
        Applied::Done => PrefixDeleted::default(),
        Applied::Deleted { previous: Some(deleted) } => PrefixDeleted { deleted, more: true, revision: None },
        Applied::Written { revision, previous: Some(deleted) } => {
            PrefixDeleted { deleted, more: false, revision: Some(revision) }
        }
        other => return Err(unexpected(other)),
    }))
}

/// The error for a transaction or a command for a lease that was not applied.
pub(super) fn rejected(applied: Applied) -> ApiError {
    Rejection::of(&applied).map_or_else(|| unexpected(applied), refusal)
}

pub(super) fn refusal(rejection: Rejection) -> ApiError {
    let (status, code) = match rejection {
        Rejection::Comparison(_) => (StatusCode::PRECONDITION_FAILED, "mismatch"),
        Rejection::NoLease => (StatusCode::NOT_FOUND, "no_lease"),
        Rejection::OutsideLease | Rejection::LeaseFull | Rejection::TooMany | Rejection::ShareUsed => {
            (StatusCode::CONFLICT, "lease_limit")
        }
        Rejection::Invalid => return ApiError::invalid(rejection),
    };
    ApiError::new(status, code, rejection)
}
