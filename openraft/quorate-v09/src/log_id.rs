//! Log ids, and arithmetic on indexes.

use std::fmt::{self, Display, Formatter};

use quorate::optional_serde::{Deserialize, Serialize};

use crate::{CommittedLeaderId, NodeId};

/// Id of a log entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct LogId<NID: NodeId> {
    /// The leader that proposed the entry.
    pub leader_id: CommittedLeaderId<NID>,
    /// Position in the log, from zero.
    pub index: u64,
}

impl<NID: NodeId> LogId<NID> {
    /// The id of the entry that `leader_id` proposed at `index`.
    pub fn new(leader_id: CommittedLeaderId<NID>, index: u64) -> Self {
        Self { leader_id, index }
    }

    /// The leader that proposed the entry.
    pub fn committed_leader_id(&self) -> &CommittedLeaderId<NID> {
        &self.leader_id
    }
}

impl<NID: NodeId> Display for LogId<NID> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.leader_id, self.index)
    }
}

/// A value with a log id, such as an entry.
pub trait RaftLogId<NID: NodeId> {
    /// The leader in the log id.
    fn leader_id(&self) -> &CommittedLeaderId<NID> {
        &self.get_log_id().leader_id
    }

    /// The log id.
    fn get_log_id(&self) -> &LogId<NID>;

    /// Replaces the log id.
    fn set_log_id(&mut self, log_id: &LogId<NID>);
}

impl<NID: NodeId> RaftLogId<NID> for LogId<NID> {
    fn get_log_id(&self) -> &Self {
        self
    }

    fn set_log_id(&mut self, log_id: &Self) {
        self.clone_from(log_id);
    }
}

/// Indexes of an optional log id. `None` is the position before the first entry.
pub trait LogIdOptionExt {
    /// The index.
    fn index(&self) -> Option<u64>;

    /// The index of the following entry.
    fn next_index(&self) -> u64;
}

impl<NID: NodeId> LogIdOptionExt for Option<LogId<NID>> {
    fn index(&self) -> Option<u64> {
        self.as_ref().index()
    }

    fn next_index(&self) -> u64 {
        self.index().next_index()
    }
}

impl<NID: NodeId> LogIdOptionExt for Option<&LogId<NID>> {
    fn index(&self) -> Option<u64> {
        self.map(|log_id| log_id.index)
    }

    fn next_index(&self) -> u64 {
        self.index().next_index()
    }
}

/// Arithmetic on an optional index. `None` is the position before the first entry.
pub trait LogIndexOptionExt {
    /// The following index.
    fn next_index(&self) -> u64;

    /// The preceding index. Panics for `None`.
    fn prev_index(&self) -> Self;

    /// The index `v` entries later.
    fn add(&self, v: u64) -> Self;
}

impl LogIndexOptionExt for Option<u64> {
    fn next_index(&self) -> u64 {
        quorate::LogIndexOptionExt::next_index(self)
    }

    fn prev_index(&self) -> Self {
        quorate::LogIndexOptionExt::prev_index(self)
    }

    fn add(&self, v: u64) -> Self {
        self.next_index().saturating_add(v).checked_sub(1)
    }
}
