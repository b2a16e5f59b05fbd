//! The sessions of the nodes that have proposed commands to a group, and their expiry.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::fleet::model::entry::GroupProposal;
use crate::fleet::model::wire::CallOutcome;

/// Calls of [`NodeSessions::expire_idle`] that an idle session survives.
pub(super) const IDLE_CHECKS_MAX: u8 = 10;

/// The sessions in a snapshot, by node. The outcomes of an expired one are [`CallOutcome::Lost`].
type SessionMap = BTreeMap<u64, NodeSession>;

/// # Invariants
///
/// | number | invariant |
/// |---|---|
/// | N1 | A node has a session or one tombstone, never both. |
/// | N2 | A request that was just applied is in its session, so that its next copy is not applied. |
/// | N3 | Each request removes the other outcomes below the floor of its session. |
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "SessionMap", into = "SessionMap")]
pub(super) struct NodeSessions {
    active: SessionMap,
    expired: Vec<SessionTombstone>,
}

/// The session of one node in this group, which makes commands apply at most once (thesis section 6.3).
///
/// A leader may commit a command and die before it responds. The caller's node proposes it again, and the log then has two copies with the
/// same request number. The second one only repeats the stored outcome. Sessions are part of snapshots: otherwise, a replica that installed
/// a snapshot between the two copies would apply the second one, and diverge.
///
/// Unlike a session of the main group, this one has many requests in flight, and they commit in any order, so the highest number alone
/// would not identify duplicates. Instead, each proposal carries a `floor`, below which no caller waits. Outcomes below it are dropped, and
/// a late copy below it is ignored, because it may have been applied. Numbers begin again when the node restarts. So a greater `start`
/// resets the session, and copies from an earlier start are ignored too.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NodeSession {
    pub(super) start: u64,
    floor: u64,
    pub(super) outcomes: BTreeMap<u64, CallOutcome>,
    /// Calls of [`NodeSessions::expire_idle`] since its last request.
    #[serde(skip)]
    idle_checks: u8,
}

/// The requests of an expired session that must not be applied.
///
/// It is never removed. A frozen node may send a copy at any later time, and nothing in a proposal tells its age.
#[derive(Debug, Clone, PartialEq, Eq)]
struct SessionTombstone {
    node: u64,
    start: u64,
    floor: u64,
    /// The applied numbers above the floor. A number in between may belong to a request that was overtaken, and still arrives.
    applied: Box<[u64]>,
}

impl NodeSessions {
    /// The session of a node, which is created, or restored from its tombstone.
    pub(super) fn activate(&mut self, node: u64) -> &mut NodeSession {
        self.active.entry(node).or_insert_with(|| {
            let found = self.expired.iter().position(|tombstone| tombstone.node == node);
            found.map(|at| self.expired.swap_remove(at).session()).unwrap_or_default()
        })
    }

