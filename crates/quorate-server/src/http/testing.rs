//! Parsers of the server and its client, for fuzzers.

use axum::Json;
use axum::http::Uri;
use bytes::Bytes;
use quorate_node::sessions::RequestId;
use quorate_service::extension::http::without_mark;
use serde::de::DeserializeOwned;

use super::error::ApiError;
use super::kv::{cas_command, wanted};
use super::query::Params;
use super::range::range_of;
use super::transaction::transaction_command;
use super::watch::watched;
use crate::api::{CasRequest, ErrorBody};
use crate::binary_batch::{self, BatchWrite};
use crate::client::gather;
use crate::machine::{Command, Range};

/// Parses the key to read, and whether the value may be stale. `None` if `uri` is not a valid URI.
pub fn key(uri: &str) -> Option<Result<(String, bool), ErrorBody>> {
    parsed(uri, wanted)
}

/// Parses the range to read, and whether the result may be stale.
pub fn range(uri: &str) -> Option<Result<(Range, bool), ErrorBody>> {
    parsed(uri, |uri| range_of(Params::of(uri)?))
}

/// Parses the prefix to watch, and the revision to start after.
pub fn watch(uri: &str) -> Option<Result<(String, Option<u64>), ErrorBody>> {
    parsed(uri, |uri| watched(uri).map(|(prefix, after)| (prefix, after.map(|after| after.revision))))
}

/// Parses a transaction.
///
/// # Errors
/// The error response that the client would get.
pub fn transaction(bytes: &[u8]) -> Result<Command, ErrorBody> {
    transaction_command(body(bytes)?).map_err(ApiError::body)
}

/// Parses a compare-and-set.
///
/// # Errors
/// The error response that the client would get.
pub fn cas(bytes: &[u8]) -> Result<Command, ErrorBody> {
    cas_command(body::<CasRequest>(bytes)?).map_err(ApiError::body)
}

/// Parses a binary batch of writes.
///
/// # Errors
/// The message that the client would get.
pub fn batch_writes(body: &Bytes) -> Result<Vec<(RequestId, Command)>, String> {
    let writes = binary_batch::decode_all::<(_, BatchWrite<'_>)>(body)?;
    Ok(writes.into_iter().map(|(id, write)| (id, write.into_command(body))).collect())
}

/// Splits the binary response to a batch of `count` operations into their statuses and bodies. `None` if the client rejects it.
pub fn batch_results(body: &Bytes, count: usize) -> Option<Vec<(u16, Bytes)>> {
    let results = gather::split(body, count)?;
    Some(results.into_iter().map(|(status, body)| (status.as_u16(), body)).collect())
}

/// Parses any JSON body.
///
/// # Errors
/// The error response that the client would get.
pub fn body<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ErrorBody> {
    let read = Json::from_bytes(&without_mark(bytes.to_vec().into())).map_err(ApiError::from);
    read.map(|Json(value)| value).map_err(ApiError::body)
}

fn parsed<T>(uri: &str, read: impl FnOnce(&Uri) -> Result<T, ApiError>) -> Option<Result<T, ErrorBody>> {
    let uri: Uri = uri.parse().ok()?;
    Some(read(&uri).map_err(ApiError::body))
}
