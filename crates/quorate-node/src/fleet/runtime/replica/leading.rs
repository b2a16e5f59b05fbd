//! What a leader keeps beside its core: the heartbeats, pauses and snapshot transfers of each follower, and the group's timer.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::Time;
use quorate_core::message::Ticket;
use quorate_core::quorum::Quorum;
use tokio::sync::oneshot;

use super::Core;
use super::heartbeats::{LeaderEnd, sends_heartbeats};
use crate::api::member::NodeId;
use crate::fleet::model::entry::{Key, ReplicaId};
use crate::fleet::model::timer::GroupTimer;
use crate::fleet::model::types::Counters;
use crate::fleet::model::wire::{ReplicaRequest, ReplicaResponse};
use crate::fleet::runtime::context::Setup;
use crate::fleet::runtime::links::{Links, PendingRequest, SentRequest};
use crate::fleet::runtime::migrating::MigratingReplicas;
use crate::fleet::runtime::timer_queue::TimerQueue;
use crate::fleet::runtime::transfers::OutgoingSnapshot;
use crate::fleet::store::replica_state::ReplicaState;

/// Empty unless the replica leads; see R2 of [`GroupReplica`](super::GroupReplica).
#[derive(Default)]
pub(super) struct Leading {
    /// The other members.
    peers: Vec<Follower>,
    /// The group's entry in the node's timer queue.
    next_wake: Option<GroupTimer>,
    /// Whether it is among the [`MigratingReplicas`].
    is_migrating: bool,
}

/// Another member, as its leader sees it.
struct Follower {
    replica_id: ReplicaId,
    heartbeats: LeaderEnd,
    /// Its link has ended since the last step.
    has_lost_link: bool,
    /// The peer has refused entries or a snapshot. It gets none until the first heartbeat after this time.
    paused_until: Option<Time>,
    /// Whether the peer had no space for the last entries or snapshot, and how often in a row that or a failed snapshot has happened.
    lacks_space: bool,
    refusals: u32,
    /// When it has last declined a leadership transfer.
    declined: Option<Time>,
    snapshot_transfer: Option<Box<SnapshotTransfer>>,
}

/// A snapshot in flight to a peer.
struct SnapshotTransfer {
    /// Identifies the core's replication stream to the peer.
    session: u64,
    /// Dropping it ends the transfer.
    _cancel: oneshot::Sender<()>,
}

impl Leading {
    /// The other members.
    pub(super) fn peer_ids(&self) -> impl Iterator<Item = ReplicaId> {
        self.peers.iter().map(|peer| peer.replica_id)
    }

    pub(super) fn peer_count(&self) -> usize {
        self.peers.len()
    }

    /// The member at this position of [`peer_ids`](Self::peer_ids), and whether it is [paused](Self::pause).
    pub(super) fn peer_at(&self, position: usize) -> Option<(ReplicaId, bool)> {
        self.peers.get(position).map(|peer| (peer.replica_id, peer.paused_until.is_some()))
    }

    /// Updates the peers to the membership, and stops coalescing where rule 5 of [`heartbeats`](super::heartbeats) demands it.
    pub(super) fn update_peers(&mut self, core: &Core, links: &mut Links) {
        let key = core.id().since;
        let sends_heartbeats = sends_heartbeats(core);
        let Some(leader) = core.leading() else { return };
        self.peers.retain_mut(|peer| {
            let is_member = leader.peers().any(|(replica_id, _)| *replica_id == peer.replica_id);
            if !is_member || !sends_heartbeats {
                peer.heartbeats.stop_coalescing(links, key, peer.replica_id);
            }
            is_member
        });

        for (&replica_id, _) in leader.peers() {
            if self.peer(replica_id).is_none() {
                self.peers.push(Follower::new(replica_id));
            }
        }
    }

    /// Gives up its timer and its migration, and tells the followers that the replica `own` does not lead any more.
    pub(super) fn end(&mut self, links: &mut Links, setup: &Setup, own: ReplicaId) {
        self.set_next_wake(&setup.timers, own, None);
        self.set_migrating(&setup.migrating, own, None);
        for peer in &mut take(&mut self.peers) {
            peer.heartbeats.stop_coalescing(links, own.since, peer.replica_id);
        }
    }

    /// `state` is given while it has a migration.
    pub(super) fn set_migrating(
        &mut self,
        replicas: &MigratingReplicas,
        own: ReplicaId,
        state: Option<&Arc<ReplicaState>>,
    ) {
        match state {
            Some(state) if !self.is_migrating => replicas.add(own, state),
            None if self.is_migrating => replicas.remove(own),
            _ => {}
        }
        self.is_migrating = state.is_some();
    }

    pub(super) fn next_wake(&self) -> Option<GroupTimer> {
        self.next_wake
    }

    pub(super) fn set_next_wake(
        &mut self,
        timers: &TimerQueue,
        own: ReplicaId,
        next_wake: Option<GroupTimer>,
    ) {
        if self.next_wake != next_wake {
            self.next_wake = next_wake;
            timers.set(own, next_wake);
        }
    }

