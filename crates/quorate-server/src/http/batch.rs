//! Batches of writes and of reads, in JSON or in their [binary form](crate::binary_batch).

use std::sync::Arc;

use axum::extract::{FromRequest, Request};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use quorate_node::sessions::RequestId;
use quorate_service::extension::http::{JsonBody, Reserved, check_request_id, parse_request_id, whole_body};
use serde::Serialize;

use super::app::{Keyed, KvCaller};
use super::authorize::KvGrant;
use super::error::{ApiError, response_full};
use super::kv::{KeyEnd, absent, checked, deleted, key_info, unchecked_command, written};
use crate::access::{AccessError, View};
use crate::api::{
    BatchReply, BatchRequest, BatchResult, Deleted, ErrorBody, RANGE_BYTES_MAX, ReadRequest, Written,
};
use crate::binary_batch::{self, BatchWrite, ByteSlice};
use crate::machine::{Command, Readable, Response as Applied, Value, check_key};

/// Memory that a write in a batch needs beside its key and value, in bytes: its command, and then its result.
const WRITE_OVERHEAD: usize = 512;

/// The writes of a request, each with its id, or why it is invalid.
pub(super) struct BatchWrites {
    writes: Vec<Result<(Option<RequestId>, Command), ApiError>>,
    has_ids: bool,
}

/// The body of the response to a write that was applied.
#[derive(Serialize)]
#[serde(untagged)]
enum WriteReply {
    Written(Written),
    Deleted(Deleted),
}

/// The body of a result in JSON.
#[derive(Serialize)]
#[serde(untagged)]
enum ResultBody<T> {
    Done(T),
    Failed(ErrorBody),
}

/// A batch has its request ids in the body. One in the header has no effect, and so must not displace an idempotency key.
pub(super) async fn without_request_id(mut request: Request) -> Request {
    request.headers_mut().remove(crate::api::REQUEST_HEADER);
    request
}

pub(super) async fn write_many(
    KvCaller(node): KvCaller,
    grant: KvGrant,
    Extension(memory): Extension<Arc<Reserved>>,
    key: Result<Keyed, ApiError>,
    headers: HeaderMap,
    BatchWrites { writes, has_ids }: BatchWrites,
) -> Result<Response, ApiError> {
    let key = if has_ids { None } else { key?.0 };
    if !memory.grow(writes.len().saturating_mul(WRITE_OVERHEAD)) {
        return Err(memory.refusal());
    }
    let (mut commands, mut checks) = (Vec::with_capacity(writes.len()), Vec::with_capacity(writes.len()));
    for mut write in writes {
        if let Ok((Some(id), _)) = write
            && let Err(error) = check_request_id(&node, id).await
        {
            write = Err(error);
        }
        let granted = write.and_then(|(id, command)| Ok((id, grant.command(checked(command)?)?)));
        checks.push(granted.map(|command| commands.push(command)));
    }
    let applied = match key {
        Some(key) => {
            node.propose_many_with_key(key, commands.into_iter().map(|(_, command)| command).collect())
                .await?
        }
        None => node.propose_many_for_clients(commands).await,
    };
    let mut applied = applied.into_iter();
    let results = checks.into_iter().map(|check| {
        check?;
        // There is a result for each command that passed its checks.
        match applied.next().ok_or_else(ApiError::no_result)?? {
            Applied::Deleted { previous } => Ok(WriteReply::Deleted(deleted(previous))),
            other => written(other).map(WriteReply::Written),
        }
    });
    Ok(if binary_batch::is_named(&headers, header::ACCEPT) { in_binary(results) } else { in_json(results) })
}

impl<S: Send + Sync> FromRequest<S> for BatchWrites {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        if binary_batch::is_named(request.headers(), header::CONTENT_TYPE) {
            let body = whole_body(request, state).await?;
            let writes = binary_batch::decode_all::<(_, BatchWrite<'_>)>(&body).map_err(ApiError::invalid)?;
            let writes = writes.into_iter().map(|(id, write)| Ok((Some(id), write.into_command(&body))));
            return Ok(Self { writes: writes.collect(), has_ids: true });
        }
        let JsonBody(BatchRequest { writes, requests }) = JsonBody::from_request(request, state).await?;
        let has_ids = !requests.is_empty();
        if has_ids && requests.len() != writes.len() {
            let error =
                format!("{} requests for {} writes: give an id for each", requests.len(), writes.len());
            return Err(ApiError::invalid(error));
        }
        let mut ids = requests.iter().map(|id| parse_request_id(id));
        let writes = writes.into_iter().map(|write| Ok((ids.next().transpose()?, unchecked_command(write)?)));
        Ok(Self { writes: writes.collect(), has_ids })
    }
}

/// Reads several keys from one state.
pub(super) async fn read_many(
    KvCaller(node): KvCaller,
    grant: KvGrant,
    headers: HeaderMap,
    JsonBody(ReadRequest { keys }): JsonBody<ReadRequest>,
) -> Result<Response, ApiError> {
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
    let found = |(key, value): (_, Result<Option<(Value, KeyEnd)>, ApiError>)| {
        Ok((key, value?.ok_or_else(|| absent(key))?))
    };
    let results = keys.iter().map(String::as_str).zip(values).map(found);
    Ok(if binary_batch::is_named(&headers, header::ACCEPT) {
        in_binary(results.map(|result| result.map(|(_, (value, _))| value)))
    } else {
        in_json(results.map(|result| result.map(|(key, (value, end))| key_info(&node, key, &value, end))))
    })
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

fn in_json(results: impl Iterator<Item = Result<impl Serialize, ApiError>>) -> Response {
    let results = results.map(|result| match result {
        Ok(body) => BatchResult { status: StatusCode::OK.as_u16(), body: ResultBody::Done(body) },
        Err(error) => BatchResult { status: error.status(), body: ResultBody::Failed(error.body()) },
    });
    Json(BatchReply { results: results.collect() }).into_response()
}

fn in_binary(results: impl Iterator<Item = Result<impl Serialize, ApiError>>) -> Response {
    let (mut response, mut body) = (Vec::new(), Vec::new());
    for result in results {
        let status = result.as_ref().map_or_else(ApiError::status, |_| StatusCode::OK.as_u16());
        match result {
            Ok(reply) => binary_batch::append(&mut body, &reply),
            Err(error) => body = serde_json::to_vec(&error.body()).unwrap_or_default(),
        }
        binary_batch::append(&mut response, &(status, ByteSlice(&body)));
        body.clear();
    }
    ([(header::CONTENT_TYPE, binary_batch::MEDIA_TYPE)], response).into_response()
}
