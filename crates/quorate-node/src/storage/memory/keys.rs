//! The share of the memory for idempotency keys, and the forecast whether they will fit into it.
//!
//! Keys stay for their retention. A rate that is too high therefore works for a while, and then all new keys are refused until the
//! oldest ones expire. So the node warns as soon as it sees such a rate.

use std::time::Duration;

use quorate::rt::nonpoison::Mutex;
use tokio::time::Instant;

use crate::api::alarm::{LimitUsage, NEAR_LIMIT_PERCENT};
use crate::api::error::NotAccepted;
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::application::command::LogCommand;
use crate::state::application::erased::UntypedStateMachine;
use crate::state::records::idempotency::IdempotencyTable;

/// The keys get one of this many parts of the memory. They exist twice while a snapshot is installed.
const SHARE_PARTS: u64 = 8;

/// The same in a fleet. The snapshot of a group has its keys in one piece, so a backup or a transfer copies them up to three times.
const FLEET_SHARE_PARTS: u64 = 16;

/// Their memory on a system that does not tell its limit, in bytes.
const UNKNOWN_LIMIT_BYTES: u64 = 512 << 20;

/// Deletions and renewals may exceed the limit by `1 / RESERVE_PARTS`.
const RESERVE_PARTS: u64 = 8;

/// A voter stops the new keys of its leaders when it exceeds its own share by `1 / OVERFULL_PARTS`. That happens if it has less memory
/// than they have, or holds more groups.
const OVERFULL_PARTS: u64 = 4;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

/// Samples in a row with a rate that is too high, after which it is no burst.
const HIGH_SAMPLES_MIN: u32 = 3;

/// The part of the limit that the keys would use with the retention that an alarm suggests, in percent.
const SUGGESTED_PERCENT: u128 = 60;

/// The idempotency keys of all replicas of a node.
pub(crate) struct KeyMemory {
    /// In bytes.
    share: u64,
    counts: Mutex<KeyCounts>,
}

#[derive(Clone, Copy, Default)]
struct KeyCounts {
    /// In bytes.
    limit: u64,
    kept: u64,
    expired: u64,
    /// The greatest sum of these two so far.
    peak: u64,
    sampled: Option<Instant>,
    /// The number of samples whose rate was too high, and the highest of these rates in bytes per second.
    high_samples: u32,
    peak_rate: u64,
}

/// What a leader allows the keys of one group.
#[derive(Clone, Copy)]
pub(crate) struct KeyRoom {
    pub(crate) bytes_max: u64,
    /// If not, new keys can only take the place of expired ones.
    pub(crate) may_grow: bool,
}

impl KeyMemory {
    pub(super) fn of_main_group(memory_limit: Option<u64>) -> Self {
        Self::new(memory_limit, SHARE_PARTS)
    }

    pub(super) fn of_fleet(memory_limit: Option<u64>) -> Self {
        Self::new(memory_limit, FLEET_SHARE_PARTS)
    }

    fn new(memory_limit: Option<u64>, parts: u64) -> Self {
        let share = memory_limit.map_or(UNKNOWN_LIMIT_BYTES, |bytes| bytes / parts);
        Self { share, counts: Mutex::new(KeyCounts { limit: share, ..KeyCounts::default() }) }
    }

    pub(crate) fn lower_limit(&self, bytes: u64) {
        self.counts.lock().limit = self.share.min(bytes);
    }

    pub(crate) fn bytes_max(&self) -> u64 {
        self.counts.lock().limit
    }

    /// The memory that the keys take, also the expired ones.
    pub(super) fn bytes(&self) -> u64 {
        let counts = self.counts.lock();
        counts.kept + counts.expired
    }

    pub(super) fn peak_bytes(&self) -> u64 {
        self.counts.lock().peak
    }

    /// See [`OVERFULL_PARTS`].
    pub(crate) fn is_overfull(&self) -> bool {
        self.counts.lock().kept > self.share + self.share / OVERFULL_PARTS
    }

