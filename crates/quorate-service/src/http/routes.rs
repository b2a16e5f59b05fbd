//! The routes: their handlers, and what each needs.

use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodFilter, any, get, on};
use quorate_node::monitoring::{Alarm, Role};
use quorate_node::show::escaped;

use super::app::App;
use super::authorize::may_see_details;
use super::error::ApiError;
use super::gate::{Admission, Gate};
use super::query::Params;
use super::{admin, backup, groups, idempotency, metrics, page};
use crate::access::TokenRole;
use crate::application::Profile;

/// Maximum size of a request body. The largest command fits, in base64 or escaped.
pub const JSON_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Time that a readiness check waits for the leader, with the default timeouts. Probes often give up after a second.
const READY_WITHIN: Duration = Duration::from_millis(800);

/// The methods of health checks. HAProxy sends `OPTIONS` by default.
pub(super) const PROBE_METHODS: MethodFilter = MethodFilter::GET.or(MethodFilter::OPTIONS);

/// What health checks say in place of a reason, to a client without a token.
const NO_DETAILS: &str = "send an access token for the details";

/// What a request needs from its client and from the server.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Terms {
    /// The role that a token must have. `None` if the request needs no token.
    pub role: Option<TokenRole>,
    /// Whether it is served while clients wait for the first access token: it forms a cluster, or shows how it is.
    pub is_served_locked: bool,
    /// Whether the state machine does not check the token again, so that this node must know the newest tokens. This is the
    /// default. Turn it off only if `apply` checks the token: a follower that lags would admit the write of a revoked one.
    /// While it is on, reading the body fails once this node has applied a revocation, and a streaming response ends. A write in flight may still take effect.
    pub is_checked_once: bool,
    /// Maximum size of the body, in bytes. A body in chunks fails when its handler reads more.
    pub body_max: usize,
    /// Whether it changes nothing, so that it can still be rejected if there is no memory for its response.
    pub is_read: bool,
    /// Memory to reserve for a stream, in bytes: the piece that it prepares.
    pub piece_bytes: usize,
}

/// Returns the terms for a method and a route. The route is empty if no path has matched exactly.
pub type TermsTable = fn(&Method, &str) -> Terms;

impl Terms {
    /// The terms of an ordinary request with this method.
    pub fn new(method: &Method, role: Option<TokenRole>) -> Self {
        let is_read = [Method::GET, Method::HEAD].contains(method);
        Self {
            role,
            is_served_locked: false,
            is_checked_once: true,
            body_max: JSON_BYTES_MAX,
            is_read,
            piece_bytes: 0,
        }
    }

    /// Whether the handler checks the token at most once, at its beginning, as the extractor `Admin` does.
    pub(super) fn has_revocable_bodies(&self) -> bool {
        self.is_checked_once || self.role == Some(TokenRole::Admin)
    }

    /// A route that is not listed needs an admin, so that a new one is not open by mistake.
    fn of_operators(method: &Method, route: &str) -> Self {
        let role = match route {
            // Browsers send no token with the question whether they may send one.
            "/v1/live" if *method == Method::OPTIONS => None,
            "/v1/status" | "/v1/quorum" | "/v1/live" | "/metrics" => Some(TokenRole::Read),
            "/v1/groups" | "/v1/groups/{group}" | "/v1/placements/{first}" | "/v1/balancing" => {
                Some(TokenRole::Read)
            }
            _ => Some(TokenRole::Admin),
        };
        Self {
            is_served_locked: ["/v1/admin/init", "/v1/admin/join", "/v1/status", "/metrics"].contains(&route),
            is_checked_once: false,
            piece_bytes: if ["/v1/backup", "/v1/admin/forced-backup"].contains(&route) {
                backup::PIECE_BYTES
            } else {
                0
            },
            ..Self::new(method, role)
        }
    }
}

pub(super) fn router(app: App) -> Router {
    let without_parameters = Router::new()
        .nest("/v1/admin", admin::routes())
        .merge(groups::routes(&app))
        .route_layer(from_fn(idempotency::report_ignored))
        .route("/v1/backup", get(backup::backup))
        .route("/v1/admin/forced-backup", get(backup::forced_backup))
        .route("/v1/live", get(page::live).options(page::preflight));
    let admitted = Router::new()
        .route("/v1/status", get(admin::status))
        .route("/v1/quorum", get(admin::quorum))
        .merge(strict(without_parameters, &app));
    let waived =
        |table| Gate { app: app.clone(), table, admission: Admission::Waived, serves_clients: false };
    let metrics = Router::new()
        .route("/metrics", get(metrics::render))
        .method_not_allowed_fallback(no_method)
        .layer(waived(Terms::of_operators as TermsTable));
    // An unknown path needs any token.
    let unknown =
        waived(|method, _| Terms { is_checked_once: false, ..Terms::new(method, Some(TokenRole::Read)) });
    admitted
        .method_not_allowed_fallback(no_method)
        .layer(Gate { admission: Admission::Required, ..waived(Terms::of_operators) })
        .merge(metrics)
        .merge(files(app.profile))
        .route("/healthz", on(PROBE_METHODS, healthz))
        .route("/readyz", on(PROBE_METHODS, readyz))
        // The request of HAProxy's `option httpchk` without arguments.
        .route("/", axum::routing::options(readyz))
        .merge(app.hosted.routes(&app).with_state(()))
        .fallback(any(no_route).layer(unknown))
        .method_not_allowed_fallback(no_method)
        .with_state(app)
}

