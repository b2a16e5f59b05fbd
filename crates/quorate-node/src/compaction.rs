//! Log compaction by disk usage: takes snapshots and purges the log when it has grown or space is short.
//!
//! The library compacts by the number of entries, and does not know their size. This module acts on the bytes that [`Space`] measures.

pub(crate) mod purge_watermark;
pub(crate) mod reclaim;
pub(crate) mod voter_space;

use std::time::Duration;

use tokio::time::Instant;

use crate::state::replicated::apply::Raft;
use crate::state::replicated::snapshots::NodeSnapshots;
use crate::storage::space::Space;
use crate::util::backoff::Backoff;

/// Number of successive checks without free space after which the disk counts as full. A snapshot and a purge take a moment.
const CHECKS_UNTIL_FULL: u32 = 5;
/// Pause after a snapshot that freed no space. It doubles with each such snapshot.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Keeps space free on the disk of this node.
pub(crate) struct Compactor<'a> {
    raft: &'a Raft,
    space: &'a Space,
    snapshots: &'a NodeSnapshots,
    /// The earliest time for the next snapshot.
    next: Instant,
    backoff: Backoff,
    /// Bytes of the log that the last snapshot had to cover.
    grown: u64,
    /// Number of successive checks that found no free space.
    failed_checks: u32,
}

impl<'a> Compactor<'a> {
    pub(crate) fn new(raft: &'a Raft, space: &'a Space, snapshots: &'a NodeSnapshots) -> Self {
        Self { raft, space, snapshots, next: Instant::now(), backoff: BACKOFF, grown: 0, failed_checks: 0 }
    }

    /// Triggers the snapshot and the purges that are due, and records in [`Space`] whether the disk is full.
    pub(crate) async fn check(&mut self) {
        let (space, now) = (self.space, Instant::now());
        let (usage, has_free_space, is_building) =
            (space.usage(), space.has_free_space(), space.is_building_snapshot());
        if has_free_space {
            self.failed_checks = 0;
            if !is_building && usage.grown < self.grown {
                (self.next, self.backoff, self.grown) = (now, BACKOFF, 0);
            }
        } else if !is_building || space.is_unstored() {
            // A running snapshot may free space, so the check does not count then, unless a state on disk found no space for its changes.
            self.failed_checks = self.failed_checks.saturating_add(1);
        }
        let has_grown =
            if self.snapshots.is_postponed() { usage.is_snapshot_urgent() } else { usage.is_snapshot_due() };
        let is_due = has_grown || (!has_free_space && usage.grown > 0);
        let must_retry = usage.is_on_disk && self.snapshots.failure().is_some();
        if !is_building && ((is_due && now >= self.next) || must_retry) {
            // A state on disk writes only what has changed, and deletions free space only after that write. So do not back off.
            let pause = if usage.is_on_disk { BACKOFF.peek() } else { self.backoff.advance() };
            (self.next, self.grown) = (now + pause, usage.grown);
            space.ask_for_snapshot();
            // An error means that the node is stopping.
            let _ = self.raft.trigger().snapshot().await;
        }
        space.release_after_failure();
        space.set_tight(usage.is_tight());
        // Keep `kept` bytes for members that lag, and up to `kept_max` while a member needs the entries after the snapshot that it gets.
        let (kept, kept_max) = usage.kept();
        if let Some(last) = space.last_before(kept_max) {
            let _ = self.raft.trigger().purge_log(last).await;
        }
        if let Some(last) = space.last_before(kept) {
            let _ = self.raft.trigger().purge_unneeded_log(last).await;
        }
        space.set_full(self.failed_checks >= CHECKS_UNTIL_FULL);
    }
}
