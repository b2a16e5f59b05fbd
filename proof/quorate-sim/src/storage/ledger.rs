//! The model of a shared log: what is durable, and the writes after it. A crash keeps a prefix of these writes.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use quorate_log::shared::{Position, SharedLog, Snapshots, StoredGroup};
use quorate_log::sim_disk::SimDisk;

/// Size of a record without its entry and its padding.
const RECORD_BYTES: u64 = 57;

#[derive(Default)]
pub struct Ledger {
    /// After all writes.
    pub now: Contents,
    durable: Contents,
    staged: VecDeque<(Position, Write)>,
    /// The committed indexes that each group may have after a crash, the newest last.
    commits: BTreeMap<u64, Vec<Option<u64>>>,
    /// The same for its snapshot.
    snapshots: BTreeMap<u64, Vec<Option<Bytes>>>,
}

#[derive(Clone, Default, PartialEq, Eq)]
pub struct Contents {
    pub groups: BTreeMap<u64, Group>,
    note: Option<Bytes>,
}

#[derive(Clone, Default, PartialEq, Eq)]
pub struct Group {
    /// Without the committed index, which is not ordered with the writes.
    pub stored: StoredGroup,
    entries: Vec<Bytes>,
}

/// A write, with the key of its group.
#[derive(Clone)]
pub enum Write {
    Create(u64, Bytes),
    Remove(u64),
    Append(u64, u64, Vec<Bytes>),
    Truncate(u64, u64),
    Purge(u64, u64, Bytes),
    Vote(u64, Bytes),
    Note(Bytes),
}

impl Ledger {
    pub fn staged(&mut self, write: Write, position: Position) {
        self.now.apply(&write);
        match write {
            // A crash may keep some entries of an append.
            Write::Append(key, first, entries) => {
                let each =
                    (first..).zip(entries).map(|(index, entry)| Write::Append(key, index, vec![entry]));
                self.staged.extend(each.map(|write| (position, write)));
            }
            write => self.staged.push_back((position, write)),
        }
    }

    /// Records that the writes up to a position are durable. Returns the number of new ones.
    pub fn durable(&mut self, position: Position) -> u64 {
        let count = self.staged.iter().take_while(|(staged, _)| *staged <= position).count();
        self.staged.drain(..count).for_each(|(_, write)| self.durable.apply(&write));
        count as u64
    }

    pub fn is_durable(&self) -> bool {
        self.staged.is_empty()
    }

    pub fn committed(&mut self, key: u64, index: u64) {
        self.commits.entry(key).or_insert_with(|| vec![None]).push(Some(index));
    }

    pub fn commits_are_durable(&mut self) {
        self.commits.values_mut().for_each(|commits| _ = commits.drain(..commits.len() - 1));
    }

    /// Records a snapshot. If its save has failed, the one before may still be there.
    pub fn saved(&mut self, key: u64, snapshot: Bytes, is_durable: bool) {
        let snapshots = self.snapshots.entry(key).or_insert_with(|| vec![None]);
        if is_durable {
            snapshots.clear();
        }
        snapshots.push(Some(snapshot));
    }

