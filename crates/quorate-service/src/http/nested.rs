//! Takes the place of `listener` if the application has its own HTTP server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use axum::Router;
use axum::extract::{ConnectInfo, MatchedPath, NestedPath, Request};
use axum::http::header;
use axum::response::Redirect;
use axum::routing::{any, get};
use tokio::sync::watch::Sender;
use tower_service::Service as _;

use super::body::TimedBody;
use super::listener::{ConnectionLimits, complete_head};
use super::memory::Memory;
use super::{Routes, Server};
use crate::application::Profile;

/// Where the application has nested the service. A nested router within the service changes the request's own `NestedPath`.
#[derive(Clone)]
struct ServicePath(NestedPath);

impl Server {
    /// A server that gets its requests through [`router`](Self::router), from a socket at `address`.
    pub(crate) fn nested(profile: &'static Profile, address: SocketAddr, closing: Sender<bool>) -> Self {
        let (routes, is_local) = (Arc::new(Routes::new(profile)), address.ip().is_loopback());
        let backups = Arc::default();
        let is_locked = Arc::new(AtomicBool::new(!is_local));
        Self { routes, closing, serving: None, memory: Memory::allowed(), backups, is_locked, is_local }
    }

    pub(crate) fn router(&self, prefix: &str) -> Router {
        let (routes, timeouts) = (self.routes.clone(), ConnectionLimits::default().timeouts);
        let answer = move |path: NestedPath, mut request: Request| async move {
            request.extensions_mut().insert(ServicePath(path));
            if let Some(&ConnectInfo(client)) = request.extensions().get::<ConnectInfo<SocketAddr>>() {
                request.extensions_mut().insert(client.ip());
            }
            // `OriginGuard` needs this header, which HTTP/2 does not send.
            if let Some(host) = request.uri().authority().and_then(|host| host.as_str().parse().ok()) {
                request.headers_mut().entry(header::HOST).or_insert(host);
            }
            let request = request.map(|body| TimedBody::body(body, timeouts, &Arc::default()));
            let mut router = routes.of(&request, true);
            let Ok(mut response) = router.call(request).await;
            complete_head(&mut response, routes.stop.has_begun());
            response
        };
        // The page has relative links, so its path must end in a slash.
        let page = format!("{prefix}/");
        Router::new().route(prefix, get(Redirect::temporary(&page))).nest_service(&page, any(answer))
    }
}

/// The route of a request without the prefix of the service; empty if no path has matched exactly.
///
/// axum removes the prefix from the URI, but not from `MatchedPath`. With the prefix, no route would be found in the tables of roles, and
/// `{group}` would be compared with the wrong segment of the URI.
pub(super) fn route_of(request: &Request) -> &str {
    let extensions = request.extensions();
    let prefix = extensions.get().map_or("", |ServicePath(path)| path.as_str().trim_end_matches('/'));
    extensions.get::<MatchedPath>().and_then(|route| route.as_str().strip_prefix(prefix)).unwrap_or("")
}
