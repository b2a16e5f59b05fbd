//! The one layer in front of a route: it checks the token, admits the request, and completes the response.
//!
//! `axum::middleware::from_fn` would be shorter. But for each request, each of its layers boxes two futures and clones all layers behind it.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use axum::routing::Route;
use futures_util::future::BoxFuture;
use tower_layer::Layer;
use tower_service::Service;
use tracing::{Instrument as _, Span};

use super::admit::{admit, check_cluster, count, finish};
use super::app::App;
use super::authorize::{Grant, authorize};
use super::nested::route_of;
use super::revocable::RevocableBody;
use super::routes::TermsTable;

/// The layer.
#[derive(Clone)]
pub(super) struct Gate {
    pub(super) app: App,
    pub(super) table: TermsTable,
    pub(super) admission: Admission,
    /// False for the routes of operators. Their monitoring goes on asking a node that is not ready, and must not delay its stop.
    pub(super) serves_clients: bool,
}

/// Whether a request needs free memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    Required,
    /// It is served even without memory, because it shows what is wrong. Its handler reads no body, and its response is counted.
    Waived,
}

/// A route behind a gate. axum clones it for each request.
#[derive(Clone)]
pub(super) struct GatedRoute(Arc<(Gate, Route)>);

impl Layer<Route> for Gate {
    type Service = GatedRoute;

    fn layer(&self, route: Route) -> GatedRoute {
        GatedRoute(Arc::new((self.clone(), route)))
    }
}

impl Service<Request> for GatedRoute {
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    /// A route of axum is always ready.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    // One block, because each nested future would hold its own copy of the request.
    fn call(&mut self, mut request: Request) -> Self::Future {
        let shared = self.0.clone();
        Box::pin(async move {
            let (Gate { app, table, admission, serves_clients }, route) = &*shared;
            let terms = table(request.method(), route_of(&request));

            // First, or a client of another cluster would take its token for revoked, or follow a log-only node to this cluster's leader.
            if let Err(error) = check_cluster(&request, app) {
                return Ok(error.into_response());
            }
            if let Some(refusal) = authorize(app, &terms, &mut request).await {
                return Ok(refusal);
            }

            let _delays_stop = serves_clients.then(|| app.stop.client_request());
            let admitted = match admission {
                Admission::Required => admit(app, &terms, &mut request),
                Admission::Waived => Ok(count(app, &request)),
            };
            let memory = match admitted {
                Ok(memory) => memory,
                Err(error) => return Ok(error.into_response()),
            };

            let grant = if terms.has_revocable_bodies() {
                request.extensions().get::<Grant>().cloned()
            } else {
                None
            };
            let span = span_of(&request);
            let handled = route.clone().call(request).instrument(span.clone());
            let mut response = handled.await?;
            if let Some(grant) = grant {
                response = RevocableBody::response(response, app, grant);
            }

            let may_refuse = terms.is_read && *admission == Admission::Required;
            let response = finish(app, response, memory, may_refuse);
            span.record("http.response.status_code", response.status().as_u16());
            Ok(response)
        })
    }
}

fn span_of(request: &Request) -> Span {
    tracing::debug_span!(
        "request",
        http.request.method = %request.method(),
        http.route = area(request.uri().path()),
        http.response.status_code = tracing::field::Empty
    )
}

/// The first two parts of a path, such as `/v1/admin`. The rest may be data of the application.
fn area(path: &str) -> &str {
    let end = path.match_indices('/').nth(2).map(|(end, _)| end);
    end.and_then(|end| path.get(..end)).unwrap_or(path)
}
