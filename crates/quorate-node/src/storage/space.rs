//! Admission control by disk space: which writes to accept, when a snapshot is due, and how much of the log to keep.
//!
//! A Raft node needs space in order to free space. A deletion is a log entry, and the log can be purged only after a snapshot is written.
//! If ordinary commands could fill the disk, the snapshot would fail, the log could not be purged, and no deletion could be appended. The
//! members store the same data, so those with equal disks would all be stuck at once. Three reserves prevent that:
//!
//! | reserve | who may use it |
//! |---|---|
//! | the size of the next snapshot (`NodeSnapshots::needs`) | the snapshot, commands that free space, and entries from the leader |
//! | `RESERVED_BYTES` | commands that free space, membership changes, and entries from the leader |
//! | `LOG_RECORDS_BYTES` | the log's own records, but no command |
//!
//! The check comes before the append, because the log writes in order. An entry that waits there for space also blocks later votes, and
//! the purge that would free the space. A leader checks in [`Space::admit`], and a follower in [`Space::arrive`]. `compaction.rs`
//! polls [`DiskUsage`], and triggers snapshots and purges.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use quorate::metrics::Latencies;
use quorate_log::{Directory as _, Log};
use tokio::time::{sleep, timeout};

use crate::api::builder::Builder;
use crate::api::error::NotAccepted;
use crate::state::application::erased::UntypedStateMachine;
use crate::state::records::old_formats::StoredEntry;
use crate::state::records::raft_types::{NodeConfig, entry_size};
use crate::state::replicated::snapshots::NodeSnapshots;
use crate::storage::memory::Memory;
use quorate_host::HostDirectory;

/// Interval between checks whether there is space for a waiting write.
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Log space in bytes that ordinary commands cannot use. It is reserved for commands that free space, for membership
/// changes, and for followers with a little less space than their leader.
const RESERVED_BYTES: u64 = 1024 * 1024;

/// Log space in bytes that no command can use. It is reserved for the log's own records.
const LOG_RECORDS_BYTES: u64 = 128 * 1024;

/// Free space below which it counts as short, as a multiple of the log between two snapshots.
const SPARE_LOGS: u64 = 2;

/// Maximum log for a member that catches up after a snapshot, in the same unit. If its link is faster than the writes, it lags by two at
/// most: one before the transfer, and one during it. The rest is for the installation. Without a limit, a member that hangs would pin the log.
pub(crate) const CATCH_UP_LOGS_MAX: u64 = 4;

/// Maximum log for members that lag behind a state on disk. Each start reads the whole log.
const DISK_STATE_LOG_BYTES_MAX: u64 = 1024 * 1024 * 1024;

/// If space is short, minimum log growth in bytes before another snapshot.
const GROWTH_MIN: u64 = 1024 * 1024;

/// Maximum log in bytes that a state on disk has applied, but has no space for. Its storage engine may keep all of that in memory.
const UNSTORED_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// The folders of a node. Each may be on a disk of its own.
pub(crate) struct NodeFolders {
    pub(crate) log: HostDirectory,
    pub(crate) snapshots: HostDirectory,
    /// `None` if the state is in memory.
    pub(crate) states: Option<HostDirectory>,
}

/// The disk space of a node, and its memory.
pub(crate) struct Space {
    pub(crate) memory: Memory,
    log: Log<HostDirectory>,
    snapshots: Arc<NodeSnapshots>,
    /// Where the state is stored: in a storage engine, or as snapshots.
    directory: HostDirectory,
    /// The folder of the log, if it is on another disk.
    log_apart: Option<HostDirectory>,
    log_bytes_min: u64,
    /// Bytes of entries from the leader that were admitted, but are not in the log yet.
    arriving: AtomicU64,
    /// Whether space is so short that each write must be checked against it.
    is_tight: AtomicBool,
    /// Whether the disk is too small for the state: a snapshot freed no space.
    is_full: AtomicBool,
    /// Whether this node leads, and so few voters have space that nothing could be committed.
    is_quorum_full: AtomicBool,
}

/// Disk usage in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DiskUsage {
    /// Free space on the disk of the state.
    pub(crate) free: u64,
    /// Free space on the disk of the log, if that is another one.
    log_free: Option<u64>,
    /// The size of the newest snapshot, or of a state on disk.
    state: u64,
    /// Whether the state is in a storage engine on disk. A snapshot of it writes only what has changed.
    pub(crate) is_on_disk: bool,
    /// Bytes of the log that were applied since.
    pub(crate) grown: u64,
    /// Free space that the next snapshot needs.
    needed: u64,
    /// Minimum log growth until the next snapshot.
    log_bytes_min: u64,
}

