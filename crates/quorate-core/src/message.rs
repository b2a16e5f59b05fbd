//! Messages between replicas, without payload: log ids, votes and memberships only.

use alloc::vec::Vec;

use crate::ids::{LogId, RaftCommittedLeaderId, RaftLeaderId, Vote};
use crate::log::next_index;
use crate::membership::Placed;
use crate::options::Time;

/// The log ids of consecutive entries, stored as the last id of each leader run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryIds<C: RaftCommittedLeaderId> {
    first_index: u64,
    runs: Vec<LogId<C>>,
}

/// An entry does not follow the previous one: the sender is faulty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotConsecutive;

impl<C: RaftCommittedLeaderId> EntryIds<C> {
    /// An empty list that starts at `first_index`.
    pub fn empty(first_index: u64) -> Self {
        Self { first_index, runs: Vec::new() }
    }

    /// Adds the id of the next entry: the next index, and a leader that is not smaller than the previous one.
    pub fn push(&mut self, log_id: LogId<C>) -> Result<(), NotConsecutive> {
        if log_id.index != self.end() || log_id.index == u64::MAX {
            return Err(NotConsecutive);
        }
        match self.runs.last_mut() {
            Some(run) if run.leader_id == log_id.leader_id => run.index = log_id.index,
            Some(run) if run.leader_id > log_id.leader_id => return Err(NotConsecutive),
            _ => self.runs.push(log_id),
        }
        Ok(())
    }

    /// The index of the first entry.
    pub fn first_index(&self) -> u64 {
        self.first_index
    }

    /// The index after the last entry.
    pub fn end(&self) -> u64 {
        self.runs.last().map_or(self.first_index, |run| run.index.saturating_add(1))
    }

    /// The last id of each leader run.
    pub fn runs(&self) -> &[LogId<C>] {
        &self.runs
    }

    /// The leader of the entry at `index`, if the list contains it.
    pub fn leader_at(&self, index: u64) -> Option<&C> {
        let run = self.runs.iter().find(|run| run.index >= index);
        run.filter(|_| index >= self.first_index).map(|run| &run.leader_id)
    }

    /// The id of the first entry.
    pub fn first(&self) -> Option<LogId<C>> {
        self.runs.first().map(|run| LogId::new(run.leader_id.clone(), self.first_index))
    }

    /// The id of the last entry.
    pub fn last(&self) -> Option<&LogId<C>> {
        self.runs.last()
    }
}

/// Log entries from a leader, or a heartbeat without entries (thesis §3.5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Append<L: RaftLeaderId> {
    /// The leader's committed vote.
    pub vote: Vote<L>,
    /// The id of the entry before the first one.
    pub prev: Option<LogId<L::Committed>>,
    /// The ids of the entries.
    pub entries: EntryIds<L::Committed>,
    /// The memberships among these entries.
    pub memberships: Vec<Placed<L::Committed, L::NodeId>>,
    /// The last entry that the leader committed.
    pub commit: Option<LogId<L::Committed>>,
}

impl<L: RaftLeaderId> Append<L> {
    /// Whether the entries can follow `prev` in a log.
    pub(crate) fn is_consecutive(&self) -> bool {
        self.entries.first_index() == next_index(self.prev.as_ref())
            && self.entries.first().is_none_or(|first| Some(&first) > self.prev.as_ref())
    }
}

/// The response to [`Append`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AppendReply<L: RaftLeaderId> {
    /// The log matches the leader's up to this id, durably.
    Success(Option<LogId<L::Committed>>),
    /// The log does not contain the entry before the sent ones.
    Conflict,
    /// The sender is not the leader, or no longer. Contains this node's vote.
    HigherVote(Vote<L>),
}

/// A request for a vote or a pre-vote (thesis §3.4, §9.6).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoteRequest<L: RaftLeaderId> {
    /// The candidate's vote, not committed.
    pub vote: Vote<L>,
    /// The last entry of the candidate's log.
    pub last: Option<LogId<L::Committed>>,
    /// Whether the leader requested this election, so that its lease does not forbid it.
    pub transfer: bool,
}

/// The response to [`VoteRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoteReply<L: RaftLeaderId> {
    /// The voter's vote, after the request.
    pub vote: Vote<L>,
    /// Whether the request was granted.
    pub granted: bool,
    /// The last entry of the voter's log.
    pub last: Option<LogId<L::Committed>>,
}

/// A leader tells a voter to let `to` lead next (thesis §3.10).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transfer<L: RaftLeaderId> {
    /// The leader's vote.
    pub from: Vote<L>,
    /// The next leader.
    pub to: L::NodeId,
    /// The last entry that `to` must hold before it campaigns.
    pub last: Option<LogId<L::Committed>>,
}

/// A node asks a donor for the entries of a greater log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchRequest<C: RaftCommittedLeaderId> {
    /// The last entry that the fetcher knows to be committed.
    pub committed: Option<LogId<C>>,
    /// The last entry of each leader after that one.
    pub uncommitted: Vec<LogId<C>>,
}

impl<C: RaftCommittedLeaderId> FetchRequest<C> {
    /// The last entry of the fetcher's log.
    pub fn last(&self) -> Option<&LogId<C>> {
        self.uncommitted.last().or(self.committed.as_ref())
    }
}

/// What a donor sends with its entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DonorLog<L: RaftLeaderId> {
    /// The donor's vote.
    pub vote: Vote<L>,
    /// The last entry of its log, which may be after the sent ones.
    pub last: LogId<L::Committed>,
    /// The id of the entry before the first one.
    pub prev: Option<LogId<L::Committed>>,
}

/// A leader tells log-only voters which entries they may purge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PurgeWatermark<L: RaftLeaderId> {
    /// The leader's vote.
    pub vote: Vote<L>,
    /// All voters with a state hold the entries below this index durably.
    pub end: u64,
}

/// Why a node refuses to take over leadership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransferRefusal<L: RaftLeaderId> {
    /// The node has seen another leader or candidate since.
    VoteChanged(Vote<L>),
    /// The entries did not arrive in time; this is the last durable one.
    LogNotFlushed(Option<LogId<L::Committed>>),
}

/// Identifies a request that a leader sent. The caller returns it with the response.
///
/// The leader ignores a response whose ticket belongs to an earlier leadership or to a closed stream of the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// The leadership in which the request was sent.
    pub(crate) leadership: u64,
    /// The peer's stream in which the request was sent.
    pub(crate) session: u64,
    /// The newest read round when the request was sent.
    pub(crate) round: u64,
    /// When the request was sent.
    pub(crate) sent: Time,
}

impl Ticket {
    /// When the request was sent.
    pub fn sent(&self) -> Time {
        self.sent
    }

    /// The ticket of the same heartbeat, if the network has repeated it at the time `sent`. The response then renews the lease from that
    /// time on, but confirms no read that arrived after the original.
    pub fn repeated_at(self, sent: Time) -> Self {
        Self { sent, ..self }
    }
}

/// A response, and the write that must be durable before it is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply<T> {
    /// The response.
    pub message: T,
    /// Send the response only after this write and all earlier ones are flushed.
    pub after: WriteSeq,
}

/// The number of a write to the log store; 0 means that there is nothing to wait for.
pub type WriteSeq = u64;
