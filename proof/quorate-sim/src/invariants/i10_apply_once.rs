//! I10: each committed entry is applied once, in order, and the state equals the result of these entries.

use std::collections::BTreeMap;

use crate::ids::Ids;
use crate::invariants::EntryView;
use crate::invariants::i05_committed_log::{CommittedLog, chain};

/// The next index of each node's state machine, and the chained fingerprints of the entries that it applied.
#[derive(Clone, Debug, Default)]
pub struct ApplyOnce {
    states: BTreeMap<u64, (u64, u64)>,
}

impl ApplyOnce {
    /// The state machine of `node` applies an entry.
    pub fn applies<L: Ids>(&mut self, node: u64, entry: &EntryView<'_, L>, committed_log: &CommittedLog<L>) {
        let index = entry.id.index;
        let (next, state) = self.states.entry(node).or_insert((0, 0));
        assert_eq!(index, *next, "I10: {node} applies entries once, in order");
        (*next, *state) = (index + 1, chain(*state, entry.print));
        let truth = committed_log.chain_at(*next);
        assert!(committed_log.end() >= *next, "I10: {node} applies {}, which is not committed", entry.id);
        assert_eq!(*state, truth, "I10: {node} applies {}, which differs from the committed entry", entry.id);
    }

    /// The state machine of `node` started or installed a snapshot. It now continues at `next`; `state` is the chain of
    /// all entries before.
    pub fn stands_at<L: Ids>(&mut self, node: u64, next: u64, state: u64, committed_log: &CommittedLog<L>) {
        assert!(committed_log.end() >= next, "I10: {node} has applied entries that are not committed");
        assert_eq!(
            state,
            committed_log.chain_at(next),
            "I10: the state of {node} differs from the result of its entries"
        );
        self.states.insert(node, (next, state));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Std;
    use crate::invariants::tests::{id, view};

    fn committed_log() -> CommittedLog<Std> {
        let mut committed_log = CommittedLog::default();
        for index in 0..4 {
            committed_log.committed(&view(&id(1, index), 10 + index), &id(1, 0).leader_id);
        }
        committed_log
    }

    #[test]
    fn entries_follow_each_other_from_wherever_the_state_stands() {
        let (committed_log, mut states) = (committed_log(), ApplyOnce::default());
        states.applies(1, &view(&id(1, 0), 10), &committed_log);
        states.applies(1, &view(&id(1, 1), 11), &committed_log);
        states.stands_at(1, 3, committed_log.chain_at(3), &committed_log);
        states.applies(1, &view(&id(1, 3), 13), &committed_log);
    }

    #[test]
    #[should_panic(expected = "I10:")]
    fn an_entry_applied_twice_is_seen() {
        let (committed_log, mut states) = (committed_log(), ApplyOnce::default());
        states.applies(1, &view(&id(1, 0), 10), &committed_log);
        states.applies(1, &view(&id(1, 0), 10), &committed_log);
    }

    #[test]
    #[should_panic(expected = "I10:")]
    fn an_entry_left_out_is_seen() {
        ApplyOnce::default().applies(1, &view(&id(1, 1), 11), &committed_log());
    }

    #[test]
    #[should_panic(expected = "I10:")]
    fn another_entry_than_the_committed_one_is_seen() {
        ApplyOnce::default().applies(1, &view(&id(1, 0), 99), &committed_log());
    }

    #[test]
    #[should_panic(expected = "I10:")]
    fn a_state_apart_from_its_index_is_seen() {
        ApplyOnce::default().stands_at(1, 2, committed_log().chain_at(1), &committed_log());
    }
}
