//! Detects that the cluster has continued without this node.
//!
//! A restore or a recovery creates a cluster with a new id, usually at the old addresses. A member of the old cluster that returns
//! finds *foreign nodes* there: its handshakes fail with another cluster id, which the [roster](super::roster) records. If that happens
//! at the addresses of most voters, the node stops, instead of serving stale reads indefinitely.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::quorum::majority;

use crate::api::error::StopReason;
use crate::api::member::ClusterId;
use crate::cluster::local_member::LocalMember;
use crate::cluster::peers::Peers;
use crate::cluster::roster::ForeignHandshakes;

/// Maximum time until a member connects to this node, in addition to an election: the longest pause of the transport before
/// it reconnects.
const RECONNECT_MAX: Duration = Duration::from_secs(1);

/// Compares the addresses of foreign nodes with those of the voters.
pub(crate) struct ForeignNodes {
    local: Arc<LocalMember>,
    peers: Arc<Peers>,
    reports: Arc<ForeignHandshakes>,
    /// The addresses of the other members that this node was started with.
    seed_addrs: Vec<String>,
}

impl ForeignNodes {
    pub(crate) fn new(
        local: Arc<LocalMember>,
        peers: Arc<Peers>,
        reports: Arc<ForeignHandshakes>,
        seed_addrs: Vec<String>,
    ) -> Self {
        Self { local, peers, reports, seed_addrs }
    }

    /// When each member that knows this node has had time to connect to it.
    pub(crate) fn all_connected_at(&self) -> tokio::time::Instant {
        self.peers.listening_since() + self.local.timeouts().election_max.saturating_add(RECONNECT_MAX)
    }

    /// Why this node, which has no cluster, must not bootstrap one.
    pub(crate) fn claim(&self) -> Option<StopReason> {
        self.reports.claim()
    }

    /// The addresses of voters at which nodes of other clusters answer. Does not count voters that are connected.
    pub(crate) fn at_members(&self) -> Vec<(String, ClusterId)> {
        let (membership, transport) = (&self.local.state().members().membership, self.peers.transport());
        let mut voters = membership.voter_ids().peekable();
        let addresses: Vec<String> = if voters.peek().is_some() {
            let others = voters.filter(|id| *id != self.local.id()).filter_map(|id| membership.get_node(&id));
            let silent = others.filter(|member| !transport.is_connected(Some(member.uid.0)));
            silent.map(|member| member.peer_addr.clone()).collect()
        } else if self.local.cluster_id().is_none() || transport.is_connected(None) {
            Vec::new()
        } else {
            // A node that has not received the membership knows only the members that it was given.
            self.seed_addrs.clone()
        };
        let foreign_node = |addr: String| self.reports.cluster_at(&addr).map(|cluster| (addr, cluster));
        addresses.into_iter().filter_map(foreign_node).collect()
    }

    /// Waits until this node is left behind, and returns the reason to stop.
    pub(crate) async fn until_left_behind(&self) -> StopReason {
        loop {
            self.reports.answered().await;
            if let Some(reason) = self.left_behind() {
                return reason;
            }
        }
    }

    /// The reason to stop, if foreign nodes answer at the addresses of a majority of the voters.
    ///
    /// One foreign node proves nothing: a member may have lost its disk, or moved. This node and the voters that it is connected with
    /// never count, even if a foreign node has their old address. The majority is a threshold of evidence, not a Raft quorum, so the
    /// quorum rule does not apply.
    fn left_behind(&self) -> Option<StopReason> {
        // Members that moved need a moment to connect.
        if tokio::time::Instant::now() < self.all_connected_at() {
            return None;
        }
        let voters = self.local.state().members().membership.voter_ids().count();
        let others = if voters == 0 { self.seed_addrs.len() } else { voters };
        let foreign_nodes = self.at_members();
        let (_, cluster) = foreign_nodes.first().filter(|_| foreign_nodes.len() >= majority(others))?.clone();
        // The others may have continued without this node, or this node skips entries that they do not skip.
        let entries = self.local.identity().skipped_entries();
        Some(match entries.is_empty() {
            true => StopReason::LeftBehind { cluster },
            false => StopReason::SkipsAlone { cluster, entries },
        })
    }
}
