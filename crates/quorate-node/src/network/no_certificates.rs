//! Stands in for the certificates of a node without the feature `tls`.

use quorate_grpc::Transport;

use crate::api::builder::Builder;
use crate::api::metrics::CertificateStatus;
use crate::network::security::Security;

/// A stub that has no certificates, and never raises an alarm.
pub(crate) struct Certificates;

impl Certificates {
    pub(crate) fn new(_options: &Builder, _security: &Security, _transport: Transport) -> Self {
        Self
    }

    pub(crate) fn has_expired(&self) -> bool {
        false
    }

    pub(crate) fn statuses(&self) -> Vec<CertificateStatus> {
        Vec::new()
    }

    pub(crate) fn alarms(&self) -> Vec<String> {
        Vec::new()
    }

    pub(crate) async fn keep_current(&self) {}
}
