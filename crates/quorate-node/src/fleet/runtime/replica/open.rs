//! Constructs a replica: an empty one, one with an initial state, or after a restart one from its snapshot and its part of the shared log.
//!
//! Snapshot and log become durable independently, so this also reconciles them after a crash.

use std::io::Read as _;
use std::sync::Arc;

use quorate_core::log::{Log, next_index};
use quorate_core::message::EntryIds;
use quorate_core::{Stored, Time};
use quorate_host::HostDirectory;
use quorate_log::SnapshotReader;
use quorate_log::shared::StoredGroup;
use tokio::sync::mpsc;

use super::apply::MachineJob;
use super::elections::Elections;
use super::heartbeats::FollowerEnd;
use super::leading::Leading;
use super::load::Loading;
use super::moves::{FollowedPlan, Moves};
use super::proposers::Proposers;
use super::reads::{LocalReaders, UnconfirmedReads};
use super::responses::Responses;
use super::snapshot_building::Snapshots;
use super::snapshot_receiving::Receiving;
use super::space::ReserveClaim;
use super::status::WriteRate;
use super::takeover::Takeover;
use super::writes::Unwritten;
use super::{Core, GroupReplica};
use crate::fleet::model::entry::{
    DAMAGED, EntryHeader, EntryKind, GroupMembership, Key, Label, LeaderId, LogId, Placed, Vote, extend,
};
use crate::fleet::runtime::context::{APPEND_BYTES_MAX, Setup};
use crate::fleet::runtime::skip;
use crate::fleet::runtime::snapshot_files::POSITION_BYTES_MAX;
use crate::fleet::store::engine::slots::named_slot;
use crate::fleet::store::replica_state::{ReplicaState, SnapshotPosition};
use crate::state::application::command::decode;
use crate::state::application::error::StateError;
use crate::state::application::fingerprint::mix;
use crate::state::checks::audit::Audited;

/// What the log and the snapshot hold, besides the state.
#[derive(Default)]
struct RecoveredLog {
    vote: Option<Vote>,
    log: Log<LeaderId>,
    /// The last entry of the snapshot.
    snapshot: Option<LogId>,
    snapshot_bytes: u64,
    /// Where the state will be once it is loaded. `None` for a new replica.
    loaded: Option<SnapshotPosition>,
    /// The memberships in the log after that position.
    members: Vec<(Option<LogId>, GroupMembership)>,
}

impl RecoveredLog {
    /// Reads the vote and all log ids, and cuts off the entries that do not continue the snapshot. Blocks.
    fn read(setup: &Setup, stored: &StoredGroup, machine: &ReplicaState) -> Result<Self, StateError> {
        let vote = stored.vote.as_deref().map(decode).transpose().map_err(StateError::unreadable)?;
        let (mut loaded, bytes) = snapshot_position(setup, stored, machine)?;
        let snapshot = loaded.applied;
        let snapshot_bytes = if snapshot.is_some() { bytes } else { 0 };

        let mut purged: Option<LogId> =
            stored.purged.as_ref().map(|(_, id)| decode(id)).transpose().map_err(StateError::unreadable)?;
        if next_index(purged.as_ref()) > next_index(snapshot.as_ref()) {
            return Err(StateError::damaged("its snapshot is missing, or older than its log"));
        }
        let mut end = stored.end;
        if let Some(last) = snapshot.filter(|last| Some(*last) != purged)
            && !continues_snapshot(setup, stored, last)?
        {
            setup.log.truncate(stored.key, last.index.min(stored.end))?;
            setup.log.purge(stored.key, last.index, &extend(Vec::new(), &last))?;
            purged = Some(last);
            end = 0;
        }

        let mut uncommitted_members = Vec::new();
        let mut ids = EntryIds::empty(next_index(purged.as_ref()));
        let covered = next_index(snapshot.as_ref());
        let committed = stored.committed;
        while ids.end() < end {
            let entries = setup.log.read(stored.key, ids.end()..end, APPEND_BYTES_MAX)?;
            if entries.is_empty() {
                return Err(StateError::damaged(format!("its log lacks entry {}", ids.end())));
            }
            for entry in entries {
                if let Some(last) = snapshot
                    && entry == DAMAGED
                    && ids.end() < covered
                {
                    // The snapshot replaces the lost entry.
                    setup.log.purge(stored.key, last.index, &extend(Vec::new(), &last))?;
                    purged = Some(last);
                    ids = EntryIds::empty(covered);
                    break;
                }

                let EntryHeader { id, kind } = header_of(&entry)?;
                if Some(id) <= purged || ids.push(id).is_err() {
                    return Err(StateError::damaged(format!(
                        "entry {id} of its log does not follow the one before"
                    )));
                }
                match kind {
                    _ if id.index < covered => {}
                    EntryKind::Members(members) if Some(id.index) <= committed => {
                        loaded = SnapshotPosition { applied: Some(id), members_at: Some(id), members };
                    }
                    _ if Some(id.index) <= committed => loaded.applied = Some(id),
                    EntryKind::Members(members) => uncommitted_members.push((Some(id), members)),
                    _ => {}
                }
            }
        }

        let log = Log::new(purged, ids.runs().iter().copied());
        Ok(Self { vote, log, snapshot, snapshot_bytes, loaded: Some(loaded), members: uncommitted_members })
    }
}

