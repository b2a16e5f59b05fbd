//! I13: acknowledged entries survive: every quorum that can elect a leader has a node with the entry on its disk.

use std::collections::BTreeSet;

use quorate_core::Membership;

use crate::invariants::quorum;

/// The entries whose clients were notified that they are done.
#[derive(Clone, Debug, Default)]
pub struct DurableAcks {
    acked: BTreeSet<u64>,
}

impl DurableAcks {
    /// A client was notified that the entry at `index` is done.
    pub fn acknowledged(&mut self, index: u64) {
        self.acked.insert(index);
    }

    /// The acknowledged entries at or after `index`: those to check when a disk loses its entries from there on.
    pub fn from(&self, index: u64) -> impl Iterator<Item = u64> {
        self.acked.range(index..).copied()
    }

    /// The last acknowledged entry.
    pub fn last(&self) -> Option<u64> {
        self.acked.last().copied()
    }
}

/// Checks that every quorum that can elect a leader of `config` has a node that `holds` the entry at `index`, whether the
/// node is up or down. A quorum of log-only voters alone cannot serve clients, and so cannot lose anything for them.
pub fn check(config: &Membership<u64>, log_only: &BTreeSet<u64>, index: u64, holds: impl Fn(u64) -> bool) {
    let lost = quorum::serves(config, log_only, |node| !holds(node));
    assert!(!lost, "I13: a quorum of {config:?} lacks the acknowledged entry {index}");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joint() -> Membership<u64> {
        Membership::new(vec![[1, 2, 3].into(), [3, 4, 5].into()], [])
    }

    #[test]
    fn a_majority_of_one_set_that_must_agree_is_enough() {
        check(&joint(), &BTreeSet::new(), 7, |node| node <= 2);
        let mut acks = DurableAcks::default();
        for index in [3, 5, 9] {
            acks.acknowledged(index);
        }
        assert_eq!((acks.from(4).collect::<Vec<_>>(), acks.last()), (vec![5, 9], Some(9)));
    }

    #[test]
    #[should_panic(expected = "I13:")]
    fn an_entry_that_a_quorum_lacks_is_seen() {
        check(&joint(), &BTreeSet::new(), 7, |node| [1, 4].contains(&node));
    }
}
