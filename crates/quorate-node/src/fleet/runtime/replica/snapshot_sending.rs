//! Sends the snapshot of a leader to a peer that needs purged entries. `transfers.rs` carries the data.

use quorate_core::log::next_index;
use quorate_core::message::Ticket;

use super::GroupReplica;
use super::snapshots::Withholding;
use crate::fleet::model::entry::ReplicaId;
use crate::fleet::model::wire::ReplicaResponse;
use crate::fleet::runtime::context::{DriverContext, JobResult};
use crate::fleet::runtime::links::{PendingRequest, SentRequest};
use crate::fleet::runtime::snapshot_files::{SMALL_BYTES_MAX, SourceFile};
use crate::fleet::runtime::transfers::OutgoingSnapshot;
use crate::state::checks::audit::Audited as _;
use crate::state::replicated::snapshots::{WITHHOLD_AGAIN_TIMEOUTS, WITHHOLD_TIMEOUTS};

impl GroupReplica {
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
}
