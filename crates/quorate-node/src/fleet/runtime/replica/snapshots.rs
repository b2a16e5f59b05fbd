//! The snapshots of a replica: building, sending and installing. Each is one file (`snapshot_files.rs`).

use quorate_core::log::next_index;
use quorate_core::message::Ticket;
use quorate_core::{Install, Time};
use tokio::sync::OwnedSemaphorePermit;

use super::GroupReplica;
use crate::fleet::model::entry::{LogId, Placed, ReplicaId, Vote};
use crate::fleet::model::failure::ReplicaFailure;
use crate::fleet::model::wire::ReplicaResponse;
use crate::fleet::runtime::context::{DriverContext, JobResult, Setup, SnapshotWriteError};
use crate::fleet::runtime::driver::checkpoint::CheckpointRequest;
use crate::fleet::runtime::links::{NetworkEvent, PendingRequest, ResponseTarget, SentRequest};
use crate::fleet::runtime::scheduling::DropOnWorker;
use crate::fleet::runtime::snapshot_files::{self, IncomingFile, SMALL_BYTES_MAX, SourceFile};
use crate::fleet::runtime::transfers::OutgoingSnapshot;
use crate::fleet::store::replica_state::{FrozenReplica, SnapshotPosition};
use crate::state::checks::audit::Audited as _;
use crate::state::replicated::snapshots::{WITHHOLD_AGAIN_TIMEOUTS, WITHHOLD_TIMEOUTS};
use crate::storage::space::CATCH_UP_LOGS_MAX;
use crate::storage::spool::Spool;

/// A single failure may have been a passing lack of space.
const SPOOL_FAILURES_MAX: u8 = 2;

#[derive(Default)]
pub(super) struct ReplicaSnapshots {
    /// Size of the newest one.
    pub(super) bytes: u64,
    /// A job writes the file. A received snapshot waits, or the older one could replace it.
    is_writing: bool,
    /// The next one is to replace the whole log.
    is_compacting: bool,
    /// The next one is to replace damaged data.
    is_repairing: bool,
    /// Failed attempts to write one since the last success, when to make the next, and whether the last one lacked space.
    failures: u32,
    not_before: Time,
    pub(super) lacks_space: bool,
    /// The disk is nearly full, so the next one is measured before it is written.
    needs_size: bool,
    /// Snapshots in a row that fitted only without a spool on the disk, although the free space seemed enough, as under a quota.
    spool_failures: u8,
    /// Permits for the next one that were granted during a job of the state machine.
    permits_held: u8,
    /// One that waits for its installation, and who sent it.
    received: Option<Box<DropOnWorker<IncomingFile>>>,
    pub(super) sender: Option<ResponseTarget>,
    /// The installation waits until the present state is saved, or known to be undisputed.
    is_preparing: bool,
    withholding: Option<Box<Withholding>>,
}

/// A leader's search for another sender, because its own snapshot contains a replay mismatch.
struct Withholding {
    since: Time,
    /// The voters that were offered the leadership.
    tried: Vec<ReplicaId>,
    /// The term of the last offer, until its result is known.
    offered_in: Option<u64>,
}

impl ReplicaSnapshots {
    /// When a snapshot that has failed is written again.
    pub(super) fn retry_at(&self, now: Time) -> Option<Time> {
        (self.not_before > now).then_some(self.not_before)
    }
}

impl GroupReplica {
    // --- Building.

    /// Purges the applied entries, after a new snapshot if that is needed. Keeps those that a peer needs after a snapshot that it was sent.
    pub(crate) fn compact(&mut self) {
        if self.core.snapshot() >= self.core.applied() {
            self.core.purge_unneeded(self.core.log().next_index());
        } else if !self.snapshots.is_compacting {
            self.snapshots.is_compacting = true;
            self.core.snapshot_now();
        }
    }

