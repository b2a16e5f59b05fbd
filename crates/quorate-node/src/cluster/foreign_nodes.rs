//! Detects that the cluster has continued without this node.
//!
//! A restore or a recovery creates a cluster with a new id, usually at the old addresses. A member of the old cluster that returns
//! finds *foreign nodes* there: its handshakes fail with another cluster id, which the [roster](super::roster) records. If that happens
//! at the addresses of most voters, the node stops, instead of serving stale reads indefinitely.
//!
//! An operator may also restore a backup on each machine, as etcd requires. Each node would then accept writes in a cluster of its own.
//! So a restored node dials its seed addresses before it first serves, and stops if it finds another restored cluster. The former cluster
//! does not count: after a correct restore, its members may still run. A node that has served keeps running. While it is the only member,
//! any other cluster at a seed address raises an alarm, and makes the node unready.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate::rt::nonpoison::Mutex;
use quorate_core::quorum::majority;
use quorate_grpc::HandshakeError;
use quorate_host::Host;

use crate::api::error::{StartError, StopReason};
use crate::api::member::ClusterId;
use crate::cluster::calls;
use crate::cluster::local_member::LocalMember;
use crate::cluster::messages::PeerCallError;
use crate::cluster::peers::Peers;
use crate::cluster::roster::ForeignHandshakes;
use crate::cluster::seeds;
use crate::state::records::raft_types::{is_restored, is_restored_alone};
use crate::storage::join_file::{forget_restored, restored_from};

/// Maximum time until a member connects to this node, in addition to an election: the longest pause of the transport before
/// it reconnects.
const RECONNECT_MAX: Duration = Duration::from_secs(1);
/// Pause between two searches for a second restored node, and the timeout of each.
const RESTORE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Compares the addresses of foreign nodes with those of the voters.
pub(crate) struct ForeignNodes {
    local: Arc<LocalMember>,
    peers: Arc<Peers>,
    reports: Arc<ForeignHandshakes>,
    /// The addresses of the other members that this node was started with.
    seed_addrs: Vec<String>,
    other_clusters: Mutex<Vec<(String, HandshakeError)>>,
}

impl ForeignNodes {
    pub(crate) fn new(
        local: Arc<LocalMember>,
        peers: Arc<Peers>,
        reports: Arc<ForeignHandshakes>,
        seed_addrs: Vec<String>,
    ) -> Self {
        Self { local, peers, reports, seed_addrs, other_clusters: Mutex::default() }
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

    /// Stops a restored node that has never served, if another restored cluster answers at a seed address.
    pub(crate) async fn refuse_second_restore(&self, dir: &Path) -> Result<(), StartError> {
        if !is_restored(&self.local.metrics().membership_config) {
            return Ok(());
        }
        let found = self.find_other_clusters(self.local.timeouts().election_max).await;
        self.other_clusters.lock().clone_from(&found);
        let (failed, path) = (|error| StartError::io("change", dir, &error), dir.to_owned());
        let former = Host::default().blocking(move || restored_from(&path)).await.map_err(failed)?;
        let Some(former) = former else { return Ok(()) };
        let is_second = |refusal: &HandshakeError| matches!(refusal, HandshakeError::RestoredTwice { found } if ClusterId(*found).to_string() != former);
        if let Some((addr, _)) = found.into_iter().find(|(_, refusal)| is_second(refusal)) {
            let reason = StopReason::RestoredTwice { addr };
            self.local.lifecycle().stop(reason.clone());
            return Err(reason.into());
        }
        let path = dir.to_owned();
        self.local.change_directory(move || forget_restored(&path)).await.map_err(failed)
    }

    /// Repeats the search until a member joins, because the other cluster may be unreachable at first.
    pub(crate) async fn watch_for_second_restore(&self) {
        while self.is_restored_alone() {
            tokio::time::sleep(RESTORE_CHECK_INTERVAL).await;
            let found = self.find_other_clusters(RESTORE_CHECK_INTERVAL).await;
            *self.other_clusters.lock() = found;
        }
    }

    /// An alarm for each seed address at which the last search has found another cluster.
    pub(crate) fn restore_alarms(&self) -> Vec<String> {
        let text = |(addr, _): &(String, _)| {
            format!(
                "this node was restored or recovered, and the node at {addr} belongs to another cluster. Keep the cluster that clients use, and \
                 let the nodes of the other one join it with empty directories"
            )
        };
        self.other_clusters.lock().iter().filter(|_| self.is_restored_alone()).map(text).collect()
    }

    async fn find_other_clusters(&self, within: Duration) -> Vec<(String, HandshakeError)> {
        if !self.is_restored_alone() {
            return Vec::new();
        }
        Host::default().await_lookups(&self.seed_addrs).await;
        let check = async |addr: &String| {
            let Err(PeerCallError::Refused(refusal, _)) =
                self.peers.ask_at::<calls::Version>(addr, (), within).await
            else {
                return None;
            };
            matches!(*refusal, HandshakeError::RestoredTwice { .. } | HandshakeError::WrongCluster { .. })
                .then(|| (addr.clone(), *refusal))
        };
        join_all(seeds::expand(&self.seed_addrs).await.iter().map(check))
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    fn is_restored_alone(&self) -> bool {
        is_restored_alone(&self.local.metrics().membership_config, self.local.id())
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

    /// The reason to stop, if nodes of one other cluster answer at the addresses of a majority of the voters.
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
        let clusters = || foreign_nodes.iter().map(|(_, cluster)| *cluster);
        let cluster =
            clusters().find(|one| clusters().filter(|other| other == one).count() >= majority(others))?;
        // The others may have continued without this node, or this node skips entries that they do not skip.
        let entries = self.local.identity().skipped_entries();
        Some(match entries.is_empty() {
            true => StopReason::LeftBehind { cluster },
            false => StopReason::SkipsAlone { cluster, entries },
        })
    }
}
