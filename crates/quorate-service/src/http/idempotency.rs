//! The header `Idempotency-Key` (draft-ietf-httpapi-idempotency-key-header).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::extract::{FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue};
use axum::middleware::Next;
use axum::response::Response;
use quorate_node::IdempotencyKey;

use super::authorize::Grant;
use super::error::ApiError;
use crate::api::{IDEMPOTENCY_HEADER, REQUEST_HEADER};

/// Each write looks it up, and a string would be parsed each time.
static HEADER: HeaderName = HeaderName::from_static(IDEMPOTENCY_HEADER);

/// Extracts the `Idempotency-Key` of a write, scoped to its access token, for
/// [`Node::propose_with_key`](quorate_node::Node::propose_with_key).
///
/// `None` if the write also has a request id.
#[derive(Debug)]
pub struct Keyed(pub Option<IdempotencyKey>);

impl<S: Sync> FromRequestParts<S> for Keyed {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let Some(value) = parts.headers.get(&HEADER) else { return Ok(Self(None)) };
        if let Some(IsKeyTaken(is_taken)) = parts.extensions.get() {
            is_taken.store(true, Ordering::Relaxed);
        }
        if parts.headers.contains_key(REQUEST_HEADER) {
            return Ok(Self(None));
        }
        if parts.headers.get_all(&HEADER).iter().count() > 1 {
            return Err(ApiError::invalid(format!("the write has several keys: give one {HEADER}")));
        }
        let text = value.to_str().ok().and_then(unquoted).ok_or_else(|| {
            ApiError::invalid(format!(
                "{HEADER} is malformed: give one key of printable ASCII such as a UUID, in double quotes if it has a comma"
            ))
        })?;
        let client = parts.extensions.get().and_then(Grant::id).map(|token| token.0);
        Ok(Self(Some(IdempotencyKey::new(client, &text).map_err(ApiError::invalid)?)))
    }
}

/// Set once a handler has extracted the key of its request.
#[derive(Clone, Default)]
struct IsKeyTaken(Arc<AtomicBool>);

/// Tells a client that has sent a key if its route has not extracted it.
pub(crate) async fn report_ignored(mut request: Request, next: Next) -> Response {
    if !request.headers().contains_key(&HEADER) {
        return next.run(request).await;
    }
    let is_taken = IsKeyTaken::default();
    request.extensions_mut().insert(is_taken.clone());

    let mut response = next.run(request).await;
    if !is_taken.0.load(Ordering::Relaxed) {
        response.headers_mut().insert("quorate-idempotency", HeaderValue::from_static("ignored"));
    }
    response
}

/// The content of a string in quotes (RFC 8941, section 3.3.3) without its parameters, or a bare one as it is.
///
/// A proxy may join several headers with commas. If `k, k` were a new key, a write with the key `k` would be applied again.
fn unquoted(value: &str) -> Option<String> {
    let Some(quoted) = value.strip_prefix('"') else {
        let parts = Vec::from_iter(value.split(',').map(str::trim));
        let repeats = |len| parts.chunks(len).all(|key| key.len() == len && parts.starts_with(key));
        // The key itself may have commas, but no more than its 255 bytes.
        let is_repeated = (1..parts.len()).take(256).any(repeats);
        return (!is_repeated).then(|| value.to_owned());
    };
    let (mut rest, mut text) = (quoted.chars(), String::new());
    loop {
        match rest.next()? {
            '"' => {
                return (matches!(rest.next(), None | Some(';')) && !rest.as_str().contains(','))
                    .then_some(text);
            }
            '\\' => text.push(rest.next().filter(|escaped| matches!(escaped, '"' | '\\'))?),
            other => text.push(other),
        }
    }
}
