//! What the transport asks the application about the members of its cluster.

use std::io;

use futures_util::future::BoxFuture;

use crate::error::HandshakeError;
use crate::identity::{NodeStart, PeerIdentity};

/// What the membership says about a node id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerStatus {
    /// The id is in no membership that this node has seen. This node may just lag behind.
    Unknown,
    /// The node is a member.
    Member {
        /// Its uid, if the membership holds uids.
        uid: Option<u128>,
    },
    /// The node was a member and has been removed permanently.
    Removed {
        /// The uid that it had, if the membership holds uids.
        uid: Option<u128>,
        /// Log index of the membership that removed it.
        index: u64,
    },
}

/// What the transport asks about the cluster. Called often; must neither block nor wait.
pub trait Roster: Send + Sync + 'static {
    /// Id of this node's cluster; `None` until the node has bootstrapped or joined one.
    fn cluster_id(&self) -> Option<u128>;

    /// Returns the peer status of `node_id` (in `Display` form) in the newest known membership.
    fn standing(&self, node_id: &str) -> PeerStatus;

    /// The id of the member that has taken the place of a removed node on the same machine. The removed node learns this, and can
    /// so tell that no operator wanted its machine to leave.
    fn successor(&self, removed: &PeerIdentity) -> Option<String> {
        let _ = removed;
        None
    }

    /// Makes this node part of the cluster `cluster_id`. Must be durable when the returned future completes.
    ///
    /// Called when this node belongs to no cluster and a member addresses it by its id and uid.
    ///
    /// # Errors
    /// If the cluster id cannot be stored; the connection is then refused.
    fn adopt_cluster(&self, cluster_id: u128) -> BoxFuture<'_, io::Result<()>>;

    /// The latest start of the member with the data directory `uid`, of those that [`note_start`](Self::note_start) has
    /// stored, also before this node was restarted.
    fn latest_start(&self, uid: u128) -> Option<NodeStart> {
        let _ = uid;
        None
    }

    /// Stores that a member, or a node that is about to become one, has presented itself, before anything that it says counts.
    /// Must be durable when the returned future completes. A later start that is stored already stays, unless this one
    /// [is established](Self::is_established).
    ///
    /// A start that comes after a later one runs on an older copy of the data directory. It is refused, because it may lack
    /// votes and entries that the later one has acknowledged.
    ///
    /// # Errors
    /// If the start cannot be stored; the connection is then refused.
    fn note_start(&self, member: &PeerIdentity, is_established: bool) -> BoxFuture<'_, io::Result<()>> {
        let _ = (member, is_established);
        Box::pin(std::future::ready(Ok(())))
    }

    /// Up to 256 starts on this node's own data directory. Called once. If the present start is among them, the transport uses its `boot`.
    ///
    /// The handshake carries the earlier ones. A member that has met another process with one of their numbers refuses this node as a copy.
    fn own_starts(&self) -> Vec<NodeStart> {
        Vec::new()
    }

    /// Whether this node has taken part in an election since it started. The members that elected a leader then rely on what this
    /// start has acknowledged, so it cannot be refused any more for running on an older copy of a data directory.
    fn is_established(&self) -> bool {
        false
    }

    /// Whether the cluster of this node began with a restore or a recovery.
    fn is_restored(&self) -> bool {
        false
    }

    /// Whether this node is the only member of such a cluster. If it dials a member of another one, it gets
    /// [`RestoredTwice`](HandshakeError::RestoredTwice).
    fn is_restored_alone(&self) -> bool {
        false
    }

    /// Called for each connection that the node at `address` refused, as listener or as dialer. This node can then
    /// react, for example if it was removed.
    ///
    /// If this node has a cluster, the other one belongs to it too, or the error is
    /// [`WrongCluster`](HandshakeError::WrongCluster). What nodes of other clusters say about this one does not count.
    fn refused(&self, address: &str, error: &HandshakeError) {
        let _ = (address, error);
    }

    /// Called when a member, `by`, looked for this node's id with another data directory, `uid`. Its cluster
    /// `cluster_id` knows a different node by this id. The connection is refused.
    ///
    /// That cluster is this node's own, or this node has none.
    fn replaced(&self, by: &PeerIdentity, cluster_id: u128, uid: u128) {
        let _ = (by, cluster_id, uid);
    }
}