impl DiskUsage {
    /// The size of the state, and of the log that was applied since.
    pub(crate) fn data(&self) -> u64 {
        self.state.saturating_add(self.grown)
    }

    /// Free space on the fullest disk.
    pub(crate) fn least_free(&self) -> u64 {
        self.log_free.map_or(self.free, |free| free.min(self.free))
    }

    /// Log growth until the next snapshot: the size of the state, so that snapshots write no more to the disk than
    /// the log does.
    fn log_bytes(&self) -> u64 {
        self.state.max(self.log_bytes_min)
    }

    /// Maximum growth of the state before a snapshot would find no space.
    fn left(&self) -> u64 {
        self.free.saturating_sub(self.needed)
    }

    /// Whether space counts as short; see [`SPARE_LOGS`].
    pub(crate) fn is_tight(&self) -> bool {
        self.left() < self.log_bytes().saturating_mul(SPARE_LOGS)
    }

    /// Whether a snapshot is due to free space. If space is short, it is due when half of the remaining space is used,
    /// so that it can still finish.
    pub(crate) fn is_snapshot_due(&self) -> bool {
        let before_end = (self.left() / 2).max(GROWTH_MIN);
        let usual = if self.is_on_disk { self.log_bytes_min } else { self.log_bytes() };
        self.grown >= usual.min(before_end)
    }

    /// Whether a [postponed](NodeSnapshots::is_postponed) snapshot is due, because the log has grown by half of the remaining space.
    pub(crate) fn is_snapshot_urgent(&self) -> bool {
        self.grown >= (self.left().min(self.least_free()) / 2).max(GROWTH_MIN)
    }

    /// Bytes of the log to keep for members that lag, and for members that are receiving a snapshot. The first is at most half
    /// of `log_bytes`: a member that lags further is better served by a snapshot. The others need the entries after
    /// theirs, or they would need another one.
    pub(crate) fn kept(&self) -> (u64, u64) {
        let (usual, spare) = (self.log_bytes() / 2, self.log_bytes().saturating_mul(SPARE_LOGS));
        let budget = self.log_free.unwrap_or(self.left()) / 2;
        let budget = budget.min(self.log_bytes().saturating_mul(CATCH_UP_LOGS_MAX));
        if self.is_on_disk {
            // Such a state can be larger than the free space. Even a short log is worth much: without it, a member that was
            // away for a moment would need the whole state.
            return (usual.min(DISK_STATE_LOG_BYTES_MAX).min(budget), budget);
        }
        let is_short = self.is_tight() || self.log_free.is_some_and(|free| free < spare);
        (if is_short { 0 } else { usual }, budget)
    }
}

impl Space {
    /// Also returns the snapshots, which then know where the state is.
    pub(crate) fn new(
        log: Log<HostDirectory>,
        folders: NodeFolders,
        snapshots: NodeSnapshots,
        application: Arc<dyn UntypedStateMachine>,
        options: &Builder,
    ) -> (Self, Arc<NodeSnapshots>) {
        let states_apart = folders.states.clone().filter(|states| states.is_apart_from(&folders.snapshots));
        let snapshots = Arc::new(snapshots.with_streams(states_apart));
        let directory = folders.states.unwrap_or(folders.snapshots);
        let log_apart = Some(folders.log).filter(|log| log.is_apart_from(&directory));
        if log_apart.is_none() {
            // Snapshots of a state on disk refer to the log.
            let needed = Arc::downgrade(&snapshots);
            log.leave_free(move || needed.upgrade().map_or(0, |snapshots| snapshots.needs()));
        }
        let memory_limit = options.memory_bytes_max.or(options.host.memory_limit());
        let memory = match options.has_groups {
            true => Memory::of_fleet(memory_limit),
            false => Memory::of_main_group(memory_limit, application, snapshots.is_on_disk()),
        };
        let space = Self {
            memory,
            log,
            snapshots: snapshots.clone(),
            directory,
            log_apart,
            log_bytes_min: options.log_bytes_min,
            arriving: AtomicU64::new(0),
            is_tight: AtomicBool::new(true),
            is_full: AtomicBool::new(false),
            is_quorum_full: AtomicBool::new(false),
        };
        (space, snapshots)
    }

