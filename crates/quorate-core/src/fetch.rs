//! Fetch: a node copies a greater log, or a snapshot, from a **donor** that need not lead. So a voter that should lead can catch up with one
//! that should not, and then win an ordinary election.
//!
//! The donor's log is a prefix of the log of its **author**: the leader that wrote its last entry. The fetcher changes its log as a request
//! of that leader would, but acknowledges nothing, and learns of no commit. `DESIGN.md` has the safety argument for the guards:
//!
//! 1. The donor's log is greater.
//! 2. The fetcher adopts the donor's vote first.
//! 3. It removes no entry that it knows to be committed.
//! 4. It leaves a leader that is newer than the author before it removes an entry.
//! 5. It keeps its promise to a leader, so its vote does not change before the lease has ended.
//! 6. It ends its campaign, and takes nothing during the installation of a snapshot.

use alloc::vec::Vec;

use crate::follower::Install;
use crate::ids::{LogId, RaftLeaderId, RaftTerm, Vote};
use crate::log::next_index;
use crate::membership::Placed;
use crate::message::{Append, DonorLog, EntryIds, FetchRequest};
use crate::options::Time;
use crate::replica::{Replica, RoleState};

/// What a donor can send in response to a [`FetchRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Supply {
    /// Read entries of this range, from the first one on, and send them with the result of [`donor_log`](Replica::donor_log).
    Entries {
        /// The index of the first entry.
        first: u64,
        /// The index after the last entry to read, at most.
        end: u64,
    },
    /// Open the newest snapshot, and send it with the [`vote`](Replica::vote) that this node has after that.
    Snapshot,
    /// This log is not greater. The fetch is complete.
    UpToDate,
    /// The next entries are not written yet. The fetcher should ask again.
    NotYet,
    /// This log lacks an entry that the fetcher knows to be committed. Or its next entries are purged, and this node has no state. The
    /// fetcher needs another donor.
    Unable,
}

/// Why a node does not take fetched entries or a fetched snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetchRefusal {
    /// This log has changed since the request. Send a new one.
    Outdated,
    /// The donor's log conflicts with a committed entry, so no leader will continue it. Ask another donor.
    ConflictsWithCommit,
    /// This node would have to leave a leader whose lease has not ended.
    LeaderIsAlive,
    /// A snapshot is being installed. Send a new request afterwards.
    Installing,
    /// No correct donor can have sent this, for the given reason.
    Impossible(&'static str),
}

impl FetchRefusal {
    /// A text for the caller's log.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Outdated => "this log has changed since the request",
            Self::ConflictsWithCommit => "the donor's log conflicts with a committed entry",
            Self::LeaderIsAlive => "the lease of this node's leader has not ended",
            Self::Installing => "a snapshot is being installed",
            Self::Impossible(reason) => reason,
        }
    }
}

impl<L: RaftLeaderId> Replica<L> {
    // --- Fetcher.

    /// Describes this log to a donor. Repeat the request until this log is [up to date](Supply::UpToDate).
    ///
    /// Stay with the donor that has the greatest log. This log can be smaller between two responses, so two donors could undo each
    /// other's entries.
    ///
    /// A node that has lost entries must not fetch. A part of the log may have an old membership in which it is a quorum on its own, and
    /// only the commit index of a leader keeps it from campaigning then.
    pub fn fetch_request(&self) -> FetchRequest<L::Committed> {
        let uncommitted = self.log.runs().filter(|last| Some(*last) > self.committed.as_ref());
        FetchRequest { committed: self.committed.clone(), uncommitted: uncommitted.cloned().collect() }
    }

    /// Handles entries from a donor, with the memberships among them. Returns the first index of the new entries, which are queued for the
    /// log store. There is no response.
    pub fn append_fetched(
        &mut self,
        now: Time,
        donor: &DonorLog<L>,
        entries: EntryIds<L::Committed>,
        memberships: Vec<Placed<L::Committed, L::NodeId>>,
    ) -> Result<u64, FetchRefusal> {
        let now = self.pass(now);
        let vote = donor.vote.clone();
        let request = Append { vote, prev: donor.prev.clone(), entries, memberships, commit: None };
        if !request.is_consecutive() || request.entries.last() > Some(&donor.last) {
            return Err(FetchRefusal::Impossible("the entries are not a part of the donor's log"));
        }
        self.check_donor(&donor.vote, &donor.last)?;

        // Guard 1.
        if Some(&donor.last) <= self.log.last() {
            return Err(FetchRefusal::Outdated);
        }
        if donor.prev.as_ref().is_some_and(|prev| !self.log.has(prev)) {
            return Err(FetchRefusal::Outdated);
        }
        let Some(first) = self.log.first_missing(&request.entries) else {
            return Err(FetchRefusal::Outdated);
        };

        // Guard 3. Unlike a leader, a correct donor may lack committed entries. Example: node 1 is catching up with the leader of
        // term 3, and knows that 1.2 is committed.
        //
        //     node 1   1.1  1.2
        //     node 2   1.1  1.2  3.3     leader
        //     node 3   1.1  2.2          a greater log than that of node 1
        if first < next_index(self.committed.as_ref()) {
            return Err(FetchRefusal::ConflictsWithCommit);
        }

        // Guard 4. If node 1 of that example does not know of the commit, it replaces 1.2. Its leader has an acknowledgement of 1.2, and
        // would take the next conflict for a lost disk. With a greater vote, node 1 rejects that leader instead.
        let truncates = first < self.log.next_index();
        let follows_newer_leader =
            self.leader_id().is_some_and(|id| id.to_committed() > donor.last.leader_id);
        self.adopt_vote(now, &donor.vote, truncates && follows_newer_leader)?;

        if !self.take_entries(first, &request) {
            return Err(FetchRefusal::Impossible("the entries are older than those before them"));
        }
        Ok(first)
    }

