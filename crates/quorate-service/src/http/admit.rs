//! Admits requests for which there is memory.

use std::net::{IpAddr, Ipv4Addr};

use axum::body::{Body, HttpBody as _};
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{HeaderValue, Method, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use http_body_util::Limited;
use tracing::Instrument as _;

use super::app::App;
use super::authorize::Grant;
use super::body::{Counted, ReservedBody};
use super::error::ApiError;
use super::headers::check_whole;
use super::json::BodyLimit;
use super::memory::ClientId;
use super::routes::MiddlewareState;
use crate::api::CLUSTER_HEADER;

/// Memory that a request needs besides its body, in bytes. It covers a small response.
const REQUEST_OVERHEAD: usize = 4 * 1024;

/// Admits a request if there is memory for it and for its response. Adds the address of the leader to the response.
pub(super) async fn admit(State(gate): State<MiddlewareState>, mut request: Request, next: Next) -> Response {
    let (app, terms) = (&gate.app, gate.terms(&request));
    if let Err(error) = check_cluster(&request, app)
        .and_then(|()| check_whole(&request))
        .and_then(|()| check_length(&request, terms.body_max))
    {
        return error.into_response();
    }
    let memory = app.memory.open(client_of(&request));
    if !memory.grow(REQUEST_OVERHEAD.saturating_add(terms.piece_bytes)) {
        return memory.refusal().into_response();
    }
    if !request.body().is_end_stream() {
        DefaultBodyLimit::max(terms.body_max).apply(&mut request);
        request = request.map(|body| Counted::body(body, memory.clone()));
        // A body in chunks announces no length, and `DefaultBodyLimit` binds only the extractors that buffer it.
        if !terms.may_raise_limit && request.body().size_hint().exact().is_none() {
            request.extensions_mut().insert(BodyLimit(terms.body_max));
            request = request.map(|body| Body::new(Limited::new(body, terms.body_max)));
        }
    }
    if request.method() == Method::POST {
        request.extensions_mut().insert(memory.clone());
    }
    let span = tracing::debug_span!(
        "request",
        http.request.method = %request.method(),
        http.route = area(request.uri().path()),
        http.response.status_code = tracing::field::Empty
    );
    let mut response = next.run(request).instrument(span.clone()).await;
    // Handlers do not wait between a read and its response, so few responses exist that are not counted yet.
    if memory.has_failed() || (terms.is_read && !memory.cover(ReservedBody::size(response.body()))) {
        response = memory.refusal().into_response();
    }
    span.record("http.response.status_code", response.status().as_u16());
    let mut response = response.map(|body| ReservedBody::body(body, memory));
    if let Some((name, value)) = app.profile.header {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    app.with_leader(response)
}

/// Counts the response to a request that is served even without memory, because it shows what is wrong.
pub(super) async fn count(State(app): State<App>, request: Request, next: Next) -> Response {
    let memory = app.memory.open(client_of(&request));
    next.run(request).await.map(|body| ReservedBody::body(body, memory))
}

/// The first two parts of a path, such as `/v1/admin`. The rest may be data of the application.
fn area(path: &str) -> &str {
    let end = path.match_indices('/').nth(2).map(|(end, _)| end);
    end.and_then(|end| path.get(..end)).unwrap_or(path)
}

/// Whose share of the memory a request uses.
fn client_of(request: &Request) -> ClientId {
    let token = request.extensions().get::<Grant>().and_then(Grant::id);
    let address = request.extensions().get::<IpAddr>().copied();
    token.map_or_else(
        || ClientId::of_address(address.unwrap_or(Ipv4Addr::UNSPECIFIED.into())),
        ClientId::Token,
    )
}

/// Rejects a request that was sent here by a member of another cluster, which had this address before.
pub(super) fn check_cluster(request: &Request, app: &App) -> Result<(), ApiError> {
    let Some(wanted) = request.headers().get(CLUSTER_HEADER) else { return Ok(()) };
    match app.node.cluster_id() {
        Some(id) if id.to_string().as_bytes() != wanted.as_bytes() => Err(ApiError::other_cluster()),
        _ => Ok(()),
    }
}

/// Rejects a request whose body is too large, as it announces.
fn check_length(request: &Request, max: usize) -> Result<(), ApiError> {
    let length = request.headers().get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok());
    match length {
        Some(length) if length.parse::<usize>().is_ok_and(|length| length <= max) => Ok(()),
        Some(length) => Err(ApiError::too_large(length, max)),
        None => Ok(()),
    }
}
