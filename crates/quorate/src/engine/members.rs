//! The replica's memberships, with the nodes' data. The replica itself knows only ids.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use quorate_core::Replica;

use crate::membership::resolved::Resolved;
use crate::membership::{Membership, StoredMembership};
use crate::type_config::RaftTypeConfig;
use crate::type_config::alias::{LogIdOf, StoredMembershipOf};

/// The committed membership, and the later ones in the log.
pub(crate) struct Members<C: RaftTypeConfig> {
    committed: Logged<C>,
    uncommitted: VecDeque<Logged<C>>,
    /// The last joint membership that this node has proposed, and its goal. The replica keeps the same goal.
    pub(crate) goal: Option<(LogIdOf<C>, Box<Resolved<C>>)>,
}

struct Logged<C: RaftTypeConfig> {
    stored: Arc<StoredMembershipOf<C>>,
    nodes: BTreeMap<C::NodeId, C::Node>,
}

impl<C: RaftTypeConfig> Logged<C> {
    fn new(log_id: Option<LogIdOf<C>>, resolved: Resolved<C>) -> Self {
        Self { stored: Arc::new(StoredMembership::new(log_id, resolved.membership)), nodes: resolved.nodes }
    }
}

impl<C: RaftTypeConfig> Members<C> {
    pub(crate) fn new(log_id: Option<LogIdOf<C>>, committed: Resolved<C>) -> Self {
        Self { committed: Logged::new(log_id, committed), uncommitted: VecDeque::new(), goal: None }
    }

    pub(crate) fn committed(&self) -> Arc<StoredMembershipOf<C>> {
        self.committed.stored.clone()
    }

    pub(crate) fn effective(&self) -> Arc<StoredMembershipOf<C>> {
        self.last().stored.clone()
    }

    /// The nodes of the effective membership.
    pub(crate) fn nodes(&self) -> &BTreeMap<C::NodeId, C::Node> {
        &self.last().nodes
    }

    fn last(&self) -> &Logged<C> {
        self.uncommitted.back().unwrap_or(&self.committed)
    }

    /// Adds the membership of the entry at `log_id`, which replaces those from its index on.
    pub(crate) fn push(&mut self, log_id: LogIdOf<C>, membership: Resolved<C>) {
        self.uncommitted
            .retain(|kept| kept.stored.log_id().as_ref().is_some_and(|at| at.index < log_id.index));
        self.uncommitted.push_back(Logged::new(Some(log_id), membership));
    }

    /// Adopts the membership of an installed snapshot, unless a later one was committed during the installation.
    pub(crate) fn install(&mut self, log_id: Option<LogIdOf<C>>, membership: Resolved<C>) {
        self.uncommitted.retain(|kept| *kept.stored.log_id() > log_id);
        if log_id > *self.committed.stored.log_id() {
            self.committed = Logged::new(log_id, membership);
        }
    }

    /// Removes the memberships that the replica has dropped: those before the committed one, and those that are no longer in its log.
    pub(crate) fn follow(&mut self, replica: &Replica<C::LeaderId>) {
        let committed = &replica.committed_membership().log_id;
        for logged in std::mem::take(&mut self.uncommitted) {
            let log_id = logged.stored.log_id();
            if log_id == committed {
                self.committed = logged;
            } else if log_id > committed
                && *log_id <= replica.effective_membership().log_id
                && log_id.as_ref().is_some_and(|at| replica.log().get(at.index).as_ref() == Some(at))
            {
                self.uncommitted.push_back(logged);
            }
        }
    }

    /// The membership with these ids, with which the replica has ended the effective joint one.
    pub(crate) fn goal_with(&self, ids: quorate_core::Membership<C::NodeId>) -> Resolved<C> {
        let Logged { stored, nodes } = self.last();
        if let Some((joint, goal)) = &self.goal
            && Some(joint) == stored.log_id().as_ref()
            && goal.ids == ids
        {
            return Resolved::clone(goal);
        }
        // An earlier leader has left the joint membership. The replica recognizes only those of the default type.
        let (mut membership, mut nodes) = (stored.membership().clone(), nodes.clone());
        nodes.retain(|id, _| ids.contains(id));
        if let Some(default) = (&mut membership as &mut dyn Any).downcast_mut() {
            *default = Membership::from_rules(ids.rules(), nodes.clone());
        }
        Resolved { membership, ids, nodes }
    }
}
