//! Builds the state of a replica from its snapshot and its entries in the shared log, for a recovery. The state ends before the first entry
//! that is damaged or cannot be applied, unless it is known to need another program. The replica need not run.
//!
//! Entries that are not known to be committed count too: the lost leader may have acknowledged them. The replica is not changed.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use quorate_core::log::next_index;
use quorate_log::LogError;
use quorate_log::shared::StoredGroup;
use serde::{Deserialize, Serialize};

use super::merge::Remains;
use crate::fleet::model::entry::{EntryHeader, EntryKind, GroupMembership, Key, LogId, Vote};
use crate::fleet::model::types::GroupId;
use crate::fleet::runtime::context::{APPEND_BYTES_MAX, Setup};
use crate::fleet::store::engine::Slot;
use crate::fleet::store::engine::slots::named_slot;
use crate::fleet::store::replica_state::{FrozenReplica, NewState, ReplicaHeader, ReplicaState};
use crate::state::application::command::decode;
use crate::state::application::error::{StateError, StateErrorKind};
use crate::state::application::serde_snapshot::is_scratch_error;
use crate::state::application::stream::{read_checked, write_checked};
use crate::state::checks::command_types::CommandTypes;
use crate::storage::spool::Spool;
use crate::storage::state_bytes::StateBytes;

/// Maximum attempts to read a replica whose log is purged during the read.
const ATTEMPTS_MAX: usize = 4;

/// One replica on this node. All methods block.
pub(crate) struct StoredReplica {
    pub(crate) setup: Setup,
    pub(crate) group: GroupId,
    pub(crate) key: Key,
    pub(crate) initial_members: GroupMembership,
    /// Its state in memory, if it runs. That replaces a damaged snapshot, and damaged entries that it has applied.
    pub(crate) running: Option<Arc<ReplicaState>>,
}

/// How far a replica can be read.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct LogEnd {
    /// The last entry that follows the snapshot without a gap. `None` if there is no state to recover.
    pub(crate) last: Option<LogId>,
    /// The newest membership up to that entry.
    pub(crate) members: GroupMembership,
    /// The last entry whose id is known, also after a gap or in a damaged snapshot.
    pub(crate) stored_last: Option<LogId>,
    /// The index after the last entry in its log, readable or not.
    pub(crate) stored_end: u64,
    /// Whether damage may have destroyed its last entries.
    pub(crate) has_lost_records: bool,
    /// Whether the replica is known to have stored nothing after `last`.
    pub(crate) is_whole: bool,
}

/// What a rebuilt state holds.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Rebuilt {
    pub(crate) last: Option<LogId>,
    /// Whether it has all entries of the replica.
    pub(crate) is_whole: bool,
    /// Whether the removal of the group had begun.
    pub(crate) is_sealed: bool,
}

/// Builds a state of a group from a snapshot and entries.
pub(crate) struct StateReplay {
    pub(crate) new_state: NewState,
    pub(crate) types: Option<Arc<CommandTypes>>,
    pub(crate) group: GroupId,
    pub(crate) initial_members: GroupMembership,
}

impl StateReplay {
    /// Applies the entries below `end` to a snapshot, up to the first one that cannot be applied. `each_entry` visits a range of them.
    pub(crate) fn run(
        &self,
        snapshot: Option<&StateBytes>,
        mut end: u64,
        each_entry: impl Fn(Range<u64>, &mut dyn FnMut(&Bytes) -> bool) -> Result<(), StateError>,
    ) -> Result<ReplicaState, StateError> {
        loop {
            let machine = self.load(snapshot)?;
            let first = next_index(machine.header().applied.as_ref());
            let mut failure = None;
            each_entry(first..end, &mut |entry| {
                failure = machine.apply(std::slice::from_ref(entry), &mut Vec::new()).err();
                failure.is_none()
            })?;

            let Some(error) = failure else { return Ok(machine) };
            if !ends_recovered_state(&error) {
                return Err(error);
            }
            // A panic leaves the state half changed. So build it again, and stop before this entry.
            let cause = error.to_string();
            tracing::warn!(group = self.group, cause, "the recovered state ends before this entry");
            end = next_index(machine.header().applied.as_ref());
        }
    }

    fn load(&self, snapshot: Option<&StateBytes>) -> Result<ReplicaState, StateError> {
        let machine = ReplicaState::new(&self.new_state, self.group, self.initial_members.clone())?
            .with_command_types(self.types.as_ref().map(|types| types.detached()));
        if let Some(snapshot) = snapshot.cloned() {
            let installed = read_checked(snapshot, |snapshot| machine.install_from(snapshot));
            installed.map_err(StateError::of_file)??;
        }
        Ok(machine)
    }
}