    // --- Heartbeats.

    pub(super) fn is_coalesced(&self, replica_id: ReplicaId) -> bool {
        self.peers.iter().any(|peer| peer.replica_id == replica_id && peer.heartbeats.is_coalesced())
    }

    /// Whether the coalesced heartbeats suffice for all followers, and maintain the lease.
    pub(super) fn needs_no_heartbeats(&self, core: &Core, links: &mut Links) -> bool {
        let members = &core.effective_membership().membership;
        // A link that comes up gives all its groups a turn.
        let mut needs_no_heartbeat =
            |peer: &Follower| peer.heartbeats.is_coalesced() || links.to(peer.replica_id.node).is_none();
        self.peers.iter().all(|peer| peer.paused_until.is_none() && needs_no_heartbeat(peer))
            && members.is_quorum(Quorum::Write, |replica_id| {
                replica_id == core.id() || self.is_coalesced(*replica_id)
            })
            && sends_heartbeats(core)
    }

    pub(super) fn send_heartbeat(
        &mut self,
        core: &mut Core,
        links: &mut Links,
        counters: &mut Counters,
        now: Time,
        replica_id: ReplicaId,
        has_reads: bool,
    ) {
        // A coalesced heartbeat confirms no read (rule 4 in `heartbeats.rs`), so a waiting read needs an ordinary one.
        let is_coalesced = !has_reads && self.is_coalesced(replica_id);
        let key = core.id().since;
        if !is_coalesced
            && !links.to(replica_id.node).is_some_and(|link| link.heartbeats.has_capacity_for(key))
        {
            return;
        }

        let Some(heartbeat) = core.next_heartbeat(now, &replica_id) else { return };
        if is_coalesced {
            // The coalesced heartbeat replaces this one. Tell the core that none is in flight, or it would wait for a response.
            core.heartbeats_lost(&replica_id, false);
            return;
        }

        counters.heartbeats += 1;
        let request = ReplicaRequest::Heartbeat {
            vote: heartbeat.vote,
            prev: heartbeat.prev,
            commit: heartbeat.commit,
        };
        let number =
            links.send_raft_request(key, replica_id, request, SentRequest::Heartbeat(heartbeat.ticket));
        if let Some(peer) = self.peer(replica_id) {
            peer.heartbeats.note_sent(number);
        }
    }

    /// Tells the core of the links that have ended since the last step, and of the newest acknowledgements of coalesced heartbeats.
    pub(super) fn replay_acknowledgements(&mut self, core: &mut Core, links: &mut Links, now: Time) {
        for peer in &mut self.peers {
            if take(&mut peer.has_lost_link) {
                core.stream_lost(&peer.replica_id, core.peer_ready(&peer.replica_id).session);
                core.heartbeats_lost(&peer.replica_id, true);
            }
            peer.heartbeats.replay_acknowledgement(core, links, now, peer.replica_id);
        }
    }

    /// See [`LeaderEnd::note_coalesced`].
    pub(super) fn note_coalesced(&mut self, replica_id: ReplicaId, number: u64, ticket: Ticket) {
        if let Some(peer) = self.peer(replica_id) {
            peer.heartbeats.note_coalesced(number, ticket);
        }
    }

    /// The follower with this key on the node `host` has left the coalesced set.
    pub(super) fn follower_stopped_coalescing(&mut self, links: &Links, host: NodeId, key: Key) {
        let is_it = |peer: &&mut Follower| {
            peer.replica_id.since == key && links.hosting_node(peer.replica_id.node) == host
        };
        if let Some(peer) = self.peers.iter_mut().find(is_it) {
            peer.heartbeats.note_left();
        }
    }

    /// The link to a node ends, and with it the coalesced set. Rule 6 of [`heartbeats`](super::heartbeats).
    pub(super) fn lose_link(&mut self, links: &Links, node: NodeId) {
        for peer in self.peers.iter_mut().filter(|peer| links.hosting_node(peer.replica_id.node) == node) {
            peer.heartbeats = LeaderEnd::default();
            peer.has_lost_link = true;
            // It may have declined because its node was stopping.
            peer.declined = None;
        }
    }

    // --- Refusals.

    /// Gives up the requests in flight to a peer, and sends it no entries or snapshots until the replica's timer fires.
    ///
    /// If the peer lacks disk space, the pause doubles with each refusal: space returns slowly, and each attempt may send a whole snapshot.
    pub(super) fn pause(
        &mut self,
        core: &mut Core,
        setup: &Setup,
        now: Time,
        replica_id: ReplicaId,
        ticket: &Ticket,
        response: &ReplicaResponse,
    ) {
        core.peer_lost(&replica_id, ticket);
        let Some(peer) = self.peer(replica_id).filter(|peer| peer.paused_until.is_none()) else {
            return;
        };

        // A zero wait still pauses: `run_timers` clears `paused_until` only when the timer fires.
        let mut wait = Duration::ZERO;
        if *response == ReplicaResponse::NO_SPACE {
            wait = setup.backoff(peer.refusals);
            peer.lacks_space = true;
            peer.refusals = peer.refusals.saturating_add(1);
        }
        peer.paused_until = Some(now + wait);
    }