    /// Latencies of the log's syncs.
    pub(crate) fn syncs(&self) -> Latencies {
        self.log.syncs()
    }

    /// Requests the next snapshot, even if little has changed.
    pub(crate) fn ask_for_snapshot(&self) {
        self.snapshots.request();
    }

    pub(crate) fn usage(&self) -> DiskUsage {
        DiskUsage {
            free: self.directory.free().unwrap_or(u64::MAX),
            log_free: self.log_apart.as_ref().map(|log| log.free().unwrap_or(u64::MAX)),
            state: self.snapshots.state_bytes(),
            is_on_disk: self.snapshots.is_on_disk(),
            grown: self.snapshots.grown(),
            needed: self.snapshots.needs(),
            log_bytes_min: self.log_bytes_min,
        }
    }

    /// Whether the state is on disk, and found no space for its newest changes.
    pub(crate) fn is_unstored(&self) -> bool {
        self.snapshots.is_on_disk() && self.snapshots.lacks_space()
    }

    /// Bytes of entries that the log can take at all, also in the space that is reserved.
    fn available_bytes_max(&self) -> u64 {
        let has_failed = self.snapshots.is_on_disk() && self.snapshots.failure().is_some();
        let is_behind = has_failed && self.snapshots.grown() >= UNSTORED_BYTES_MAX;
        if is_behind { 0 } else { self.log.available_bytes_max() }
    }

    /// Whether a snapshot is being taken.
    pub(crate) fn is_building_snapshot(&self) -> bool {
        self.snapshots.is_building()
    }

    /// The last entry that can be purged if this many bytes of the log are kept.
    pub(crate) fn last_before(&self, kept: u64) -> Option<u64> {
        self.log.last_before(kept).ok().flatten()
    }

    /// Gives a failed snapshot the space of the files that the log keeps for reuse.
    pub(crate) fn release_after_failure(&self) {
        if self.snapshots.failure().is_some() {
            self.log.release_reusable_files();
        }
    }

    pub(crate) fn set_tight(&self, is_tight: bool) {
        self.is_tight.store(is_tight, Ordering::Relaxed);
    }

    pub(crate) fn set_full(&self, is_full: bool) {
        if self.is_full.swap(is_full, Ordering::Relaxed) == is_full {
            return;
        }
        let free = self.usage().free;
        match is_full {
            true => tracing::error!(
                free,
                "the disk is full: only commands that free space are accepted; make space on it, or delete data"
            ),
            false => tracing::info!(free, "the disk has space again"),
        }
    }

    pub(crate) fn set_quorum_full(&self, is_full: bool) {
        if self.is_quorum_full.swap(is_full, Ordering::Relaxed) == is_full {
            return;
        }
        match is_full {
            true => tracing::error!(
                "too few voters have disk space for a commit: only commands that free space are accepted; make space on their disks"
            ),
            false => tracing::info!("enough voters have disk space again, or another node leads"),
        }
    }

    /// Whether the disk is too small for the state, so that only commands that free space are accepted.
    pub(crate) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    /// Whether this node leads, and so few voters have space that nothing could be committed.
    pub(crate) fn is_quorum_full(&self) -> bool {
        self.is_quorum_full.load(Ordering::Relaxed)
    }

    /// Whether a leader with this disk could accept commands.
    pub(crate) fn has_free_space(&self) -> bool {
        self.fits(GROWTH_MIN, RESERVED_BYTES)
    }

    /// Whether the log has space for this many bytes of commands, including those in flight, and the disk then still has
    /// space for a snapshot.
    fn fits(&self, bytes: u64, reserved: u64) -> bool {
        let needed = bytes.saturating_add(reserved);
        let is_tight = self.is_tight.load(Ordering::Relaxed);
        self.log.available_bytes() >= needed
            && (!is_tight || self.usage().left() >= needed)
            && !self.is_unstored()
    }

    /// Whether any command is admitted at once. `in_flight` are the bytes of all proposals in flight, including that one.
    pub(crate) fn has_room(&self, in_flight: u64) -> bool {
        !self.is_quorum_full() && self.fits(in_flight, RESERVED_BYTES)
    }

