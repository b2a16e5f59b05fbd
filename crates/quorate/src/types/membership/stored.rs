//! Memberships together with the ids of their log entries.

use std::collections::{BTreeSet, btree_set};
use std::fmt;
use std::fmt::{Display, Formatter};
use std::sync::Arc;

use crate::log_id::LogId;
use crate::membership::resolved::voters_of;
use crate::membership::{Membership, QuorumSet, RaftMembership};
use crate::types::display::Opt;
use crate::types::node::{Node, NodeId};
use crate::vote::RaftCommittedLeaderId;

/// A membership and the id of its log entry. A new node has an empty membership without an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(bound = ""))]
pub struct StoredMembership<CLID: RaftCommittedLeaderId, Mem: RaftMembership> {
    log_id: Option<LogId<CLID>>,
    membership: Mem,
}

impl<CLID: RaftCommittedLeaderId, Mem: RaftMembership> StoredMembership<CLID, Mem> {
    /// A membership from the entry `log_id`.
    pub fn new(log_id: Option<LogId<CLID>>, membership: Mem) -> Self {
        Self { log_id, membership }
    }

    /// The id of the entry that contains the membership.
    pub fn log_id(&self) -> &Option<LogId<CLID>> {
        &self.log_id
    }

    /// The membership.
    pub fn membership(&self) -> &Mem {
        &self.membership
    }

    /// The voters of the read quorums and the write quorums, without duplicates, ordered by id.
    pub fn voter_ids(&self) -> impl Iterator<Item = Mem::NodeId> {
        voters_of(self.membership()).into_iter()
    }

    /// The data of a node.
    pub fn get_node(&self, node_id: &Mem::NodeId) -> Option<&Mem::Node> {
        self.membership().get_node(node_id).map(|member| member.node)
    }
}

impl<CLID: RaftCommittedLeaderId, NID: NodeId, N: Node> StoredMembership<CLID, Membership<NID, N>> {
    /// Like [`Membership::nodes`].
    pub fn nodes(&self) -> impl Iterator<Item = (&NID, &N)> {
        self.membership.nodes()
    }

    /// Like [`Membership::get_joint_config`].
    pub fn get_joint_config(&self) -> &Vec<BTreeSet<NID>> {
        self.membership.get_joint_config()
    }
}

impl<CLID: RaftCommittedLeaderId, NID: NodeId, N: Node> QuorumSet
    for StoredMembership<CLID, Membership<NID, N>>
{
    type Id = NID;
    type Iter = btree_set::IntoIter<NID>;

    fn is_quorum<'a, I: Iterator<Item = &'a NID> + Clone>(&self, ids: I) -> bool {
        self.membership().is_quorum(ids)
    }

    fn ids(&self) -> Self::Iter {
        self.membership().ids()
    }
}

impl<CLID: RaftCommittedLeaderId, Mem: RaftMembership> Default for StoredMembership<CLID, Mem> {
    fn default() -> Self {
        Self::new(None, Default::default())
    }
}

impl<CLID: RaftCommittedLeaderId, Mem: RaftMembership> Display for StoredMembership<CLID, Mem> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{{log_id:{}, {}}}", Opt(&self.log_id), self.membership)
    }
}

/// The committed and the effective membership of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MembershipState<CLID: RaftCommittedLeaderId, Mem: RaftMembership> {
    committed: Arc<StoredMembership<CLID, Mem>>,
    effective: Arc<StoredMembership<CLID, Mem>>,
}

impl<CLID: RaftCommittedLeaderId, Mem: RaftMembership> MembershipState<CLID, Mem> {
    pub(crate) fn new(
        committed: Arc<StoredMembership<CLID, Mem>>,
        effective: Arc<StoredMembership<CLID, Mem>>,
    ) -> Self {
        Self { committed, effective }
    }

    /// The last membership known to be committed.
    pub fn committed(&self) -> &Arc<StoredMembership<CLID, Mem>> {
        &self.committed
    }

    /// The last membership in the log, committed or not. This is the one in effect (thesis §4.1).
    pub fn effective(&self) -> &Arc<StoredMembership<CLID, Mem>> {
        &self.effective
    }
}

impl<CLID: RaftCommittedLeaderId, Mem: RaftMembership> Default for MembershipState<CLID, Mem> {
    fn default() -> Self {
        Self { committed: Arc::default(), effective: Arc::default() }
    }
}

impl<CLID: RaftCommittedLeaderId, Mem: RaftMembership> Display for MembershipState<CLID, Mem> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "MembershipState{{committed: {}, effective: {}}}", self.committed, self.effective)
    }
}
