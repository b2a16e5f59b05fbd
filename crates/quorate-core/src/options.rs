//! Settings of a replica, and the type for time.

use core::fmt::{Debug, Display, Formatter, Result};
use core::ops::Add;
use core::time::Duration;

/// Entries that a leader keeps for a peer that catches up, as a multiple of what the log holds when a snapshot is due.
const CATCH_UP_SNAPSHOTS_MAX: u64 = 10;

/// A point on the caller's monotonic clock, as the duration since an origin that the caller chose.
///
/// A replica never reads a clock: every method that depends on time takes a `Time`. Arithmetic saturates.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time(pub Duration);

impl Time {
    /// The origin.
    pub const ZERO: Time = Time(Duration::ZERO);

    /// The point `millis` milliseconds after the origin.
    pub const fn from_millis(millis: u64) -> Self {
        Time(Duration::from_millis(millis))
    }

    /// Duration since `earlier`; zero if `earlier` is later.
    pub fn since(self, earlier: Time) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Duration> for Time {
    type Output = Time;

    fn add(self, duration: Duration) -> Time {
        Time(self.0.saturating_add(duration))
    }
}

impl Debug for Time {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        Debug::fmt(&self.0, f)
    }
}

impl Display for Time {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "{}ms", self.0.as_millis())
    }
}

/// Settings of one replica. Durations are real time, not ticks. Limits count log entries unless their name says bytes.
///
/// Later releases add fields, so end a struct expression with `..Options::default()`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// Minimum time that a follower waits for a leader before it campaigns.
    pub election_timeout_min: Duration,
    /// Maximum time that a follower waits, exclusive. Each wait is a new random value between the two.
    pub election_timeout_max: Duration,
    /// How long a follower refuses to vote for another candidate after hearing from its leader (thesis §4.2.3, §6.4.1).
    pub lease: Duration,
    /// Time between two heartbeats to the same peer.
    pub heartbeat_interval: Duration,
    /// Skip the heartbeat to a peer that acknowledged a request sent within this time; zero skips none.
    pub heartbeat_min_interval: Duration,
    /// After its lease expires, a leader alternates between this long without sending and this long with sending.
    /// With `None`, it first sends for a lease and an election timeout, and is then silent for a lease and three timeouts;
    /// four if some voter is no campaigner.
    pub quorum_loss_probe_interval: Option<Duration>,
    /// Maximum clock drift in parts per million. Lease reads shorten the lease accordingly (thesis §6.4.1).
    pub clock_drift_ppm: u32,
    /// Request pre-votes before a campaign that a timeout started (thesis §9.6).
    pub pre_vote: bool,
    /// Start campaigns on timeout.
    pub elect: bool,
    /// Send heartbeats every `heartbeat_interval`.
    pub heartbeat: bool,
    /// Campaign at once after a restart, if this node led before. If [`elect`](Self::elect) is off, the node still campaigns until it
    /// knows a leader. It cannot win if its crash has lost entries that a quorum holds: call [`elect`](crate::Replica::elect) on one of
    /// these voters.
    pub restore_leader: bool,
    /// Whether a new leader ends a joint configuration that it inherits, by proposing the uniform one.
    pub finish_joint: bool,
    /// Accept silently that a peer lost entries it had acknowledged. Otherwise,
    /// [`Event::Reverted`](crate::work::Event::Reverted) reports it.
    pub allow_log_reversion: bool,
    /// How long a leader keeps leading after the committed configuration removed it; `None` is unlimited.
    pub removed_leader_step_down: Option<Duration>,
    /// A leader steps down if writes are waiting and its disk has flushed none for this long. Such a leader can commit
    /// nothing, but its heartbeats would prevent an election. `None` never steps down.
    pub disk_stall_max: Option<Duration>,
    /// A leader stays although its flushes take longer than [`disk_stall_max`](Self::disk_stall_max), as long as its log store accepts
    /// entries and a quorum of the other voters responds.
    ///
    /// These voters commit the entries without the leader's disk. If their disks are slow too, another leader could do no better.
    pub lead_without_flush: bool,
    /// A leader accepts proposals although no quorum has confirmed it within its lease.
    pub propose_without_lease: bool,
    /// While commits follow each other within this time, peers that the quorum does not need get their entries together, after
    /// [`pass_commit_on`](crate::Replica::pass_commit_on). With `None`, every peer gets them at once.
    pub quick_commit_max: Option<Duration>,
    /// Maximum entries in one append request.
    pub payload_entries_max: u64,
    /// Maximum unacknowledged entries in flight to one peer.
    pub inflight_entries_max: u64,
    /// Maximum unacknowledged bytes in flight to one peer; the last request may exceed it.
    pub inflight_bytes_max: u64,
    /// Maximum entries in one batch for the state machine.
    pub apply_entries_max: u64,
    /// Maximum entries in one write to the log store.
    pub write_entries_max: u64,
    /// Maximum proposals in one write to the log store; `write_entries_max` applies as well.
    pub proposals_together_max: u64,
    /// Build a snapshot after this many applied entries; `None` builds on demand only.
    pub snapshot_after: Option<u64>,
    /// Entries to keep in the log although a snapshot covers them, for peers that lag slightly.
    pub keep_in_log: u64,
    /// Minimum entries in one purge.
    pub purge_batch: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            election_timeout_min: Duration::from_millis(150),
            election_timeout_max: Duration::from_millis(300),
            lease: Duration::from_millis(300),
            heartbeat_interval: Duration::from_millis(50),
            heartbeat_min_interval: Duration::ZERO,
            quorum_loss_probe_interval: None,
            clock_drift_ppm: 50_000,
            pre_vote: false,
            elect: true,
            heartbeat: true,
            restore_leader: true,
            finish_joint: true,
            allow_log_reversion: false,
            removed_leader_step_down: Some(Duration::from_millis(150)),
            disk_stall_max: None,
            lead_without_flush: false,
            propose_without_lease: false,
            quick_commit_max: None,
            payload_entries_max: 300,
            inflight_entries_max: 16_384,
            inflight_bytes_max: 16 << 20,
            apply_entries_max: 4096,
            write_entries_max: 4096,
            proposals_together_max: 4096,
            snapshot_after: Some(5000),
            keep_in_log: 1000,
            purge_batch: 1,
        }
    }
}