/// Puts the check of tokens and the admission in front of routes.
pub fn guard<S: Clone + Send + Sync + 'static>(routes: Router<S>, app: &App, table: TermsTable) -> Router<S> {
    let gate = Gate { app: app.clone(), table, admission: Admission::Required, serves_clients: true };
    routes.method_not_allowed_fallback(no_method).layer(gate)
}

/// Puts the admission in front of routes that need no token.
pub(crate) fn public(routes: Router, app: &App) -> Router {
    guard(routes, app, |method, _| Terms::new(method, None))
}

/// For routes that take JSON: rejects query parameters, and conditional headers in a POST.
pub fn strict<S: Clone + Send + Sync + 'static>(routes: Router<S>, app: &App) -> Router<S> {
    routes.route_layer(from_fn_with_state(app.profile, refuse_parameters))
}

/// The files of the page, and the description of the interface. They contain no data, so they need no token.
pub(super) fn files<S: Clone + Send + Sync + 'static>(profile: &Profile) -> Router<S> {
    let Some(description) = profile.description else { return page::routes() };
    let headers = [
        (header::CONTENT_TYPE, "application/json"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    page::routes().route("/openapi.json", get((headers, description)))
}

/// Rejects a request to a route that knows no parameters and no conditions, if it has some. It would otherwise do something
/// else than its client believes.
async fn refuse_parameters(
    State(profile): State<&'static Profile>,
    request: Request,
    next: Next,
) -> Response {
    let conditions = [header::IF_MATCH, header::IF_NONE_MATCH];
    if let Err(error) = Params::of(request.uri()).and_then(Params::finish) {
        return error.into_response();
    }
    match conditions.iter().find(|name| request.headers().contains_key(*name)) {
        Some(name) if request.method() == Method::POST => {
            ApiError::invalid(format!("{name} has no effect here: {}", profile.condition_advice))
                .into_response()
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

/// Readiness check: the node has caught up with a leader that can commit, so have the replicas of its groups, and its disks work. Lists the alarms;
/// most do not make it fail.
async fn readyz(State(app): State<App>, headers: HeaderMap) -> Response {
    if app.stop.has_begun() {
        return (StatusCode::SERVICE_UNAVAILABLE, "stopping\n").into_response();
    }
    let role = app.node.role();
    if matches!(role, Role::Uninitialized | Role::Stopped) {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{role}\n")).into_response();
    }
    let (ready, alarms) =
        (app.node.ready(app.node.scaled_timeout(READY_WITHIN)).await, app.node.status().alarms);
    let shows_details = (ready.is_err() || !alarms.is_empty()) && may_see_details(&app, &headers).await;
    let (status, verdict) = match ready {
        Ok(()) => (StatusCode::OK, "ok".to_owned()),
        Err(error) if shows_details => {
            (StatusCode::SERVICE_UNAVAILABLE, escaped(&error.to_string()).into_owned())
        }
        Err(_) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {NO_DETAILS}")),
    };
    let line = |alarm: &Alarm| {
        format!("{}: {}\n", alarm.kind, escaped(if shows_details { &alarm.text } else { NO_DETAILS }))
    };
    (status, format!("{verdict}\n{}", alarms.iter().map(line).collect::<String>())).into_response()
}

async fn no_route(State(app): State<App>, request: Request) -> ApiError {
    let (path, paths) = (request.uri().path(), app.profile.paths);
    ApiError::new(
        StatusCode::NOT_FOUND,
        "no_route",
        format!(
            "unknown path {path}: {paths}, /v1/backup, /v1/status, /v1/quorum, /v1/live, /v1/admin/…, \
             /metrics, /healthz, /readyz, and / for browsers"
        ),
    )
}

async fn no_method(method: Method, request: Request) -> ApiError {
    let path = request.uri().path();
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "no_method", format!("{method} is not supported on {path}"))
}