    /// Checks the invariants after a proposal was applied.
    pub(super) fn check(&self, applied: &GroupProposal) {
        let has_tombstone = self.expired.iter().any(|tombstone| tombstone.node == applied.node);
        assert!(!has_tombstone, "N1: a node with a session has no tombstone");

        let session = self.active.get(&applied.node);
        let has_outcome = |session: &NodeSession| {
            session.start == applied.start && session.outcomes.contains_key(&applied.number)
        };
        assert!(session.is_some_and(has_outcome), "N2: an applied request is in its session");

        let mut below_floor = session.into_iter().flat_map(|session| session.outcomes.range(..session.floor));
        assert!(below_floor.all(|(number, _)| *number == applied.number), "N3: old outcomes are removed");
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = u64> {
        self.active.keys().copied().chain(self.expired.iter().map(|tombstone| tombstone.node))
    }

    pub(super) fn get(&self, node: u64) -> Option<NodeSession> {
        let expired = || Some(self.expired.iter().find(|it| it.node == node)?.session());
        self.active.get(&node).cloned().or_else(expired)
    }

    /// Replaces the sessions that were idle for [`IDLE_CHECKS_MAX`] calls of this by tombstones.
    ///
    /// A tombstone admits the same requests as its session; only the outcome of a late copy is unknown. So each replica may do this at its
    /// own time, without a log entry, and the states stay equal, also beside replicas of earlier versions.
    pub(super) fn expire_idle(&mut self) {
        for session in self.active.values_mut() {
            session.idle_checks += 1;
        }
        self.expire(|session| session.idle_checks > IDLE_CHECKS_MAX);
    }

    fn expire(&mut self, is_due: impl Fn(&NodeSession) -> bool) {
        let due = self.active.iter().filter(|(_, session)| is_due(session));
        self.expired.extend(due.map(|(node, session)| session.tombstone(*node)));
        self.expired.shrink_to_fit();
        self.active.retain(|_, session| !is_due(session));
        if self.active.is_empty() {
            // An emptied map keeps its root node.
            self.active = SessionMap::new();
        }
    }
}

impl NodeSession {
    /// Takes over the start and the floor of a proposal. Returns false if its caller is gone, so that its outcome may be forgotten.
    pub(super) fn advance(&mut self, proposal: &GroupProposal) -> bool {
        if proposal.start > self.start {
            *self = Self { start: proposal.start, ..Self::default() };
        }
        if proposal.start < self.start || proposal.number < self.floor {
            return false;
        }
        self.floor = self.floor.max(proposal.floor);
        self.idle_checks = 0;
        while let Some(oldest) = self.outcomes.first_entry()
            && *oldest.key() < self.floor
        {
            oldest.remove();
        }
        true
    }

    fn tombstone(&self, node: u64) -> SessionTombstone {
        let mut floor = self.floor;
        while floor < u64::MAX && self.outcomes.contains_key(&floor) {
            floor += 1;
        }
        let applied = self.outcomes.range(floor..).map(|(number, _)| *number).collect();
        SessionTombstone { node, start: self.start, floor, applied }
    }
}

impl SessionTombstone {
    fn session(&self) -> NodeSession {
        let outcomes = self.applied.iter().map(|number| (*number, CallOutcome::Lost)).collect();
        NodeSession { start: self.start, floor: self.floor, outcomes, idle_checks: 0 }
    }
}

impl From<SessionMap> for NodeSessions {
    fn from(active: SessionMap) -> Self {
        let mut sessions = Self { active, expired: Vec::new() };
        sessions.expire(|session| session.outcomes.values().all(|outcome| *outcome == CallOutcome::Lost));
        sessions
    }
}

impl From<NodeSessions> for SessionMap {
    fn from(NodeSessions { mut active, expired }: NodeSessions) -> Self {
        active.extend(expired.iter().map(|tombstone| (tombstone.node, tombstone.session())));
        active
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_session_leaves_only_a_small_tombstone_also_after_a_snapshot() {
        let mut sessions = NodeSessions::default();
        sessions.activate(7).outcomes.insert(0, CallOutcome::Response("text".into()));
        (0..=IDLE_CHECKS_MAX).for_each(|_| sessions.expire_idle());
        let expired = vec![SessionTombstone { node: 7, start: 0, floor: 1, applied: Box::default() }];
        assert_eq!(sessions, NodeSessions { active: SessionMap::new(), expired });
        assert_eq!(sessions, SessionMap::from(sessions.clone()).into());
        assert!(size_of::<SessionTombstone>() <= 40);
    }

    #[test]
    #[should_panic = "N2"]
    fn an_outcome_that_is_not_recorded_breaks_an_invariant() {
        let command = crate::state::application::command::LogCommand::wake(0);
        let proposal = GroupProposal { node: 7, start: 1, number: 1, floor: 1, command };
        let mut sessions = NodeSessions::default();
        sessions.activate(7).advance(&proposal);
        sessions.check(&proposal);
    }
}
