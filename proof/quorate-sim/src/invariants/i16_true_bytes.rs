//! I16: nodes receive entries and snapshots exactly as they were proposed and built.

use crate::ids::{Id, Ids};
use crate::invariants::EntryView;
use crate::invariants::i05_committed_log::CommittedLog;
use crate::invariants::places::Places;

/// The fingerprint of the last entry proposed with each log id.
#[derive(Clone, Debug)]
pub struct TrueBytes<L: Ids> {
    proposed: Places<L, u64>,
}

impl<L: Ids> Default for TrueBytes<L> {
    fn default() -> Self {
        Self { proposed: Places::default() }
    }
}

impl<L: Ids> TrueBytes<L> {
    /// A leader proposes an entry. After a crash, the same log id may get another payload if no node received the
    /// first. Whether one did is checked by I4.
    pub fn proposed(&mut self, id: &Id<L>, print: u64) {
        self.proposed.put(id, print);
    }

    /// `node` receives an entry, or reads one from its disk.
    pub fn received(&self, node: u64, entry: &EntryView<'_, L>) {
        let truth = self.proposed.get(entry.id);
        assert_eq!(
            truth,
            Some(&entry.print),
            "I16: {node} received another payload of {} than proposed",
            entry.id
        );
    }

    /// `node` receives a snapshot of the entries below `end`, with `state` as their chained fingerprints.
    pub fn received_snapshot(&self, node: u64, end: u64, state: u64, committed_log: &CommittedLog<L>) {
        let same = end <= committed_log.end() && state == committed_log.chain_at(end);
        assert!(same, "I16: {node} received a snapshot up to {end} that differs from the one built");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Std;
    use crate::invariants::tests::{id, view};

    #[test]
    fn what_was_proposed_last_arrives() {
        let mut bytes = TrueBytes::<Std>::default();
        bytes.proposed(&id(1, 3), 7);
        bytes.proposed(&id(1, 3), 8);
        bytes.proposed(&id(2, 3), 9);
        bytes.received(1, &view(&id(1, 3), 8));
    }

    #[test]
    #[should_panic(expected = "I16:")]
    fn another_payload_is_seen() {
        let mut bytes = TrueBytes::<Std>::default();
        bytes.proposed(&id(1, 3), 7);
        bytes.received(1, &view(&id(1, 3), 8));
    }

    #[test]
    #[should_panic(expected = "I16:")]
    fn another_snapshot_is_seen() {
        let mut committed_log = CommittedLog::<Std>::default();
        committed_log.committed(&view(&id(1, 0), 7), &id(1, 0).leader_id);
        TrueBytes::default().received_snapshot(1, 1, committed_log.chain_at(1), &committed_log);
        TrueBytes::default().received_snapshot(1, 1, 7, &committed_log);
    }

    #[test]
    #[should_panic(expected = "I16:")]
    fn an_entry_that_was_never_proposed_is_detected() {
        TrueBytes::<Std>::default().received(1, &view(&id(1, 3), 8));
    }
}
