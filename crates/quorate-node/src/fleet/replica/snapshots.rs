//! The snapshots of a replica: building, sending and installing. Each is one file, and is held in memory while it is used.

use bytes::Bytes;
use quorate_core::log::next_index;
use quorate_core::{Install, Time};
use quorate_log::LogError;
use tokio::sync::OwnedSemaphorePermit;

use super::GroupReplica;
use crate::fleet::context::{DriverContext, JobResult, SnapshotWriteError};
use crate::fleet::entry::{Key, LogId, ReplicaId, Vote};
use crate::fleet::failure::ReplicaFailure;
use crate::fleet::links::{OutgoingSnapshot, ResponseTarget, SentRequest, StreamId};
use crate::fleet::replica_state::{FrozenReplica, ReplicaHeader};
use crate::fleet::types::GroupId;
use crate::fleet::wire::{ReplicaRequest, ReplicaResponse};
use crate::storage::groups_folder::GroupSnapshots;

/// Size of the parts in which a snapshot is sent. One is in flight at a time, so entries of other groups wait little.
const PART_BYTES: usize = 512 << 10;

#[derive(Default)]
pub(super) struct ReplicaSnapshots {
    /// Size of the newest one.
    pub(super) bytes: u64,
    /// A job writes the file. A received snapshot waits, or the older one could replace it.
    is_writing: bool,
    /// The next one is to replace the whole log.
    is_compacting: bool,
    /// Failed attempts to write one since the last success, when to make the next, and whether the last one lacked space.
    failures: u32,
    not_before: Time,
    pub(super) lacks_space: bool,
    /// One that waits for its installation, and who sent it.
    received: Option<Vec<u8>>,
    pub(super) sender: Option<ResponseTarget>,
}

/// A snapshot that is arriving.
pub(crate) struct Reception {
    pub(crate) stream: StreamId,
    pub(crate) vote: Vote,
    pub(crate) bytes: Vec<u8>,
    /// When its last part arrived.
    pub(crate) heard: Time,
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
    /// The state in memory is intact. A new snapshot of it replaces the old one, and the entries that it has applied.
    pub(crate) fn repair(&mut self, first: Option<u64>, cause: String) {
        if first.is_some_and(|first| !self.has_applied(first)) {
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
        self.snapshots.is_compacting = true;
        self.core.snapshot_now();
    }

    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.snapshots.bytes
    }

    /// The size that counts for the quota. The extras do not, because no command of the application could free them.
    pub(super) fn quota_bytes(&self) -> u64 {
        self.snapshots.bytes.saturating_sub(self.machine.stored_extras_bytes())
    }

    /// Starts the job that freezes the state for a snapshot, if one is due and it is this replica's turn.
    pub(super) fn freeze(&mut self, context: &mut DriverContext) -> bool {
        let is_due = self.core.ready().build && context.now >= self.snapshots.not_before;
        let permit = is_due.then(|| context.building.try_acquire(self.key())).flatten();
        let Some(permit) = permit.filter(|_| self.core.next_build()) else { return false };
        let machine = self.machine.clone();
        self.snapshots.is_writing = true;
        context.run(self.key(), move || Ok(JobResult::Frozen(Box::new(machine.freeze()?), permit)));
        true
    }

