//! The time between the request to stop a node and the closing of its server, in which its clients move to other members.
//!
//! A server that closed at once would cut off the requests that are on their way to it, and their clients could not tell whether a write
//! was applied. So the node first fails its readiness check, transfers leadership, and ends each connection with a response. It stops
//! when no request has come for a moment. A node without clients does not wait at all.
//!
//! The same happens before the node is removed. But a removal may be abandoned, and the server then takes clients again.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::middleware::Next;
use axum::response::Response;
use futures_util::future::select;
use quorate::watch::Receiver;
use tokio::sync::watch::Sender;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::application::Hosted;

/// The time without a request after which the clients count as gone.
const QUIET: Duration = Duration::from_secs(1);

/// Maximum time for which the port stays open. By default, HAProxy takes up to six seconds to find that a server is not ready.
const OPEN_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct PlannedStop {
    /// The number of reasons to stop. A signal and a removal may overlap, and only the removal can end.
    reasons: AtomicUsize,
    created: Instant,
    /// When the clients count as gone, in milliseconds since `created`.
    quiet_at_ms: AtomicU64,
    requests_in_progress: AtomicUsize,
    /// The number of those reasons that keep the port closed.
    port_closures: Sender<usize>,
}

/// Delays the stop until it is dropped, and for [`QUIET`] afterwards.
pub(super) struct ClientRequest<'a>(&'a PlannedStop);

impl PlannedStop {
    pub(super) fn new() -> Self {
        Self {
            reasons: AtomicUsize::new(0),
            created: Instant::now(),
            quiet_at_ms: AtomicU64::new(0),
            requests_in_progress: AtomicUsize::new(0),
            port_closures: Sender::new(0),
        }
    }

    /// Returns when the clients are gone, or have had their time. The node must serve until then.
    pub(crate) async fn run(&self, hosted: &dyn Hosted) {
        self.reasons.fetch_add(1, Ordering::Relaxed);
        let transfer = async {
            tracing::info!("stopping: transferring leadership, and serving until the clients have left");
            match hosted.fleet() {
                Some(fleet) => fleet.prepare_shutdown().await,
                None => hosted.node().prepare_shutdown().await,
            }
            std::future::pending::<()>().await;
        };
        // The shutdown completes a transfer that takes longer.
        select(pin!(self.until_clients_leave()), pin!(transfer)).await;
    }

    /// Sends the clients away during each attempt to remove the node, by the time at which the node stops waiting for them. Ends with the node.
    pub(super) async fn follow_removals(&self, mut deadlines: Receiver<Option<Instant>>) {
        loop {
            let Ok(Some(deadline)) = deadlines.wait_for(Option::is_some).await.map(|it| *it) else { return };
            let mut abandoned = pin!(async { drop(deadlines.wait_for(|it| *it != Some(deadline)).await) });
            self.reasons.fetch_add(1, Ordering::Relaxed);

            tokio::select! {
                biased;
                () = &mut abandoned => {}
                () = sleep_until(deadline.checked_sub(QUIET).unwrap_or(deadline)) => {
                    self.port_closures.send_modify(|closures| *closures += 1);
                    abandoned.await;
                    self.port_closures.send_modify(|closures| *closures -= 1);
                }
            }
            self.reasons.fetch_sub(1, Ordering::Relaxed);
        }
    }

    async fn until_clients_leave(&self) {
        drop(timeout(OPEN_MAX, self.until_quiet()).await);
        // Some clients come back regardless. Each knows that a refused connection had no effect, and those that are connected get a response.
        self.port_closures.send_modify(|closures| *closures += 1);
        drop(timeout(QUIET, self.until_quiet()).await);
    }

    async fn until_quiet(&self) {
        while !self.is_quiet() {
            sleep(QUIET / 10).await;
        }
    }

    pub(super) fn is_quiet(&self) -> bool {
        self.requests_in_progress.load(Ordering::Acquire) == 0
            && self.created.elapsed() >= Duration::from_millis(self.quiet_at_ms.load(Ordering::Relaxed))
    }

    /// Serves a request that passes neither the listener nor a gate of the service, and does their part in a stop.
    pub(crate) async fn serve_client(&self, request: Request, next: Next) -> Response {
        let _delays_stop = self.client_request();
        let mut response = next.run(request).await;
        if self.has_begun() {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }

    pub(super) fn client_request(&self) -> ClientRequest<'_> {
        self.requests_in_progress.fetch_add(1, Ordering::Relaxed);
        ClientRequest(self)
    }

    pub(super) fn has_begun(&self) -> bool {
        self.reasons.load(Ordering::Relaxed) > 0
    }

    pub(super) fn is_port_closed(&self) -> bool {
        *self.port_closures.borrow() > 0
    }

    /// Completes when the server must accept no further connections.
    pub(super) async fn port_closed(&self) {
        drop(self.port_closures.subscribe().wait_for(|closures| *closures > 0).await);
    }

    /// Completes when the server may accept connections.
    pub(super) async fn port_open(&self) {
        drop(self.port_closures.subscribe().wait_for(|closures| *closures == 0).await);
    }
}

impl Drop for ClientRequest<'_> {
    fn drop(&mut self) {
        let quiet_at = self.0.created.elapsed() + QUIET;
        self.0.quiet_at_ms.store(quiet_at.as_millis().try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
        self.0.requests_in_progress.fetch_sub(1, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The time that a stop takes beside a client that sends requests of these durations, with short pauses.
    async fn wait_beside(requests: &[Duration]) -> Duration {
        let stop = PlannedStop::new();
        let client = async {
            for duration in requests {
                let request = stop.client_request();
                sleep(*duration).await;
                drop(request);
                sleep(QUIET / 2).await;
            }
            std::future::pending::<()>().await;
        };
        select(pin!(client), pin!(stop.until_clients_leave())).await;
        stop.created.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_stop_waits_only_for_clients_and_only_for_a_limited_time() {
        assert_eq!(wait_beside(&[]).await, Duration::ZERO);
        assert_eq!(wait_beside(&[Duration::ZERO; 5]).await, 3 * QUIET);
        assert_eq!(wait_beside(&[6 * QUIET]).await, 7 * QUIET);
        assert_eq!(wait_beside(&[Duration::ZERO; 100]).await, OPEN_MAX + QUIET);
    }
}
