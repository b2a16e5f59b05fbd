//! Log ids by leader: which leader proposed which entries.

use alloc::collections::VecDeque;

use crate::ids::{LogId, RaftCommittedLeaderId};
use crate::message::EntryIds;

/// The log ids of all entries, stored as one id per leader run, and the last purged id.
///
/// A run is a sequence of entries that one leader proposed, stored as the id of its *last* entry. Leaders only increase
/// along a log, so the list is sorted, and a log of a million entries takes a few ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Log<C: RaftCommittedLeaderId> {
    purged: Option<LogId<C>>,
    runs: VecDeque<LogId<C>>,
}

impl<C: RaftCommittedLeaderId> Default for Log<C> {
    fn default() -> Self {
        Self { purged: None, runs: VecDeque::new() }
    }
}

impl<C: RaftCommittedLeaderId> Log<C> {
    /// A log that is purged up to `purged`, with the last log id of each later leader.
    pub fn new(purged: Option<LogId<C>>, last_of_each_leader: impl IntoIterator<Item = LogId<C>>) -> Self {
        let mut log = Self { purged, runs: VecDeque::new() };
        for log_id in last_of_each_leader {
            if Some(&log_id) > log.purged.as_ref() {
                log.extend_to(log_id);
            }
        }
        log
    }

    /// The id of the last purged entry.
    pub fn purged(&self) -> Option<&LogId<C>> {
        self.purged.as_ref()
    }

    /// The id of the last entry, purged or not.
    pub fn last(&self) -> Option<&LogId<C>> {
        self.runs.back().or(self.purged.as_ref())
    }

    /// The index after the last entry.
    pub fn next_index(&self) -> u64 {
        next_index(self.last())
    }

    /// The index of the first entry that can be read.
    pub fn first_index(&self) -> u64 {
        next_index(self.purged())
    }

    /// The last log id of each leader, oldest first.
    pub fn runs(&self) -> impl Iterator<Item = &LogId<C>> {
        self.runs.iter()
    }

    /// The id of the entry at `index`. Known for entries that can be read, and for the last purged one.
    pub fn get(&self, index: u64) -> Option<LogId<C>> {
        if let Some(purged) = &self.purged
            && index <= purged.index
        {
            return (index == purged.index).then(|| purged.clone());
        }
        let at = self.runs.partition_point(|run| run.index < index);
        self.runs.get(at).map(|run| LogId::new(run.leader_id.clone(), index))
    }

    /// Whether the log contains, or contained, an entry with exactly this id.
    ///
    /// Only the last purged id is known. An earlier entry counts as present unless its leader is greater than the
    /// leader of the last purged entry: only committed entries are purged, and leaders only increase along a log.
    pub fn has(&self, log_id: &LogId<C>) -> bool {
        match &self.purged {
            Some(purged) if log_id.index < purged.index => log_id.leader_id <= purged.leader_id,
            _ => self.get(log_id.index).as_ref() == Some(log_id),
        }
    }

    /// The id of the entry before `index`, or `None` at the start of the log.
    pub fn before(&self, index: u64) -> Option<LogId<C>> {
        index.checked_sub(1).and_then(|index| self.get(index))
    }

    /// Appends entries of one leader, up to `last`.
    pub(crate) fn extend_to(&mut self, last: LogId<C>) {
        debug_assert!(self.last().is_none_or(|own| *own < last), "a log only grows upwards");
        match self.runs.back_mut() {
            Some(run) if run.leader_id == last.leader_id => run.index = last.index,
            _ => self.runs.push_back(last),
        }
    }

    /// Removes all entries from `index` on.
    pub(crate) fn truncate_from(&mut self, index: u64) {
        while let Some(run) = self.runs.back()
            && run.index >= index
        {
            let leader_id = run.leader_id.clone();
            self.runs.pop_back();
            let start = next_index(self.last());
            if start < index {
                self.runs.push_back(LogId::new(leader_id, index.saturating_sub(1)));
                return;
            }
        }
    }

    /// Removes the entries up to `upto`, which may be beyond the end.
    pub(crate) fn purge(&mut self, upto: LogId<C>) {
        while self.runs.front().is_some_and(|run| run.index <= upto.index) {
            self.runs.pop_front();
        }
        self.purged = Some(upto);
    }

    /// The end of the entries that this log is known to share with another one that has these ids.
    ///
    /// Two logs with entries of the same leader are equal up to the end of the shorter run (I4).
    pub(crate) fn shared_end(&self, ids: &[LogId<C>]) -> u64 {
        let shared = ids.iter().filter_map(|theirs| {
            let ours = self.runs().chain(&self.purged).find(|ours| ours.leader_id == theirs.leader_id)?;
            Some(ours.min(theirs))
        });
        next_index(shared.max())
    }

    /// The index of the first of `entries` whose id this log does not contain.
    ///
    /// Purged entries are compared as in [`has`](Self::has).
    pub(crate) fn first_missing(&self, entries: &EntryIds<C>) -> Option<u64> {
        if let Some(purged) = &self.purged
            && let Some(last) = entries.last()
            && let index = last.index.min(purged.index)
            && let Some(leader_id) = entries.leader_at(index)
            && (*leader_id > purged.leader_id || index == purged.index && *leader_id != purged.leader_id)
        {
            return Some(index);
        }
        let mut index = entries.first_index().max(self.first_index());
        for run in entries.runs() {
            while index <= run.index {
                let at = self.runs.partition_point(|own| own.index < index);
                match self.runs.get(at) {
                    Some(own) if own.leader_id == run.leader_id => {
                        index = own.index.min(run.index).saturating_add(1);
                    }
                    _ => return Some(index),
                }
            }
        }
        None
    }
}

/// The index after `log_id`; 0 for `None`.
pub fn next_index<C: RaftCommittedLeaderId>(log_id: Option<&LogId<C>>) -> u64 {
    log_id.map_or(0, |log_id| log_id.index.saturating_add(1))
}
