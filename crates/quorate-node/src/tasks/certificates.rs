//! Reads new certificates while the node runs.

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;

use crate::inner::Inner;
use crate::site::security::Security;
use crate::tls::{RELOAD_INTERVAL, TlsError};

impl Inner {
    /// Reads the TLS files again, and applies what changed. Runs until the node stops.
    pub(crate) async fn keep_tls_current(&self) {
        loop {
            tokio::select! {
                _ = self.stopping() => return,
                // An error is logged, and raises an alarm.
                () = tokio::time::sleep(RELOAD_INTERVAL) => drop(self.reload_tls().await),
            }
        }
    }

    /// Reads the TLS files again. If they changed, replaces the connections to other members.
    ///
    /// Old connections that are no longer trusted are closed some seconds later, so that requests in flight can finish.
    /// Otherwise a change of the CA would break forwarded writes, whose outcome would then be unknown.
    pub(crate) async fn reload_tls(&self) -> Result<(), TlsError> {
        let of_clients = match &self.options.client_tls {
            Some(tls) => tls.reload().await,
            None => Ok(()),
        };
        let Security::Tls(tls) = &self.security else { return of_clients };
        let reloaded = TokioRuntime::spawn_blocking({
            let tls = tls.clone();
            move || tls.reload()
        });
        // An error of the task means that the runtime is shutting down.
        let reloaded = reloaded.await.unwrap_or(Ok(false));
        if matches!(reloaded, Ok(true)) {
            tracing::info!("using new certificates");
            self.transport.renew_connections().await;
        } else if tls.is_settled() {
            // Also if the files are unusable now: an earlier change may have revoked a certificate.
            self.transport.close_untrusted(|certificate| tls.trusts(certificate));
        }
        reloaded.and(of_clients)
    }
}
