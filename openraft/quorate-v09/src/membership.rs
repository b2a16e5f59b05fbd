//! Members of a cluster, and changes of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};
use std::sync::Arc;

use quorate::optional_serde::{Deserialize, Serialize};

use crate::bridge::Convert as _;
use crate::summary::optional;
use crate::{LogId, Node, NodeId, RaftLogId};

/// Voters in one or more configurations, and learners. A quorum is a majority of each configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct Membership<NID: NodeId, N: Node> {
    pub(crate) configs: Vec<BTreeSet<NID>>,
    pub(crate) nodes: BTreeMap<NID, N>,
}

impl<NID: NodeId, N: Node> Membership<NID, N> {
    /// The voters in `config`, and the other `nodes` as learners. `nodes` is a map from ids to nodes, a set of ids, or `()`.
    /// Members without a node get the default one.
    pub fn new<T: IntoNodes<NID, N>>(config: Vec<BTreeSet<NID>>, nodes: T) -> Self {
        let mut nodes = nodes.into_nodes();
        for id in config.iter().flatten() {
            nodes.entry(id.clone()).or_default();
        }
        Self { configs: config, nodes }
    }

    /// Whether there are several configurations.
    #[deprecated(note = "use `get_joint_config().len() > 1`")]
    pub fn is_in_joint_consensus(&self) -> bool {
        self.configs.len() > 1
    }

    /// The voters of each configuration. There are two during a change of voters.
    pub fn get_joint_config(&self) -> &Vec<BTreeSet<NID>> {
        &self.configs
    }

    /// All voters and learners.
    pub fn nodes(&self) -> impl Iterator<Item = (&NID, &N)> {
        self.nodes.iter()
    }

    /// The node of a voter or learner.
    pub fn get_node(&self, node_id: &NID) -> Option<&N> {
        self.nodes.get(node_id)
    }

    /// The voters of all configurations, in order.
    pub fn voter_ids(&self) -> impl Iterator<Item = NID> + use<NID, N> {
        self.configs.iter().flatten().cloned().collect::<BTreeSet<_>>().into_iter()
    }

    /// The members that do not vote, in order.
    pub fn learner_ids(&self) -> impl Iterator<Item = NID> + '_ {
        self.nodes.keys().filter(|id| !self.configs.iter().any(|voters| voters.contains(id))).cloned()
    }
}

impl<NID: NodeId, N: Node> From<BTreeMap<NID, N>> for Membership<NID, N> {
    fn from(voters: BTreeMap<NID, N>) -> Self {
        Self::new(vec![voters.keys().cloned().collect()], voters)
    }
}

impl<NID: NodeId, N: Node> Display for Membership<NID, N> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let engine: quorate::Membership<NID, N> = self.clone().convert();
        engine.fmt(f)
    }
}

/// A membership, and the id of its entry. A state machine stores the last one that it applied.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct StoredMembership<NID: NodeId, N: Node> {
    pub(crate) log_id: Option<LogId<NID>>,
    pub(crate) membership: Membership<NID, N>,
}

impl<NID: NodeId, N: Node> StoredMembership<NID, N> {
    /// The membership of the entry `log_id`.
    pub fn new(log_id: Option<LogId<NID>>, membership: Membership<NID, N>) -> Self {
        Self { log_id, membership }
    }

    /// The id of the entry; `None` for a node without a cluster.
    pub fn log_id(&self) -> &Option<LogId<NID>> {
        &self.log_id
    }

    /// The membership.
    pub fn membership(&self) -> &Membership<NID, N> {
        &self.membership
    }

    /// See [`Membership::voter_ids`].
    pub fn voter_ids(&self) -> impl Iterator<Item = NID> + use<NID, N> {
        self.membership.voter_ids()
    }

    /// See [`Membership::nodes`].
    pub fn nodes(&self) -> impl Iterator<Item = (&NID, &N)> {
        self.membership.nodes()
    }
}

impl<NID: NodeId, N: Node> Display for StoredMembership<NID, N> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{{log_id:{}, {}}}", optional(&self.log_id), self.membership)
    }
}

/// A membership in the state of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EffectiveMembership<NID: NodeId, N: Node> {
    stored: StoredMembership<NID, N>,
    configs: Vec<Vec<NID>>,
}

