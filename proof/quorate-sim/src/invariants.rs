//! The invariants that must hold through every fault: one file for each, all checked by one observer.
//!
//! Each invariant is a value that survives crashes of the simulated nodes. It receives each event as it happens, and
//! panics with its number on a violation. Invariants know nodes, votes, log ids and fingerprints of payloads, so that
//! they do not depend on a layer. The simulation of the library has an observer of its own (`library::observer`).
//!
//! The head of each file states its rule. I3, I8 and I19 are checked on the core, the others also on the library. Two have no file:
//!
//! - I20: the same seed repeats exactly, and nothing panics ([`runner`](quorate_check::runner), [`run`](crate::run)).
//! - I21: a request of a client is applied once, however often it is proposed (`storage/sessions.rs`, `library/once.rs`).
//!
//! Where a layer has client histories, these are checked as well.

pub mod i01_vote_once;
pub mod i02_one_leader;
pub mod i03_append_only;
pub mod i04_log_matching;
pub mod i05_committed_log;
pub mod i06_leader_complete;
pub mod i07_durable_quorum;
pub mod i08_own_entries;
pub mod i09_monotonic;
pub mod i10_apply_once;
pub mod i11_order;
pub mod i12_membership;
pub mod i13_durable_acks;
pub mod i14_fresh_reads;
pub mod i15_lease;
pub mod i16_true_bytes;
pub mod i17_snapshot;
pub mod i18_liveness;
pub mod i19_resources;
pub mod places;
pub mod quorum;

use std::collections::BTreeSet;

use quorate_core::Membership;
use quorate_core::ids::Vote;

use crate::ids::{Id, Ids};
use crate::invariants::i01_vote_once::VoteOnce;
use crate::invariants::i02_one_leader::OneLeader;
use crate::invariants::i03_append_only::AppendOnly;
use crate::invariants::i04_log_matching::LogMatching;
use crate::invariants::i05_committed_log::CommittedLog;
use crate::invariants::i09_monotonic::Monotonic;
use crate::invariants::i10_apply_once::ApplyOnce;
use crate::invariants::i13_durable_acks::DurableAcks;
use crate::invariants::i14_fresh_reads::FreshReads;
use crate::invariants::i15_lease::Lease;
use crate::invariants::i16_true_bytes::TrueBytes;
use crate::invariants::i17_snapshot::Snapshots;

/// An entry as the observer knows it.
#[derive(Clone, Copy, Debug)]
pub struct EntryView<'a, L: Ids> {
    /// The log id.
    pub id: &'a Id<L>,
    /// A fingerprint of everything that the entry carries: different payloads have different ones.
    pub print: u64,
    /// The membership, if the entry holds one.
    pub config: Option<&'a Membership<u64>>,
}

/// The observer, with the state of each invariant.
#[derive(Clone, Debug)]
pub struct Oracle<L: Ids> {
    /// I1.
    pub votes: VoteOnce<L>,
    /// I2.
    pub leaders: OneLeader,
    /// I3.
    pub append_only: AppendOnly<L>,
    /// I4.
    pub entries: LogMatching<L>,
    /// I5. Other invariants also use this list of everything that was ever committed.
    pub committed_log: CommittedLog<L>,
    /// I9.
    pub monotonic: Monotonic<L>,
    /// I10.
    pub applied: ApplyOnce,
    /// I13.
    pub acks: DurableAcks,
    /// Voters without a state.
    pub log_only: BTreeSet<u64>,
    /// I14.
    pub reads: FreshReads,
    /// I15.
    pub lease: Lease<L>,
    /// I16.
    pub bytes: TrueBytes<L>,
    /// I17.
    pub snapshots: Snapshots,
    /// Number of elections won.
    pub elections: u64,
    /// Number of memberships committed.
    pub changes: u64,
}

impl<L: Ids> Default for Oracle<L> {
    fn default() -> Self {
        Self {
            votes: VoteOnce::default(),
            leaders: OneLeader::default(),
            append_only: AppendOnly::default(),
            entries: LogMatching::default(),
            committed_log: CommittedLog::default(),
            monotonic: Monotonic::default(),
            applied: ApplyOnce::default(),
            acks: DurableAcks::default(),
            log_only: BTreeSet::new(),
            reads: FreshReads::default(),
            lease: Lease::default(),
            bytes: TrueBytes::default(),
            snapshots: Snapshots::default(),
            elections: 0,
            changes: 0,
        }
    }
}