impl GroupReplica {
    /// A replica without vote and entries.
    pub(crate) fn empty(setup: &Setup, now: Time, label: &Label) -> Result<Box<Self>, StateError> {
        let machine = setup.empty_state(label.group, label.initial_members.clone())?;
        Ok(Self::new(setup, now, label, machine, RecoveredLog::default()))
    }

    /// The first replica of a group that begins with a state. Its snapshot of `bytes` bytes is on the disk, and ends at `last`.
    pub(crate) fn seeded(
        setup: &Setup,
        now: Time,
        label: &Label,
        machine: ReplicaState,
        (last, bytes): (LogId, u64),
    ) -> Box<Self> {
        let found = RecoveredLog {
            log: Log::new(Some(last), []),
            snapshot: Some(last),
            snapshot_bytes: bytes,
            ..RecoveredLog::default()
        };
        Self::new(setup, now, label, machine, found)
    }

    /// Reads the vote, the position of the snapshot and the log ids. The state is [loaded](super::load) later. Blocks.
    pub(crate) fn open(
        setup: &Setup,
        label: &Label,
        stored: &StoredGroup,
        progress: &mpsc::Sender<()>,
    ) -> Result<Box<Self>, StateError> {
        let plan = setup.catalog.plan(label.group).filter(|plan| plan.generation == label.generation);
        skip::blank(&setup.log, stored.key, plan, u64::MAX)?;
        if stored.vote.as_deref() == Some(DAMAGED) {
            return Err(StateError::damaged("records of its log were lost"));
        }
        let machine = setup.empty_state(label.group, label.initial_members.clone())?;
        machine.audit().compare_with(setup.checkpoints.get(&stored.key).cloned());
        let found = RecoveredLog::read(setup, stored, &machine)?;

        let mut replica = Self::new(setup, Time::ZERO, label, machine, found);
        replica.loading = Loading::schedule(&replica.core, &replica.machine, progress);
        Ok(replica)
    }

