//! JSON bodies of which no part may be lost.

use std::fmt::Display;
use std::ops::{Deref, DerefMut};

use axum::extract::{FromRequest, Request};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use quorate_codec::json::Source;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use super::error::ApiError;
use super::json::{JsonBody, whole_body};
use crate::value_body::{NAMED, ValueBody};

/// A request body or a response in JSON, which arrives unchanged or is refused. Use it in place of `axum::Json`.
///
/// With axum's type, a node that is not upgraded yet would drop the new field of a newer client, and report success.
///
/// A request gets 422, with the path, if `T` would ignore a field or round a number, if a key is repeated, or if an array stands for a
/// struct. Only the fraction of a float may have surplus digits. The check serializes the value again, so a field with `skip_serializing`
/// counts as ignored. `/v1/command` has the same check.
///
/// A response becomes an error with status 500 if JSON cannot hold it, such as infinity or `Some(None)`.
///
/// ```
/// use quorate_service::Json;
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Order {
///     price: u64,
/// }
///
/// /// Refuses `{"price": 100, "discount": 30}`.
/// async fn order(Json(order): Json<Order>) -> Json<u64> {
///     Json(order.price)
/// }
/// ```
#[derive(Debug, Clone, Copy)]
pub struct Json<T>(pub T);

impl<S: Send + Sync, T: Serialize + DeserializeOwned> FromRequest<S> for Json<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _state: &S) -> Result<Self, ApiError> {
        let body = value_body(request).await?;
        decode_request(&body, Source::Request, "request").map(Self)
    }
}

impl<T: Serialize + DeserializeOwned> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        match ValueBody::json(&self.0) {
            Ok(body) => body.into_response(),
            Err(error) => {
                ApiError::failed(format!("JSON cannot hold the response: {error}; change its type"))
                    .into_response()
            }
        }
    }
}

impl<T> Deref for Json<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for Json<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl IntoResponse for ValueBody {
    fn into_response(self) -> Response {
        let kind = header::HeaderValue::from_static(self.content_type());
        ([(header::CONTENT_TYPE, kind)], self.bytes).into_response()
    }
}

pub(crate) fn is_named(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind == NAMED)
}

/// Reads a body in the named encoding, or well-formed JSON.
pub(crate) async fn value_body(request: Request) -> Result<ValueBody, ApiError> {
    if is_named(request.headers()) {
        return Ok(ValueBody { bytes: whole_body(request, &()).await?, is_named: true });
    }
    let JsonBody::<Box<RawValue>>(text) = JsonBody::from_request(request, &()).await?;
    Ok(ValueBody { bytes: Box::<str>::from(text).into_string().into(), is_named: false })
}

/// Decodes a body whole. `noun` names it in the error.
pub(crate) fn decode_request<T: Serialize + DeserializeOwned>(
    body: &ValueBody,
    source: Source,
    noun: &str,
) -> Result<T, ApiError> {
    body.decode(source).map_err(|error| {
        // axum adds the path to an error of serde.
        if !body.is_named
            && let Err(rejection) = axum::Json::<T>::from_bytes(&body.bytes)
        {
            return unreadable(noun, std::error::Error::source(&rejection).unwrap_or(&rejection));
        }
        unreadable(noun, error)
    })
}

fn unreadable(noun: &str, cause: impl Display) -> ApiError {
    let error =
        format!("this node cannot read the {noun}: {cause}; correct it, or upgrade all members first");
    ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, "invalid", error)
}
