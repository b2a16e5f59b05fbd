//! Keeps an `EventSource` going while a node cannot serve it.
//!
//! It connects again when a stream ends, but never after a status other than 200. So it gets a temporary error as a stream with
//! one event.

use axum::body::to_bytes;
use axum::extract::Request;
use axum::http::{Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;

use super::headers::wants_only_events;
use crate::application::Profile;

/// Time after which the client connects again.
const RETRY_MS: u64 = 1000;

/// Maximum length of the id of an event: two numbers, as in `41-2`.
const ID_BYTES_MAX: usize = 41;

pub(super) fn is_event_source<B>(request: &Request<B>, profile: &Profile) -> bool {
    let path = request.uri().path();
    request.method() == Method::GET
        && (path == "/v1/live" || profile.event_paths.contains(&path))
        && wants_only_events(request.headers())
}

/// Turns a response with the status 503 into the event `error`.
pub(super) async fn as_event(request: Request, next: Next) -> Response {
    // An event without an id may reset that of the client, which would then miss changes.
    let is_id =
        |id: &&str| id.len() <= ID_BYTES_MAX && id.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-');
    let id = request.headers().get("last-event-id").and_then(|id| id.to_str().ok()).filter(is_id);
    let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
    let response = next.run(request).await;
    if response.status() != StatusCode::SERVICE_UNAVAILABLE {
        return response;
    }
    let (mut head, body) = response.into_parts();
    // The text of an error has a limit of its own.
    let error = to_bytes(body, usize::MAX).await.unwrap_or_default();
    head.status = StatusCode::OK;
    head.headers.remove(header::CONTENT_LENGTH);
    head.headers.insert(header::CONTENT_TYPE, header::HeaderValue::from_static("text/event-stream"));
    let event = format!("retry: {RETRY_MS}\n{id}event: error\ndata: {}\n\n", String::from_utf8_lossy(&error));
    Response::from_parts(head, event.into())
}