    fn new(setup: &Setup, now: Time, label: &Label, machine: ReplicaState, found: RecoveredLog) -> Box<Self> {
        let position = found.loaded.unwrap_or_else(|| position_of(&machine));
        let mut members = found.members;
        let effective = members.pop();
        // A membership is proposed only when the one before is committed.
        let committed = members.pop().unwrap_or((position.members_at, position.members));
        let placed =
            |(id, members): &(Option<LogId>, GroupMembership)| Placed::new(*id, members.membership());
        let stored = Stored {
            vote: found.vote,
            log: found.log,
            applied: position.applied,
            committed: placed(&committed),
            effective: effective.as_ref().map(placed),
            snapshot: found.snapshot,
        };
        let followed = std::iter::once(committed)
            .chain(effective)
            .map(|(members_at, members)| FollowedPlan { members_at, revision: members.plan });

        let mut core = Core::new(label.replica_id, setup.options.clone(), stored, now, setup.host.random());
        core.keep_all_for_catch_up();
        core.set_failover(quorate_core::Failover::AtLeaseEnd);
        // Hashed, because the ids of the groups that one node leads often follow a pattern.
        core.set_succession_rotation(mix(1, label.group) >> 32);
        if found.snapshot_bytes > 0 && machine.on_disk().is_some() {
            // Until a checkpoint replaces the whole snapshot by a marker, each start loads it again.
            core.snapshot_now();
        }

        let machine = Arc::new(machine);
        #[cfg(feature = "testing")]
        if let Some(probe) = &setup.probe {
            probe.add(label, &machine);
        }
        Box::new(Self {
            group: label.group,
            generation: label.generation,
            core,
            machine,
            plan: None,
            moves: Moves::new(followed.collect()),
            unwritten: Unwritten::default(),
            responses: Responses::default(),
            loading: Loading::default(),
            job: MachineJob::default(),
            snapshots: Snapshots::new(found.snapshot_bytes),
            receiving: Receiving::default(),
            elections: Elections::default(),
            leading: Leading::default(),
            proposers: Proposers::default(),
            reads: UnconfirmedReads::default(),
            withholding: None,
            coalescing: FollowerEnd::default(),
            takeover: Takeover::default(),
            reserve: ReserveClaim::default(),
            steering: None,
            writes: WriteRate::default(),
            readers: LocalReaders::default(),
            armed: None,
            failure: None,
        })
    }
}

/// Verifies the checksum of the snapshot, and returns its position and size. Without a snapshot, the position is that of the empty
/// `machine`. If the file is a marker, `machine` continues in its slot, which serves as the snapshot.
fn snapshot_position(
    setup: &Setup,
    stored: &StoredGroup,
    machine: &ReplicaState,
) -> Result<(SnapshotPosition, u64), StateError> {
    let file = match whole_snapshot(setup, stored.key, machine) {
        // The log still has all entries.
        Err(error) if error.is_damage() && stored.purged.is_none() => None,
        file => file?,
    };
    let Some(mut file) = file else {
        return Ok((position_of(machine), 0));
    };

    let mut start = Vec::new();
    let read = file.by_ref().take(POSITION_BYTES_MAX as u64).read_to_end(&mut start);
    read.map_err(|error| file.classify(&error))?;
    Ok((SnapshotPosition::of(&start)?, file.data_len()))
}

fn position_of(machine: &ReplicaState) -> SnapshotPosition {
    let header = machine.header();
    SnapshotPosition {
        applied: header.applied,
        members_at: header.members_at,
        members: header.members.clone(),
    }
}

/// The snapshot file of a replica, unless it is a marker. Then this opens its slot.
fn whole_snapshot(
    setup: &Setup,
    key: Key,
    machine: &ReplicaState,
) -> Result<Option<SnapshotReader<HostDirectory>>, StateError> {
    let Some(mut file) = setup.snapshots.reader(key)? else { return Ok(None) };
    let Some(slot) = named_slot(&mut file)? else { return Ok(Some(file)) };
    machine.open_slot(key, slot).map(|()| None)
}

/// Whether the log continues the snapshot that ends at `last`.
///
/// A snapshot can be durable before the log is: it was just installed, or its entries were applied while they were written. Another entry
/// in the place of its last one was not committed, and neither were those after it.
fn continues_snapshot(setup: &Setup, stored: &StoredGroup, last: LogId) -> Result<bool, StateError> {
    let range = last.index..stored.end.min(last.index.saturating_add(2));
    match setup.log.read(stored.key, range, u64::MAX)?.as_slice() {
        [entry, ..] if entry != DAMAGED => Ok(header_of(entry)?.id == last),
        // That entry is lost. Only a successor from the same leader is known to fit, but any other may be committed too.
        [_, next] if header_of(next)?.id.leader_id == last.leader_id => Ok(true),
        [_, _] => Err(lost_entry()),
        _ => Ok(false),
    }
}

fn header_of(entry: &[u8]) -> Result<EntryHeader, StateError> {
    match entry {
        DAMAGED => Err(lost_entry()),
        _ => Ok(EntryHeader::of(entry).map_err(StateError::unreadable)?.0),
    }
}

fn lost_entry() -> StateError {
    StateError::damaged("an entry of its log was lost")
}
