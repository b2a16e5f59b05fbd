//! Opens the snapshot of a leader for a peer that needs purged entries, or withholds it. `transfers.rs` carries the data.

use std::sync::Arc;

use quorate_core::Time;
use quorate_core::log::next_index;

use super::Core;
use super::snapshot_building::Snapshots;
use crate::fleet::model::entry::ReplicaId;
use crate::fleet::runtime::context::{DriverContext, JobResult};
use crate::fleet::runtime::snapshot_files::{SMALL_BYTES_MAX, SourceFile};
use crate::fleet::runtime::transfers::OutgoingSnapshot;
use crate::fleet::store::replica_state::ReplicaState;
use crate::state::checks::audit::Audited as _;
use crate::state::replicated::snapshots::{WITHHOLD_AGAIN_TIMEOUTS, WITHHOLD_TIMEOUTS};

/// Starts the job that opens the snapshot for a peer, once this replica has the permits.
pub(super) fn open_snapshot(
    core: &mut Core,
    machine: &Arc<ReplicaState>,
    snapshots: &Snapshots,
    context: &mut DriverContext,
    peer: ReplicaId,
) {
    let key = core.id().since;
    let Some(link) = context.links.to(peer.node) else { return };
    // The size of a file that is being replaced is unknown.
    let is_small = snapshots.bytes(machine) <= SMALL_BYTES_MAX && !snapshots.is_building();
    let Some(permits) = link.acquire_for_snapshot(key, is_small) else { return };
    let opening = if is_small { context.opening.try_acquire(key) } else { None };
    if is_small && opening.is_none() {
        return;
    }

    let Some(work) = core.next_snapshot(context.now, &peer) else { return };
    let ticket = work.ticket;
    let vote = work.vote;
    let session = core.peer_ready(&peer).session;
    let setup = context.setup.clone();
    let dropped = context.dropped.clone();
    let machine = machine.clone();
    context.run(key, move || {
        let _opening = opening;
        let opened = match machine.is_on_disk() {
            true => SourceFile::of_view(&setup, &machine, permits, dropped),
            false => SourceFile::open(&setup, key, permits, dropped),
        };
        Ok(match opened {
            Ok((file, last)) => {
                let snapshot = Box::new(OutgoingSnapshot { to: peer, vote, last, file });
                JobResult::Opened { ticket, session, snapshot }
            }
            Err(failure) => JobResult::ReadFailed { peer, ticket, first: None, failure },
        })
    });
}

/// Whether the snapshot that a peer would get may contain a replay mismatch.
pub(super) fn contains_mismatch(core: &Core, machine: &ReplicaState, snapshots: &Snapshots) -> bool {
    let Some((_, mismatch)) = machine.audit().record().replay_mismatch else { return false };
    next_index(core.snapshot()) > mismatch || snapshots.is_building() || machine.is_on_disk()
}

/// A leader's search for another sender, because its own snapshot contains a replay mismatch.
pub(super) struct Withholding {
    since: Time,
    /// The voters that were offered the leadership.
    tried: Vec<ReplicaId>,
    /// The term of the last offer, until its result is known.
    offered_in: Option<u64>,
}

impl Withholding {
    /// Continues the `earlier` search, or begins a new one if the earlier search is too old.
    pub(super) fn resume(earlier: Option<Box<Self>>, core: &Core, now: Time) -> Box<Self> {
        let mut search = match earlier {
            Some(search) if search.is_within(core, now, WITHHOLD_AGAIN_TIMEOUTS) => search,
            _ => Box::new(Self { since: now, tried: Vec::new(), offered_in: None }),
        };

        if search.is_early(core, now) && search.offered_in == Some(core.vote().leader_id.term) {
            // That voter has not taken over. It may have been unreachable for a moment.
            search.tried.pop();
        }
        search
    }

    pub(super) fn tried(&self) -> &[ReplicaId] {
        &self.tried
    }

    /// Records the voter that was offered the leadership in this term. `None` if there was no voter to try.
    pub(super) fn note_offer(&mut self, term: u64, target: Option<ReplicaId>) {
        self.offered_in = target.map(|_| term);
        self.tried.extend(target);
    }

    /// Whether the leader still withholds its snapshot if there is no voter to try.
    pub(super) fn is_early(&self, core: &Core, now: Time) -> bool {
        self.is_within(core, now, WITHHOLD_TIMEOUTS)
    }

    fn is_within(&self, core: &Core, now: Time, timeouts: u32) -> bool {
        now < self.since + core.options().election_timeout_max.saturating_mul(timeouts)
    }
}
