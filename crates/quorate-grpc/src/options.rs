//! Limits and timeouts of the transport.

use std::time::Duration;

use crate::error::VersionRange;

/// Protocol versions that this release supports. Version 2 has the messages of version 1, and adds raw connections.
pub const PROTOCOL: VersionRange = VersionRange { min: 1, max: 2 };
/// Default of [`TransportOptions::message_size_max`]: 8 MiB.
pub const MESSAGE_SIZE_MAX: usize = 8 * 1024 * 1024;

/// Limits and timeouts of a [`Transport`](crate::Transport).
#[derive(Debug, Clone)]
pub struct TransportOptions {
    /// Protocol versions to offer. Narrow the range during a staged upgrade; it never exceeds [`PROTOCOL`].
    pub protocol: VersionRange,
    /// Maximum message size in bytes. A larger message is refused before memory is allocated for it. Batches of entries
    /// are split to fit the smaller limit of the two ends.
    pub message_size_max: usize,
    /// Timeout of one connection attempt of the connector.
    pub connect_timeout: Duration,
    /// Timeout for connecting, including the handshake.
    pub handshake_timeout: Duration,
    /// Maximum handshakes in progress on a listener; more connections wait in the accept queue.
    pub handshakes_max: usize,
    /// Maximum open connections of a listener; more are refused.
    pub connections_max: usize,
    /// Maximum concurrent requests on a connection, each way.
    pub requests_per_connection_max: u32,
    /// Maximum append requests in flight on a stream.
    pub append_in_flight_max: usize,
    /// Maximum bytes of append requests in flight on a stream. One request is always allowed.
    pub append_in_flight_bytes_max: usize,
    /// Maximum time without progress on an append stream: no response arrives, and no part of a request is sent. The TTL
    /// given by the library applies if it is longer.
    pub append_stall_timeout: Duration,
    /// Maximum size of a snapshot chunk in bytes, even if the library asks for more. It should be small enough for a
    /// slow link to move one chunk within [`snapshot_stall_timeout`](Self::snapshot_stall_timeout).
    pub snapshot_chunk_max: usize,
    /// Maximum size of a received snapshot, in bytes.
    pub snapshot_size_max: u64,
    /// Maximum time without progress in a snapshot transfer. The total time is not limited.
    pub snapshot_stall_timeout: Duration,
    /// Interval at which the receiver of a snapshot reports that it is still installing it.
    pub installing_interval: Duration,
    /// Idle time after which the other end of a connection is probed.
    pub keep_alive_interval: Duration,
    /// Timeout for the response to such a probe; then the connection is closed.
    pub keep_alive_timeout: Duration,
    /// Minimum delay before reconnecting to a peer that is down.
    pub reconnect_delay_min: Duration,
    /// Maximum delay before reconnecting to a peer that is down.
    pub reconnect_delay_max: Duration,
}

impl Default for TransportOptions {
    fn default() -> Self {
        Self {
            protocol: PROTOCOL,
            message_size_max: MESSAGE_SIZE_MAX,
            connect_timeout: Duration::from_secs(2),
            handshake_timeout: Duration::from_secs(5),
            handshakes_max: 64,
            connections_max: 1024,
            requests_per_connection_max: 4096,
            append_in_flight_max: 64,
            append_in_flight_bytes_max: 32 * 1024 * 1024,
            append_stall_timeout: Duration::from_secs(2),
            snapshot_chunk_max: 256 * 1024,
            snapshot_size_max: 1 << 40,
            snapshot_stall_timeout: Duration::from_secs(10),
            installing_interval: Duration::from_secs(1),
            keep_alive_interval: Duration::from_secs(2),
            keep_alive_timeout: Duration::from_secs(3),
            reconnect_delay_min: Duration::from_millis(50),
            reconnect_delay_max: Duration::from_secs(1),
        }
    }
}

impl TransportOptions {
    /// Maximum size of a message on the wire: its payload and the frame around it.
    pub(crate) fn frame_size_max(&self) -> usize {
        self.message_size_max.saturating_add(FRAME_OVERHEAD)
    }
}

/// Space for field tags, lengths and checksums around a payload, in bytes.
const FRAME_OVERHEAD: usize = 1024;
