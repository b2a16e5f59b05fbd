//! Leader ids and votes. The feature `single-term-leader` decides whether a term can have several leaders.

use std::cmp::Ordering;
use std::fmt::{self, Display, Formatter};

use quorate::optional_serde::{Deserialize, Serialize};

#[cfg(not(feature = "single-term-leader"))]
pub use leader_id_adv::{CommittedLeaderId, LeaderId};
#[cfg(feature = "single-term-leader")]
pub use leader_id_std::{CommittedLeaderId, LeaderId};

use crate::NodeId;
use crate::bridge::Convert as _;
use crate::bridge::types::EngineVote;

/// A vote for a candidate or a leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct Vote<NID: NodeId> {
    /// The candidate or leader.
    pub leader_id: LeaderId<NID>,
    /// Whether a quorum has granted the vote.
    pub committed: bool,
}

impl<NID: NodeId> Vote<NID> {
    /// The vote for a candidate.
    pub fn new(term: u64, node_id: NID) -> Self {
        Self { leader_id: LeaderId::new(term, node_id), committed: false }
    }

    /// The vote for a leader.
    pub fn new_committed(term: u64, node_id: NID) -> Self {
        Self { leader_id: LeaderId::new(term, node_id), committed: true }
    }

    /// Marks the vote as granted by a quorum.
    pub fn commit(&mut self) {
        self.committed = true;
    }

    /// Whether a quorum has granted the vote.
    pub fn is_committed(&self) -> bool {
        self.committed
    }

    /// The candidate or leader.
    pub fn leader_id(&self) -> &LeaderId<NID> {
        &self.leader_id
    }
}

impl<NID: NodeId> PartialOrd for Vote<NID> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        let engine = |vote: &Self| -> EngineVote<NID> { vote.clone().convert() };
        match self.leader_id.partial_cmp(&other.leader_id) {
            Some(order) => Some(order.then(self.committed.cmp(&other.committed))),
            None => engine(self).partial_cmp(&engine(other)),
        }
    }
}

impl<NID: NodeId> Display for Vote<NID> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.leader_id, if self.committed { "committed" } else { "uncommitted" })
    }
}

impl<NID: NodeId> From<Vote<NID>> for CommittedLeaderId<NID> {
    fn from(vote: Vote<NID>) -> Self {
        Self::new(vote.leader_id.term, vote.leader_id.voted_for().unwrap_or_default())
    }
}

impl<NID: NodeId> LeaderId<NID> {
    /// The term.
    pub fn get_term(&self) -> u64 {
        self.term
    }
}

#[cfg(not(feature = "single-term-leader"))]
mod leader_id_adv {
    use super::*;

    /// A candidate or leader, ordered by term and then by node id.
    #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
    // Regardless of features: `quorate-core/serde` requires it of the leader in a log id, even without `quorate/serde`.
    #[derive(serde::Serialize, serde::Deserialize)]
    #[cfg_attr(feature = "serde", serde(bound = ""))]
    #[cfg_attr(not(feature = "serde"), serde(bound = "NID: serde::Serialize + serde::de::DeserializeOwned"))]
    pub struct LeaderId<NID: NodeId> {
        /// The term.
        pub term: u64,
        /// The node.
        pub node_id: NID,
    }

    /// The leader in a log id.
    pub type CommittedLeaderId<NID> = LeaderId<NID>;

    impl<NID: NodeId> LeaderId<NID> {
        /// The node `node_id` in `term`.
        pub fn new(term: u64, node_id: NID) -> Self {
            Self { term, node_id }
        }

        /// The node.
        pub fn voted_for(&self) -> Option<NID> {
            Some(self.node_id.clone())
        }
    }

    impl<NID: NodeId> Display for LeaderId<NID> {
        fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
            write!(f, "T{}-N{}", self.term, self.node_id)
        }
    }
}

#[cfg(feature = "single-term-leader")]
mod leader_id_std {
    use std::marker::PhantomData;

    use super::*;

    /// A candidate or leader. Different nodes in the same term have no order.
    #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(bound = "")]
    pub struct LeaderId<NID: NodeId> {
        /// The term.
        pub term: u64,
        /// The node.
        pub voted_for: Option<NID>,
    }

    impl<NID: NodeId> LeaderId<NID> {
        /// The node `node_id` in `term`.
        pub fn new(term: u64, node_id: NID) -> Self {
            Self { term, voted_for: Some(node_id) }
        }

        /// The node.
        pub fn voted_for(&self) -> Option<NID> {
            self.voted_for.clone()
        }
    }

    impl<NID: NodeId> PartialOrd for LeaderId<NID> {
        fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
            let rank = |id: &Self| (id.term, id.voted_for.is_some());
            Some(rank(self).cmp(&rank(other))).filter(|order| order.is_ne() || self == other)
        }
    }

    impl<NID: NodeId> Display for LeaderId<NID> {
        fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
            match &self.voted_for {
                Some(node_id) => write!(f, "T{}-N{node_id}", self.term),
                None => write!(f, "T{}-NNone", self.term),
            }
        }
    }

    /// The leader in a log id: only its term.
    #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
    // Regardless of features: `quorate-core/serde` requires it of the leader in a log id, even without `quorate/serde`.
    #[derive(serde::Serialize, serde::Deserialize)]
    #[serde(bound = "", transparent)]
    pub struct CommittedLeaderId<NID> {
        /// The term.
        pub term: u64,
        p: PhantomData<NID>,
    }

    impl<NID: NodeId> CommittedLeaderId<NID> {
        /// The leader of `term`.
        pub fn new(term: u64, _node_id: NID) -> Self {
            Self { term, p: PhantomData }
        }
    }

    impl<NID: NodeId> Display for CommittedLeaderId<NID> {
        fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
            self.term.fmt(f)
        }
    }
}
