//! JSON in the bodies of requests.

use axum::Json;
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, FromRequest, Request};
use axum::http::StatusCode;
use bytes::Bytes;
use hyper::header::CONTENT_TYPE;
use serde::de::DeserializeOwned;

use super::error::ApiError;

/// The byte-order mark in UTF-8. Editors and shells on Windows put it in front of a text.
const MARK: &[u8] = "\u{feff}".as_bytes();

/// The limit that the guard has put on a body in chunks, in bytes. The rejections of axum do not name it.
#[derive(Clone, Copy)]
pub(super) struct BodyLimit(pub(super) usize);

/// A request body in JSON. A byte-order mark in front of it is ignored, as RFC 8259 (section 8.1) allows.
pub struct JsonBody<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for JsonBody<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let kind = request.headers().get(CONTENT_TYPE).cloned();
        let text = without_mark(whole_body(request, state).await?);
        if kind.as_ref().is_some_and(|kind| kind == "application/json")
            && let Ok(value) = serde_json::from_slice(&text)
        {
            return Ok(Self(value));
        }
        // axum knows the other names of JSON, and where an error is. That takes longer.
        let mut request = Request::new(Body::from(text));
        DefaultBodyLimit::disable().apply(&mut request);
        kind.and_then(|kind| request.headers_mut().insert(CONTENT_TYPE, kind));
        let Json(value) = Json::from_request(request, state).await?;
        Ok(Self(value))
    }
}

/// Reads a body, within the limit of its route.
pub async fn whole_body<S: Send + Sync>(request: Request, state: &S) -> Result<Bytes, ApiError> {
    let limit = request.extensions().get::<BodyLimit>().copied();
    Bytes::from_request(request, state).await.map_err(|rejection| match (rejection.status(), limit) {
        (StatusCode::PAYLOAD_TOO_LARGE, Some(BodyLimit(max))) => ApiError::too_large("too many", max),
        _ => rejection.into(),
    })
}

/// Removes a UTF-8 byte-order mark from the start of a text.
pub fn without_mark(text: Bytes) -> Bytes {
    if text.starts_with(MARK) { text.slice(MARK.len()..) } else { text }
}
