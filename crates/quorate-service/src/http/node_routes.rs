//! The routes of the node, and the wait of requests that arrive before the node has started.
//!
//! A load balancer without health checks sends requests to a node as soon as its port is open, and passes a refusal on to the client.
//! Most starts are short, so these requests wait. A long start must not keep clients from trying other members, so the wait ends for all
//! requests at the same time.

use std::sync::OnceLock;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::HeaderMap;
use axum::response::{IntoResponse as _, Response};
use tokio::sync::watch::Sender;
use tokio::time::{Instant, timeout};
use tower_service::Service as _;

use super::app::time_limit;
use super::closed;
use super::error::ApiError;
use super::websites::OriginGuard;
use crate::api::TIMEOUT_HEADER;

/// Time from the start of the server for which requests wait for the node.
const START_WAIT_MAX: Duration = Duration::from_secs(10);

/// The routes with which operators find out that a node is starting.
const NEVER_WAITING: [&str; 2] = ["/v1/status", "/v1/live"];

#[derive(Debug)]
pub(super) struct NodeRoutes {
    routes: OnceLock<(OriginGuard, Router)>,
    wait_deadline: Instant,
    /// Whether the node has started, or never will.
    is_wait_over: Sender<bool>,
}

impl NodeRoutes {
    pub(super) fn new() -> Self {
        Self {
            routes: OnceLock::new(),
            wait_deadline: Instant::now() + START_WAIT_MAX,
            is_wait_over: Sender::new(false),
        }
    }

    /// Only the first call has an effect.
    pub(super) fn set(&self, build: impl FnOnce() -> (OriginGuard, Router)) {
        self.routes.get_or_init(build);
        self.end_wait();
    }

    pub(super) fn is_set(&self) -> bool {
        self.routes.get().is_some()
    }

    pub(super) fn end_wait(&self) {
        self.is_wait_over.send_replace(true);
    }

    /// The router for a request, if the node has started.
    pub(super) fn of<B>(&self, request: &Request<B>) -> Option<Router> {
        let (guard, router) = self.routes.get()?;
        Some(match guard.check(request.method(), request.headers()) {
            Ok(()) => router.clone(),
            Err(error) => Router::new().fallback(async || error),
        })
    }

    /// Responds to a request that has arrived before the node has started.
    pub(super) async fn serve_when_started(&self, mut request: Request) -> Response {
        if !NEVER_WAITING.contains(&request.uri().path()) {
            self.wait(request.headers_mut()).await;
        }

        let Some(mut router) = self.of(&request) else { return ApiError::starting().into_response() };
        let Ok(response) = router.call(request).await;
        response
    }

    /// Waits for the node, and takes that time off the client's time limit. Half of the limit remains, here or for another member.
    async fn wait(&self, headers: &mut HeaderMap) {
        let arrived = Instant::now();
        // The route rejects an invalid limit.
        let limit = time_limit(headers).ok().flatten();
        let wait_max = self.wait_deadline.saturating_duration_since(arrived);
        let wait_max = limit.map_or(wait_max, |limit| wait_max.min(limit / 2));
        drop(timeout(wait_max, closed(self.is_wait_over.subscribe())).await);

        if let Some(limit) = limit {
            let remaining_ms = limit.saturating_sub(arrived.elapsed()).as_millis();
            headers.insert(TIMEOUT_HEADER, u64::try_from(remaining_ms).unwrap_or(u64::MAX).into());
        }
    }
}