    /// Writes a snapshot, while further entries are applied.
    pub(super) fn build(
        &mut self,
        context: &mut DriverContext,
        frozen: FrozenReplica,
        permit: OwnedSemaphorePermit,
    ) {
        self.busy_since = None;
        let (group, key, snapshots) = (self.group, self.key(), context.setup.snapshots.clone());
        let machine = self.machine.clone();
        context.run(key, move || {
            let (last, extras_bytes) = (frozen.applied(), frozen.extras_bytes());
            let written = frozen.snapshot().map_err(|error| {
                tracing::warn!(group, error, "no snapshot; the log is kept");
                SnapshotWriteError::Other
            });
            let saved = written.and_then(|bytes| save(&snapshots, (group, key), &bytes));
            if saved.is_ok() {
                machine.note_stored(extras_bytes);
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
        (snapshots.is_writing, snapshots.lacks_space) = (false, built == Err(SnapshotWriteError::NoSpace));
        self.core.built(built.ok().and_then(|(last, _)| last));
        let Ok((last, bytes)) = built else {
            snapshots.failures = snapshots.failures.saturating_add(1);
            snapshots.not_before = context.now + context.setup.backoff(snapshots.failures);
            return self.core.snapshot_now();
        };
        context.counters.snapshots_built += 1;
        (snapshots.bytes, snapshots.failures) = (bytes, 0);
        if let Some(last) = last.filter(|_| std::mem::take(&mut snapshots.is_compacting)) {
            self.core.purge_unneeded(last.index);
        }
    }

    // --- Sending.

    pub(super) fn send_snapshot(&mut self, context: &mut DriverContext, peer: ReplicaId) {
        // Send only to a peer that acknowledges heartbeats. One that does not respond would hold a permit that other groups need.
        if !self.peer(peer).is_some_and(|peer| peer.is_coalesced()) {
            return;
        }
        // The peer would serve the state that this replica has stopped serving.
        if !context.serves(self.key()) {
            return;
        }
        let (key, snapshots) = (self.key(), context.setup.snapshots.clone());
        let Some(permit) = context.sending.try_acquire(key) else { return };
        let Some(work) = self.core.next_snapshot(context.now, &peer) else { return };
        let session = self.core.peer_ready(&peer).session;
        context.run(key, move || {
            let (ticket, vote) = (work.ticket, work.vote);
            let loaded = snapshots.load(key).map_err(ReplicaFailure::from);
            let rest = match loaded
                .and_then(|bytes| bytes.ok_or(ReplicaFailure::Damage("its snapshot is missing".to_owned())))
            {
                Ok(bytes) => bytes,
                Err(failure) => return Ok(JobResult::ReadFailed { peer, ticket, first: None, failure }),
            };
            let last = ReplicaHeader::of(&rest)?.0.applied;
            let sending = Box::new(OutgoingSnapshot {
                ticket,
                session,
                vote,
                last,
                offset: 0,
                rest,
                permit: Some(permit),
            });
            Ok(JobResult::Loaded { peer, sending })
        });
    }

    pub(super) fn send_part(
        &mut self,
        context: &mut DriverContext,
        peer: ReplicaId,
        mut sending: Box<OutgoingSnapshot>,
    ) {
        // `session` identifies the core's replication stream to this peer. Drop a transfer of an earlier stream.
        if self.core.peer_ready(&peer).session != sending.session {
            return;
        }
        let bytes = sending.rest.split_to(sending.rest.len().min(PART_BYTES));
        let (vote, offset, is_last) = (sending.vote, sending.offset, sending.rest.is_empty());
        sending.offset += bytes.len() as u64;
        if is_last {
            // Release the permit now: the response waits for the peer's state machine, which may take any time.
            (sending.rest, sending.permit) = (Bytes::new(), None);
            context.counters.snapshots_sent += 1;
        }
        self.send_request(
            context,
            peer,
            ReplicaRequest::Snapshot { vote, offset, bytes, is_last },
            SentRequest::Snapshot(sending),
        );
    }

    pub(super) fn take_part_response(
        &mut self,
        context: &mut DriverContext,
        peer: ReplicaId,
        sending: Box<OutgoingSnapshot>,
        response: &ReplicaResponse,
    ) {
        match response {
            ReplicaResponse::Received if !sending.rest.is_empty() => self.send_part(context, peer, sending),
            ReplicaResponse::Installed(vote) if sending.rest.is_empty() => {
                self.core.snapshot_answer(context.now, &peer, &sending.ticket, sending.last.as_ref(), vote);
            }
            _ => {
                self.pause(context, peer, &sending.ticket, response);
                context.dispose(self.key(), sending.rest);
            }
        }
    }

    // --- Installing.

    /// Offers a snapshot that has arrived whole.
    pub(crate) fn offer(
        &mut self,
        context: &mut DriverContext,
        requester: ResponseTarget,
        reception: Reception,
    ) {
        let Reception { vote, bytes, .. } = reception;
        let Ok((header @ ReplicaHeader { applied: Some(last), .. }, _)) = ReplicaHeader::of(&bytes) else {
            return context.respond(requester, ReplicaResponse::Refused);
        };
        match self.core.install(context.now, &vote, &last, header.placed()) {
            Install::Accepted => {
                self.note_followed(header.members_at, header.members.plan);
                (self.snapshots.received, self.snapshots.sender) = (Some(bytes), Some(requester));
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

    /// Starts the job that installs the received snapshot, if that is due.
    pub(super) fn install(&mut self, context: &mut DriverContext) -> bool {
        if self.snapshots.is_writing || self.core.next_install().is_none() {
            return false;
        }
        let bytes = self.snapshots.received.take().unwrap_or_default();
        let (group, key) = (self.group, self.key());
        let (snapshots, machine) = (context.setup.snapshots.clone(), self.machine.clone());
        context.run(key, move || {
            let saved = save(&snapshots, (group, key), &bytes);
            if saved.is_ok() {
                machine.install(&bytes)?;
            }
            Ok(JobResult::Installed(saved))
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
            (Some(requester), None) if bytes == Err(SnapshotWriteError::NoSpace) => {
                context.respond(requester, ReplicaResponse::NO_SPACE)
            }
            (Some(requester), None) => context.respond(requester, ReplicaResponse::Refused),
            (None, _) => {}
        }
    }
}

/// Stores the snapshot of a replica, and returns its size. Blocks.
fn save(
    snapshots: &GroupSnapshots,
    (group, key): (GroupId, Key),
    bytes: &[u8],
) -> Result<u64, SnapshotWriteError> {
    snapshots.save(key, bytes).map(|()| bytes.len() as u64).map_err(|error| {
        tracing::warn!(group, %error, "cannot store a snapshot; trying again later");
        if matches!(error, LogError::NoSpace { .. }) {
            SnapshotWriteError::NoSpace
        } else {
            SnapshotWriteError::Other
        }
    })
}
