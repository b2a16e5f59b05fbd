//! Counters of the transport.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate::rt::nonpoison::Mutex;

use crate::error::{HANDSHAKE_CODES, HandshakeError, TransportError, name_of};

/// Maximum number of peers whose traffic is counted. Beyond it, those without a connection are forgotten.
const COUNTED_PEERS_MAX: usize = 256;

/// A counter that never decreases.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed);
    }

    pub(crate) fn increment(&self) {
        self.add(1);
    }
}

/// Bytes on the connections that a node has opened to one member, without TCP and TLS. Each connection between two nodes is
/// counted by the node that opened it, so the sum over all nodes counts each byte once.
#[derive(Debug, Default)]
pub struct Traffic {
    /// Bytes sent: entries, snapshots, heartbeats, votes and calls.
    pub sent: Counter,
    /// Bytes received: the responses.
    pub received: Counter,
}

/// Counters of one [`Transport`](crate::Transport) since its creation.
#[derive(Debug, Default)]
pub struct TransportMetrics {
    /// Incoming connections accepted after a successful handshake.
    pub accepted: Counter,
    /// Connections closed because their certificate was no longer trusted.
    pub closed_untrusted: Counter,
    /// Attempts to connect to peers.
    pub dials: Counter,
    /// Failed attempts to connect to peers.
    pub dial_failures: Counter,
    /// Requests to peers without a response in time.
    pub timeouts: Counter,
    /// Requests to peers that failed for another reason.
    pub failures: Counter,
    /// Messages that could not be read, by this node or by a peer.
    pub malformed: Counter,
    /// Messages refused for their size, by this node or by a peer.
    pub oversize: Counter,
    /// Append requests sent on streams; each carries a batch of entries.
    pub append_requests: Counter,
    /// Times that the requests of a stream moved from HTTP/2 to a raw connection.
    pub shortcuts: Counter,
    /// Snapshot bytes sent.
    pub snapshot_bytes_sent: Counter,
    /// Snapshot bytes received and stored.
    pub snapshot_bytes_received: Counter,
    /// Received snapshot transfers that resumed an earlier one.
    pub snapshots_resumed: Counter,
    /// Received snapshot chunks, and whole snapshots, with a wrong checksum.
    pub snapshots_corrupt: Counter,
    refused: [Counter; HANDSHAKE_CODES],
    /// By node id.
    traffic: Mutex<BTreeMap<String, Arc<Traffic>>>,
}

impl TransportMetrics {
    /// Number of handshakes that failed with this kind of error, whichever end refused.
    pub fn refused(&self, error: &HandshakeError) -> u64 {
        self.slot(error.code()).map_or(0, Counter::get)
    }

    /// Name and count of each kind of handshake error.
    pub fn refusals(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        let known =
            self.refused.iter().zip(0_u32..).skip(1).map(|(counter, code)| (name_of(code), counter.get()));
        known.chain(self.refused.first().map(|counter| (name_of(0), counter.get())))
    }

    /// Bytes on the connections to each member that this node has connected to, by node id.
    pub fn traffic(&self) -> BTreeMap<String, Arc<Traffic>> {
        self.traffic.lock().clone()
    }

    /// The counters for a member.
    pub(crate) fn traffic_with(&self, node_id: &str) -> Arc<Traffic> {
        let mut traffic = self.traffic.lock();
        if traffic.len() >= COUNTED_PEERS_MAX {
            traffic.retain(|_, counted| Arc::strong_count(counted) > 1);
        }
        Arc::clone(traffic.entry(node_id.to_owned()).or_default())
    }

    pub(crate) fn count_refusal(&self, error: &HandshakeError) {
        if let Some(counter) = self.slot(error.code()) {
            counter.increment();
        }
    }

    /// Counts a failed request.
    pub(crate) fn count_failure(&self, error: &TransportError) {
        match error {
            TransportError::TimedOut(_) => self.timeouts.increment(),
            TransportError::TooLarge { .. } | TransportError::RefusedSize { .. } => self.oversize.increment(),
            TransportError::Malformed { .. } => self.malformed.increment(),
            _ => self.failures.increment(),
        }
    }

    /// Slot 0 counts the codes that this version does not know.
    fn slot(&self, code: u32) -> Option<&Counter> {
        let known = usize::try_from(code).ok().and_then(|code| self.refused.get(code));
        known.or_else(|| self.refused.first())
    }
}