impl<NID: NodeId, N: Node> EffectiveMembership<NID, N> {
    /// The membership of the entry `log_id`.
    pub fn new(log_id: Option<LogId<NID>>, membership: Membership<NID, N>) -> Self {
        let configs = membership.configs.iter().map(|voters| voters.iter().cloned().collect()).collect();
        Self { stored: StoredMembership::new(log_id, membership), configs }
    }

    /// The id of the entry; `None` for a node without a cluster.
    pub fn log_id(&self) -> &Option<LogId<NID>> {
        &self.stored.log_id
    }

    /// The membership.
    pub fn membership(&self) -> &Membership<NID, N> {
        &self.stored.membership
    }

    /// See [`Membership::voter_ids`].
    pub fn voter_ids(&self) -> impl Iterator<Item = NID> + '_ {
        self.stored.voter_ids()
    }

    /// See [`Membership::get_node`].
    pub fn get_node(&self, node_id: &NID) -> Option<&N> {
        self.membership().get_node(node_id)
    }

    /// See [`Membership::nodes`].
    pub fn nodes(&self) -> impl Iterator<Item = (&NID, &N)> {
        self.stored.nodes()
    }

    /// See [`Membership::get_joint_config`].
    pub fn get_joint_config(&self) -> &Vec<Vec<NID>> {
        &self.configs
    }
}

impl<NID: NodeId, N: Node, LID: RaftLogId<NID>> From<(&LID, Membership<NID, N>)>
    for EffectiveMembership<NID, N>
{
    fn from((entry, membership): (&LID, Membership<NID, N>)) -> Self {
        Self::new(Some(entry.get_log_id().clone()), membership)
    }
}

/// The two memberships that a node needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MembershipState<NID: NodeId, N: Node> {
    pub(crate) committed: Arc<EffectiveMembership<NID, N>>,
    pub(crate) effective: Arc<EffectiveMembership<NID, N>>,
}

impl<NID: NodeId, N: Node> MembershipState<NID, N> {
    /// The last membership that is known to be committed.
    pub fn committed(&self) -> &Arc<EffectiveMembership<NID, N>> {
        &self.committed
    }

    /// The last membership in the log. It counts, even if it is not committed.
    pub fn effective(&self) -> &Arc<EffectiveMembership<NID, N>> {
        &self.effective
    }
}

/// A change of the members. A list of ids converts to [`ReplaceAllVoters`](Self::ReplaceAllVoters).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum ChangeMembers<NID: NodeId, N: Node> {
    /// Promotes learners.
    AddVoterIds(BTreeSet<NID>),
    /// Adds voters with their nodes.
    AddVoters(BTreeMap<NID, N>),
    /// Removes voters.
    RemoveVoters(BTreeSet<NID>),
    /// Makes these members the only voters.
    ReplaceAllVoters(BTreeSet<NID>),
    /// Adds learners. Known members keep their nodes.
    AddNodes(BTreeMap<NID, N>),
    /// Adds learners, and replaces the nodes of known members.
    SetNodes(BTreeMap<NID, N>),
    /// Removes learners.
    RemoveNodes(BTreeSet<NID>),
    /// Replaces all nodes. They must include all voters.
    ReplaceAllNodes(BTreeMap<NID, N>),
}

impl<NID: NodeId, N: Node, I: IntoIterator<Item = NID>> From<I> for ChangeMembers<NID, N> {
    fn from(voters: I) -> Self {
        Self::ReplaceAllVoters(voters.into_iter().collect())
    }
}

/// A node with an address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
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

impl Display for BasicNode {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.addr)
    }
}

/// Types that convert to a map of nodes.
pub trait IntoNodes<NID: NodeId, N: Node> {
    /// Converts to a map from ids to nodes.
    fn into_nodes(self) -> BTreeMap<NID, N>;
}

impl<NID: NodeId, N: Node> IntoNodes<NID, N> for () {
    fn into_nodes(self) -> BTreeMap<NID, N> {
        BTreeMap::new()
    }
}

impl<NID: NodeId, N: Node> IntoNodes<NID, N> for BTreeSet<NID> {
    fn into_nodes(self) -> BTreeMap<NID, N> {
        self.into_iter().map(|id| (id, N::default())).collect()
    }
}

impl<NID: NodeId, N: Node> IntoNodes<NID, N> for Option<BTreeSet<NID>> {
    fn into_nodes(self) -> BTreeMap<NID, N> {
        self.unwrap_or_default().into_nodes()
    }
}

impl<NID: NodeId, N: Node> IntoNodes<NID, N> for BTreeMap<NID, N> {
    fn into_nodes(self) -> Self {
        self
    }
}
