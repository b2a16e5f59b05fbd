//! Tells the library when the leader's process is gone, so that the voters replace it without a timeout.
//!
//! The leader counts as unreachable if no connection with it is open, in either direction, and a new one fails. A proxy that restarts in
//! front of the leader ends only the connections that its followers have opened. A single broken link convinces only one voter.
//!
//! The main group of no release serves lease reads, so it need not wait for a lease. The groups of a fleet do.

use std::sync::Arc;
use std::time::Duration;

use quorate::async_runtime::WatchReceiver as _;
use quorate_grpc::TransportError;
use tokio::time::{Instant, timeout};

use crate::api::member::{Member, NodeId};
use crate::cluster::local_member::LocalMember;
use crate::cluster::peers::Peers;
use crate::leadership::reports::Reports;
use crate::state::records::raft_types::NodeConfig;
use crate::util::backoff::Backoff;

/// Pause after the first attempt to reconnect. It doubles up to a heartbeat interval.
const PAUSE_MIN: Duration = Duration::from_millis(2);

/// The connections of a follower with its leader.
pub(crate) struct LeaderConnection {
    local: Arc<LocalMember>,
    peers: Arc<Peers>,
    reports: Arc<Reports>,
}

impl LeaderConnection {
    pub(crate) fn new(local: Arc<LocalMember>, peers: Arc<Peers>, reports: Arc<Reports>) -> Self {
        Self { local, peers, reports }
    }

    /// Background task: watches the connections with each leader.
    pub(crate) async fn keep_watching(&self) {
        let mut server = self.local.raft().role_metrics();
        let mut leaders = self.local.raft().watch_leader();
        loop {
            let changed = tokio::select! {
                biased;
                changed = leaders.changed() => changed.is_ok(),
                changed = server.changed() => changed.is_ok(),
                () = self.watch() => true,
            };
            if !changed {
                return;
            }
        }
    }

    /// Renews the report before a pre-vote. If a proxy between all members restarts, each has lost the leader. A candidate may then be the
    /// first to get through again, while the leader is just as reachable.
    pub(crate) async fn check(&self) {
        let left = self.local.raft().read_replica(|replica, now| replica.leader_silence_left(now));
        if let Some((id, leader)) = self.leader() {
            // The attempt hangs if the leader is frozen, or its machine is gone. The last report, or its silence, decides then.
            // After a long silence, a short attempt still gives the candidate the time for its own, which would end its pre-vote.
            let heartbeat = self.local.timeouts().heartbeat;
            let _ = timeout(left.clamp(heartbeat / 10, heartbeat), self.report(id, &leader)).await;
        }
    }

    /// The leader, if it is another node. It may be log-only.
    fn leader(&self) -> Option<(NodeId, Member)> {
        let id = self.local.raft().watch_leader().borrow_watched().as_ref()?.node_id;
        let members = self.local.raft().role_metrics().borrow_watched().membership_config.clone();
        members.get_node(&id).filter(|_| id != self.local.id()).map(|member| (id, member.clone()))
    }

    /// Waits until the connections end, and then until there is one again.
    async fn watch(&self) {
        let Some((id, leader)) = self.leader() else { return std::future::pending().await };
        let timeouts = self.local.timeouts();
        let transport = self.peers.transport();
        transport.disconnected(leader.uid.0).await;

        // The report is repeated, because a request that was still queued here cancels it. After an election timeout, it adds nothing.
        let end = Instant::now() + timeouts.election_max;
        let mut backoff = Backoff::new(PAUSE_MIN, timeouts.heartbeat);
        loop {
            let is_connected = transport.is_connected(Some(leader.uid.0));
            if is_connected || Instant::now() < end {
                self.report(id, &leader).await;
            }
            if is_connected {
                return;
            }
            backoff.wait().await;
        }
    }

    async fn report(&self, id: NodeId, leader: &Member) {
        let transport = self.peers.transport();
        let is_connected = || transport.is_connected(Some(leader.uid.0));
        // A leader that refuses the handshake still runs. And it may have connected to this node during the attempt.
        let is_gone = !is_connected()
            && matches!(
                transport.reconnect::<NodeConfig>(&id, leader).await,
                Err(TransportError::Connect { .. })
            )
            && !is_connected();
        self.local.raft().runtime_config().leader_reachable(&id, !is_gone);
        self.reports.notify();
    }
}
