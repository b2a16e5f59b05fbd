//! Key-value API: put, get, delete, compare-and-set.

use axum::Json;
use axum::extract::Request;
use axum::extract::rejection::BytesRejection;
use axum::http::{HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use quorate_node::{Node, Time};
use quorate_service::extension::http::{JsonBody, wants_json};

use super::app::{KvCaller, Requested};
use super::authorize::KvGrant;
use super::conditions::{Conditions, ReadVerdict, entity_tag};
use super::error::{ApiError, unreceived};
use super::leases::expiry;
use super::query::{Params, key};
use super::transaction::rejected;
use crate::access::AccessError;
use crate::api::{
    Blob, CasRequest, Deleted, KeyInfo, LEASE_HEADER, Pair, REMAINING_HEADER, REVISION_HEADER, Write, Written,
};
use crate::leases::remaining_ms;
use crate::machine::{
    Command, Expect, Readable, Rejection, Response as Applied, VALUE_BYTES_MAX, Value, check_key,
};

/// When a key ends, and its lease; `None` if it is permanent.
pub(super) type KeyEnd = Option<(Time, Option<u64>)>;

pub(super) async fn get(
    KvCaller(node): KvCaller,
    grant: KvGrant,
    conditions: Conditions,
    request: Request,
) -> Result<Response, ApiError> {
    let (key, stale) = wanted(request.uri())?;
    let in_json = wants_json(request.headers());
    drop(request);

    let asked = key.clone();
    let read = move |state: &dyn Readable| {
        let view = grant.view(state)?;
        Ok::<_, AccessError>(view.get(&asked)?.map(|value| (value, view.end_of(&asked))))
    };
    let Some((value, end)) = node.query(stale, read).await?? else { return Err(absent(&key)) };
    let revision = value.revision;
    let entity_tag = entity_tag(revision, in_json);
    let mut response = match conditions.of_read(&entity_tag) {
        ReadVerdict::Failed => return Err(mismatch(Some(revision))),
        ReadVerdict::NotModified => StatusCode::NOT_MODIFIED.into_response(),
        ReadVerdict::Send if in_json => Json(key_info(&node, &key, &value, end)).into_response(),
        ReadVerdict::Send => value.bytes.into_response(),
    };
    let headers = response.headers_mut();
    headers.insert(const { HeaderName::from_static(REVISION_HEADER) }, HeaderValue::from(revision));
    if let Some((end, lease)) = end {
        headers.insert(REMAINING_HEADER, HeaderValue::from(remaining_ms(node.time(), end)));
        headers.extend(lease.map(|id| (HeaderName::from_static(LEASE_HEADER), HeaderValue::from(id))));
    }
    headers.extend(tagged(entity_tag));
    headers.insert(header::VARY, HeaderValue::from_static("accept"));
    Ok(response)
}

/// The header with an entity tag, which is always valid.
fn tagged(entity_tag: String) -> Option<(HeaderName, HeaderValue)> {
    HeaderValue::try_from(entity_tag).ok().map(|entity_tag| (header::ETAG, entity_tag))
}

pub(super) fn absent(key: &str) -> ApiError {
    ApiError::new(StatusCode::NOT_FOUND, "not_found", format!("there is no key {key:?}"))
}

pub(super) fn key_info(node: &Node<()>, key: &str, value: &Value, end: KeyEnd) -> KeyInfo {
    KeyInfo {
        pair: Pair { key: key.to_owned(), value: Blob::from(&*value.bytes), revision: value.revision },
        lease: end.and_then(|(_, lease)| lease),
        remaining_ms: end.map(|(end, _)| remaining_ms(node.time(), end)),
    }
}

/// Parses the key to read, and whether the value may be stale.
pub(super) fn wanted(uri: &Uri) -> Result<(String, bool), ApiError> {
    let mut params = Params::of(uri)?;
    let key = key(uri, &mut params)?;
    let stale = params.flag("stale")?;
    params.finish()?;
    Ok((key, stale))
}

pub(super) async fn put(
    KvCaller(node): KvCaller,
    grant: KvGrant,
    Requested(id): Requested,
    conditions: Conditions,
    uri: Uri,
    body: Result<Bytes, BytesRejection>,
) -> Result<Response, ApiError> {
    let mut params = Params::of(&uri)?;
    let key = key(&uri, &mut params)?;
    let expiry = expiry(params.number("ttl_ms")?, params.number("lease")?)?;
    params.finish()?;
    let value = body.map_err(unreceived)?;
    let command = match expiry {
        Some(expiry) => conditions.put_expiring(key, value, expiry),
        None => conditions.put(key, value),
    };
    let applied = node.propose_for_client(id, grant.command(command)?).await?;
    let written = match expiry.and(Rejection::of(&applied)) {
        Some(Rejection::Comparison(_)) => {
            let error = "the key is not as expected: read it and try again";
            return Err(ApiError::new(StatusCode::PRECONDITION_FAILED, "mismatch", error));
        }
        Some(_) => return Err(rejected(applied)),
        None => written(applied)?,
    };
    let entity_tag = entity_tag(written.revision, false);
    let mut response = Json(written).into_response();
    response.headers_mut().extend(tagged(entity_tag));
    Ok(response)
}

pub(super) async fn delete(
    KvCaller(node): KvCaller,
    grant: KvGrant,
    Requested(id): Requested,
    conditions: Conditions,
    uri: Uri,
) -> Result<Json<Deleted>, ApiError> {
    let mut params = Params::of(&uri)?;
    let key = key(&uri, &mut params)?;
    params.finish()?;
    match node.propose_for_client(id, grant.command(conditions.delete(key))?).await? {
        Applied::Deleted { previous } => Ok(Json(deleted(previous))),
        other => Err(unexpected(other)),
    }
}

pub(super) async fn cas(
    KvCaller(node): KvCaller,
    grant: KvGrant,
    Requested(id): Requested,
    JsonBody(body): JsonBody<CasRequest>,
) -> Result<Json<Written>, ApiError> {
    let command = grant.command(cas_command(body)?)?;
    Ok(Json(written(node.propose_for_client(id, command).await?)?))
}

pub(super) fn cas_command(request: CasRequest) -> Result<Command, ApiError> {
    checked(unchecked_command(Write::Cas(request))?)
}

pub(super) fn unchecked_command(write: Write) -> Result<Command, ApiError> {
    Ok(match write {
        Write::Put { key, value } => Command::Put { key, value: value.into_bytes()? },
        Write::Delete { key } => Command::Delete { key },
        Write::Cas(CasRequest { key, expect, value }) => {
            Command::Cas { key, expect: expect.try_into()?, value: value.into_bytes()? }
        }
    })
}

/// Checks the key and the values of a put, a deletion or a compare-and-set.
pub(super) fn checked(command: Command) -> Result<Command, ApiError> {
    command.keys().try_for_each(check_key)?;
    if let Command::Cas { expect: Expect::Value(expected), .. } = &command {
        check_value(expected)?;
    }
    if let Command::Put { value, .. } | Command::Cas { value, .. } = &command {
        check_value(value)?;
    }
    Ok(command)
}

pub(super) fn check_value(value: &Bytes) -> Result<(), ApiError> {
    if value.len() > VALUE_BYTES_MAX {
        return Err(ApiError::too_large(value.len(), VALUE_BYTES_MAX));
    }
    Ok(())
}

pub(super) fn deleted(previous: Option<u64>) -> Deleted {
    Deleted { deleted: previous.is_some(), previous }
}

pub(super) fn written(applied: Applied) -> Result<Written, ApiError> {
    match applied {
        Applied::Written { revision, previous } => Ok(Written { revision, previous }),
        other => Err(unexpected(other)),
    }
}

/// The error for a condition that is not met.
fn mismatch(current: Option<u64>) -> ApiError {
    let error = match current {
        Some(revision) => {
            format!(
                "the key is not as expected: it was written at revision {revision}; read it and try again"
            )
        }
        None => "the key is not as expected: it does not exist; read it and try again".to_owned(),
    };
    ApiError::new(StatusCode::PRECONDITION_FAILED, "mismatch", error)
}

/// The error for a command that was not applied, or has another result than such commands have.
pub(super) fn unexpected(applied: Applied) -> ApiError {
    match applied {
        Applied::Refused(error) => error.into(),
        Applied::Mismatch { current } => mismatch(current),
        other => {
            let error = format!(
                "unexpected result of the state machine ({other:?}): check that all nodes run the same version"
            );
            ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "internal", error)
        }
    }
}
