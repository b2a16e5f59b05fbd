//! The expected contents of a node's log: every state that a crash may leave, starting with the last acknowledged one.

use std::collections::{BTreeMap, VecDeque};

use quorate::RaftLogReader;
use quorate::storage::RaftLogStorage;

use crate::storage::machine::{Entry, LogId, Vote};
use crate::storage::node::{Node, drive};

/// The contents of a log.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Contents {
    pub purged: Option<LogId>,
    pub entries: VecDeque<Entry>,
}

impl Contents {
    pub fn first(&self) -> u64 {
        self.purged.as_ref().map_or(0, |purged| purged.index + 1)
    }

    /// The index of the next entry.
    pub fn next(&self) -> u64 {
        self.first() + self.entries.len() as u64
    }

    pub fn last(&self) -> Option<LogId> {
        self.entries.back().map(|entry| entry.log_id).or(self.purged)
    }

    pub fn get(&self, index: u64) -> Option<&Entry> {
        self.entries.get(index.checked_sub(self.first())? as usize)
    }

    fn apply(&mut self, op: &Op) {
        match op {
            Op::Append(entry) => self.entries.push_back(entry.clone()),
            Op::Truncate(from) => self.entries.truncate(from.saturating_sub(self.first()) as usize),
            Op::Purge(id) => {
                let gone = (id.index + 1).saturating_sub(self.first()).min(self.entries.len() as u64);
                self.entries.drain(..gone as usize);
                self.purged = Some(*id);
            }
        }
    }

    /// Reads the whole log.
    pub fn read(node: &mut Node) -> std::io::Result<Self> {
        let Node { log, writer, .. } = node;
        drive(writer, async {
            let purged = log.get_log_state().await?.last_purged_log_id;
            let mut reader = log.get_log_reader().await;
            let entries = reader.try_get_log_entries(..).await?.into();
            Ok(Self { purged, entries })
        })
    }
}

/// A change of a log. Each entry is a change of its own, because a crash may come between any two.
#[derive(Clone, Debug)]
pub enum Op {
    Append(Entry),
    Truncate(u64),
    Purge(LogId),
}

#[derive(Default)]
pub struct Model {
    /// The last acknowledged state.
    base: Contents,
    /// Changes since then, numbered.
    ops: VecDeque<(u64, Op)>,
    numbers: u64,
    /// The state after all changes.
    pub now: Contents,
    /// Every entry that the log ever contained, by index.
    ever: BTreeMap<u64, Vec<Entry>>,
    votes: Vec<Option<Vote>>,
    vote_acknowledged: usize,
    pub marks: Vec<Option<LogId>>,
}

impl Model {
    pub fn new() -> Self {
        Self { votes: vec![None], marks: vec![None], ..Self::default() }
    }

    /// Records a change. Returns its number for [`acknowledged`](Self::acknowledged).
    pub fn did(&mut self, op: Op) -> u64 {
        if let Op::Append(entry) = &op {
            self.ever.entry(entry.log_id.index).or_default().push(entry.clone());
        }
        self.now.apply(&op);
        self.numbers += 1;
        self.ops.push_back((self.numbers, op));
        self.numbers
    }

    /// Records that all changes up to this number are acknowledged.
    pub fn acknowledged(&mut self, number: u64) {
        while let Some((at, op)) = self.ops.front()
            && *at <= number
        {
            self.base.apply(op);
            self.ops.pop_front();
        }
    }

    /// The index after the last acknowledged entry whose removal has not begun.
    pub fn safe_next(&self) -> u64 {
        let begun = |(_, op): &(u64, Op)| if let Op::Truncate(from) = op { Some(*from) } else { None };
        self.ops.iter().filter_map(begun).fold(self.base.next(), u64::min)
    }

    pub fn votes(&mut self, vote: Vote) -> usize {
        self.votes.push(Some(vote));
        self.votes.len() - 1
    }

    pub fn vote_acknowledged(&mut self, number: usize) {
        self.vote_acknowledged = self.vote_acknowledged.max(number);
    }

    /// I13, I16: after a crash, the log contains everything acknowledged, and perhaps some later changes in order. If
    /// damage cannot be detected (`lenient`), it must at least contain no entry that was never written.
    pub fn check_log(&mut self, found: Contents, lenient: bool) {
        let mut state = self.base.clone();
        let mut fits = state == found;
        for (_, op) in &self.ops {
            if fits {
                break;
            }
            state.apply(op);
            fits = state.purged == found.purged && state.next() == found.next() && state == found;
        }
        if !fits {
            for (index, entry) in (found.first()..).zip(&found.entries) {
                let known = self.ever.get(&index).is_some_and(|all| all.contains(entry));
                assert!(known, "I16: entry {index} was never written: {:?}", entry.log_id);
            }
            assert!(
                lenient,
                "I13: the log holds {:?} to {:?}, acknowledged was {:?} to {:?}, written {:?}",
                found.purged,
                found.last(),
                self.base.purged,
                self.base.last(),
                self.now.last(),
            );
        }
        self.ops.clear();
        self.base = found.clone();
        self.now = found;
    }

    /// I9: an older vote never replaces an acknowledged one. If the disk has lost both copies undetectably (`lenient`),
    /// the vote must at least be one that was given.
    pub fn check_vote(&mut self, found: Option<Vote>, lenient: bool) {
        let allowed = if lenient { 0 } else { self.vote_acknowledged };
        let fits = self.votes[allowed..].iter().rposition(|vote| *vote == found);
        let acknowledged = &self.votes[self.vote_acknowledged];
        assert!(fits.is_some(), "I9: the vote is {found:?}, acknowledged was {acknowledged:?}");
        // A later vote that is no longer on the disk may not come back.
        self.vote_acknowledged = allowed + fits.unwrap_or_default();
        self.votes.truncate(self.vote_acknowledged + 1);
    }

    /// I16: the saved commit index is one that was saved.
    pub fn check_mark(&self, found: Option<LogId>) {
        assert!(self.marks.contains(&found), "I16: the commit mark {found:?} was never given");
    }
}
