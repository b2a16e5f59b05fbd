//! Data of a node besides its id, such as its address.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::fmt::{Debug, Display, Formatter};

pub use quorate_core::ids::NodeId;

use crate::base::OptionalFeatures;
use crate::membership::Membership;

/// Data of a node in a membership, such as its address.
pub trait Node: OptionalFeatures + Eq + PartialEq + Debug + Clone + 'static {}
impl<T> Node for T where T: OptionalFeatures + Eq + PartialEq + Debug + Clone + 'static {}

/// A node without any data.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct EmptyNode {}

impl EmptyNode {
    /// Creates it.
    pub fn new() -> Self {
        Self {}
    }
}

impl Display for EmptyNode {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("{}")
    }
}

/// A node with an address.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct BasicNode {
    /// The address, in any format that the network understands.
    pub addr: String,
}

impl BasicNode {
    /// A node at `addr`.
    pub fn new(addr: impl ToString) -> Self {
        Self { addr: addr.to_string() }
    }
}

impl Default for BasicNode {
    fn default() -> Self {
        Self { addr: "localhost".to_string() }
    }
}

impl Display for BasicNode {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.addr)
    }
}

/// A node with the address for its peers, and data of the application.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct NodeInfo {
    /// The address for peers.
    pub raft_addr: String,
    /// Data of the application.
    pub data: String,
}

impl NodeInfo {
    /// A node at `raft_addr`.
    pub fn new(raft_addr: impl ToString, data: impl ToString) -> Self {
        Self { raft_addr: raft_addr.to_string(), data: data.to_string() }
    }
}

impl Default for NodeInfo {
    fn default() -> Self {
        Self::new("localhost", "")
    }
}

impl Display for NodeInfo {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "raft_addr: {}, data: {}", self.raft_addr, self.data)
    }
}

/// Types that can be converted to a map of nodes.
pub trait IntoNodes<NID: NodeId, N: Node> {
    /// Converts to a map from ids to nodes.
    fn into_nodes(self) -> BTreeMap<NID, N>;
}

impl<NID: NodeId, N: Node> IntoNodes<NID, N> for () {
    fn into_nodes(self) -> BTreeMap<NID, N> {
        BTreeMap::new()
    }
}

impl<NID: NodeId> IntoNodes<NID, ()> for BTreeSet<NID> {
    fn into_nodes(self) -> BTreeMap<NID, ()> {
        self.into_iter().map(|id| (id, ())).collect()
    }
}

impl<NID: NodeId> IntoNodes<NID, EmptyNode> for BTreeSet<NID> {
    fn into_nodes(self) -> BTreeMap<NID, EmptyNode> {
        self.into_iter().map(|id| (id, EmptyNode::new())).collect()
    }
}

impl<NID: NodeId, N: Node> IntoNodes<NID, N> for BTreeMap<NID, N> {
    fn into_nodes(self) -> BTreeMap<NID, N> {
        self
    }
}

impl<NID: NodeId, N: Node> IntoNodes<NID, N> for HashMap<NID, N> {
    fn into_nodes(self) -> BTreeMap<NID, N> {
        self.into_iter().collect()
    }
}

impl<NID: NodeId, N: Node> From<HashMap<NID, N>> for Membership<NID, N> {
    fn from(nodes: HashMap<NID, N>) -> Self {
        Self::from(nodes.into_nodes())
    }
}
