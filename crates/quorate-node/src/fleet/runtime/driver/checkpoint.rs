//! The checkpoints of a node whose states are on disk, and the other periodic work for its storage engine.
//!
//! A checkpoint takes the place of the snapshots of all replicas that want one:
//!
//! 1. Each replica notes its last applied entry. It goes on applying, so only entries up to that one are sure to be in the sync.
//! 2. One job syncs the engine.
//! 3. The job writes a [marker](crate::fleet::store::engine::slots) for each slot that has none. Before the sync, a marker could replace a whole
//!    snapshot by the name of a slot that a power failure then empties.
//! 4. Each replica tells its core of a snapshot up to its entry, and the core purges the log.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use quorate_core::Time;
use quorate_host::lacks_descriptors;
use quorate_host::probe::ProbedFolder;

use super::FleetDriver;
use crate::api::error::StopReason;
use crate::fleet::model::entry::{Key, LogId};
use crate::fleet::model::types::GroupId;
use crate::fleet::runtime::context::{BuiltSnapshot, JobResult, NO_REPLICA, report_unstored};
use crate::fleet::store::engine::slots::{SlotGuard, Slots};
use crate::state::application::disk_state_machine::NoSpaceYet;
use crate::state::application::error::StateError;

/// Maximum replicas in one checkpoint. They all take its result in one round.
const REPLICAS_MAX: usize = 1024;

/// Duration of a checkpoint from which the disk counts as hanging, in election timeouts.
const HANG_TIMEOUTS: u32 = 60;
const ENGINE: ProbedFolder =
    ProbedFolder { path: "groups/state", name: "the storage engine", is_for_votes: false };

#[derive(Default)]
pub(crate) struct Checkpoints {
    pub(crate) waiting: VecDeque<CheckpointRequest>,
    /// Whether a sync is due although no replica waits for it.
    pub(super) needs_sync: bool,
    running_since: Option<Time>,
    is_destroying: bool,
    /// When to look for damage and for unused slots.
    next_scan: Time,
}

impl Checkpoints {
    fn is_due(&self) -> bool {
        self.running_since.is_none() && (self.needs_sync || !self.waiting.is_empty())
    }
}

/// A replica that waits for a checkpoint.
pub(crate) struct CheckpointRequest {
    pub(crate) group: GroupId,
    pub(crate) key: Key,
    pub(crate) applied: Option<LogId>,
    pub(crate) guard: Arc<SlotGuard>,
}

impl FleetDriver {
    pub(super) fn tick_engine(&mut self) {
        let Some(slots) = self.context.setup.slots().cloned() else { return };
        slots.reserve_space();
        if self.context.now >= self.context.checkpoints.next_scan {
            self.scan(slots.clone());
        }

        let limit = self.context.setup.options.election_timeout_max.saturating_mul(HANG_TIMEOUTS);
        let hangs =
            self.context.checkpoints.running_since.is_some_and(|since| self.context.now >= since + limit);
        self.eligibility.probes().report(hangs.then_some(ENGINE));

        if self.context.checkpoints.is_due() {
            self.begin_checkpoint(slots);
        }
    }

    /// Starts the job for steps 2 and 3. A replica that asks during the job waits for the next checkpoint.
    fn begin_checkpoint(&mut self, slots: Arc<Slots>) {
        let checkpoints = &mut self.context.checkpoints;
        checkpoints.running_since = Some(self.context.now);
        checkpoints.needs_sync = false;

        let count = checkpoints.waiting.len().min(REPLICAS_MAX);
        let requests = checkpoints.waiting.drain(..count).collect();
        let job = move || (NO_REPLICA, JobResult::Checkpoint(sync_and_mark(&slots, requests)));
        self.context.workers.spawn(&self.context.setup.host, job);
    }

    /// Step 4.
    pub(super) fn finish_checkpoint(&mut self, results: io::Result<Vec<(Key, JobResult)>>) {
        match results {
            Ok(results) => {
                self.context.checkpoints.running_since = None;
                for (key, built) in results {
                    self.take_result(key, built);
                }
            }
            // No further checkpoint begins. The system may have dropped the data, and would report a second sync as successful.
            Err(error) => {
                // A new process would still read the unwritten data from the page cache, take it for durable, and purge the log.
                let advice = "check its disk, and reboot the machine before you start the node again, because the system may \
                              still cache data that it has not written; the log has the newest changes";
                let cause = format!("cannot sync the storage engine of the groups ({error}): {advice}");
                self.context.main.local.lifecycle().stop(StopReason::Fatal { cause });
            }
        }
    }

    pub(super) fn finish_destroying(&mut self) {
        // Most engines reuse space only once its deletion is durable.
        self.context.checkpoints.is_destroying = false;
        self.context.checkpoints.needs_sync = true;
    }

    /// Stops the replicas whose slots are damaged, releases the entries that no member needs, and destroys the unused slots.
    fn scan(&mut self, slots: Arc<Slots>) {
        self.context.checkpoints.next_scan =
            self.context.now + self.context.setup.options.election_timeout_max;
        let damaged =
            self.replicas.iter().filter_map(|(key, it)| Some((*key, it.state().on_disk()?.damage()?)));
        for (key, cause) in Vec::from_iter(damaged) {
            self.stop_replica(key, StateError::damaged(cause));
        }

        for replica in self.replicas.values_mut() {
            replica.review_retention(&self.context.setup);
        }

        if slots.has_unused() && !self.context.checkpoints.is_destroying && !self.context.awaits_row_check {
            self.context.checkpoints.is_destroying = true;
            self.context.run(NO_REPLICA, move || {
                slots.destroy_unused();
                Ok(JobResult::SlotsDestroyed)
            });
        }
    }
}

/// Steps 2 and 3. Returns the result for each replica. Blocks.
fn sync_and_mark(slots: &Slots, requests: Vec<CheckpointRequest>) -> io::Result<Vec<(Key, JobResult)>> {
    let synced = match slots.call(|engine| engine.sync()) {
        Err(error) if NoSpaceYet::is_in(&error) || lacks_descriptors(&error) => {
            tracing::warn!(%error, "cannot sync the storage engine of the groups; trying again later");
            Err(StateError::of_file(error))
        }
        synced => Ok(synced?),
    };

    let mut results = Vec::with_capacity(requests.len());
    for request in requests {
        let key = request.key;
        let built = synced.clone().and_then(|()| mark(slots, request));
        results.push((key, JobResult::Built(built)));
    }
    Ok(results)
}

/// Step 3 for one replica. Blocks.
fn mark(slots: &Slots, request: CheckpointRequest) -> Result<BuiltSnapshot, StateError> {
    match slots.mark(request.key, request.guard) {
        Ok(()) => Ok(BuiltSnapshot { last: request.applied, bytes: 0 }),
        Err(error) => Err(report_unstored(request.group, error)),
    }
}
