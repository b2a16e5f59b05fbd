//! The extractor for request bodies of which no part may be lost.

use std::fmt::Display;

use axum::Json;
use axum::extract::{FromRequest, Request};
use axum::http::{HeaderMap, StatusCode, header};
use bytes::Bytes;
use quorate_codec::json::Source;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use super::error::ApiError;
use super::json::{JsonBody, whole_body};
use crate::command_body::{self, NAMED};

/// Extracts a request body, as `axum::Json` does, but responds with 422 if `T` would lose a part of it. `/v1/command` uses it too.
///
/// With `Json`, a node that is not upgraded yet would drop the new field of a newer client, and report success.
///
/// The check serializes the value again, so a field with `skip_serializing` counts as lost. A number in JSON may be rounded to a float.
///
/// ```
/// use quorate_service::Lossless;
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Order {
///     price: u64,
/// }
///
/// /// Refuses `{"price": 100, "discount": 30}`.
/// async fn order(Lossless(order): Lossless<Order>) -> String {
///     format!("you pay {}", order.price)
/// }
/// ```
#[derive(Debug, Clone, Copy)]
pub struct Lossless<T>(pub T);

impl<S: Send + Sync, T: Serialize + DeserializeOwned> FromRequest<S> for Lossless<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _state: &S) -> Result<Self, ApiError> {
        let is_named = is_named(request.headers());
        let body = value_body(request).await?;
        let decoded = command_body::decode(&body, is_named, Source::Request);
        decoded.map(Self).map_err(|error| {
            // axum adds the path to an error of serde.
            if !is_named && let Err(rejection) = Json::<T>::from_bytes(&body) {
                return rejection.into();
            }
            unreadable("request", error)
        })
    }
}

pub(crate) fn is_named(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind == NAMED)
}

/// Reads a body in the named encoding, or well-formed JSON.
pub(crate) async fn value_body(request: Request) -> Result<Bytes, ApiError> {
    if is_named(request.headers()) {
        return whole_body(request, &()).await;
    }
    let JsonBody::<Box<RawValue>>(text) = JsonBody::from_request(request, &()).await?;
    Ok(Box::<str>::from(text).into_string().into())
}

pub(crate) fn unreadable(noun: &str, cause: impl Display) -> ApiError {
    let error =
        format!("this node cannot read the {noun}: {cause}; correct it, or upgrade all members first");
    ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, "invalid", error)
}