    /// Checks what a log holds after a crash, and continues from there.
    pub fn reopened(&mut self, log: &SharedLog<SimDisk>, snapshots: &Snapshots<SimDisk>) {
        let mut found = Contents { note: log.note(), ..Contents::default() };
        for mut stored in log.groups() {
            let (key, committed) = (stored.key, stored.committed.take());
            let possible = self.commits.insert(key, vec![committed]).unwrap_or(vec![None]);
            assert!(
                possible.contains(&committed),
                "I9: group {key} has committed {committed:?}, not {possible:?}"
            );
            let entries = log.read(key, stored.first..u64::MAX, u64::MAX);
            let entries = entries.unwrap_or_else(|error| panic!("I13: group {key} cannot be read: {error}"));
            found.groups.insert(key, Group { stored, entries });
            assert_eq!(log.bytes_of(key), found.bytes_of(key), "I19: group {key} is wrong about its size");
        }
        while self.durable != found {
            let Some((_, write)) = self.staged.pop_front() else {
                panic!("I13: no prefix of the writes leads to\n{found:?}\nAll lead to\n{:?}", self.durable)
            };
            self.durable.apply(&write);
        }
        self.staged.clear();
        self.now = found;

        let keys = snapshots.keys().expect("the snapshots can be listed");
        for (key, possible) in &mut self.snapshots {
            let found = snapshots.load(*key).unwrap_or_else(|error| panic!("I17: {error}"));
            let is_right = possible.contains(&found) && found.is_some() == keys.contains(key);
            assert!(is_right, "I17: group {key} does not have its last snapshot");
            *possible = vec![found];
        }
    }
}

impl Contents {
    /// What a read returns.
    pub fn read(&self, key: u64, range: Range<u64>, bytes_max: u64) -> Vec<Bytes> {
        let Group { stored, entries } = &self.groups[&key];
        let Some(skip) = range.start.checked_sub(stored.first) else { return Vec::new() };
        let mut bytes = 0;
        let fitting = entries.iter().skip(skip as usize).zip(range.clone()).take_while(|(entry, index)| {
            bytes += entry.len() as u64;
            bytes <= bytes_max || *index == range.start
        });
        fitting.map(|(entry, _)| entry.clone()).collect()
    }

    /// Size of the records of a group's entries.
    pub fn bytes_of(&self, key: u64) -> u64 {
        let entries = self.groups.get(&key).into_iter().flat_map(|group| &group.entries);
        entries.map(|entry| (RECORD_BYTES + entry.len() as u64).next_multiple_of(8)).sum()
    }

    fn apply(&mut self, write: &Write) {
        match write.clone() {
            Write::Create(key, label) => {
                let stored = StoredGroup { key, label, ..StoredGroup::default() };
                self.groups.insert(key, Group { stored, entries: Vec::new() });
            }
            Write::Remove(key) => _ = self.groups.remove(&key),
            Write::Append(key, _, more) => {
                let Group { stored, entries } = self.group(key);
                stored.end += more.len() as u64;
                entries.extend(more);
            }
            Write::Truncate(key, from) => {
                let Group { stored, entries } = self.group(key);
                stored.end = from.clamp(stored.first, stored.end);
                entries.truncate((stored.end - stored.first) as usize);
            }
            Write::Purge(key, upto, id) => {
                let Group { stored, entries } = self.group(key);
                if upto >= stored.first {
                    entries.drain(..entries.len().min((upto + 1 - stored.first) as usize));
                    (stored.first, stored.end) = (upto + 1, stored.end.max(upto + 1));
                    stored.purged = Some((upto, id));
                }
            }
            Write::Vote(key, vote) => self.group(key).stored.vote = Some(vote),
            Write::Note(note) => self.note = Some(note),
        }
    }

    fn group(&mut self, key: u64) -> &mut Group {
        self.groups.get_mut(&key).expect("the group exists")
    }
}

impl fmt::Debug for Contents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Group { stored, entries } in self.groups.values() {
            writeln!(f, "{stored:?}, sizes {:?}", entries.iter().map(Bytes::len).collect::<Vec<_>>())?;
        }
        write!(f, "note {:?}", self.note)
    }
}

impl fmt::Display for Write {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create(key, _) => write!(f, "create {key}"),
            Self::Remove(key) => write!(f, "remove {key}"),
            Self::Append(key, first, entries) => write!(f, "append {} at {first} to {key}", entries.len()),
            Self::Truncate(key, from) => write!(f, "truncate {key} from {from}"),
            Self::Purge(key, upto, _) => write!(f, "purge {key} up to {upto}"),
            Self::Vote(key, _) => write!(f, "vote in {key}"),
            Self::Note(_) => f.write_str("note"),
        }
    }
}
