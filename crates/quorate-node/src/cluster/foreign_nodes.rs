//! Nodes of other clusters at the addresses of members. If they have most of them, the cluster has continued without this node.

use std::sync::Arc;
use std::time::Duration;

use crate::api::error::StopReason;
use crate::api::member::ClusterId;
use crate::cluster::local_member::LocalMember;
use crate::cluster::peers::Peers;
use crate::cluster::roster::Reports;

/// Maximum time until a member connects to this node, in addition to an election: the longest pause of the transport before
/// it reconnects.
const RECONNECT_MAX: Duration = Duration::from_secs(1);

/// What nodes of other clusters mean for this one.
pub(crate) struct ForeignNodes {
    local: Arc<LocalMember>,
    peers: Arc<Peers>,
    reports: Arc<Reports>,
    /// The addresses of the other members that this node was started with.
    given: Vec<String>,
}

impl ForeignNodes {
    pub(crate) fn new(
        local: Arc<LocalMember>,
        peers: Arc<Peers>,
        reports: Arc<Reports>,
        given: Vec<String>,
    ) -> Self {
        Self { local, peers, reports, given }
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
            self.given.clone()
        };
        let stranger = |addr: String| self.reports.cluster_at(&addr).map(|cluster| (addr, cluster));
        addresses.into_iter().filter_map(stranger).collect()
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

    /// A single member may have lost its disk or moved. This node and the members that it is connected with are not gone,
    /// wherever strangers answer. So a node that leads, or has a leader, is never left behind.
    fn left_behind(&self) -> Option<StopReason> {
        // Members that moved need a moment to connect.
        if tokio::time::Instant::now() < self.all_connected_at() {
            return None;
        }
        let voters = self.local.state().members().membership.voter_ids().count();
        let others = if voters == 0 { self.given.len() } else { voters };
        let foreign_nodes = self.at_members();
        let (_, cluster) = foreign_nodes.first().filter(|_| foreign_nodes.len() > others / 2)?.clone();
        // The others may have continued without this node, or this node skips entries that they do not skip.
        let entries = self.local.identity().skipped_entries();
        Some(match entries.is_empty() {
            true => StopReason::LeftBehind { cluster },
            false => StopReason::SkipsAlone { cluster, entries },
        })
    }
}
