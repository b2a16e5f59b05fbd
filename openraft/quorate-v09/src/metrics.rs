//! Metrics of a node, and waiting for them.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};
use std::sync::Arc;

use quorate::optional_serde::{Deserialize, Serialize};

pub use quorate::metrics::WaitError;

use crate::error::Fatal;
use crate::summary::optional;
pub use crate::wait::Wait;
use crate::{LogId, LogIdOptionExt as _, Node, NodeId, ServerState, StoredMembership, Vote};

pub(crate) type Replication<NID> = Option<BTreeMap<NID, Option<LogId<NID>>>>;

/// All metrics of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct RaftMetrics<NID: NodeId, N: Node> {
    /// The reason why the node has stopped, if it has.
    pub running_state: Result<(), Fatal<NID>>,
    /// The id of the node.
    pub id: NID,
    /// The current term.
    pub current_term: u64,
    /// The last durable vote.
    pub vote: Vote<NID>,
    /// The index of the last entry.
    pub last_log_index: Option<u64>,
    /// The last applied entry.
    pub last_applied: Option<LogId<NID>>,
    /// The last entry of the current snapshot.
    pub snapshot: Option<LogId<NID>>,
    /// The last purged entry.
    pub purged: Option<LogId<NID>>,
    /// The role.
    pub state: ServerState,
    /// The leader that the node knows.
    pub current_leader: Option<NID>,
    /// On a leader: the time since a quorum last confirmed it, in milliseconds.
    pub millis_since_quorum_ack: Option<u64>,
    /// The last membership in the log.
    pub membership_config: Arc<StoredMembership<NID, N>>,
    /// On a leader: the last entry that each member has.
    pub replication: Replication<NID>,
}

impl<NID: NodeId, N: Node> RaftMetrics<NID, N> {
    /// The metrics of a node before its start.
    pub fn new_initial(id: NID) -> Self {
        Self {
            running_state: Ok(()),
            id,
            current_term: 0,
            vote: Vote::default(),
            last_log_index: None,
            last_applied: None,
            snapshot: None,
            purged: None,
            state: ServerState::Follower,
            current_leader: None,
            millis_since_quorum_ack: None,
            membership_config: Arc::default(),
            replication: None,
        }
    }
}

impl<NID: NodeId, N: Node> Display for RaftMetrics<NID, N> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self { id, state, current_term, vote, membership_config, .. } = self;
        write!(f, "Metrics{{id:{id}, {state:?}, term:{current_term}, vote:{vote}, ")?;
        write!(
            f,
            "last_log:{}, last_applied:{}, ",
            optional(&self.last_log_index),
            optional(&self.last_applied)
        )?;
        let (leader, acked) = (optional(&self.current_leader), optional(&self.millis_since_quorum_ack));
        write!(f, "leader:{leader}(since_last_ack:{acked} ms), membership:{membership_config}, ")?;
        write!(f, "snapshot:{}, purged:{}, ", optional(&self.snapshot), optional(&self.purged))?;
        write!(f, "replication:{{{}}}}}", progress(&self.replication))
    }
}

/// The metrics of the log and the state machine. [`RaftMetrics`] describes the fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
#[expect(missing_docs, reason = "the same as in `RaftMetrics`")]
pub struct RaftDataMetrics<NID: NodeId> {
    /// The last entry.
    pub last_log: Option<LogId<NID>>,
    pub last_applied: Option<LogId<NID>>,
    pub snapshot: Option<LogId<NID>>,
    pub purged: Option<LogId<NID>>,
    pub millis_since_quorum_ack: Option<u64>,
    pub replication: Replication<NID>,
}

impl<NID: NodeId> Display for RaftDataMetrics<NID> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let [last, applied, snapshot, purged] =
            [&self.last_log, &self.last_applied, &self.snapshot, &self.purged].map(optional);
        write!(
            f,
            "DataMetrics{{last_log:{last}, last_applied:{applied}, snapshot:{snapshot}, purged:{purged}, "
        )?;
        write!(f, "quorum_acked(leader):{} ms before, ", optional(&self.millis_since_quorum_ack))?;
        write!(f, "replication:{{{}}}}}", progress(&self.replication))
    }
}

fn progress<NID: NodeId>(replication: &Replication<NID>) -> String {
    let members = replication.iter().flatten().map(|(id, last)| format!("{id}:{}", optional(last)));
    members.collect::<Vec<_>>().join(",")
}

/// The metrics that change with an election or a membership. [`RaftMetrics`] describes the fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
#[expect(missing_docs, reason = "the same as in `RaftMetrics`")]
pub struct RaftServerMetrics<NID: NodeId, N: Node> {
    pub id: NID,
    pub vote: Vote<NID>,
    pub state: ServerState,
    pub current_leader: Option<NID>,
    pub membership_config: Arc<StoredMembership<NID, N>>,
}

impl<NID: NodeId, N: Node> Display for RaftServerMetrics<NID, N> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let (Self { id, vote, state, membership_config, .. }, leader) =
            (self, optional(&self.current_leader));
        write!(
            f,
            "ServerMetrics{{id:{id}, {state:?}, vote:{vote}, leader:{leader}, membership:{membership_config}}}"
        )
    }
}

/// A value to compare with one field of [`RaftMetrics`].
#[derive(Debug)]
pub enum Metric<NID: NodeId> {
    /// `current_term`.
    Term(u64),
    /// `vote`.
    Vote(Vote<NID>),
    /// `last_log_index`.
    LastLogIndex(Option<u64>),
    /// `last_applied`.
    Applied(Option<LogId<NID>>),
    /// The index of `last_applied`.
    AppliedIndex(Option<u64>),
    /// `snapshot`.
    Snapshot(Option<LogId<NID>>),
    /// `purged`.
    Purged(Option<LogId<NID>>),
}

impl<NID: NodeId, N: Node> PartialEq<Metric<NID>> for RaftMetrics<NID, N> {
    fn eq(&self, other: &Metric<NID>) -> bool {
        self.partial_cmp(other) == Some(Ordering::Equal)
    }
}

impl<NID: NodeId, N: Node> PartialOrd<Metric<NID>> for RaftMetrics<NID, N> {
    fn partial_cmp(&self, other: &Metric<NID>) -> Option<Ordering> {
        match other {
            Metric::Term(term) => self.current_term.partial_cmp(term),
            Metric::Vote(vote) => self.vote.partial_cmp(vote),
            Metric::LastLogIndex(index) => self.last_log_index.partial_cmp(index),
            Metric::Applied(log_id) => self.last_applied.partial_cmp(log_id),
            Metric::AppliedIndex(index) => self.last_applied.index().partial_cmp(index),
            Metric::Snapshot(log_id) => self.snapshot.partial_cmp(log_id),
            Metric::Purged(log_id) => self.purged.partial_cmp(log_id),
        }
    }
}
