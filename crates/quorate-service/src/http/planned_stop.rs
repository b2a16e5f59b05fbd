//! The time between the request to stop a node and the closing of its server, in which its clients move to other members.
//!
//! A server that closed at once would cut off the requests that are on their way to it, and their clients could not tell whether a write
//! was applied. So the node first fails its readiness check, transfers leadership, and ends each connection with a response. It stops
//! when no request has come for a moment. A node without clients does not wait at all.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::select;
use tokio::sync::watch::Sender;
use tokio::time::{Instant, sleep_until, timeout};

use super::closed;
use crate::application::Hosted;

/// The time without a request after which the clients count as gone.
const QUIET: Duration = Duration::from_secs(1);

/// Maximum time for which the port stays open. By default, HAProxy takes up to six seconds to find that a server is not ready.
const OPEN_MAX: Duration = Duration::from_secs(10);

/// The beginnings of the paths that operators and their monitoring use. These go on asking a node that is not ready.
const OPERATOR_PATHS: [&str; 7] =
    ["/healthz", "/readyz", "/metrics", "/v1/status", "/v1/quorum", "/v1/live", "/v1/admin/"];

#[derive(Debug)]
pub(crate) struct PlannedStop {
    has_begun: AtomicBool,
    created: Instant,
    /// When the clients count as gone, in milliseconds since `created`.
    quiet_at_ms: AtomicU64,
    is_port_closed: Sender<bool>,
}

impl PlannedStop {
    pub(super) fn new() -> Self {
        Self {
            has_begun: AtomicBool::new(false),
            created: Instant::now(),
            quiet_at_ms: AtomicU64::new(0),
            is_port_closed: Sender::new(false),
        }
    }

    /// Returns when the clients are gone, or have had their time. The node must serve until then.
    pub(crate) async fn run(&self, hosted: &dyn Hosted) {
        self.has_begun.store(true, Ordering::Relaxed);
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

    async fn until_clients_leave(&self) {
        drop(timeout(OPEN_MAX, self.until_quiet()).await);
        // Some clients come back regardless. Each knows that a refused connection had no effect, and those that are connected get a response.
        self.is_port_closed.send_replace(true);
        drop(timeout(QUIET, self.until_quiet()).await);
    }

    async fn until_quiet(&self) {
        loop {
            let quiet_at = self.created + Duration::from_millis(self.quiet_at_ms.load(Ordering::Relaxed));
            if Instant::now() >= quiet_at {
                return;
            }
            sleep_until(quiet_at).await;
        }
    }

    pub(super) fn note_request(&self, path: &str) {
        // HAProxy's default check asks for `/`.
        if path != "/" && !OPERATOR_PATHS.iter().any(|start| path.starts_with(start)) {
            let quiet_at = self.created.elapsed() + QUIET;
            self.quiet_at_ms.store(quiet_at.as_millis().try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
        }
    }

    pub(super) fn has_begun(&self) -> bool {
        self.has_begun.load(Ordering::Relaxed)
    }

    /// Completes when the server must accept no further connections.
    pub(super) fn port_closed(&self) -> impl Future<Output = ()> + use<> {
        closed(self.is_port_closed.subscribe())
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// The time that a stop takes, if a request for `path` comes right before it, and further ones for `busy_for`.
    async fn wait_with(path: &str, busy_for: Duration) -> Duration {
        let (stop, begun) = (PlannedStop::new(), Instant::now());
        stop.note_request(path);
        let client = async {
            while begun.elapsed() < busy_for {
                sleep(QUIET / 4).await;
                stop.note_request(path);
            }
            std::future::pending::<()>().await;
        };
        select(pin!(stop.until_clients_leave()), pin!(client)).await;
        begun.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_stop_waits_only_for_clients_and_only_for_a_limited_time() {
        for path in ["/", "/readyz", "/metrics", "/v1/admin/init"] {
            assert_eq!(wait_with(path, Duration::MAX).await, Duration::ZERO, "{path}");
        }
        assert_eq!(wait_with("/v1/kv/a", Duration::ZERO).await, QUIET);
        assert_eq!(wait_with("/v1/kv/a", 3 * QUIET).await, 4 * QUIET);
        assert_eq!(wait_with("/v1/kv/a", Duration::MAX).await, OPEN_MAX + QUIET);
    }
}
