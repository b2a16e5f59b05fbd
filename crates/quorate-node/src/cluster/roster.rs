//! Tells the transport the cluster of this node and its members, and handles rejected connections.
//!
//! A node has an id that is never reused, and a random uid. The membership contains both, and removed members stay in the state as
//! tombstones. If even one member refuses this node, because it was removed, copied or restored from an older copy, it stops.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate::rt::nonpoison::Mutex;
use quorate_grpc::{HandshakeError, NodeStart, PeerAddress, PeerIdentity, PeerStatus, Roster};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::api::error::StopReason;
use crate::api::member::{ClusterId, Member, NodeId, Uid};
use crate::lifecycle::Lifecycle;
use crate::state::records::raft_types::{is_restored, is_restored_alone};
use crate::state::replicated::ReplicatedState;
use crate::storage::identity::{DirectoryIdentity, is_same_machine};
use crate::storage::incarnations::Incarnations;
use quorate_host::Host;

impl PeerAddress for Member {
    fn peer_address(&self) -> String {
        self.peer_addr.clone()
    }

    fn uid(&self) -> Option<u128> {
        Some(self.uid.0)
    }
}

/// How long a report of another node counts: several times the longest pause before the transport tries a peer again.
const REPORT_COUNTS_FOR: Duration = Duration::from_secs(10);

/// Answers the transport with the identity on disk and the applied membership.
pub(crate) struct NodeRoster {
    identity: Arc<DirectoryIdentity>,
    shared: Arc<ReplicatedState>,
    starts: Arc<Incarnations>,
    reports: Arc<ForeignHandshakes>,
    lifecycle: Lifecycle,
    /// Whether this node was given members to join. These decide whether it may.
    is_joining: bool,
}

impl NodeRoster {
    pub(crate) fn new(
        identity: Arc<DirectoryIdentity>,
        shared: Arc<ReplicatedState>,
        starts: Arc<Incarnations>,
        reports: Arc<ForeignHandshakes>,
        lifecycle: Lifecycle,
        is_joining: bool,
    ) -> Self {
        Self { identity, shared, starts, reports, lifecycle, is_joining }
    }
}

/// Recent handshakes with nodes of other clusters. Each expires after [`REPORT_COUNTS_FOR`].
#[derive(Debug, Default)]
pub(crate) struct ForeignHandshakes {
    /// Addresses at which they answer, with their cluster.
    answers: Mutex<BTreeMap<String, (ClusterId, Instant)>>,
    /// Set if a cluster knows the id of this node, which has none, with another data directory.
    claim: Mutex<Option<(StopReason, Instant)>>,
    answered: Notify,
}

impl ForeignHandshakes {
    fn note_answer(&self, address: &str, cluster: ClusterId) {
        let mut answers = self.answers.lock();
        answers.retain(|_, (_, seen)| seen.elapsed() < REPORT_COUNTS_FOR);
        answers.insert(address.to_owned(), (cluster, Instant::now()));
        self.answered.notify_one();
    }

    /// A member of this cluster has presented itself with this address, so an earlier answer from there no longer counts.
    fn note_member(&self, address: &str) {
        self.answers.lock().remove(address);
    }

    /// Waits until a node of another cluster answers.
    pub(crate) async fn answered(&self) {
        self.answered.notified().await;
    }

    /// The cluster of the node that answers at this address, if it is another one.
    pub(crate) fn cluster_at(&self, address: &str) -> Option<ClusterId> {
        let answers = self.answers.lock();
        let answer = answers.get(address).filter(|(_, seen)| seen.elapsed() < REPORT_COUNTS_FOR);
        answer.map(|(cluster, _)| *cluster)
    }

    /// Why this node, which has no cluster, must not bootstrap one.
    pub(crate) fn claim(&self) -> Option<StopReason> {
        let claim = self.claim.lock();
        let claim = claim.as_ref().filter(|(_, seen)| seen.elapsed() < REPORT_COUNTS_FOR);
        claim.map(|(reason, _)| reason.clone())
    }
}

/// Stores the cluster of this node. Returns the stored cluster, which is another one if there was one before.
pub(crate) async fn adopt(
    identity: &Arc<DirectoryIdentity>,
    cluster_id: ClusterId,
    has_bootstrapped: bool,
) -> io::Result<ClusterId> {
    let identity = identity.clone();
    // This syncs a file, so it must not run on a thread of the runtime.
    Host::default().blocking(move || identity.adopt(cluster_id, has_bootstrapped)).await?
}

impl Roster for NodeRoster {
    fn cluster_id(&self) -> Option<u128> {
        self.identity.cluster_id().map(|id| id.0)
    }

    fn standing(&self, node_id: &str) -> PeerStatus {
        let Ok(id) = node_id.parse::<NodeId>() else { return PeerStatus::Unknown };
        let members = self.shared.members();
        if let Some(member) = members.membership.get_node(&id) {
            return PeerStatus::Member { uid: Some(member.uid.0) };
        }
        match members.tombstones.get(&id) {
            Some(tombstone) => PeerStatus::Removed { uid: Some(tombstone.uid.0), index: tombstone.index },
            None => PeerStatus::Unknown,
        }
    }