impl Options {
    /// Maximum entries that a leader keeps although a snapshot covers them, for a peer that was sent an earlier snapshot
    /// and needs the entries after it: ten times what the log holds when a snapshot is due.
    pub fn catch_up_entries_max(&self) -> u64 {
        let usual = self.keep_in_log.saturating_add(self.snapshot_after.unwrap_or(0));
        usual.saturating_mul(CATCH_UP_SNAPSHOTS_MAX)
    }

    /// A random election timeout in the configured range.
    pub(crate) fn election_timeout(&self, random: u64) -> Duration {
        let range = self.election_timeout_max.saturating_sub(self.election_timeout_min).as_nanos();
        let range = u64::try_from(range).unwrap_or(u64::MAX).max(1);
        self.election_timeout_min.saturating_add(Duration::from_nanos(random % range))
    }

    /// How long a leader may serve lease reads, counted from when it *sent* a request that a quorum acknowledged.
    ///
    /// The worst case is a leader's clock that is slow by the drift and a voter's clock that is fast by it.
    pub fn read_lease(&self) -> Duration {
        let drift = u128::from(self.clock_drift_ppm.min(1_000_000));
        let nanos = self.lease.as_nanos().saturating_mul(1_000_000_u128.saturating_sub(drift));
        let nanos = nanos / 1_000_000_u128.saturating_add(drift);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use alloc::format;

    use super::*;

    #[test]
    fn time_is_printed_in_milliseconds() {
        let time = Time::ZERO + Duration::from_millis(1500);
        assert_eq!(format!("{time} {time:?}"), "1500ms 1.5s");
    }
}