/// Whether a recovery gives up a snapshot, or the rest of a log, that fails with this error. Otherwise the recovery itself fails.
fn ends_recovered_state(error: &StateError) -> bool {
    use StateErrorKind::*;
    match error.kind() {
        Panicked | Unreadable => true,
        // The right program, or a storage engine that works, can apply this entry.
        WrongProgram | NoSpace | Shortage | Damaged | Engine | File | Unsavable | Broken => false,
    }
}

impl Rebuilt {
    /// Describes a state, and takes its snapshot. It is whole if it has reached the entry `goal`.
    pub(crate) fn of(
        machine: &ReplicaState,
        goal: Option<LogId>,
        spool: Spool,
    ) -> Result<(Self, StateBytes), StateError> {
        let last = machine.header().applied;
        let rebuilt = Self { last, is_whole: goal.is_some() && last == goal, is_sealed: machine.is_sealed() };
        Ok((rebuilt, machine.freeze()?.spooled(spool)?))
    }
}

impl StoredReplica {
    pub(crate) fn log_end(&self) -> Result<LogEnd, StateError> {
        self.read_stable(|stored| Ok(self.best_start(stored)?.1))
    }

    /// A snapshot of the state after the last entry that can be read and applied.
    pub(crate) fn rebuild(&self) -> Result<(Rebuilt, StateBytes), StateError> {
        self.read_stable(|stored| {
            let (snapshot, log_end) = self.best_start(stored)?;
            let end = next_index(log_end.last.as_ref());
            let replay = StateReplay {
                new_state: self.setup.new_state.clone(),
                types: self.setup.command_types.clone(),
                group: self.group,
                initial_members: self.initial_members.clone(),
            };
            let machine = replay.run(snapshot.as_ref(), end, |indexes, visit| {
                self.each_entry(indexes.start, indexes.end, visit)
            })?;
            let goal = if log_end.is_whole { log_end.last } else { None };
            Rebuilt::of(&machine, goal, self.setup.spool())
        })
    }

    /// All that can be read, including the entries after a damaged one.
    pub(crate) fn remains(&self) -> Result<Remains, StateError> {
        self.read_stable(|stored| {
            let mut snapshots = Vec::new();
            for snapshot in self.stored_snapshot()?.into_iter().chain(self.running_snapshot()?) {
                snapshots.extend(header_of(&snapshot)?.and_then(|header| header.applied).zip(Some(snapshot)));
            }

            let mut entries = Vec::new();
            let mut next = stored.first;
            while next < stored.end {
                let count = entries.len();
                self.each_entry(next, stored.end, |entry| {
                    entries.push(entry.clone());
                    true
                })?;
                // Continue after the entry that cannot be read.
                next = next.saturating_add(entries.len().saturating_sub(count) as u64).saturating_add(1);
            }

            let vote =
                stored.vote.as_deref().and_then(|vote| decode::<Vote>(vote).ok()).map(|vote| vote.leader_id);
            Ok(Remains {
                snapshots,
                purged: purged(stored),
                entries,
                vote,
                committed: stored.committed,
                has_lost_records: has_lost_records(stored),
            })
        })
    }

    /// Repeats a read if the running replica has purged entries during it. They would look like the end of the log.
    fn read_stable<T>(&self, read: impl Fn(&StoredGroup) -> Result<T, StateError>) -> Result<T, StateError> {
        let stored = || self.setup.log.group(self.key).unwrap_or_default();
        for _ in 0..ATTEMPTS_MAX {
            let before = stored();
            let result = read(&before);
            if stored().first == before.first {
                return result;
            }
        }
        Err(StateError::new(StateErrorKind::Shortage, "its log keeps changing; try again"))
    }

    /// The snapshot from which the most entries can be reached, and the end of these.
    fn best_start(&self, stored: &StoredGroup) -> Result<(Option<StateBytes>, LogEnd), StateError> {
        let file = self.stored_snapshot()?;
        let of_file = self.scan(stored, file.as_ref())?;
        if !of_file.is_whole
            && let Some(snapshot) = self.running_snapshot()?
        {
            let of_memory = self.scan(stored, Some(&snapshot))?;
            if of_memory.last > of_file.last {
                return Ok((Some(snapshot), of_memory));
            }
        }
        Ok((file, of_file))
    }

