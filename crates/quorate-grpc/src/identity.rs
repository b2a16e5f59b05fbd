//! The identity of nodes, and the [`Roster`], which tells the transport who belongs to the cluster.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Identity of this node, as it presents itself to others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The node id, in its `Display` form.
    pub node_id: String,
    /// Id of the data directory: random, created when the directory was formatted, never changed.
    pub uid: u128,
    /// Number of this start on the data directory. It grows durably with each start, so that a copy of the directory
    /// can be distinguished from the original.
    pub incarnation: u64,
    /// Address at which others reach this node.
    pub address: String,
}

/// Identity of the node at the other end of a connection, as it presented itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerIdentity {
    /// Its node id, in `Display` form.
    pub node_id: String,
    /// Id of its data directory.
    pub uid: u128,
    /// Number of its start on that data directory.
    pub incarnation: u64,
    /// Random id of its process.
    pub boot: u128,
    /// Address at which it can be reached, as it says.
    pub address: String,
}

/// A start of a node on its data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeStart {
    /// Number of the start on that data directory.
    pub incarnation: u64,
    /// Random id of the process.
    pub boot: u128,
}

impl PeerIdentity {
    /// The start that presented itself.
    pub fn start(&self) -> NodeStart {
        NodeStart { incarnation: self.incarnation, boot: self.boot }
    }
}

/// A node id, with the uid if known.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NodeTag {
    /// The node id, in its `Display` form.
    pub node_id: String,
    /// The uid of its data directory, if known.
    pub uid: Option<u128>,
}

impl fmt::Display for NodeTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.uid {
            Some(uid) => write!(f, "node {} ({uid:032x})", self.node_id),
            None => write!(f, "node {}", self.node_id),
        }
    }
}

/// Address and uid of a node, from the membership.
pub trait PeerAddress {
    /// Address of the node, `host:port`.
    fn peer_address(&self) -> String;

    /// Uid of its data directory. `None` if the membership holds none; then only the node id is checked.
    fn uid(&self) -> Option<u128> {
        None
    }
}

impl PeerAddress for quorate::BasicNode {
    fn peer_address(&self) -> String {
        self.addr.clone()
    }
}
