//! What all connections of a transport share.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate::rt::nonpoison::Mutex;
use tokio::time::Instant;

use crate::admission::Admission;
use crate::error::HandshakeError;
use crate::io::Connector;
use crate::metrics::TransportMetrics;
use crate::options::TransportOptions;

/// Maximum number of logged refusals that are remembered.
pub(crate) const REFUSALS_SAID_MAX: usize = 256;

/// Interval at which a repeated refusal is logged again.
pub(crate) const REFUSAL_SAID_FOR: Duration = Duration::from_secs(600);

pub(crate) struct TransportInner {
    pub(crate) admission: Admission,
    pub(crate) options: TransportOptions,
    pub(crate) metrics: Arc<TransportMetrics>,
    pub(crate) connector: Arc<dyn Connector>,
    pub(crate) refusals_said: Mutex<HashMap<(String, u32), Instant>>,
    pub(crate) closing: AtomicBool,
}

impl TransportInner {
    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Acquire)
    }

    /// Counts and logs that an incoming connection was refused. Repeated refusals are logged only at intervals.
    pub(crate) fn note_refused_dialer(&self, address: &str, error: &HandshakeError) {
        self.metrics.count_refusal(error);
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let key = (host.to_string(), error.code());
        let now = Instant::now();
        let mut said = self.refusals_said.lock();
        if said.get(&key).is_some_and(|then| now.saturating_duration_since(*then) < REFUSAL_SAID_FOR) {
            return;
        }
        if said.len() >= REFUSALS_SAID_MAX {
            said.clear();
        }
        said.insert(key, now);
        tracing::warn!("refused a connection from {address}: {error}");
    }
}
