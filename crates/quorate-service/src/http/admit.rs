//! Admits requests for which there is memory.

use std::mem::take;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use axum::body::{Body, HttpBody as _};
use axum::extract::{DefaultBodyLimit, Request};
use axum::http::{Method, header};
use axum::response::{IntoResponse as _, Response};
use http_body_util::Limited;

use super::app::App;
use super::authorize::Grant;
use super::body::{Counted, ReservedBody};
use super::error::ApiError;
use super::headers::{check_uncoded, check_whole};
use super::json::BodyLimit;
use super::memory::{ClientId, Reserved};
use super::routes::Terms;
use crate::api::CLUSTER_HEADER;

/// Memory that a request needs besides its body, in bytes. It covers a small response.
const REQUEST_OVERHEAD: usize = 4 * 1024;

/// Admits a request if there is memory for it, and limits its body. The body reserves more memory as it arrives.
pub(super) fn admit(app: &App, terms: &Terms, request: &mut Request) -> Result<Arc<Reserved>, ApiError> {
    check_whole(request)?;
    check_uncoded(request)?;
    check_length(request, terms.body_max)?;
    let memory = count(app, request);
    if !memory.grow(REQUEST_OVERHEAD.saturating_add(terms.piece_bytes)) {
        return Err(memory.refusal());
    }

    if !request.body().is_end_stream() {
        DefaultBodyLimit::max(terms.body_max).apply(request);
        let mut body = Counted::body(take(request.body_mut()), memory.clone());
        // A body in chunks announces no length, and `DefaultBodyLimit` binds only the extractors that buffer it.
        if body.size_hint().exact().is_none() {
            request.extensions_mut().insert(BodyLimit(terms.body_max));
            body = Body::new(Limited::new(body, terms.body_max));
        }
        *request.body_mut() = body;
    }
    if request.method() == Method::POST {
        request.extensions_mut().insert(memory.clone());
    }
    Ok(memory)
}

/// Begins to count the memory of a request, which has none yet.
pub(super) fn count(app: &App, request: &Request) -> Arc<Reserved> {
    app.memory.open(client_of(request))
}

/// Counts a response until it is sent, and adds the address of the leader. With `may_refuse`, the response is dropped if there is no
/// memory for it.
pub(super) fn finish(app: &App, mut response: Response, memory: Arc<Reserved>, may_refuse: bool) -> Response {
    // Handlers do not wait between a read and its response, so few responses exist that are not counted yet.
    if memory.has_failed() || (may_refuse && !memory.cover(ReservedBody::size(response.body()))) {
        response = memory.refusal().into_response();
    }

    let mut response = response.map(|body| ReservedBody::body(body, memory));
    if let Some((name, value)) = &app.header {
        response.headers_mut().insert(name, value.clone());
    }
    app.with_leader(response)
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
