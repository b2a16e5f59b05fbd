//! Key-value API: put, get, delete, range, compare-and-set.

use std::sync::Arc;

use axum::extract::rejection::BytesRejection;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use bytes::Bytes;
use quorate_node::{Node, Time};
use quorate_service::extension::http::{JsonBody, Reserved, wants_json};
use serde::Serialize;

use super::app::{Keyed, KvCaller, Requested, request_id};
use super::authorize::KvGrant;
use super::conditions::{Conditions, ReadVerdict, entity_tag};
use super::error::{ApiError, response_full, unreceived};
use super::leases::{expiry, remaining_ms, token_of};
use super::query::{Params, key};
use super::transaction::rejected;
use crate::access::{AccessError, View};
use crate::api::{
    BatchReply, BatchRequest, BatchResult, Blob, CasRequest, Deleted, ErrorBody, KeyInfo, KeyInfoPage,
    LEASE_HEADER, Pair, RANGE_BYTES_MAX, RANGE_LIMIT_MAX, REMAINING_HEADER, REVISION_HEADER, ReadRequest,
    Write, Written,
};
use crate::machine::{
    Command, Expect, Range, Readable, Rejection, Response as Applied, VALUE_BYTES_MAX, Value, check_key,
};

/// Default number of pairs in a page.
const RANGE_LIMIT: usize = 100;

/// Memory that a write in a batch needs beside its key and value, in bytes: its command, and then its result.
const WRITE_OVERHEAD: usize = 512;

/// When a key ends, and its lease; `None` if it is permanent.
type KeyEnd = Option<(Time, Option<u64>)>;

pub(super) async fn get(
    KvCaller(node): KvCaller,
    grant: KvGrant,
    conditions: Conditions,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let (key, stale) = wanted(&uri)?;
    let asked = key.clone();
    let read = move |state: &dyn Readable| {
        let view = grant.view(state)?;
        Ok::<_, AccessError>(view.get(&asked)?.map(|value| (value, view.end_of(&asked))))
    };
    let Some((value, end)) = node.query(stale, read).await?? else { return Err(absent(&key)) };
    let (revision, in_json) = (value.revision, wants_json(&headers));
    let entity_tag = entity_tag(revision, in_json);
    let mut response = match conditions.of_read(&entity_tag) {
        ReadVerdict::Failed => return Err(mismatch(Some(revision))),
        ReadVerdict::NotModified => StatusCode::NOT_MODIFIED.into_response(),
        ReadVerdict::Send if in_json => Json(key_info(&node, &key, &value, end)).into_response(),
        ReadVerdict::Send => value.bytes.into_response(),
    };
    let headers = response.headers_mut();
    headers.insert(REVISION_HEADER, HeaderValue::from(revision));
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

fn absent(key: &str) -> ApiError {
    ApiError::new(StatusCode::NOT_FOUND, "not_found", format!("there is no key {key:?}"))
}

fn key_info(node: &Node<()>, key: &str, value: &Value, end: KeyEnd) -> KeyInfo {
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

pub(super) fn cas_command(CasRequest { key, expect, value }: CasRequest) -> Result<Command, ApiError> {
    check_key(&key)?;
    let expect = Expect::try_from(expect)?;
    if let Expect::Value(bytes) = &expect {
        check_value(bytes)?;
    }
    let value = value.into_bytes()?;
    check_value(&value)?;
    Ok(Command::Cas { key, expect, value })
}

pub(super) fn check_value(value: &Bytes) -> Result<(), ApiError> {
    if value.len() > VALUE_BYTES_MAX {
        return Err(ApiError::too_large(value.len(), VALUE_BYTES_MAX));
    }
    Ok(())
}

/// The body of the response to a write.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum WriteReply {
    Written(Written),
    Deleted(Deleted),
    Failed(ErrorBody),
}

/// A batch has its request ids in the body. One in the header has no effect, and so must not displace an idempotency key.
pub(super) async fn without_request_id(mut request: axum::extract::Request) -> axum::extract::Request {
    request.headers_mut().remove(crate::api::REQUEST_HEADER);
    request
}

pub(super) async fn batch(
    KvCaller(node): KvCaller,
    grant: KvGrant,
    Extension(memory): Extension<Arc<Reserved>>,
    key: Result<Keyed, ApiError>,
    JsonBody(BatchRequest { writes, requests }): JsonBody<BatchRequest>,
) -> Result<Json<BatchReply<WriteReply>>, ApiError> {
    let key = if requests.is_empty() { key?.0 } else { None };
    if !requests.is_empty() && requests.len() != writes.len() {
        let error = format!("{} requests for {} writes: give an id for each", requests.len(), writes.len());
        return Err(ApiError::invalid(error));
    }
    if !memory.grow(writes.len().saturating_mul(WRITE_OVERHEAD)) {
        return Err(memory.refusal());
    }
    let mut ids = requests.iter();
    let mut commands = Vec::with_capacity(writes.len());
    let mut checked: Vec<Result<(), ApiError>> = Vec::with_capacity(writes.len());
    for write in writes {
        let id = match ids.next() {
            Some(id) => request_id(&node, id).await.map(Some),
            None => Ok(None),
        };
        let command = write_command(write).and_then(|command| Ok(grant.command(command)?));
        checked.push(id.and_then(|id| command.map(|command| commands.push((id, command)))));
    }
    let applied = match key {
        Some(key) => {
            node.propose_many_with_key(key, commands.into_iter().map(|(_, command)| command).collect())
                .await?
        }
        None => node.propose_many_for_clients(commands).await,
    };
    let mut applied = applied.into_iter();
    let result = |checked: Result<(), ApiError>| {
        // There is a result for each command that passed its checks.
        let applied = checked.and_then(|()| Ok(applied.next().ok_or_else(ApiError::no_result)??));
        let reply = applied.and_then(|applied| match applied {
            Applied::Deleted { previous } => Ok(WriteReply::Deleted(deleted(previous))),
            other => written(other).map(WriteReply::Written),
        });
        match reply {
            Ok(body) => BatchResult { status: StatusCode::OK.as_u16(), body },
            Err(error) => BatchResult { status: error.status(), body: WriteReply::Failed(error.body()) },
        }
    };
    Ok(Json(BatchReply { results: checked.into_iter().map(result).collect() }))
}

pub(super) fn write_command(write: Write) -> Result<Command, ApiError> {
    match write {
        Write::Put { key, value } => {
            check_key(&key)?;
            let value = value.into_bytes()?;
            check_value(&value)?;
            Ok(Command::Put { key, value })
        }
        Write::Delete { key } => {
            check_key(&key)?;
            Ok(Command::Delete { key })
        }
        Write::Cas(request) => cas_command(request),
    }
}

/// The body of the response to a read.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum ReadReply {
    Found(KeyInfo),
    Failed(ErrorBody),
}

