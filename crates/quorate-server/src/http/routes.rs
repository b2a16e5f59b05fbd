//! The routes: their handlers, and what each needs.

use std::time::Duration;

use axum::Router;
use axum::extract::{DefaultBodyLimit, MatchedPath, Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use quorate_node::show::escaped;
use quorate_node::{Alarm, Role};

use super::admit::{admit, count};
use super::app::App;
use super::authorize::may_see_details;
use super::error::ApiError;
use super::query::Params;
use super::{admin, authorize, backup, kv, metrics, page, watch};
use crate::access::TokenRole;
use crate::machine::VALUE_BYTES_MAX;

/// Maximum size of a JSON body: a batch, or a compare-and-set with two values of the largest size, in base64 or escaped.
const JSON_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Time that a readiness check waits for the leader. Probes often give up after a second.
const READY_WITHIN: Duration = Duration::from_millis(800);

/// What health checks say in place of a reason, to a client without a token.
const NO_DETAILS: &str = "send an access token for the details";

/// What a request needs from its client and from the server.
#[derive(Debug, Clone, Copy)]
pub(super) struct Terms {
    /// The role that a token must have. `None` if the request needs no token.
    pub(super) role: Option<TokenRole>,
    /// Whether it is served while clients wait for the first access token: it forms a cluster, or shows how it is.
    pub(super) is_served_locked: bool,
    /// Maximum size of the body, in bytes.
    pub(super) body_max: usize,
    /// Whether it changes nothing, so that it can still be rejected if there is no memory for its response.
    pub(super) is_read: bool,
    /// Memory to reserve for a stream, in bytes: the piece that it prepares.
    pub(super) piece_bytes: usize,
}

impl Terms {
    pub(super) fn of(request: &Request) -> Self {
        // An unknown path needs any token.
        let route = request.extensions().get::<MatchedPath>().map_or("unknown", MatchedPath::as_str);
        Self::of_route(request.method(), route)
    }

    /// A route that is not listed needs an admin, so that a new one is not open by mistake.
    pub(super) fn of_route(method: &Method, route: &str) -> Self {
        let is_read = [Method::GET, Method::HEAD].contains(method);
        let role = match route {
            "/" | "/page.css" | "/page.js" | "/openapi.json" | "/healthz" | "/readyz" => None,
            // Browsers send no token with the question whether they may send one.
            "/v1/live" if *method == Method::OPTIONS => None,
            "/v1/kv" | "/v1/kv/" | "/v1/kv/{*key}" if is_read => Some(TokenRole::Read),
            "/v1/range" | "/v1/read" | "/v1/watch" | "/v1/status" | "/v1/quorum" | "/v1/live"
            | "/metrics" | "unknown" => Some(TokenRole::Read),
            "/v1/kv" | "/v1/kv/" | "/v1/kv/{*key}" | "/v1/cas" | "/v1/batch" => Some(TokenRole::Write),
            _ => Some(TokenRole::Admin),
        };
        Self {
            role,
            is_served_locked: ["/v1/admin/init", "/v1/admin/join", "/v1/status", "/metrics"].contains(&route),
            body_max: if route.starts_with("/v1/kv") { VALUE_BYTES_MAX } else { JSON_BYTES_MAX },
            is_read: is_read || ["/v1/read", "/v1/range"].contains(&route),
            piece_bytes: if route == "/v1/backup" { backup::PIECE_BYTES } else { 0 },
        }
    }
}

pub(super) fn router(app: App) -> Router {
    let strict = Router::new()
        .route("/v1/cas", post(kv::cas))
        .route("/v1/batch", post(kv::batch))
        .route("/v1/read", post(kv::read_many))
        .nest("/v1/admin", admin::routes())
        .route("/v1/backup", get(backup::backup))
        .route("/v1/live", get(page::live).options(page::preflight))
        .layer(DefaultBodyLimit::max(JSON_BYTES_MAX))
        .route_layer(from_fn(refuse_parameters));
    let keys = get(kv::get).put(kv::put).delete(kv::delete).layer(DefaultBodyLimit::max(VALUE_BYTES_MAX));
    Router::new()
        .route("/v1/kv", keys.clone())
        .route("/v1/kv/", keys.clone())
        .route("/v1/kv/{*key}", keys)
        .route("/v1/range", get(kv::range).post(kv::range).layer(DefaultBodyLimit::max(JSON_BYTES_MAX)))
        .route("/v1/watch", get(watch::watch))
        .route("/v1/status", get(admin::status))
        .route("/v1/quorum", get(admin::quorum))
        .merge(strict)
        .layer(from_fn_with_state(app.clone(), admit))
        .merge(page::routes())
        .route("/metrics", get(metrics::render).layer(from_fn_with_state(app.clone(), count)))
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .fallback(no_route)
        .method_not_allowed_fallback(no_method)
        .layer(from_fn_with_state(app.clone(), authorize::authorize))
        .with_state(app)
}

/// Rejects a request to a route that knows no parameters and no conditions, if it has some. It would otherwise do something
/// else than its client believes.
async fn refuse_parameters(request: Request, next: Next) -> Response {
    let conditions = [header::IF_MATCH, header::IF_NONE_MATCH];
    if let Err(error) = Params::of(request.uri()).and_then(Params::finish) {
        return error.into_response();
    }
    match conditions.iter().find(|name| request.headers().contains_key(*name)) {
        Some(name) if request.method() == Method::POST => {
            let error = format!(
                "{name} has no effect here: write one key with PUT or DELETE, or give the condition to /v1/cas as \"expect\""
            );
            ApiError::invalid(error).into_response()
        }
        _ => next.run(request).await,
    }
}

/// Health check: the process is alive and its node runs.
async fn healthz(State(app): State<App>, headers: HeaderMap) -> Response {
    let Some(reason) = app.node.stop_reason() else { return "ok\n".into_response() };
    let text = match may_see_details(&app, &headers).await {
        true => format!("{}\n", escaped(&reason.to_string())),
        false => format!("stopped: {NO_DETAILS}\n"),
    };
    (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
}

/// Readiness check: the node has caught up with a leader, and its disks work. Lists the alarms; most do not make it fail.
async fn readyz(State(app): State<App>, headers: HeaderMap) -> Response {
    let role = app.node.role();
    if matches!(role, Role::Uninitialized | Role::Stopped) {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{role}\n")).into_response();
    }
    let (ready, alarms) = (app.node.ready(READY_WITHIN).await, app.node.status().alarms);
    let is_told = (ready.is_err() || !alarms.is_empty()) && may_see_details(&app, &headers).await;
    let (status, verdict) = match ready {
        Ok(()) => (StatusCode::OK, "ok".to_owned()),
        Err(error) if is_told => (StatusCode::SERVICE_UNAVAILABLE, escaped(&error.to_string()).into_owned()),
        Err(_) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {NO_DETAILS}")),
    };
    let line = |alarm: &Alarm| {
        format!("{}: {}\n", alarm.kind, escaped(if is_told { &alarm.text } else { NO_DETAILS }))
    };
    (status, format!("{verdict}\n{}", alarms.iter().map(line).collect::<String>())).into_response()
}

async fn no_route(request: Request) -> ApiError {
    let path = request.uri().path();
    ApiError::new(
        StatusCode::NOT_FOUND,
        "no_route",
        format!(
            "unknown path {path}: keys are under /v1/kv/, the rest is /v1/range, /v1/cas, /v1/batch, /v1/read, /v1/watch, \
             /v1/backup, /v1/status, /v1/quorum, /v1/live, /v1/admin/…, /metrics, /healthz, /readyz, and / for browsers"
        ),
    )
}

async fn no_method(method: Method, request: Request) -> ApiError {
    let path = request.uri().path();
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "no_method", format!("{method} is not supported on {path}"))
}
