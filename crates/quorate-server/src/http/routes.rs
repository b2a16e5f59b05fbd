//! The routes for keys: their handlers, and what each needs.

use axum::Router;
use axum::http::Method;
use axum::routing::{get, post};
use quorate_service::extension::Profile;
use quorate_service::extension::http::{JSON_BYTES_MAX, Terms, guard, strict};

use super::app::KvApp;
use super::{batch, kv, leases, range, transaction, watch};
use crate::access::TokenRole;
use crate::api::{BATCH_FORMAT, BATCH_HEADER};
use crate::config::COMMAND_BYTES_MAX;
use crate::machine::{KEY_BYTES_MAX, VALUE_BYTES_MAX};

/// What a [`Server`](quorate_service::Server) must know about the routes for keys. It serves them once it
/// [hosts](quorate_service::Server::host) a [`KeyValueNode`](crate::node::KeyValueNode).
pub static PROFILE: Profile = {
    let mut profile = Profile::PLAIN;
    profile.size_heading = Some("keys");
    profile.paths = "keys are under /v1/kv/, the rest is /v1/range, /v1/range-stream, /v1/cas, /v1/batch, /v1/read, /v1/transaction, \
            /v1/delete-prefix, /v1/leases, /v1/lease-usage, /v1/watch";
    profile.event_paths = &["/v1/watch"];
    profile.url_advice = ", and 16384 bytes for a key: use a shorter key, or send the parameters of a range as the body of POST /v1/range";
    profile.condition_advice =
        "write one key with PUT or DELETE, or give the condition to /v1/cas as \"expect\"";
    profile.header = Some((BATCH_HEADER, BATCH_FORMAT));
    profile.description = Some(include_str!("openapi.json"));
    profile
};

const _: () = assert!(KEY_BYTES_MAX == 16_384, "the advice for long URLs names this limit");
const _: () =
    assert!(COMMAND_BYTES_MAX >= 2 * VALUE_BYTES_MAX + KEY_BYTES_MAX + 1024, "any compare-and-set fits");

/// A route that is not listed needs an admin, so that a new one is not open by mistake.
pub(super) fn terms(method: &Method, route: &str) -> Terms {
    let is_read = [Method::GET, Method::HEAD].contains(method);
    let role = match route {
        "/v1/kv" | "/v1/kv/" | "/v1/kv/{*key}" | "/v1/leases" | "/v1/leases/{id}" if is_read => {
            TokenRole::Read
        }
        "/v1/range" | "/v1/range-stream" | "/v1/read" | "/v1/watch" => TokenRole::Read,
        "/v1/kv" | "/v1/kv/" | "/v1/kv/{*key}" | "/v1/cas" | "/v1/batch" => TokenRole::Write,
        "/v1/transaction" | "/v1/delete-prefix" => TokenRole::Write,
        "/v1/leases" | "/v1/leases/{id}" | "/v1/leases/{id}/renew" => TokenRole::Write,
        _ => TokenRole::Admin,
    };
    let mut terms = Terms::new(method, Some(role));
    // Each command names its token, and the state machine checks it.
    terms.is_checked_once = false;
    terms.body_max = if route.starts_with("/v1/kv") { VALUE_BYTES_MAX } else { JSON_BYTES_MAX };
    terms.is_read = is_read || ["/v1/read", "/v1/range", "/v1/range-stream"].contains(&route);
    terms
}

pub(super) fn router(app: KvApp) -> Router {
    let batch = post(batch::write_many).route_layer(axum::middleware::map_request(batch::without_request_id));
    let without_parameters = Router::new()
        .route("/v1/cas", post(kv::cas))
        .route("/v1/batch", batch)
        .route("/v1/read", post(batch::read_many))
        .route("/v1/transaction", post(transaction::transaction))
        .route("/v1/delete-prefix", post(transaction::delete_prefix))
        .route("/v1/leases", post(leases::grant))
        .route("/v1/lease-usage", get(leases::usage))
        .route("/v1/leases/{id}", get(leases::inspect).delete(leases::revoke))
        .route("/v1/leases/{id}/renew", post(leases::renew));
    let keys = get(kv::get).put(kv::put).delete(kv::delete);
    let routes = Router::new()
        .route("/v1/kv", keys.clone())
        .route("/v1/kv/", keys.clone())
        .route("/v1/kv/{*key}", keys)
        .route("/v1/range", get(range::page).post(range::page))
        .route("/v1/range-stream", get(range::whole).post(range::whole))
        .route("/v1/leases", get(leases::list))
        .route("/v1/watch", get(watch::watch))
        .merge(strict(without_parameters, &app.service));
    guard(routes, &app.service, terms).with_state(app)
}
