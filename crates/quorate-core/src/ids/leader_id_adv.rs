//! Several leaders per term, ordered by node id: fewer election conflicts, but each log entry also stores a node id.

use core::fmt::{Display, Formatter, Result};

use super::{NodeId, RaftLeaderId, RaftTerm};

/// A term and a node, ordered by term, then by node. Within a term, the greater node id is the greater leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(bound = ""))]
pub struct LeaderId<Term: RaftTerm, NID: NodeId> {
    /// The term.
    pub term: Term,
    /// The node that leads or campaigns.
    pub node_id: NID,
}

/// Log entries carry the whole leader id, since a term alone does not identify a leader.
pub type CommittedLeaderId<Term, NID> = LeaderId<Term, NID>;

impl<Term: RaftTerm, NID: NodeId> RaftLeaderId for LeaderId<Term, NID> {
    type Term = Term;
    type NodeId = NID;
    type Committed = Self;

    const TOTALLY_ORDERED: bool = true;

    fn new(term: Term, node_id: NID) -> Self {
        Self { term, node_id }
    }

    fn term(&self) -> Term {
        self.term
    }

    fn node_id(&self) -> &NID {
        &self.node_id
    }

    fn to_committed(&self) -> Self {
        self.clone()
    }
}

impl<Term: RaftTerm, NID: NodeId> Display for LeaderId<Term, NID> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "T{}-N{}", self.term, self.node_id)
    }
}