    /// Admits a command on the leader. `in_flight` returns the bytes of all proposals in flight, including this one. If
    /// there is no space, this waits while a snapshot may free some.
    pub(crate) async fn admit(
        &self,
        in_flight: impl Fn() -> u64,
        frees_space: impl Fn() -> bool,
        within: Duration,
    ) -> Result<(), NotAccepted> {
        let fits = || self.has_room(in_flight());
        if fits()
            || (frees_space() && self.available_bytes_max() >= in_flight().saturating_add(LOG_RECORDS_BYTES))
        {
            return Ok(());
        }
        let waited = timeout(within, async {
            while !fits() {
                if self.is_full() || self.is_quorum_full() {
                    return false;
                }
                sleep(SPACE_POLL_INTERVAL).await;
            }
            true
        });
        if waited.await == Ok(true) { Ok(()) } else { Err(NotAccepted::NoSpace) }
    }

    /// Admits entries from another node as soon as there is space for them, also in the space that is reserved for the next
    /// snapshot: a command that frees space may come after them. Until then, they wait here, so that votes and
    /// heartbeats continue. In the log, they would block everything after them.
    ///
    /// The entries count as arriving until the result is dropped.
    pub(crate) async fn arrive(self: &Arc<Self>, entries: &[StoredEntry]) -> ArrivingEntries {
        let bytes = entries.iter().map(entry_size::<NodeConfig>).sum();
        let needed =
            || self.arriving.load(Ordering::Relaxed).saturating_add(bytes).saturating_add(LOG_RECORDS_BYTES);
        while bytes > 0 && self.available_bytes_max() < needed() {
            sleep(SPACE_POLL_INTERVAL).await;
        }
        self.arriving.fetch_add(bytes, Ordering::Relaxed);
        ArrivingEntries { space: self.clone(), bytes }
    }
}

/// Entries from the leader that were admitted, but are not in the log yet.
pub(crate) struct ArrivingEntries {
    space: Arc<Space>,
    bytes: u64,
}

impl Drop for ArrivingEntries {
    fn drop(&mut self) {
        self.space.arriving.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;

    /// A disk with two snapshots of the state and the log since the newer one. The older snapshot will be deleted.
    fn usage(total: u64, state: u64, grown: u64) -> DiskUsage {
        let free = total.saturating_sub(2 * state + grown) * MIB;
        let (state, grown) = (state * MIB, grown * MIB);
        DiskUsage {
            free,
            log_free: None,
            state,
            is_on_disk: false,
            grown,
            needed: grown,
            log_bytes_min: 64 * MIB,
        }
    }

    #[test]
    fn a_snapshot_is_due_when_the_log_has_grown_by_the_size_of_the_state() {
        let due = |state, grown| usage(1 << 20, state, grown).is_snapshot_due();
        assert!(!due(4, 63) && due(4, 64), "not for a small state");
        assert!(!due(10_000, 9_999) && due(10_000, 10_000));
    }

    #[test]
    fn a_snapshot_is_due_while_there_is_space_for_it() {
        for (total, state) in [(50, 4), (1000, 400), (40_000, 10_000), (100_000, 49_000)] {
            let grown = (0..).find(|grown| usage(total, state, *grown).is_snapshot_due()).unwrap();
            // The next snapshot is larger by everything that was written.
            assert!(state + (state + grown) + grown <= total, "{state} of {total}: after {grown}");
        }
    }

    #[test]
    fn a_large_state_on_disk_is_synced_often_and_keeps_a_part_of_the_log() {
        let on_disk = |total, state, grown| DiskUsage {
            free: total * MIB,
            needed: 2 * grown * MIB,
            is_on_disk: true,
            ..usage(0, state, grown)
        };
        assert!(
            on_disk(9_000, 50_000, 64).is_snapshot_due() && !on_disk(9_000, 50_000, 63).is_snapshot_due()
        );
        assert_eq!(on_disk(90_000, 50_000, 0).kept(), (1024 * MIB, 45_000 * MIB));
        assert_eq!(on_disk(1_000, 50_000, 0).kept(), (500 * MIB, 500 * MIB));
        assert_eq!(on_disk(90_000, 100, 0).kept(), (50 * MIB, 400 * MIB));
        let apart = DiskUsage { log_free: Some(100 * MIB), ..on_disk(90_000, 50_000, 0) };
        assert_eq!(apart.kept(), (50 * MIB, 50 * MIB));
    }

    #[test]
    fn without_space_nothing_is_left_and_little_is_enough() {
        let (full, spacious) = (usage(20, 10, 1), usage(1000, 10, 1));
        assert_eq!(full.left(), 0);
        assert!(full.is_snapshot_due() && !usage(20, 10, 0).is_snapshot_due());
        assert!(full.is_tight() && !spacious.is_tight());
    }
}
