//! The TLS certificates of a running node: reloads their files periodically, and reports their expiry for alarms and eligibility to
//! lead.

use std::sync::Arc;

use quorate_grpc::Transport;

use crate::api::builder::Builder;
use crate::api::metrics::{CertificateStatus, CertificateUsage};
use crate::network::security::Security;
use crate::tls::{CertificateExpiry, PeerTls, RELOAD_INTERVAL, ServerTls, TlsError};
use quorate_host::Host;

/// The certificates for members and for clients, as far as the node has them.
pub(crate) struct Certificates {
    of_members: Option<Arc<PeerTls>>,
    of_clients: Option<ServerTls>,
    transport: Transport,
}

impl Certificates {
    pub(crate) fn new(options: &Builder, security: &Security, transport: Transport) -> Self {
        Self { of_members: security.tls().cloned(), of_clients: options.client_tls.clone(), transport }
    }

    /// Whether the certificate of this node has expired, so that the other members refuse new connections.
    pub(crate) fn has_expired(&self) -> bool {
        self.expiry().is_some_and(CertificateExpiry::is_over)
    }

    fn expiry(&self) -> Option<CertificateExpiry> {
        self.of_members.as_deref().map(PeerTls::expiry)
    }

    pub(crate) fn statuses(&self) -> Vec<CertificateStatus> {
        let of_clients = self.of_clients.as_ref().map(|tls| tls.expiry(self.of_members.as_deref()));
        let all = [(CertificateUsage::Members, self.expiry()), (CertificateUsage::Clients, of_clients)];
        let status = |(usage, expiry): (_, Option<CertificateExpiry>)| {
            Some(CertificateStatus { usage, days_left: expiry?.days_left() })
        };
        all.into_iter().filter_map(status).collect()
    }

    /// What the operator should know about them.
    pub(crate) fn alarms(&self) -> Vec<String> {
        let of_clients = self.of_clients.as_ref().and_then(|tls| tls.alarm(self.of_members.as_deref()));
        self.of_members.iter().flat_map(|tls| tls.alarms()).chain(of_clients).collect()
    }

    /// Reads the files again from time to time.
    pub(crate) async fn keep_current(&self) {
        while self.of_members.is_some() || self.of_clients.is_some() {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            // An error is logged, and raises an alarm.
            drop(self.reload().await);
        }
    }

    /// Reads the TLS files again. If they changed, replaces the connections to other members.
    ///
    /// Old connections that are no longer trusted are closed some seconds later, so that requests in flight can finish.
    /// Otherwise a change of the CA would break forwarded writes, whose outcome would then be unknown.
    pub(crate) async fn reload(&self) -> Result<(), TlsError> {
        let of_clients = match &self.of_clients {
            Some(tls) => tls.reload().await,
            None => Ok(()),
        };
        let Some(tls) = &self.of_members else { return of_clients };
        let reloading = tls.clone();
        // An error of the task means that the runtime is shutting down.
        let reloaded = Host::default().blocking(move || reloading.reload()).await.unwrap_or(Ok(false));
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_group::{TestGroup, assert_causes, builder, run};
    use crate::tls::Authority;
    use quorate_host::fs;

    #[test]
    fn a_new_certificate_is_used_without_a_call() {
        run(async |_| {
            let issue = |days| {
                let issued = Authority::create().unwrap().issue(1, "main", &[], days).unwrap();
                fs::write("/cert", issued.certificate).and(fs::write("/key", issued.key)).unwrap();
            };
            issue(10);
            let tls = ServerTls::open("/cert".as_ref(), "/key".as_ref()).unwrap();
            let only = TestGroup::open(builder(1).client_tls(tls)).await;
            let certificates = only.eligibility.certificates();
            issue(100);
            assert_causes(certificates.keep_current(), || certificates.statuses()[0].days_left > 10).await;
        });
    }
}