impl<L: Ids> Oracle<L> {
    /// I2, I6: a node won an election. `has` tells whether its log or a snapshot covers an entry.
    pub fn leads(&mut self, node: u64, vote: &Vote<L>, has: impl Fn(&Id<L>) -> bool) {
        self.elections += 1;
        self.leaders.leads(node, vote);
        i06_leader_complete::check(&self.committed_log, vote, has);
    }

    /// I4: consecutive entries leave a node or become durable. `prev` comes before the first of them.
    ///
    /// Entries that exist only in memory do not count: a crash may lose them, and other entries may be proposed in
    /// their place.
    pub fn entries_seen<'a>(
        &mut self,
        entries: impl Iterator<Item = EntryView<'a, L>>,
        prev: Option<&'a Id<L>>,
    ) {
        let mut prev = prev;
        for entry in entries {
            self.entries.seen(&entry, prev);
            prev = Some(entry.id);
        }
    }

    /// I5, I12: a node learns that an entry is committed, from the leader `by` or as that leader.
    pub fn committed(&mut self, entry: &EntryView<'_, L>, by: &L::Committed) {
        let index = entry.id.index;
        let is_new = index == self.committed_log.end();
        if is_new && let Some(next) = entry.config {
            if let Some(before) = self.committed_log.config_at(index) {
                i12_membership::check_adjacent(before, next);
            }
            self.changes += 1;
        }
        self.committed_log.committed(entry, by);
        if is_new {
            self.lease.committed(by);
        }
    }

    /// I13, I14: a client was notified that its write at `id` is done. Later reads must see it, and it must survive.
    ///
    /// `holds` tells whether a node's disk has the entry or a snapshot that covers it.
    pub fn acknowledged(&mut self, id: &Id<L>, holds: impl Fn(u64) -> bool) {
        assert!(self.committed_log.has(id), "I13: {id} was acknowledged and is not committed");
        self.acks.acknowledged(id.index);
        self.reads.saw(id.index + 1);
        self.check_survives(id.index, holds);
    }

    /// I13 for one entry: every quorum has a node that holds it.
    pub fn check_survives(&self, index: u64, holds: impl Fn(u64) -> bool) {
        if let Some(config) = self.committed_log.config_at(self.committed_log.end()) {
            i13_durable_acks::check(config, &self.log_only, index, holds);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use quorate_core::ids::LogId;
    use quorate_core::ids::RaftLeaderId;

    use super::*;
    use crate::ids::Std;

    /// The log id at `index` of the leader of `term`.
    pub(crate) fn id(term: u64, index: u64) -> Id<Std> {
        LogId::new(Std::new(term, 1).to_committed(), index)
    }

    /// An entry without a membership.
    pub(crate) fn view(id: &Id<Std>, print: u64) -> EntryView<'_, Std> {
        EntryView { id, print, config: None }
    }

    #[test]
    fn a_write_that_is_committed_and_kept_may_be_acknowledged() {
        let mut oracle = Oracle::<Std>::default();
        let config = Membership::new(vec![[1, 2, 3].into()], []);
        oracle.committed(&EntryView { config: Some(&config), ..view(&id(1, 0), 3) }, &id(1, 0).leader_id);
        oracle.acknowledged(&id(1, 0), |node| node != 1);
        assert_eq!((oracle.reads.begins(), oracle.changes), (1, 1));
    }

    #[test]
    #[should_panic(expected = "I13:")]
    fn a_write_that_is_acknowledged_too_early_is_seen() {
        Oracle::<Std>::default().acknowledged(&id(1, 0), |_| true);
    }

    #[test]
    #[should_panic(expected = "I12:")]
    fn the_oracle_compares_memberships_as_they_are_committed() {
        let mut oracle = Oracle::<Std>::default();
        for (index, voter) in [(0, 1), (1, 2)] {
            let config = Membership::new(vec![[voter].into()], []);
            let entry = id(1, index);
            oracle.committed(&EntryView { config: Some(&config), ..view(&entry, 3) }, &entry.leader_id);
        }
    }

    #[test]
    #[should_panic(expected = "I4:")]
    fn the_oracle_compares_runs_of_entries() {
        let mut oracle = Oracle::<Std>::default();
        let (first, second) = (id(1, 0), id(1, 1));
        oracle.entries_seen([view(&first, 3), view(&second, 4)].into_iter(), None);
        oracle.entries_seen([view(&second, 4)].into_iter(), Some(&id(2, 0)));
    }

    #[test]
    #[should_panic(expected = "I6:")]
    fn the_oracle_asks_new_leaders_for_what_is_committed() {
        let mut oracle = Oracle::<Std>::default();
        oracle.committed(&view(&id(1, 0), 3), &id(1, 0).leader_id);
        oracle.leads(2, &Vote::new_committed(2, 2), |_| false);
    }
}
