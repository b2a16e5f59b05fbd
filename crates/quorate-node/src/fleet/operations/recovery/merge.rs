//! Fills the gaps in the damaged log of a survivor with the entries and snapshots of the others, for a recovery.
//!
//! The goal is the newest log, by its last entry, as in an election. A leader only appends to its log. So if the goal has an entry of some
//! leader, it also had each earlier entry of that leader, and all entries before that one in any log (Log Matching, section 3.5). It also
//! had each entry that was committed in the term of its last leader or before (Leader Completeness, section 3.6). Nothing
//! else is taken from another survivor: it may be uncommitted, and overwritten in the goal.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};

use bytes::Bytes;
use quorate_core::log::next_index;
use serde::{Deserialize, Serialize};

use super::rebuild::{Rebuilt, StateReplay};
use crate::fleet::model::entry::{EntryHeader, LeaderId, LogId, extend};
use crate::state::application::command::{decode, invalid};
use crate::state::application::error::StateError;
use crate::storage::spool::Spool;
use crate::storage::state_bytes::StateBytes;

/// All that can be read of a replica.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Remains {
    /// Each with its last entry.
    #[serde(skip)]
    pub(crate) snapshots: Vec<(LogId, StateBytes)>,
    /// The entry before its log.
    pub(crate) purged: Option<LogId>,
    /// In the order of their indexes, with gaps.
    pub(crate) entries: Vec<Bytes>,
    /// The newest leader that it has followed or voted for, and the last index that it knows to be committed.
    pub(crate) vote: Option<LeaderId>,
    pub(crate) committed: Option<u64>,
    /// Whether its last entries may be missing.
    pub(crate) has_lost_records: bool,
}

/// The known entries of one log, by index. An entry that is purged, or in a snapshot, has only its id.
#[derive(Default)]
struct SparseLog {
    entries: BTreeMap<u64, (LogId, Option<Bytes>)>,
    /// The last index of each leader.
    leaders: BTreeMap<LeaderId, u64>,
}

/// The newest log of several survivors, as far as all of them together have it.
struct Merged {
    log: SparseLog,
    /// The newest snapshot of that log.
    snapshot: Option<(LogId, StateBytes)>,
    /// Its last entry, unless later ones may be lost.
    goal: Option<LogId>,
}

/// Builds the state of the newest log, up to its first entry that no survivor has. Blocks.
pub(crate) fn rebuild(
    replay: &StateReplay,
    survivors: &[Remains],
    spool: Spool,
) -> Result<(Rebuilt, StateBytes), StateError> {
    let Merged { log, snapshot, goal } = merge(survivors);
    let snapshot = snapshot.map(|(_, snapshot)| snapshot);
    let machine = replay.run(snapshot.as_ref(), u64::MAX, |indexes, visit| {
        let mut entries = indexes.map_while(|index| log.entries.get(&index)?.1.as_ref());
        let _ = entries.all(visit);
        Ok(())
    })?;
    Rebuilt::of(&machine, goal, spool)
}

fn merge(survivors: &[Remains]) -> Merged {
    let logs: Vec<_> = survivors.iter().map(SparseLog::of).collect();
    let snapshots = || survivors.iter().flat_map(|survivor| &survivor.snapshots);
    let lasts = logs.iter().zip(survivors).map(|(log, survivor)| {
        let in_snapshot = survivor.snapshots.iter().map(|(last, _)| *last).max();
        (log.last().max(in_snapshot), !survivor.has_lost_records)
    });
    let (last, is_whole) = lasts.max().unwrap_or_default();
    let mut merged = SparseLog::default();
    merged.extend(last.map(|last| (last, None)));
    for (log, survivor) in logs.iter().zip(survivors) {
        if survivor.vote.zip(last).is_some_and(|(vote, last)| vote <= last.leader_id) {
            let in_log =
                log.entries.values().map(|(id, _)| *id).rfind(|id| Some(id.index) <= survivor.committed);
            let in_snapshots = survivor.snapshots.iter().map(|(last, _)| *last);
            merged.extend(in_snapshots.chain(in_log).map(|id| (id, None)));
        }
    }
    // The entries of one survivor may prove that those of another one fit.
    for log in std::iter::repeat_n(&logs, logs.len()).flatten() {
        let fitting = log.entries.values().rev().skip_while(|(id, _)| !merged.had(*id));
        merged.extend(fitting.cloned().collect::<Vec<_>>());
    }
    let snapshot = snapshots().filter(|(last, _)| merged.had(*last)).max_by_key(|(last, _)| *last).cloned();
    Merged { log: merged, snapshot, goal: last.filter(|_| is_whole) }
}