    pub(super) fn pause_until(&mut self, replica_id: ReplicaId, until: Time) {
        if let Some(peer) = self.peer(replica_id) {
            peer.paused_until = Some(until);
        }
    }

    /// Ends the [pauses](Self::pause) that have expired.
    pub(super) fn end_pauses(&mut self, now: Time) {
        for peer in &mut self.peers {
            peer.paused_until.take_if(|until| *until <= now);
        }
    }

    /// Whether a peer has refused entries or a snapshot for lack of space, and has stored none since.
    pub(super) fn lacks_space(&self, replica_id: ReplicaId) -> bool {
        self.peers.iter().any(|peer| peer.replica_id == replica_id && peer.lacks_space)
    }

    /// The first peer that [lacks space](Self::lacks_space).
    pub(super) fn peer_without_space(&self) -> Option<ReplicaId> {
        self.peers.iter().find(|peer| peer.lacks_space).map(|peer| peer.replica_id)
    }

    /// A peer has stored entries or a snapshot.
    pub(super) fn note_stored(&mut self, replica_id: ReplicaId) {
        if let Some(peer) = self.peer(replica_id) {
            peer.lacks_space = false;
            peer.refusals = 0;
        }
    }

    /// When a peer has last declined a leadership transfer.
    pub(super) fn declined(&self, replica_id: ReplicaId) -> Option<Time> {
        self.peers.iter().find(|peer| peer.replica_id == replica_id)?.declined
    }

    /// Returns false if the replica is no peer.
    pub(super) fn note_declined(&mut self, now: Time, replica_id: ReplicaId) -> bool {
        let Some(peer) = self.peer(replica_id) else { return false };
        peer.declined = Some(now);
        true
    }

    // --- Snapshots.

    pub(super) fn begin_snapshot_transfer(
        &mut self,
        core: &Core,
        links: &mut Links,
        counters: &mut Counters,
        ticket: Ticket,
        session: u64,
        snapshot: OutgoingSnapshot,
    ) {
        let key = core.id().since;
        let peer = snapshot.to;
        let sent = SentRequest::Snapshot { ticket, last: snapshot.last };
        // `session` identifies the core's replication stream to this peer. Drop a transfer of an earlier stream.
        if core.peer_ready(&peer).session != session {
            return;
        }

        counters.snapshots_sent += 1;
        let cancel = links.send_snapshot(snapshot, PendingRequest::Raft { key, peer, sent });
        if let Some(peer) = self.peer(peer) {
            peer.snapshot_transfer =
                cancel.map(|cancel| Box::new(SnapshotTransfer { session, _cancel: cancel }));
        }
    }

    /// Ends the snapshot transfer to a peer, unless it belongs to this session of the core's replication stream.
    pub(super) fn end_outdated_transfer(&mut self, replica_id: ReplicaId, session: u64) {
        if let Some(peer) = self.peer(replica_id) {
            peer.snapshot_transfer.take_if(|transfer| transfer.session != session);
        }
    }

    /// Each attempt verifies the whole file, so the pause grows with each refusal of any cause.
    pub(super) fn snapshot_refused(
        &mut self,
        core: &mut Core,
        setup: &Setup,
        now: Time,
        peer: ReplicaId,
        ticket: &Ticket,
        refusal: &ReplicaResponse,
    ) {
        self.pause(core, setup, now, peer, ticket, refusal);
        if *refusal != ReplicaResponse::NO_SPACE
            && let Some(peer) = self.peer(peer)
        {
            peer.paused_until = Some(now + setup.backoff(peer.refusals));
            peer.refusals = peer.refusals.saturating_add(1);
        }
    }

    /// R3, and this part's share of R2.
    pub(super) fn check(&self, core: &Core) {
        let Some(leader) = core.leading() else {
            assert!(
                self.peers.is_empty() && self.next_wake.is_none(),
                "R2: only a leader has peers and a timer"
            );
            return;
        };

        assert_eq!(self.peers.len(), leader.peers().count(), "R3: as many peers as in the core");
        for peer in &self.peers {
            assert!(leader.peers().any(|(id, _)| *id == peer.replica_id), "R3: the core knows each peer");
            peer.heartbeats.check();
        }
    }

    fn peer(&mut self, replica_id: ReplicaId) -> Option<&mut Follower> {
        self.peers.iter_mut().find(|peer| peer.replica_id == replica_id)
    }
}

impl Follower {
    fn new(replica_id: ReplicaId) -> Self {
        Self {
            replica_id,
            heartbeats: LeaderEnd::default(),
            has_lost_link: false,
            paused_until: None,
            lacks_space: false,
            refusals: 0,
            declined: None,
            snapshot_transfer: None,
        }
    }
}