    /// Handles a donor's snapshot that covers the log up to `last`, with the membership at that point. If this succeeds,
    /// [`next_install`](Self::next_install) will return the snapshot. There is no response.
    ///
    /// A snapshot has only committed entries, so it needs none of the guards 1, 3 and 4.
    pub fn install_fetched(
        &mut self,
        now: Time,
        vote: &Vote<L>,
        last: &LogId<L::Committed>,
        membership: Placed<L::Committed, L::NodeId>,
    ) -> Result<(), FetchRefusal> {
        let now = self.pass(now);
        self.check_donor(vote, last)?;
        if self.log.has(last) {
            return Err(FetchRefusal::Outdated);
        }

        self.adopt_vote(now, vote, false)?;
        match self.accept_snapshot(vote, last, membership) {
            Install::Accepted => Ok(()),
            Install::Impossible(reason) => Err(FetchRefusal::Impossible(reason)),
            Install::Covered(_) | Install::HigherVote(_) | Install::Busy => Err(FetchRefusal::Outdated),
        }
    }

    fn check_donor(&self, vote: &Vote<L>, last: &LogId<L::Committed>) -> Result<(), FetchRefusal> {
        if last.leader_id > vote.leader_id.to_committed() {
            return Err(FetchRefusal::Impossible("the donor's last entry is newer than its vote"));
        }
        // Guard 6. The donor may lack the entries of the snapshot, and its own would then follow the snapshot in this log.
        if self.installing.is_some() {
            return Err(FetchRefusal::Installing);
        }
        Ok(())
    }

    /// Guards 2, 4 and 5. The vote is saved before the log changes, because the log store keeps the order of the writes.
    fn adopt_vote(&mut self, now: Time, donor: &Vote<L>, leaves_leader: bool) -> Result<(), FetchRefusal> {
        // As in `catch_up_with`, the donor's leader does not become the leader of this node.
        let mut vote = Vote { leader_id: donor.leader_id.clone(), committed: false };
        let mut is_greater = vote > self.vote;
        if leaves_leader && !is_greater {
            vote = Vote::new(self.vote.leader_id.term().next(), self.id.clone());
            is_greater = vote > self.vote;
            if !is_greater {
                return Err(FetchRefusal::Impossible("there is no term after the last one"));
            }
        }

        if is_greater && self.leader_is_fresh(now) {
            return Err(FetchRefusal::LeaderIsAlive);
        }
        self.catch_up_with(now, &vote);

        // A leader has every entry of its own term, and all that earlier ones have committed. So it fetches only with a greater vote.
        if self.leading().is_some() {
            return Err(FetchRefusal::Impossible("the donor has entries that its leader lacks"));
        }
        // Guard 6. The votes of a campaign were granted for the former log, and requested from the voters of its membership.
        self.step_down_to(RoleState::Passive);
        Ok(())
    }

    // --- Donor.

    /// What this node can send to a fetcher. A donor does not change, and remembers nothing.
    pub fn supply(&self, request: &FetchRequest<L::Committed>) -> Supply {
        if self.log.last() <= request.last() {
            return Supply::UpToDate;
        }
        // The request does not show where such a log parts from this one. The fetcher would get entries that it has, again and again.
        if request.committed.as_ref().is_some_and(|committed| !self.log.has(committed)) {
            return Supply::Unable;
        }

        let first = self.log.shared_end(&request.uncommitted).max(next_index(request.committed.as_ref()));
        if first < self.log.first_index() {
            return if self.is_log_only() { Supply::Unable } else { Supply::Snapshot };
        }
        let end = self.readable_end.min(first.saturating_add(self.options.payload_entries_max.max(1)));
        if first < end { Supply::Entries { first, end } } else { Supply::NotYet }
    }

    /// Describes this log to a fetcher, after these entries were read from it. `None` if the log no longer has them: send nothing then.
    ///
    /// The fetcher judges the entries by the end of the donor's log. If a leader has replaced them during the read, that end would
    /// vouch for entries of an older log, and these could replace committed ones.
    pub fn donor_log(&self, entries: &EntryIds<L::Committed>) -> Option<DonorLog<L>> {
        if entries.first_index() < self.log.first_index() || self.log.first_missing(entries).is_some() {
            return None;
        }
        let prev = self.log.before(entries.first_index());
        Some(DonorLog { vote: self.vote.clone(), last: self.log.last()?.clone(), prev })
    }
}