    fn stored_snapshot(&self) -> Result<Option<StateBytes>, StateError> {
        let Some(mut file) = self.readable(self.setup.snapshots.reader(self.key))?.flatten() else {
            return Ok(None);
        };
        if let Some(slot) = named_slot(&mut file)? {
            return self.undamaged(self.frozen().map_or_else(|| self.view_of(slot), Ok));
        }
        let snapshot = StateBytes::from(file);
        Ok(header_of(&snapshot)?.map(|_| snapshot))
    }

    /// A view of the slot of a replica that does not run.
    fn view_of(&self, slot: Slot) -> Result<FrozenReplica, StateError> {
        let state = ReplicaState::new(&self.setup.new_state, self.group, self.initial_members.clone())?;
        state.open_slot(self.key, slot)?;
        let frozen = state.freeze()?;
        // A load, or the last job of a replica that has stopped, may have committed a batch between the header and the view.
        let stored = state.on_disk().map(|disk| disk.stored_header()).transpose()?;
        if stored.and_then(|header| header.applied) != frozen.applied() {
            return Err(StateError::new(StateErrorKind::Shortage, "its state keeps changing; try again"));
        }
        Ok(frozen)
    }

    /// The snapshot of a state on disk; `None` if that is damaged.
    fn undamaged(&self, view: Result<FrozenReplica, StateError>) -> Result<Option<StateBytes>, StateError> {
        match view.and_then(|view| view.into_bytes(self.setup.spool()).map_err(StateError::of_engine)) {
            Err(error) if error.is_damage() => {
                let cause = error.to_string();
                tracing::warn!(group = self.group, cause, "the state of a surviving replica cannot be read");
                Ok(None)
            }
            Err(error) if error.kind() == StateErrorKind::Engine => Err(error.advise(
                "repair that disk. To recover without its states, stop that node, move its folder groups/state away, and start it",
            )),
            bytes => bytes.map(Some),
        }
    }

    /// `None` if the state machine cannot write it. An error of the disk fails the recovery, which would otherwise lose this state.
    fn running_snapshot(&self) -> Result<Option<StateBytes>, StateError> {
        if self.setup.slots().is_some() {
            return self.frozen().map_or(Ok(None), |view| self.undamaged(Ok(view)));
        }
        let Some(frozen) = self.frozen() else { return Ok(None) };

        let mut spool = self.setup.spool();
        let mut is_written = false;
        let stored = write_checked(&mut spool, |out| {
            let written = frozen.write_snapshot(out);
            is_written = written.is_ok();
            written.err().filter(is_scratch_error).map_or(Ok(()), Err)
        });
        let snapshot = stored.and_then(|()| spool.finish()).map_err(StateError::of_file)?;
        Ok(is_written.then_some(snapshot))
    }

    fn frozen(&self) -> Option<FrozenReplica> {
        self.running.as_ref()?.freeze().ok()
    }

    /// Follows the log from a snapshot, or from its beginning.
    fn scan(&self, stored: &StoredGroup, snapshot: Option<&StateBytes>) -> Result<LogEnd, StateError> {
        let header = snapshot.map(header_of).transpose()?.flatten();
        let (mut last, mut members) =
            header.map_or((None, self.initial_members.clone()), |header| (header.applied, header.members));

        // A snapshot of the leader can be durable before the log is truncated. If the log has a different id at the snapshot's last
        // index, it conflicts with the snapshot, and its later entries were never committed. If the entry at that index is unreadable,
        // the next one is known to fit only if it has the same leader as the snapshot's last entry.
        let mut is_linked = true;
        if let Some(covered) = last.filter(|last| (stored.first..stored.end).contains(&last.index)) {
            let found = self.id_at(covered.index)?;
            if found.is_some_and(|found| found != covered) {
                return Ok(LogEnd {
                    last,
                    members,
                    stored_last: last,
                    stored_end: stored.end,
                    has_lost_records: false,
                    is_whole: true,
                });
            }
            is_linked = found.is_some();
        }

        self.each_entry(next_index(last.as_ref()), stored.end, |entry| {
            let Ok((EntryHeader { id, kind }, _)) = EntryHeader::of(entry) else { return false };
            let fits = |last: LogId| id.leader_id == last.leader_id || is_linked && id > last;
            if id.index != next_index(last.as_ref()) || !last.is_none_or(fits) {
                return false;
            }
            if let EntryKind::Members(newer) = kind {
                members = newer;
            }
            last = Some(id);
            is_linked = true;
            true
        })?;

        let mut stored_last = None;
        for index in (next_index(last.as_ref()).max(stored.first)..stored.end).rev() {
            stored_last = self.id_at(index)?;
            if stored_last.is_some() {
                break;
            }
        }

        let is_whole = !has_lost_records(stored) && next_index(last.as_ref()) >= stored.end;
        Ok(LogEnd {
            last,
            members,
            stored_last: stored_last.max(last).max(purged(stored)),
            stored_end: stored.end,
            has_lost_records: has_lost_records(stored),
            is_whole,
        })
    }