    fn successor(&self, removed: &PeerIdentity) -> Option<String> {
        let (old, members) = (removed.node_id.parse().ok()?, self.shared.members());
        let mut at_address =
            members.membership.nodes().filter(|(_, member)| member.peer_addr == removed.address);
        at_address.find(|(id, _)| is_same_machine(**id, old)).map(|(id, _)| id.to_string())
    }

    fn adopt_cluster(&self, cluster_id: u128) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let found = adopt(&self.identity, ClusterId(cluster_id), false).await?;
            if found.0 == cluster_id {
                return Ok(());
            }
            Err(io::Error::other(format!("this node belongs to cluster {found} by now")))
        })
    }

    fn latest_start(&self, uid: u128) -> Option<NodeStart> {
        self.starts.latest(Uid(uid))
    }

    fn own_starts(&self) -> Vec<NodeStart> {
        self.identity.own_starts.clone()
    }

    fn note_start(&self, member: &PeerIdentity, is_established: bool) -> BoxFuture<'_, io::Result<()>> {
        self.reports.note_member(&member.address);
        let (uid, start) = (Uid(member.uid), member.start());
        if let Some(latest) = self.starts.latest(uid)
            && is_established
            && latest != start
            && latest.incarnation >= start.incarnation
        {
            let (node, earlier, later) = (&member.node_id, start.incarnation, latest.incarnation);
            tracing::error!(
                "node {node} runs on an older copy of its data directory (start {earlier}, after start {later}), and the others \
                 have gone on with it: what only the later start had acknowledged is lost"
            );
        }
        if !self.starts.is_newer(uid, start, is_established) {
            return Box::pin(std::future::ready(Ok(())));
        }
        if let (Some(types), Ok(id)) = (self.shared.command_types(), member.node_id.parse()) {
            types.ask_again(id);
        }
        // The directory of a machine's removed node may join again under a new id. An older copy of it must not.
        let known = self.shared.members();
        let returning = known.tombstones.values().filter(|gone| is_same_machine(gone.id, gone.id));
        let members = known.membership.nodes().map(|(_, member)| member.uid);
        let members = members.chain(returning.map(|gone| gone.uid)).collect();
        let (starts, identity) = (self.starts.clone(), self.identity.clone());
        Box::pin(async move {
            let note = move || identity.while_locked(|| starts.note(uid, start, is_established, &members));
            Host::default().blocking(note).await?
        })
    }

    fn is_established(&self) -> bool {
        let applied = self.shared.position().applied;
        applied.zip(self.starts.first_term()).is_some_and(|(last, first)| last.leader_id.term > first)
    }

    fn is_restored(&self) -> bool {
        is_restored(&self.shared.members().membership)
    }

    fn is_restored_alone(&self) -> bool {
        is_restored_alone(&self.shared.members().membership, self.identity.node_id())
    }

    fn refused(&self, address: &str, error: &HandshakeError) {
        if let HandshakeError::WrongCluster { found, .. } = error {
            self.reports.note_answer(address, ClusterId(*found));
        } else if let Some(reason) = stop_reason(self.identity.node_id(), error) {
            tracing::error!(%address, %error, "the cluster rejects this node; stopping");
            self.lifecycle.stop(reason);
        }
    }

    fn replaced(&self, by: &PeerIdentity, _cluster_id: u128, uid: u128) {
        let cause = format!(
            "node {} at {} looks for data directory {}, and this one is {}",
            by.node_id,
            by.address,
            Uid(uid),
            self.identity.uid()
        );
        let reason = StopReason::UnknownNode { cause };
        if self.identity.cluster_id().is_none() && self.is_joining {
            // The caller may be left over from an older cluster. So this only keeps the node from bootstrapping another one.
            let mut claim = self.reports.claim.lock();
            *claim = Some((reason, Instant::now()));
        } else {
            self.lifecycle.stop(reason);
        }
    }
}

/// Why the node `own` must stop after a refused handshake. Other refusals are temporary, or concern one connection only.
///
/// A dial also fails if this node refuses the other end. That error names the other node, and is no reason to stop this one.
pub(crate) fn stop_reason(own: NodeId, error: &HandshakeError) -> Option<StopReason> {
    let cause = error.to_string();
    let (refused, reason) = match error {
        HandshakeError::Removed { node_id, index } => (node_id, StopReason::Removed { index: *index }),
        HandshakeError::Replaced { node_id, index, successor } => match successor.parse() {
            Ok(by) => (node_id, StopReason::Replaced { index: *index, by }),
            Err(_) => (node_id, StopReason::Removed { index: *index }),
        },
        HandshakeError::Fenced { node_id, .. } => (node_id, StopReason::Fenced { cause }),
        HandshakeError::Outdated { node_id, .. } => (node_id, StopReason::Outdated { cause }),
        HandshakeError::UnknownNode { node_id, .. } => (node_id, StopReason::UnknownNode { cause }),
        _ => return None,
    };
    (*refused == own.to_string()).then_some(reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_refused_node_stops() {
        let outdated = HandshakeError::Outdated { node_id: "2".into(), incarnation: 2, latest: 2 };
        let removed = HandshakeError::Removed { node_id: "2".into(), index: 9 };
        for error in [outdated, removed] {
            assert!(stop_reason(2, &error).is_some(), "{error}");
            assert_eq!(stop_reason(1, &error), None);
        }
    }
}
