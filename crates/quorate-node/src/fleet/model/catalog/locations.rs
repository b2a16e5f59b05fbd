//! Maps the node in a replica id to the member that runs the replica now.
//!
//! A replica id names the node on which the replica was placed. If the disk of that node is mounted late, its machine joins with an empty
//! directory under a new node id, and the old one is removed. When the disk is back, it joins under a third node id. It still holds the
//! votes and the logs of its replicas, which may be the last copies. So these run again under their old replica ids, until their groups
//! have moved to the new node id.

use std::collections::BTreeMap;

use crate::api::member::{NodeId, Uid};
use crate::state::records::raft_types::KnownMembers;
use crate::storage::identity::is_same_machine;

/// The member that has the data directory of a node now, if any has it.
pub(crate) fn hosting_node(members: &KnownMembers, node: NodeId) -> Option<NodeId> {
    if members.membership.get_node(&node).is_some() {
        return Some(node);
    }
    let uid = directory_of(members, node)?;
    members.membership.nodes().find(|(_, member)| member.uid == uid).map(|(id, _)| *id)
}

/// Whether `old` is an earlier node of the machine of the member `own`: it is removed, or `own` has its address.
pub(crate) fn is_predecessor(members: &KnownMembers, old: NodeId, own: NodeId) -> bool {
    let address = |node| members.membership.get_node(&node).map(|member| &member.peer_addr);
    old != own && is_same_machine(old, own) && (address(old).is_none() || address(old) == address(own))
}

/// The data directory of a member, or of a removed node.
pub(crate) fn directory_of(members: &KnownMembers, node: NodeId) -> Option<Uid> {
    let member = members.membership.get_node(&node).map(|member| member.uid);
    member.or_else(|| members.tombstones.get(&node).map(|tombstone| tombstone.uid))
}

/// The removed nodes whose data directories have joined again, with their present ids.
pub(crate) fn renamed(members: &KnownMembers) -> BTreeMap<NodeId, NodeId> {
    members.tombstones.keys().filter_map(|old| Some((*old, hosting_node(members, *old)?))).collect()
}

/// Whether a member may run in the directory below a mount point: its machine had another directory before, which has not returned.
pub(crate) fn may_be_hidden(members: &KnownMembers, node: NodeId) -> bool {
    let known = members.tombstones.keys().chain(members.membership.nodes().map(|(id, _)| id));
    let mut earlier = known.filter(|old| is_predecessor(members, **old, node)).peekable();
    earlier.peek().is_some() && earlier.all(|old| directory_of(members, *old) != directory_of(members, node))
}
