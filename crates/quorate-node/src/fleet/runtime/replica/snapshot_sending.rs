//! Sends the snapshot of a leader to a peer that needs purged entries. `transfers.rs` carries the data.

use quorate_core::Time;
use quorate_core::log::next_index;
use quorate_core::message::Ticket;
use tokio::sync::oneshot;

use super::GroupReplica;
use crate::fleet::model::entry::ReplicaId;
use crate::fleet::model::wire::ReplicaResponse;
use crate::fleet::runtime::context::{DriverContext, JobResult};
use crate::fleet::runtime::links::{PendingRequest, SentRequest};
use crate::fleet::runtime::snapshot_files::{SMALL_BYTES_MAX, SourceFile};
use crate::fleet::runtime::transfers::OutgoingSnapshot;
use crate::state::checks::audit::Audited as _;
use crate::state::replicated::snapshots::{WITHHOLD_AGAIN_TIMEOUTS, WITHHOLD_TIMEOUTS};

/// A snapshot in flight to a peer.
pub(super) struct SnapshotTransfer {
    /// Identifies the core's replication stream to the peer.
    pub(super) session: u64,
    /// Dropping it ends the transfer.
    _cancel: oneshot::Sender<()>,
}

/// A leader's search for another sender, because its own snapshot contains a replay mismatch.
pub(super) struct Withholding {
    since: Time,
    /// The voters that were offered the leadership.
    tried: Vec<ReplicaId>,
    /// The term of the last offer, until its result is known.
    offered_in: Option<u64>,
}

impl GroupReplica {
    pub(super) fn send_snapshot(&mut self, context: &mut DriverContext, peer: ReplicaId) {
        // Send only to a peer that acknowledges heartbeats. One that does not respond would hold a permit that other groups need.
        if !self.leading.is_coalesced(peer) {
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
            if let Some(peer) = self.leading.peer(peer) {
                peer.paused_until = Some(until);
            }
            // The request of a leadership transfer leaves in the next step.
            context.ready.push(self.key());
            return;
        }
        self.open_snapshot(context, peer);
    }

    /// Starts the job that opens the snapshot for a peer, once this replica has the permits.
    fn open_snapshot(&mut self, context: &mut DriverContext, peer: ReplicaId) {
        let key = self.key();
        let Some(link) = context.links.to(peer.node) else { return };
        // The size of a file that is being replaced is unknown.
        let is_small = self.snapshot_bytes() <= SMALL_BYTES_MAX && !self.building.is_running();
        let Some(permits) = link.acquire_for_snapshot(key, is_small) else { return };
        let opening = if is_small { context.opening.try_acquire(key) } else { None };
        if is_small && opening.is_none() {
            return;
        }

        let Some(work) = self.core.next_snapshot(context.now, &peer) else { return };
        let ticket = work.ticket;
        let vote = work.vote;
        let session = self.core.peer_ready(&peer).session;
        let setup = context.setup.clone();
        let dropped = context.dropped.clone();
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
            && !self.building.is_running()
            && !self.machine.is_on_disk()
        {
            return false;
        }

        let now = context.now;
        let timeout = self.core.options().election_timeout_max;
        let is_within =
            |search: &Withholding, timeouts| now < search.since + timeout.saturating_mul(timeouts);
        let mut search = match self.leading.withholding.take() {
            Some(search) if is_within(&search, WITHHOLD_AGAIN_TIMEOUTS) => search,
            _ => Box::new(Withholding { since: now, tried: Vec::new(), offered_in: None }),
        };

        let term = self.core.vote().leader_id.term;
        let is_early = is_within(&search, WITHHOLD_TIMEOUTS);
        if is_early && search.offered_in == Some(term) {
            // That voter has not taken over. It may have been unreachable for a moment.
            search.tried.pop();
        }

        let target = self.step_down_except(context, &search.tried);
        search.offered_in = target.map(|_| term);
        search.tried.extend(target);
        self.leading.withholding = Some(search);
        is_early || target.is_some()
    }

    pub(super) fn begin_snapshot_transfer(
        &mut self,
        context: &mut DriverContext,
        ticket: Ticket,
        session: u64,
        snapshot: OutgoingSnapshot,
    ) {
        let key = self.key();
        let peer = snapshot.to;
        let sent = SentRequest::Snapshot { ticket, last: snapshot.last };
        // `session` identifies the core's replication stream to this peer. Drop a transfer of an earlier stream.
        if self.core.peer_ready(&peer).session != session {
            return;
        }

        context.counters.snapshots_sent += 1;
        let cancel = context.links.send_snapshot(snapshot, PendingRequest::Raft { key, peer, sent });
        if let Some(peer) = self.leading.peer(peer) {
            peer.snapshot_transfer =
                cancel.map(|cancel| Box::new(SnapshotTransfer { session, _cancel: cancel }));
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
        if *refusal != ReplicaResponse::NO_SPACE
            && let Some(peer) = self.leading.peer(peer)
        {
            peer.paused_until = Some(context.now + context.setup.backoff(peer.refusals));
            peer.refusals = peer.refusals.saturating_add(1);
        }
    }
}