    /// Records the memory of the keys that are kept, and of the expired ones that the next keys will replace.
    pub(crate) fn record(&self, kept: u64, expired: u64) {
        let mut counts = self.counts.lock();
        counts.kept = kept;
        counts.expired = expired;
        counts.peak = counts.peak.max(kept + expired);
    }

    /// Measures the rate of new keys, if that is due. `bytes_within` returns the memory of the keys that are at most that old.
    ///
    /// The age of the keys counts, and not when this node has applied them. Otherwise the replay after a restart would look like a flood.
    pub(crate) fn sample_rate(&self, retention: Duration, bytes_within: impl FnOnce(Duration) -> u64) {
        if self.counts.lock().sampled.is_some_and(|sampled| sampled.elapsed() < SAMPLE_INTERVAL) {
            return;
        }
        let window = SAMPLE_INTERVAL.min(retention);
        let rate = bytes_within(window) / window.as_secs().max(1);

        let mut counts = self.counts.lock();
        counts.sampled = Some(Instant::now());
        if counts.is_near_limit(rate.saturating_mul(retention.as_secs())) {
            counts.high_samples = counts.high_samples.saturating_add(1);
            counts.peak_rate = counts.peak_rate.max(rate);
        } else if !counts.is_near_limit(counts.kept) {
            // Near the limit, the rate may have fallen only because keys are refused. The forecast must stay then.
            counts.high_samples = 0;
            counts.peak_rate = 0;
        }
    }

    /// The warning of a rate that cannot last through the retention, with a retention that would fit.
    pub(crate) fn alarm(&self, retention: Duration, version: ClusterVersion) -> Option<String> {
        let counts = *self.counts.lock();
        let is_lasting = counts.high_samples >= HIGH_SAMPLES_MIN || counts.is_near_limit(counts.kept);
        let needed = counts.peak_rate.saturating_mul(retention.as_secs());
        if !is_lasting || !counts.is_near_limit(needed) {
            return None;
        }

        let fitting = u128::from(counts.limit) * SUGGESTED_PERCENT / 100 / u128::from(counts.peak_rate);
        let fitting = fitting.max(1);
        let first = if version < ClusterVersion::V6 {
            "complete the upgrade to cluster version 6, and then "
        } else {
            ""
        };
        Some(format!(
            "idempotency keys arrive too fast for their retention of {} s: they would take {} MiB, and new ones are refused at {} MiB, \
             or three quarters of that for one token; {first}set a key retention of {fitting} s (`key-retention {fitting}`), or add memory",
            retention.as_secs(),
            needed >> 20,
            counts.limit >> 20,
        ))
    }

    pub(super) fn limit_usage(&self) -> LimitUsage {
        let KeyCounts { kept, limit, .. } = *self.counts.lock();
        let advice =
            "new idempotency keys are refused at the limit; shorten the key retention, or add memory";
        LimitUsage::new("idempotency_bytes", advice, kept, limit)
    }
}

impl KeyCounts {
    fn is_near_limit(&self, bytes: u64) -> bool {
        u128::from(bytes) * 100 > u128::from(self.limit) * NEAR_LIMIT_PERCENT
    }
}

impl KeyRoom {
    /// Refuses a stamped command with a new key that does not fit.
    pub(crate) fn check(
        self,
        keys: &IdempotencyTable,
        command: &LogCommand,
        application: &dyn UntypedStateMachine,
    ) -> Result<(), NotAccepted> {
        let bytes_max = if self.may_grow { self.bytes_max } else { self.bytes_max.min(keys.usage().bytes) };
        let Err(refusal) = keys.check_room(command, bytes_max) else { return Ok(()) };

        // A client may send a key with each write. It must still be able to delete data, and to keep its leases.
        let is_renewal = command.is_urgent() && !application.grows_memory(command);
        if is_renewal || application.frees_space(command) {
            return keys.check_room(command, self.bytes_max.saturating_add(self.bytes_max / RESERVE_PARTS));
        }
        Err(refusal)
    }
}
