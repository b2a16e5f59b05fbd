//! The header `Idempotency-Key` (draft-ietf-httpapi-idempotency-key-header).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::extract::{FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue};
use axum::response::Response;
use quorate_node::IdempotencyKey;

use super::app::{App, time_limit};
use super::authorize::Grant;
use super::error::ApiError;
use crate::api::{IDEMPOTENCY_HEADER, REQUEST_HEADER};

/// Each write looks it up, and a string would be parsed each time.
static HEADER: HeaderName = HeaderName::from_static(IDEMPOTENCY_HEADER);

/// Extracts the `Idempotency-Key` of a write, scoped to its access token, for
/// [`Node::propose_with_key`](quorate_node::Node::propose_with_key).
///
/// `None` if the write also has a request id, or while a member runs a version without keys. In the second case, the response gets the
/// header `quorate-idempotency: ignored`.
#[derive(Debug)]
pub struct Keyed(pub Option<IdempotencyKey>);

impl<S: Sync> FromRequestParts<S> for Keyed {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let Some(value) = parts.headers.get(&HEADER) else { return Ok(Self(None)) };
        if parts.headers.contains_key(REQUEST_HEADER) {
            return Ok(Self(None));
        }
        if let Some(context) = parts.extensions.get::<Arc<KeyContext>>() {
            let node = &context.app.node;
            let node =
                time_limit(&parts.headers)?.map_or_else(|| node.clone(), |limit| node.with_timeout(limit));
            if !node.accepts_idempotency_keys().await? {
                context.is_ignored.store(true, Ordering::Relaxed);
                return Ok(Self(None));
            }
        }
        if parts.headers.get_all(&HEADER).iter().count() > 1 {
            return Err(ApiError::invalid(format!("the write has several keys: give one {HEADER}")));
        }
        let text = value.to_str().ok().and_then(unquoted).ok_or_else(|| {
            ApiError::invalid(format!(
                "{HEADER} is malformed: give printable ASCII such as a UUID, bare or in double quotes"
            ))
        })?;
        let client = parts.extensions.get().and_then(Grant::id).map(|token| token.0);
        Ok(Self(Some(IdempotencyKey::new(client, &text).map_err(ApiError::invalid)?)))
    }
}

/// Connects [`Keyed`] with the node and the response, whatever the state of its router is.
pub(super) struct KeyContext {
    app: App,
    is_ignored: AtomicBool,
}

impl KeyContext {
    /// `None` if the request has no key.
    pub(super) fn attach(request: &mut Request, app: &App) -> Option<Arc<Self>> {
        request.headers().get(&HEADER)?;
        let context = Arc::new(Self { app: app.clone(), is_ignored: AtomicBool::new(false) });
        request.extensions_mut().insert(context.clone());
        Some(context)
    }

    pub(super) fn report(&self, response: &mut Response) {
        if self.is_ignored.load(Ordering::Relaxed) {
            response.headers_mut().insert("quorate-idempotency", HeaderValue::from_static("ignored"));
        }
    }
}

/// The content of a string in quotes (RFC 8941, section 3.3.3), or a bare one as it is.
fn unquoted(value: &str) -> Option<String> {
    let Some(quoted) = value.strip_prefix('"') else { return Some(value.to_owned()) };
    let (mut rest, mut text) = (quoted.chars(), String::new());
    loop {
        match rest.next()? {
            '"' => return rest.next().is_none().then_some(text),
            '\\' => text.push(rest.next().filter(|escaped| matches!(escaped, '"' | '\\'))?),
            other => text.push(other),
        }
    }
}
