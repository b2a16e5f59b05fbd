//! Memberships as the engine holds them. They are prepared outside its lock, because a membership may be code of the application.

use std::collections::BTreeMap;

use quorate_core::Placed;

use crate::membership::Membership;
use crate::type_config::RaftTypeConfig;
use crate::type_config::alias::{CommittedLeaderIdOf, LogIdOf, MembershipOf};

/// A membership, with everything that the engine would otherwise ask it.
#[derive(Clone)]
pub(crate) struct Resolved<C: RaftTypeConfig> {
    pub(crate) membership: MembershipOf<C>,
    /// The quorums and roles, for the replica.
    pub(crate) ids: quorate_core::Membership<C::NodeId>,
    pub(crate) nodes: BTreeMap<C::NodeId, C::Node>,
}

impl<C: RaftTypeConfig> Resolved<C> {
    /// Resolves a `membership` of the default type. `default` is the same value.
    pub(crate) fn of_default(default: &Membership<C::NodeId, C::Node>, membership: MembershipOf<C>) -> Self {
        Self { membership, ids: default.to_core(), nodes: default.nodes.clone() }
    }

    /// The membership for the replica, as that of the entry `log_id`.
    pub(crate) fn placed(&self, log_id: Option<LogIdOf<C>>) -> Placed<CommittedLeaderIdOf<C>, C::NodeId> {
        Placed::new(log_id, self.ids.clone())
    }
}

/// The entries of one membership change.
pub(crate) struct Plan<C: RaftTypeConfig> {
    /// Written first, if the goal cannot follow the current membership directly.
    pub(crate) joint: Option<Resolved<C>>,
    pub(crate) goal: Resolved<C>,
}