    /// The id of an entry, if it can be read.
    fn id_at(&self, index: u64) -> Result<Option<LogId>, StateError> {
        let mut found = None;
        self.each_entry(index, index.saturating_add(1), |entry| {
            found = EntryHeader::of(entry).ok().map(|(head, _)| head.id);
            true
        })?;
        Ok(found)
    }

    /// Visits the entries from `next` to before `end`, until one is absent or damaged, or `visit` returns false.
    fn each_entry(
        &self,
        mut next: u64,
        end: u64,
        mut visit: impl FnMut(&Bytes) -> bool,
    ) -> Result<(), StateError> {
        let mut bytes_max = APPEND_BYTES_MAX;
        while next < end {
            match self.readable(self.setup.log.read(self.key, next..end, bytes_max))? {
                // One damaged entry fails the whole batch. Read those before it one by one.
                None if bytes_max > 0 => bytes_max = 0,
                Some(entries) if !entries.is_empty() && entries.iter().all(&mut visit) => {
                    next = next.saturating_add(entries.len() as u64);
                }
                _ => break,
            }
        }
        Ok(())
    }

    /// `None` for damaged data. Other errors fail the recovery, because the next attempt may read more.
    fn readable<T>(&self, read: Result<T, LogError>) -> Result<Option<T>, StateError> {
        match read {
            Ok(read) => Ok(Some(read)),
            // A recovery deletes the survivors, so a sector that cannot be read right now is not given up.
            Err(error) if error.is_damage() && !matches!(error, LogError::Io { .. }) => {
                tracing::warn!(group = self.group, %error, "a part of a surviving replica cannot be read");
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// `None` if no program can decode the header.
fn header_of(snapshot: &StateBytes) -> Result<Option<ReplicaHeader>, StateError> {
    let read = ReplicaHeader::read(&mut snapshot.clone()).map_err(StateError::of_file)?;
    match read {
        Ok((header, _)) => Ok(Some(header)),
        Err(error) if ends_recovered_state(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether damage to the shared log may have destroyed the last entries (the vote is empty), or the whole replica (it has no label).
fn has_lost_records(stored: &StoredGroup) -> bool {
    stored.label.is_empty() || stored.vote.as_ref().is_some_and(Bytes::is_empty)
}

fn purged(stored: &StoredGroup) -> Option<LogId> {
    stored.purged.as_ref().and_then(|(_, id)| decode(id).ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::golden_tests::{add, machine, sum};
    use crate::fleet::model::entry::{GroupProposal, extend};
    use crate::state::application::command::LogCommand;

    /// Recovers a log that adds 5 and then 1, after `change` has edited the second command. Its proposal ends with `format`.
    fn recover(format: &[u8], change: impl FnOnce(&mut LogCommand)) -> Result<u64, StateErrorKind> {
        let second = add(1, (1, 2, 1), 1);
        let (header, proposal) = EntryHeader::of(&second).unwrap();
        let mut proposal = GroupProposal::decode(proposal).unwrap();
        change(&mut proposal.command);
        let log = [add(0, (1, 1, 1), 5), header.entry(&[&extend(Vec::new(), &proposal), format].concat())];

        let initial_members = machine().header().members.clone();
        let replay =
            StateReplay { new_state: NewState::in_memory(|_| 0u64), types: None, group: 7, initial_members };
        let state = replay.run(None, 2, |indexes, visit| {
            log[indexes.start as usize..indexes.end as usize].iter().all(visit);
            Ok(())
        });
        state.map(|state| sum(&state)).map_err(|error| error.kind())
    }

    #[test]
    fn a_recovery_drops_an_unreadable_command_but_not_that_of_a_newer_program() {
        assert_eq!(recover(&[], |_| {}), Ok(6));
        assert_eq!(recover(&[9], |_| {}), Err(StateErrorKind::WrongProgram));
        assert_eq!(recover(&[], |command| command.payload = Bytes::from_static(&[0xff])), Ok(5));
        assert_eq!(recover(&[], |command| command.version = 1), Err(StateErrorKind::WrongProgram));
    }

    #[test]
    fn a_snapshot_of_a_newer_format_is_no_damage() {
        let read = |bytes| header_of(&Bytes::from_static(bytes).into()).map_err(|error| error.kind());
        assert_eq!(read(&[1]), Ok(None));
        assert_eq!(read(&[9]), Err(StateErrorKind::WrongProgram));
    }
}
