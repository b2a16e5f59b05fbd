//! I6: a leader has all entries that earlier leaders committed.

use quorate_core::ids::Vote;

use crate::ids::{Id, Ids};
use crate::invariants::i05_committed_log::CommittedLog;

/// A node won an election with `vote`. `has` tells whether its log or snapshot covers an entry.
///
/// Only entries committed by *lesser* leaders count. A leader that is elected late may lack entries that a greater
/// leader has committed since.
pub fn check<L: Ids>(committed_log: &CommittedLog<L>, vote: &Vote<L>, has: impl Fn(&Id<L>) -> bool) {
    let own = vote.leader_id.to_committed();
    for entry in committed_log.entries().iter().filter(|entry| entry.by < own) {
        assert!(has(&entry.id), "I6: leader {} lacks {}", vote.leader_id, entry.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Std;
    use crate::invariants::tests::{id, view};

    fn committed_log() -> CommittedLog<Std> {
        let mut committed_log = CommittedLog::default();
        committed_log.committed(&view(&id(1, 0), 3), &id(1, 0).leader_id);
        committed_log.committed(&view(&id(3, 1), 3), &id(3, 0).leader_id);
        committed_log
    }

    #[test]
    fn a_late_leader_may_lack_what_a_greater_one_committed() {
        check(&committed_log(), &Vote::new_committed(2, 1), |held| held.index == 0);
        check(&committed_log(), &Vote::new_committed(4, 1), |_| true);
    }

    #[test]
    #[should_panic(expected = "I6:")]
    fn a_leader_without_a_committed_entry_is_seen() {
        check(&committed_log(), &Vote::new_committed(4, 1), |held| held.index == 0);
    }
}