/// Reads several keys from one state.
pub(super) async fn read_many(
    KvCaller(node): KvCaller,
    grant: KvGrant,
    JsonBody(ReadRequest { keys }): JsonBody<ReadRequest>,
) -> Result<Json<BatchReply<ReadReply>>, ApiError> {
    let read = move |state: &dyn Readable| {
        let view = grant.view(state)?;
        let mut bytes = 0_usize;
        let values: Vec<_> = keys
            .iter()
            .map(|key| Ok(read_next(&view, key, &mut bytes)?.map(|value| (value, view.end_of(key)))))
            .collect();
        Ok::<_, AccessError>((keys, values))
    };
    let (keys, values) = node.query(false, read).await??;
    let result = |(key, value): (&String, Result<Option<(Value, KeyEnd)>, ApiError>)| match value
        .and_then(|value| value.ok_or_else(|| absent(key)))
    {
        Ok((value, end)) => BatchResult {
            status: StatusCode::OK.as_u16(),
            body: ReadReply::Found(key_info(&node, key, &value, end)),
        },
        Err(error) => BatchResult { status: error.status(), body: ReadReply::Failed(error.body()) },
    };
    Ok(Json(BatchReply { results: keys.iter().zip(values).map(result).collect() }))
}

/// Reads a key if it fits into a response that has `bytes` of keys and values, and adds it to these.
fn read_next(view: &View<'_>, key: &str, bytes: &mut usize) -> Result<Option<Value>, ApiError> {
    check_key(key)?;
    let with_key = bytes.saturating_add(key.len());
    // The first value is returned even if it is larger, so that each can be read in a request of its own.
    let bytes_left = if *bytes == 0 { Some(usize::MAX) } else { RANGE_BYTES_MAX.checked_sub(with_key) };
    match view.get_within(key, bytes_left.unwrap_or(0))? {
        None => Ok(None),
        Some(Ok(value)) if bytes_left.is_some() => {
            *bytes = with_key.saturating_add(value.bytes.len());
            Ok(Some(value))
        }
        Some(_) => Err(response_full()),
    }
}

pub(super) async fn range(
    KvCaller(node): KvCaller,
    grant: KvGrant,
    mut params: Params,
) -> Result<Json<KeyInfoPage>, ApiError> {
    let owner = token_of(&mut params)?;
    let (range, stale) = range_of(params)?;
    let read = move |state: &dyn Readable| {
        let view = grant.view(state)?;
        let page = owner.map_or_else(|| view.range(&range), |owner| view.range_of_token(&range, owner))?;
        let ends: Vec<KeyEnd> = page.entries.iter().map(|(key, _)| view.end_of(key)).collect();
        Ok::<_, AccessError>((page, ends))
    };
    let (page, ends) = node.query(stale, read).await??;
    let entries = page.entries.iter().zip(ends).map(|((key, value), end)| key_info(&node, key, value, end));
    let next = page.next.map(|key| key.to_string());
    Ok(Json(KeyInfoPage { entries: entries.collect(), next, revision: page.revision }))
}

/// Parses the range to read, and whether the result may be stale.
pub(super) fn range_of(mut params: Params) -> Result<(Range, bool), ApiError> {
    let stale = params.flag("stale")?;
    let limit =
        params.number("limit")?.map_or(RANGE_LIMIT, |limit| usize::try_from(limit).unwrap_or(usize::MAX));
    if !(1..=RANGE_LIMIT_MAX).contains(&limit) {
        return Err(ApiError::invalid(format!(
            "limit is {limit}: give 1 to {RANGE_LIMIT_MAX}, and start the next page at `next`"
        )));
    }
    let range = Range {
        prefix: params.take("prefix").unwrap_or_default(),
        start: params.take("start"),
        end: params.take("end"),
        limit,
        bytes_max: RANGE_BYTES_MAX,
    };
    params.finish()?;
    Ok((range, stale))
}

fn deleted(previous: Option<u64>) -> Deleted {
    Deleted { deleted: previous.is_some(), previous }
}

fn written(applied: Applied) -> Result<Written, ApiError> {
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
