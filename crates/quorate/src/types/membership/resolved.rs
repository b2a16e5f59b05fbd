//! Memberships as the engine holds them. They are prepared outside its lock, because a membership may be code of the application.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};

use quorate_core::Placed;
use quorate_core::membership::Role;
use quorate_core::quorum::InvalidQuorums;

use crate::errors::{
    EmptyMembership, InitializeError, MembershipError, NodeNotFound, NotInMembers, Operation,
    UnprovenReadWriteIntersection, WriteVoterWithoutReceiveLogs,
};
use crate::membership::{Membership, NodeRole, QuorumSet, RaftMembership};
use crate::type_config::alias::{CommittedLeaderIdOf, ErrorSourceOf, LogIdOf, MembershipOf, NodeIdOf};
use crate::type_config::{RaftTypeConfig, TypeConfigExt};

type InvalidMembership<C> = MembershipError<NodeIdOf<C>, ErrorSourceOf<C>>;

/// A membership, with everything that the engine would otherwise ask it.
#[derive(Clone)]
pub(crate) struct Resolved<C: RaftTypeConfig> {
    pub(crate) membership: MembershipOf<C>,
    /// The quorums and roles, for the replica.
    pub(crate) ids: quorate_core::Membership<C::NodeId>,
    pub(crate) nodes: BTreeMap<C::NodeId, C::Node>,
}

impl<C: RaftTypeConfig> Resolved<C> {
    /// The membership for the replica, as that of the entry `log_id`.
    pub(crate) fn placed(&self, log_id: Option<LogIdOf<C>>) -> Placed<CommittedLeaderIdOf<C>, C::NodeId> {
        Placed::new(log_id, self.ids.clone())
    }
}

/// Resolves a membership from a leader or a store. The replica evaluates the default membership itself. For any other type it gets
/// a table of the quorums, so that it never calls the application.
pub(crate) fn resolve<C: RaftTypeConfig>(
    membership: MembershipOf<C>,
) -> Result<Resolved<C>, InvalidMembership<C>> {
    if let Some(default) = as_default(&membership) {
        return Ok(Resolved { ids: default.to_core(), nodes: default.nodes.clone(), membership });
    }

    let (mut nodes, mut roles) = (BTreeMap::new(), BTreeMap::new());
    for id in membership.node_ids() {
        let member =
            membership.get_node(&id).ok_or_else(|| NodeNotFound::new(id.clone(), Operation::None))?;
        let campaigns = member.role.contains(NodeRole::Campaigner);
        roles.insert(
            id.clone(),
            Role { campaigns, receives_log: member.role.contains(NodeRole::ReceiveLogs) },
        );
        nodes.insert(id, member.node.clone());
    }

    let voters = voters_of(&membership);
    if nodes.is_empty() && voters.is_empty() {
        // The membership of a new node.
        return Ok(Resolved { membership, ids: quorate_core::Membership::default(), nodes });
    }

    let (read, write) = (membership.read_quorum_set(), membership.write_quorum_set());
    let ids = quorate_core::Membership::tabulate(
        roles,
        voters,
        |ids| read.is_quorum(ids.iter().copied()),
        |ids| write.is_quorum(ids.iter().copied()),
    );
    match ids {
        Ok(ids) => Ok(Resolved { membership, ids, nodes }),
        Err(InvalidQuorums::Empty) => Err(EmptyMembership {}.into()),
        Err(reason @ (InvalidQuorums::Disjoint(_) | InvalidQuorums::TooManyVoters { .. })) => {
            Err(UnprovenReadWriteIntersection { membership: format!("{membership}: {reason}") }.into())
        }
        Err(reason) => {
            Err(MembershipError::UserDefined(C::err_from_string(format!("{membership}: {reason}"))))
        }
    }
}

/// Resolves a membership that this node is asked to propose.
pub(crate) fn validate<C: RaftTypeConfig>(
    membership: MembershipOf<C>,
) -> Result<Resolved<C>, InvalidMembership<C>> {
    // The quorum sets of the default membership do not show its rules. Their quorums intersect by construction.
    if let Some(default) = as_default(&membership) {
        default.ensure_valid()?;
        return resolve(membership);
    }

    let (read, write) = (membership.read_quorum_set(), membership.write_quorum_set());
    for set in [&read, &write] {
        if set.is_quorum([].iter()) || !set.is_quorum(Vec::from_iter(set.ids()).iter()) {
            return Err(EmptyMembership {}.into());
        }
    }
    if let Some(id) = voters_of(&membership).into_iter().find(|id| membership.get_node(id).is_none()) {
        return Err(NodeNotFound::new(id, Operation::None).into());
    }
    if let Some(node_id) = write.ids().find(|id| !has_role(&membership, id, NodeRole::ReceiveLogs)) {
        return Err(WriteVoterWithoutReceiveLogs { node_id }.into());
    }
    // Members that run openraft rely on this claim.
    if membership.read_write_quorums_intersect() != Some(true) {
        return Err(UnprovenReadWriteIntersection { membership: membership.to_string() }.into());
    }
    resolve(membership)
}

/// Resolves the first membership of a cluster, in which the node `id` must campaign.
pub(crate) fn validate_initial<C: RaftTypeConfig>(
    id: &C::NodeId,
    membership: MembershipOf<C>,
) -> Result<Resolved<C>, InitializeError<C>> {
    if !has_role(&membership, id, NodeRole::Campaigner) {
        return Err(NotInMembers { node_id: id.clone(), membership }.into());
    }
    validate(membership).map_err(InitializeError::InvalidMembership)
}

fn has_role<M: RaftMembership>(membership: &M, id: &M::NodeId, role: NodeRole) -> bool {
    membership.get_node(id).is_some_and(|member| member.role.contains(role))
}

/// The voters of both quorum sets.
pub(super) fn voters_of<M: RaftMembership>(membership: &M) -> BTreeSet<M::NodeId> {
    match as_default(membership) {
        Some(default) => default.voter_ids().collect(),
        None => membership.read_quorum_set().ids().chain(membership.write_quorum_set().ids()).collect(),
    }
}

/// The text of [`QuorumNotEnough::cluster`](crate::errors::QuorumNotEnough::cluster).
pub(crate) fn describe_quorums<M: RaftMembership>(membership: &M) -> String {
    match as_default(membership) {
        Some(default) if !default.rules.is_empty() => default.to_string(),
        _ => format!("{:?}", membership.write_quorum_set()),
    }
}

/// The membership, if it has the default type.
pub(super) fn as_default<M: RaftMembership>(membership: &M) -> Option<&Membership<M::NodeId, M::Node>> {
    (membership as &dyn Any).downcast_ref()
}
