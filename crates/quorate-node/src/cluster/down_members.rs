//! The members that the [check of commands](super::readers) does not wait for.

use std::collections::BTreeMap;

use quorate::rt::nonpoison::Mutex;
use tokio::time::Instant;

use crate::api::member::NodeId;

/// The members that have announced their stop, or with which the last exchange of command types has failed.
#[derive(Default)]
pub(super) struct DownMembers(Mutex<BTreeMap<NodeId, Absence>>);

struct Absence {
    /// The time from which the member counts as down.
    from: Instant,
    is_announced: bool,
}

impl DownMembers {
    pub(super) fn contains(&self, id: NodeId) -> bool {
        self.0.lock().get(&id).is_some_and(|absence| absence.from <= Instant::now())
    }

    pub(super) fn note_stop(&self, id: NodeId) {
        self.0.lock().insert(id, Absence { from: Instant::now(), is_announced: true });
    }

    /// The member counts as down `from` that time, unless it answers before.
    pub(super) fn note_failure(&self, id: NodeId, from: Instant) {
        self.0.lock().entry(id).or_insert(Absence { from, is_announced: false });
    }

    /// Records the answer to a request that began at `asked`. The announcement of a stop can overtake the member's last answer. If that
    /// answer counted, the next command would wait an election timeout for the member.
    pub(super) fn note_answer(&self, id: NodeId, asked: Instant) {
        let mut members = self.0.lock();
        if !members.get(&id).is_some_and(|absence| absence.is_announced && absence.from >= asked) {
            members.remove(&id);
        }
    }

    /// Records that the member has sent its record, as it does after a start.
    pub(super) fn note_record(&self, id: NodeId) {
        self.0.lock().remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn an_answer_does_not_undo_a_stop_that_was_announced_after_the_request() {
        let down = DownMembers::default();
        let asked = Instant::now();
        down.note_stop(1);
        down.note_failure(2, asked);
        down.note_answer(1, asked);
        down.note_answer(2, asked);
        assert!(down.contains(1) && !down.contains(2));

        down.note_answer(1, Instant::now() + Duration::from_secs(1));
        assert!(!down.contains(1));
    }
}
