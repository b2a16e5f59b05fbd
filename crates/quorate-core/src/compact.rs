//! When to build a snapshot, and which entries to purge afterwards (thesis §5.1).

use crate::ids::{LogId, RaftLeaderId};
use crate::log::next_index;
use crate::progress::Progress;
use crate::replica::{Replica, RoleState};
use crate::work::Write;

/// A peer that has not responded for this many maximum election timeouts is gone, and no entries are kept for it.
const GONE_TIMEOUTS: u32 = 4;

impl<L: RaftLeaderId> Replica<L> {
    /// The next snapshot is due when all entries below this index are applied. A requested snapshot covers the entries
    /// that were committed at the request. The policy counts entries since the last snapshot or attempt.
    pub(crate) fn snapshot_due_at(&self) -> Option<u64> {
        let since = next_index(self.snapshot.as_ref()).max(self.snapshot_tried);
        // A policy of zero entries would build snapshots endlessly.
        let by_policy = self.options.snapshot_after.map(|after| since.saturating_add(after.max(1)));
        self.snapshot_wanted.into_iter().chain(by_policy).min()
    }

    /// Requests a snapshot regardless of the policy. It is built once all entries committed by now are applied.
    pub fn snapshot_now(&mut self) {
        // Keep a pending request as it is: repeated requests under steady writes would otherwise postpone it forever.
        self.snapshot_wanted.get_or_insert(next_index(self.committed.as_ref()));
    }

    pub(crate) fn build_is_due(&self) -> bool {
        let applied = next_index(self.applied.as_ref());
        let due = self.snapshot_due_at().is_some_and(|end| end <= applied);
        due && applied > 0 && !self.snapshot_building && self.installing.is_none()
    }

    /// Whether to build a snapshot now. It is built in the background; report [`built`](Self::built) when it is
    /// finished or has failed.
    pub fn next_build(&mut self) -> bool {
        if !self.build_is_due() {
            return false;
        }
        self.snapshot_wanted = None;
        self.snapshot_building = true;
        self.snapshot_tried = next_index(self.applied.as_ref());
        true
    }

    /// Reports that a snapshot up to `last` is stored, or `None` if none was built.
    pub fn built(&mut self, last: Option<LogId<L::Committed>>) {
        self.snapshot_building = false;
        // The builder may have read a newer state, so the snapshot may cover entries not yet reported as applied. Purge
        // nothing until they are.
        if last > self.applied && last <= self.applying {
            self.built_ahead = self.built_ahead.take().max(last);
        } else if last <= self.applied {
            self.take_snapshot(last);
        }
    }

    /// Accepts a snapshot that was built ahead, once the entries that it covers are applied.
    pub(crate) fn take_built_ahead(&mut self) {
        if self.built_ahead.is_some() && self.built_ahead <= self.applied {
            let last = self.built_ahead.take();
            self.take_snapshot(last);
        }
    }

    fn take_snapshot(&mut self, last: Option<LogId<L::Committed>>) {
        if last > self.snapshot {
            self.snapshot = last;
            self.purge_by_policy();
        }
    }

    /// Purges the entries that the snapshot covers, except `keep_in_log` entries for peers that lag slightly, and those
    /// that a peer needs after the snapshot that it was sent.
    fn purge_by_policy(&mut self) {
        let due = self.purge_due();
        if let RoleState::Leader(leader) = &mut self.role {
            // Not `due`: the caller may purge up to the end of the snapshot.
            let covered = next_index(self.snapshot.as_ref());
            leader.peers.values_mut().for_each(|progress| progress.note_caught_up(covered));
        }
        let end = due.min(self.needed_by_peers(due)).min(self.purgeable_end());
        self.purge_waits = end < due;
        let enough = self.purge_end.saturating_add(self.options.purge_batch.max(1)) <= end;
        if enough {
            self.purge_end = end;
            self.pump_purge();
        }
    }

    /// The end of the entries that the policy purges.
    fn purge_due(&self) -> u64 {
        next_index(self.snapshot.as_ref()).saturating_sub(self.options.keep_in_log)
    }

    /// Purges what had to wait for `peer`, if it has caught up.
    pub(crate) fn resume_purge_after(&mut self, peer: &L::NodeId) {
        let progress = self.leading().filter(|_| self.purge_waits).and_then(|leader| leader.peers.get(peer));
        if progress.and_then(Progress::needed_from) >= Some(self.purge_due()) {
            self.resume_purge();
        }
    }

    /// Purges what had to wait for a peer that has caught up since, or that is gone.
    pub(crate) fn resume_purge(&mut self) {
        if self.purge_waits {
            self.purge_by_policy();
        }
        self.pump_purge();
    }

    /// The first entry that a peer needs after the snapshot that it was sent; `u64::MAX` if there is no such peer.
    ///
    /// While a snapshot is sent and installed, clients write more entries. If the next snapshot removed them, the peer
    /// would need that one too, and would never catch up under a steady load. The disk is limited, so no more than
    /// [`catch_up_entries_max`](crate::Options::catch_up_entries_max) entries before `due` are kept.
    fn needed_by_peers(&self, due: u64) -> u64 {
        let least = if self.keeps_all_for_catch_up {
            0
        } else {
            due.saturating_sub(self.options.catch_up_entries_max())
        };
        let timeout = self.options.election_timeout_max.saturating_mul(GONE_TIMEOUTS);
        let peers = self.leading().into_iter().flat_map(|leader| leader.peers.values());
        let present = peers.filter(|peer| peer.acked_time.is_some_and(|acked| self.clock < acked + timeout));
        present.filter_map(Progress::needed_from).filter(|needed| *needed >= least).min().unwrap_or(u64::MAX)
    }

    /// Lifts [`catch_up_entries_max`](crate::Options::catch_up_entries_max), for a caller that limits the log in bytes with
    /// [`purge`](Self::purge).
    pub fn keep_all_for_catch_up(&mut self) {
        self.keeps_all_for_catch_up = true;
    }

    /// Like [`purge`](Self::purge), but leaves the entries that a peer needs after the snapshot that it was sent.
    pub fn purge_unneeded(&mut self, upto: u64) {
        let needed = self.needed_by_peers(upto.saturating_add(1));
        if let Some(before) = needed.checked_sub(1) {
            self.purge(upto.min(before));
        }
    }

    /// Purges the entries up to `upto` at an operator's request. Entries that no snapshot covers stay.
    pub fn purge(&mut self, upto: u64) {
        let end = upto.saturating_add(1).min(next_index(self.snapshot.as_ref())).min(self.purgeable_end());
        if end > self.purge_end {
            self.purge_end = end;
            self.pump_purge();
        }
    }

    /// Purges the scheduled entries, except those that are being read for a peer.
    ///
    /// No new read begins below the scheduled end, so this waits for at most one read per peer.
    pub(crate) fn pump_purge(&mut self) {
        let reading = match &self.role {
            RoleState::Leader(leader) => leader.peers.values().filter_map(|progress| progress.reading).min(),
            _ => None,
        };
        let end = self.purge_end.min(reading.unwrap_or(u64::MAX));
        if end <= self.log.first_index() {
            return;
        }
        if let Some(upto) = self.log.before(end) {
            debug_assert!(
                Some(&upto) <= self.snapshot.as_ref(),
                "I11: only entries in a snapshot are purged"
            );
            self.log.purge(upto.clone());
            self.writes.push_back(Write::Purge { upto });
        }
    }
}