    /// Handles damage in the log from the index `first` on, or with `None` in the snapshot.
    ///
    /// The state in memory is intact. A new snapshot of it replaces the old one, and the entries that it has applied. A state on
    /// disk is its own snapshot, so it can replace only entries.
    pub(crate) fn repair(&mut self, first: Option<u64>, cause: String) {
        if first.map_or(self.machine.is_on_disk(), |first| !self.has_applied(first)) {
            return self.fail(ReplicaFailure::Damage(cause));
        }
        if !self.snapshots.is_compacting {
            tracing::error!(
                group = self.group,
                cause,
                "stored data of a replica is damaged; writing it again from its state"
            );
        }
        // A peer that needs these entries cannot get them anyway.
        self.core.purge(first.unwrap_or(0));
        self.snapshots.is_repairing = true;
        self.snapshots.is_compacting = true;
        self.core.snapshot_now();
    }

    /// The size of the newest snapshot, or of the state on disk.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.machine.on_disk().map_or(self.snapshots.bytes, |disk| disk.bytes())
    }

    /// The size that counts for the quota. Sessions and extras do not, because no command of the application could free them.
    pub(super) fn quota_bytes(&self) -> u64 {
        self.snapshot_bytes().saturating_sub(self.machine.stored_header_bytes())
    }

    /// Keeps a permit for a snapshot that was granted during a job of the state machine, for a limited time.
    ///
    /// Under steady load, one job follows the other, so each permit comes during a job. A state machine that hangs must not keep it.
    /// One that is only slow asks again after its job, and gets twice the time.
    pub(super) fn hold_build_permit(&mut self, context: &mut DriverContext, busy_since: Time) {
        let held = self.snapshots.permits_held;
        let duration = context.setup.options.lease.saturating_mul(2_u32.saturating_pow(held.into()));
        if context.builders.hold(self.key(), busy_since + duration) {
            self.snapshots.permits_held = held.saturating_add(1);
        }
    }

    /// Whether the next snapshot waits, [as in the main group](crate::state::replicated::snapshots::NodeSnapshots::is_postponed).
    ///
    /// All groups of the node may be waiting, and their snapshots may grow by all that the shared log holds. So its whole size counts.
    fn is_postponed(&self, context: &DriverContext) -> bool {
        let (log, awaits_replay) = (&context.setup.log, self.machine.audit().record().awaits_replay());
        awaits_replay && !self.snapshots.is_repairing && log.has_space_for_snapshot(log.bytes() / 2, 0)
    }

    /// Without a marker, each start would discard the slot, and apply the whole log again.
    pub(super) fn request_first_marker(&mut self) {
        if self.machine.is_on_disk() && self.core.snapshot().is_none() && !self.snapshots.is_writing {
            self.core.snapshot_now();
        }
    }

    /// Lets a state on disk join the next [checkpoint](crate::fleet::runtime::driver::checkpoint), if a snapshot is due.
    pub(super) fn request_checkpoint(&mut self, context: &mut DriverContext) {
        if let Some(disk) = self.machine.on_disk()
            && context.now >= self.snapshots.not_before
            && self.core.next_build()
        {
            self.snapshots.is_writing = true;
            let (key, applied, guard) = (self.key(), self.core.applied().copied(), disk.guard());
            context.checkpoints.waiting.push_back(CheckpointRequest {
                group: self.group,
                key,
                applied,
                guard,
            });
        }
    }

    /// Starts the job that freezes the state for a snapshot, if one is due and it is this replica's turn.
    pub(super) fn freeze(&mut self, context: &mut DriverContext) -> bool {
        let is_due = self.core.ready().build && context.now >= self.snapshots.not_before;
        let is_due = is_due && !self.is_postponed(context);
        let acquire = || context.building.clone().try_acquire_owned().ok();
        let permit = is_due.then(|| context.builders.take(self.key(), acquire)).flatten();
        let Some(permit) = permit.filter(|_| self.core.next_build()) else { return false };
        let (machine, needs_size) = (self.machine.clone(), self.snapshots.needs_size);
        // A spool on the disk may have taken the space that the last attempt lacked.
        let avoids_spool = needs_size || self.snapshots.spool_failures >= SPOOL_FAILURES_MAX;
        (self.snapshots.is_writing, self.snapshots.permits_held) = (true, 0);
        context.run(self.key(), move || {
            let freeze =
                || if avoids_spool { machine.freeze_for(&Spool::default()) } else { machine.freeze() };
            // A frozen state can be written only once. No entry is applied during this job, so the second one is equal.
            let size = if needs_size { snapshot_files::measure(freeze()?).ok() } else { None };
            Ok(JobResult::Frozen(Box::new(freeze()?), size, permit))
        });
        true
    }

    /// Writes a snapshot, while further entries are applied.
    pub(super) fn build(
        &mut self,
        context: &mut DriverContext,
        frozen: FrozenReplica,
        size: Option<u64>,
        permit: OwnedSemaphorePermit,
    ) {
        self.busy_since = None;
        let (group, key, setup) = (self.group, self.key(), context.setup.clone());
        let machine = self.machine.clone();
        context.run(key, move || {
            let (last, header_bytes) = (frozen.applied(), frozen.header_bytes());
            let saved = snapshot_files::store(&setup, key, frozen, size)
                .map_err(|error| SnapshotWriteError::reported(group, &error));
            if saved.is_ok() {
                machine.note_stored(header_bytes);
            }
            drop(permit);
            Ok(JobResult::Built(saved.map(|bytes| (last, bytes))))
        });
    }

    pub(super) fn built(
        &mut self,
        context: &mut DriverContext,
        built: Result<(Option<LogId>, u64), SnapshotWriteError>,
    ) {
        let snapshots = &mut self.snapshots;
        // Only an attempt with a known size may use the reserve of the disk, so only its failure shows that the snapshot does not fit.
        let is_full = built == Err(SnapshotWriteError::NoSpace);
        (snapshots.is_writing, snapshots.lacks_space) = (false, is_full && snapshots.needs_size);
        let is_tight = built.is_ok_and(|(_, bytes)| !context.setup.log.has_space_for_snapshot(bytes, 0));
        if built.is_ok() && snapshots.spool_failures < SPOOL_FAILURES_MAX {
            let blames_spool = snapshots.needs_size && snapshots.failures == 1 && !is_tight;
            snapshots.spool_failures = if blames_spool { snapshots.spool_failures + 1 } else { 0 };
        }
        snapshots.needs_size = is_full || snapshots.needs_size && is_tight;
        self.core.built(built.ok().and_then(|(last, _)| last));
        let Ok((last, bytes)) = built else {
            snapshots.failures = snapshots.failures.saturating_add(1);
            snapshots.not_before = context.now + context.setup.backoff(snapshots.failures);
            return self.core.snapshot_now();
        };
        context.counters.snapshots_built += 1;
        (snapshots.bytes, snapshots.failures, snapshots.is_repairing) = (bytes, 0, false);
        if let Some(last) = last.filter(|_| std::mem::take(&mut snapshots.is_compacting)) {
            self.core.purge_unneeded(last.index);
        }
        self.limit_catch_up(context);
    }

    /// Gives up the entries for a peer that catches up, if they are several times the state, or fill the disk.
    fn limit_catch_up(&mut self, context: &DriverContext) {
        let Setup { log, limits, .. } = &context.setup;
        let Some(leader) = self.core.leading() else { return };
        let is_kept = leader.peers().any(|(_, progress)| progress.needed_from().is_some());
        let bytes_max = self.snapshot_bytes().max(limits.log_bytes).saturating_mul(CATCH_UP_LOGS_MAX);
        if is_kept && log.bytes_of(self.key()) > bytes_max.min(log.bytes_for_entries()) {
            self.core.purge(self.core.log().next_index());
        }
    }

    // --- Sending.

    pub(super) fn send_snapshot(&mut self, context: &mut DriverContext, peer: ReplicaId) {
        // Send only to a peer that acknowledges heartbeats. One that does not respond would hold a permit that other groups need.
        if !self.peer(peer).is_some_and(|peer| peer.is_coalesced()) {
            return;
        }
        if self.is_loading() && self.machine.is_on_disk() {
            return;
        }
        // The peer would serve the state that this replica has stopped serving.
        if !context.serves(self.key()) {
            return;
        }
        if self.withholds_snapshot(context) {
            let until = context.now + self.core.options().election_timeout_max;
            self.peer(peer).into_iter().for_each(|peer| peer.paused_until = Some(until));
            // The request of a leadership transfer leaves in the next step.
            context.ready.push(self.key());
            return;
        }
        let key = self.key();
        let Some(link) = context.links.to(peer.node) else { return };
        // The size of a file that is being replaced is unknown.
        let is_small = self.snapshot_bytes() <= SMALL_BYTES_MAX && !self.snapshots.is_writing;
        let Some(permits) = link.acquire_for_snapshot(key, is_small) else { return };
        let opening = is_small.then(|| context.opening.try_acquire(key));
        if matches!(opening, Some(None)) {
            return;
        }
        let Some(work) = self.core.next_snapshot(context.now, &peer) else { return };
        let (ticket, vote, session) = (work.ticket, work.vote, self.core.peer_ready(&peer).session);
        let (setup, dropped) = (context.setup.clone(), context.dropped.0.clone());
        let machine = self.machine.clone();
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

    /// Whether the snapshot contains a replay mismatch, and another voter may still send a better one. Offers that voter the leadership.
    ///
    /// Each voter takes over once. If all differ from their past, they would otherwise pass the leadership around forever, and the replica
    /// that lags would never catch up.
    fn withholds_snapshot(&mut self, context: &DriverContext) -> bool {
        let Some((_, mismatch)) = self.machine.audit().record().replay_mismatch else { return false };
        if next_index(self.core.snapshot()) <= mismatch
            && !self.snapshots.is_writing
            && !self.machine.is_on_disk()
        {
            return false;
        }
        let (now, timeout) = (context.now, self.core.options().election_timeout_max);
        let is_within =
            |search: &Withholding, timeouts| now < search.since + timeout.saturating_mul(timeouts);
        let search = self.snapshots.withholding.take().filter(|it| is_within(it, WITHHOLD_AGAIN_TIMEOUTS));
        let mut search = search
            .unwrap_or_else(|| Box::new(Withholding { since: now, tried: Vec::new(), offered_in: None }));
        let (term, is_early) = (self.core.vote().leader_id.term, is_within(&search, WITHHOLD_TIMEOUTS));
        if is_early && search.offered_in == Some(term) {
            // That voter has not taken over. It may have been unreachable for a moment.
            search.tried.pop();
        }
        let target = self.transfer_except(context, &search.tried);
        search.offered_in = target.map(|_| term);
        search.tried.extend(target);
        self.snapshots.withholding = Some(search);
        is_early || target.is_some()
    }

    pub(super) fn begin_snapshot_transfer(
        &mut self,
        context: &mut DriverContext,
        ticket: Ticket,
        session: u64,
        snapshot: OutgoingSnapshot,
    ) {
        let (key, peer, sent) =
            (self.key(), snapshot.to, SentRequest::Snapshot { ticket, last: snapshot.last });
        // `session` identifies the core's replication stream to this peer. Drop a transfer of an earlier stream.
        if self.core.peer_ready(&peer).session != session {
            return;
        }
        context.counters.snapshots_sent += 1;
        let cancel = context.links.send_snapshot(snapshot, PendingRequest::Raft { key, peer, sent });
        if let Some(peer) = self.peer(peer) {
            peer.snapshot_transfer = cancel.map(|cancel| Box::new((session, cancel)));
        }
    }

    /// Each attempt verifies the whole file, so the pause grows with each refusal of any cause.
    pub(super) fn snapshot_refused(
        &mut self,
        context: &DriverContext,
        peer: ReplicaId,
        ticket: &Ticket,
        refusal: &ReplicaResponse,
    ) {
        self.pause(context, peer, ticket, refusal);
        if let Some(peer) = self.peer(peer).filter(|_| *refusal != ReplicaResponse::NO_SPACE) {
            peer.paused_until = Some(context.now + context.setup.backoff(peer.refusals));
            peer.refusals = peer.refusals.saturating_add(1);
        }
    }

    // --- Installing.

    /// A load counts too: only its end shows whether the state is disputed, and must be saved before a snapshot replaces it.
    pub(crate) fn is_installing(&self) -> bool {
        self.snapshots.sender.is_some() || self.is_loading()
    }

    /// Offers a complete snapshot to the core.
    pub(crate) fn offer(
        &mut self,
        context: &mut DriverContext,
        requester: ResponseTarget,
        vote: Vote,
        mut file: DropOnWorker<IncomingFile>,
    ) {
        let position = file.get_mut().and_then(|file| file.position().ok());
        let Some(SnapshotPosition { applied: Some(last), members_at, members }) = position else {
            return context.respond(requester, ReplicaResponse::Refused);
        };
        match self.core.install(context.now, &vote, &last, Placed::new(members_at, members.membership())) {
            Install::Accepted => {
                self.note_followed(members_at, members.plan);
                (self.snapshots.received, self.snapshots.sender) = (Some(Box::new(file)), Some(requester));
                if self.core.applied().is_some() {
                    self.prepare_install(context, vote.leader_id.node_id);
                }
            }
            Install::Covered(reply) | Install::HigherVote(reply) => {
                self.respond_after(
                    context,
                    reply.after,
                    requester,
                    ReplicaResponse::Installed(reply.message),
                );
            }
            Install::Busy | Install::Impossible(_) => context.respond(requester, ReplicaResponse::Refused),
        }
    }

    /// Lets the verifier save the present state, if it is disputed.
    fn prepare_install(&mut self, context: &DriverContext, sender: ReplicaId) {
        self.snapshots.is_preparing = true;
        let (group, key, state) = (self.group, self.key(), self.machine.clone());
        let (verifier, events) = (context.inner.verifier.clone(), context.links.snapshot_events());
        context.inner.local.lifecycle().spawn(async move {
            let is_allowed =
                verifier.prepare_install(Some(group), key, &*state, (sender.node, sender.since)).await;
            // An error means that the driver has ended.
            let _ = events.send(NetworkEvent::InstallPrepared(key, is_allowed));
        });
    }

    pub(crate) fn install_prepared(&mut self, context: &mut DriverContext, is_allowed: bool) {
        if !std::mem::take(&mut self.snapshots.is_preparing) || is_allowed {
            return;
        }
        self.core.install_failed();
        self.snapshots.received = None;
        if let Some(requester) = self.snapshots.sender.take() {
            context.respond(requester, ReplicaResponse::Refused);
        }
    }

    /// Starts the job that installs the received snapshot, if that is due.
    pub(super) fn install(&mut self, context: &mut DriverContext) -> bool {
        if self.snapshots.is_preparing || self.snapshots.is_writing || self.core.next_install().is_none() {
            return false;
        }
        let file = self.snapshots.received.take().and_then(|mut file| file.take());
        let (group, machine) = (self.group, self.machine.clone());
        if let Some(slots) = context.setup.slots() {
            slots.unmark(self.key());
            // After the installation, a checkpoint replaces the file by a marker.
            self.core.snapshot_now();
        }
        context.run(self.key(), move || {
            let file = file.ok_or_else(|| "the snapshot to install was not received".to_owned())?;
            Ok(JobResult::Installed(match file.publish() {
                Ok(stored) => match machine.install_file(stored) {
                    Err(ReplicaFailure::Transient(_)) if machine.is_on_disk() => {
                        Err(SnapshotWriteError::NoSpace)
                    }
                    installed => Ok(installed?),
                },
                Err(error) => Err(SnapshotWriteError::reported(group, &error)),
            }))
        });
        true
    }

    pub(super) fn installed(&mut self, context: &mut DriverContext, bytes: Result<u64, SnapshotWriteError>) {
        self.busy_since = None;
        let reply = bytes.ok().and_then(|_| self.core.installed());
        // Ends the installation if the snapshot was not stored. After a success, this has no effect.
        self.core.install_failed();
        self.snapshots.bytes = bytes.unwrap_or(self.snapshots.bytes);
        context.counters.snapshots_installed += u64::from(reply.is_some());
        debug_assert!(reply.is_none() || next_index(self.core.applied()) == self.core.log().first_index());
        match (self.snapshots.sender.take(), reply) {
            (Some(requester), Some(reply)) => {
                self.respond_after(
                    context,
                    reply.after,
                    requester,
                    ReplicaResponse::Installed(reply.message),
                );
            }
            (Some(requester), None) => {
                context.respond(requester, bytes.err().unwrap_or(SnapshotWriteError::Other).response())
            }
            (None, _) => {}
        }
    }
}