impl Remains {
    /// Writes the length of a header, that header with all but the bytes of the snapshots, and then those. Blocks.
    pub(crate) fn encode(self, mut spool: Spool) -> io::Result<StateBytes> {
        let sizes = Vec::from_iter(self.snapshots.iter().map(|(last, snapshot)| (*last, snapshot.len())));
        let header = extend(Vec::new(), &(&self, sizes));
        spool.write_all(&(header.len() as u64).to_le_bytes())?;
        spool.write_all(&header)?;
        for (_, mut snapshot) in self.snapshots {
            io::copy(&mut snapshot, &mut spool)?;
        }
        spool.finish()
    }

    /// The snapshots stay in the file of `bytes`. Blocks.
    pub(crate) fn decode(mut bytes: StateBytes) -> io::Result<Self> {
        let mut length = [0; 8];
        bytes.read_exact(&mut length)?;
        let header = bytes.split_range(u64::from_le_bytes(length))?.into_bytes()?;
        let (mut remains, sizes): (Self, Vec<(LogId, u64)>) = decode(&header).map_err(invalid)?;
        for (last, size) in sizes {
            remains.snapshots.push((last, bytes.split_range(size)?));
        }
        // Only the last read verifies the checksum of the file.
        io::copy(&mut bytes, &mut io::sink()).map(|_| remains)
    }
}

impl SparseLog {
    fn of(survivor: &Remains) -> Self {
        let entries = survivor
            .entries
            .iter()
            .filter_map(|entry| Some((EntryHeader::of(entry).ok()?.0.id, Some(entry.clone()))));
        let mut log = Self::default();
        for (id, entry) in survivor.purged.map(|id| (id, None)).into_iter().chain(entries) {
            // Damage may have destroyed the truncation that has removed an entry.
            if Some(id) > log.last() && id.index >= next_index(log.last().as_ref()) {
                log.extend([(id, entry)]);
            }
        }
        log
    }

    fn last(&self) -> Option<LogId> {
        self.entries.values().next_back().map(|(id, _)| *id)
    }

    /// Whether this log is known to have had an entry.
    fn had(&self, id: LogId) -> bool {
        self.leaders.get(&id.leader_id).is_some_and(|last| id.index <= *last)
    }

    /// Adds entries. Of two at one index, that of the later leader has replaced the other.
    fn extend(&mut self, entries: impl IntoIterator<Item = (LogId, Option<Bytes>)>) {
        for (id, entry) in entries {
            let known = self.entries.entry(id.index).or_insert((id, None));
            if (id, entry.is_some()) > (known.0, known.1.is_some()) {
                *known = (id, entry);
            }
            let last = self.leaders.entry(id.leader_id).or_default();
            *last = id.index.max(*last);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::model::entry::{EntryKind, ReplicaId};

    /// The terms of the merged log, for logs that are given by their terms. A dot is a gap.
    fn merged(logs: &[&str]) -> String {
        let entry = |(index, term): (u64, char)| {
            let leader_id = LeaderId { term: term.to_digit(10)?.into(), node_id: ReplicaId::default() };
            Some(EntryHeader { id: LogId::new(leader_id, index), kind: EntryKind::Blank }.entry(&[]))
        };
        let remains = |log: &&str| Remains {
            entries: (0..).zip(log.chars()).filter_map(entry).collect(),
            ..Remains::default()
        };
        let log = merge(&logs.iter().map(remains).collect::<Vec<_>>()).log;
        let term =
            |index| log.entries.get(&index).map_or(".".to_owned(), |(id, _)| id.leader_id.term.to_string());
        (0..next_index(log.last().as_ref())).map(term).collect()
    }

    #[test]
    fn a_gap_is_filled_only_with_entries_that_the_newest_log_has_had() {
        assert_eq!(merged(&["1.1.1", "11.11"]), "11111");
        assert_eq!(merged(&["1111111", "1.12"]), "1112", "the longer log is older");
        assert_eq!(merged(&["1111", "11.2"]), "11.2", "the gap may have held an entry of term 2");
        assert_eq!(merged(&["1122", "1..23"]), "11223");
        assert_eq!(merged(&["1.3", "12"]), "1.3", "term 2 may have been overwritten");
        assert_eq!(
            merged(&["12", "..23", "...33"]),
            "12233",
            "the second log proves that the first one fits"
        );
    }
}
