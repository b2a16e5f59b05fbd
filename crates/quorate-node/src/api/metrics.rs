//! Latencies and counts of a node's operations.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate::metrics::{Latencies, LatencyHistogram};

/// Latencies and counts of a node's operations since it was started.
///
/// In a [fleet](crate::fleet), they cover the groups and the catalog. Only `syncs` and `elections` are those of the catalog alone;
/// [`Fleet::prometheus`](crate::fleet::Fleet::prometheus) has their counterparts for the groups.
///
/// For the rate and the latencies of an interval, keep the metrics from its beginning:
///
/// ```
/// # use quorate_node::monitoring::Metrics;
/// fn print(now: &Metrics, a_second_ago: &Metrics) {
///     let writes = now.writes.since(&a_second_ago.writes);
///     println!("{} writes per second, median {:?}", writes.count(), writes.quantile(0.5));
/// }
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Metrics {
    /// Proposals through this node, until their callers had the response.
    pub writes: Latencies,
    /// Proposals through this node that failed, or whose outcome is unknown.
    pub failed_writes: u64,
    /// Linearizable reads through this node, until the state was current.
    pub reads: Latencies,
    /// Linearizable reads through this node that failed.
    pub failed_reads: u64,
    /// Syncs of the log to the disk. Each covers all entries that were waiting.
    pub syncs: Latencies,
    /// Times to apply all entries that were committed together.
    pub applies: Latencies,
    /// Requests to a leader that were repeated, because it did not answer or no longer led.
    pub retries: u64,
    /// Elections after the first one that this node knows of, successful or not. Each begins a term.
    pub elections: u64,
    /// The certificates of this node.
    pub certificates: Vec<CertificateStatus>,
}

/// A certificate of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CertificateStatus {
    /// What the node uses it for.
    pub usage: CertificateUsage,
    /// Whole days until it expires.
    pub days_left: u64,
}

/// The connections for which a node uses a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateUsage {
    /// Those between members.
    Members,
    /// Those of the application's clients.
    Clients,
}

/// Latencies of one kind of operation, and the number of those that failed.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    latencies: LatencyHistogram,
    failures: AtomicU64,
}

impl Meter {
    /// Records the end of an operation.
    pub(crate) fn record<T, E>(&self, latency: Duration, result: &Result<T, E>) {
        match result {
            Ok(_) => self.latencies.record(latency),
            Err(_) => self.count_failure(),
        }
    }

    pub(crate) fn latencies(&self) -> Latencies {
        self.latencies.latencies()
    }

    pub(crate) fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    pub(crate) fn count_failure(&self) {
        self.failures.fetch_add(1, Ordering::Relaxed);
    }
}
