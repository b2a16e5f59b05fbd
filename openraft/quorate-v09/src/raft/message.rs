//! Messages between nodes, and the response to a write.

use std::borrow::Borrow;
use std::fmt::{self, Debug, Display, Formatter};

use quorate::optional_serde::{Deserialize, Serialize};

use crate::error::ClientWriteError;
use crate::summary::optional;
use crate::{LogId, Membership, NodeId, RaftTypeConfig, SnapshotMeta, Vote};

/// Entries from the leader, or a heartbeat if there are none.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct AppendEntriesRequest<C: RaftTypeConfig> {
    /// The leader's committed vote.
    pub vote: Vote<C::NodeId>,
    /// The entry before the first of `entries`.
    pub prev_log_id: Option<LogId<C::NodeId>>,
    /// Consecutive entries.
    pub entries: Vec<C::Entry>,
    /// The last entry that the leader knows to be committed.
    pub leader_commit: Option<LogId<C::NodeId>>,
}

impl<C: RaftTypeConfig> Clone for AppendEntriesRequest<C>
where
    C::Entry: Clone,
{
    fn clone(&self) -> Self {
        Self {
            vote: self.vote.clone(),
            prev_log_id: self.prev_log_id.clone(),
            entries: self.entries.clone(),
            leader_commit: self.leader_commit.clone(),
        }
    }
}

/// Response to an [`AppendEntriesRequest`].
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum AppendEntriesResponse<NID: NodeId> {
    /// All entries are durable on the follower.
    Success,
    /// The entries up to this one are durable. A network returns this if it sent only the first ones.
    PartialSuccess(Option<LogId<NID>>),
    /// The follower is missing the entry before the first one.
    Conflict,
    /// The follower has seen a greater vote: the sender no longer leads.
    HigherVote(Vote<NID>),
}

impl<NID: NodeId> AppendEntriesResponse<NID> {
    /// Whether all entries were accepted.
    pub fn is_success(&self) -> bool {
        matches!(self, Self::Success)
    }

    /// Whether the follower is missing the entry before the first one.
    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Conflict)
    }
}

impl<NID: NodeId> Display for AppendEntriesResponse<NID> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Success | Self::Conflict => Debug::fmt(self, f),
            Self::PartialSuccess(log_id) => write!(f, "PartialSuccess({})", optional(log_id)),
            Self::HigherVote(vote) => write!(f, "Higher vote, {vote}"),
        }
    }
}

/// A candidate's request for a vote.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct VoteRequest<NID: NodeId> {
    /// The requested vote.
    pub vote: Vote<NID>,
    /// The candidate's last entry.
    pub last_log_id: Option<LogId<NID>>,
}

impl<NID: NodeId> VoteRequest<NID> {
    /// A request for `vote`.
    pub fn new(vote: Vote<NID>, last_log_id: Option<LogId<NID>>) -> Self {
        Self { vote, last_log_id }
    }
}

impl<NID: NodeId> Display for VoteRequest<NID> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{{vote:{}, last_log:{}}}", self.vote, optional(&self.last_log_id))
    }
}

/// Response to a [`VoteRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct VoteResponse<NID: NodeId> {
    /// The voter's vote after the request.
    pub vote: Vote<NID>,
    /// Whether the voter has granted and saved the requested vote.
    pub vote_granted: bool,
    /// The voter's last entry.
    pub last_log_id: Option<LogId<NID>>,
}

impl<NID: NodeId> VoteResponse<NID> {
    /// A response of a voter with `vote`.
    pub fn new(vote: impl Borrow<Vote<NID>>, last_log_id: Option<LogId<NID>>, granted: bool) -> Self {
        Self { vote: vote.borrow().clone(), vote_granted: granted, last_log_id }
    }

    /// Whether the voter's vote is `candidate_vote`.
    pub fn is_granted_to(&self, candidate_vote: &Vote<NID>) -> bool {
        self.vote == *candidate_vote
    }
}

impl<NID: NodeId> Display for VoteResponse<NID> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{{{}, last_log:{:?}}}", self.vote, self.last_log_id.as_ref().map(ToString::to_string))
    }
}

/// A chunk of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct InstallSnapshotRequest<C: RaftTypeConfig> {
    /// The leader's committed vote.
    pub vote: Vote<C::NodeId>,
    /// The snapshot.
    pub meta: SnapshotMeta<C::NodeId, C::Node>,
    /// Position of `data` in the snapshot, in bytes.
    pub offset: u64,
    /// The bytes of the chunk.
    pub data: Vec<u8>,
    /// Whether this is the last chunk.
    pub done: bool,
}

impl<C: RaftTypeConfig> Display for InstallSnapshotRequest<C> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let (Self { vote, meta, offset, done, .. }, len) = (self, self.data.len());
        write!(
            f,
            "InstallSnapshotRequest {{ vote:{vote}, meta:{meta}, offset:{offset}, len:{len}, done:{done} }}"
        )
    }
}

/// Response to an [`InstallSnapshotRequest`].
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct InstallSnapshotResponse<NID: NodeId> {
    /// The receiver's vote.
    pub vote: Vote<NID>,
}

impl<NID: NodeId> From<SnapshotResponse<NID>> for InstallSnapshotResponse<NID> {
    fn from(response: SnapshotResponse<NID>) -> Self {
        Self { vote: response.vote }
    }
}

impl<NID: NodeId> Display for InstallSnapshotResponse<NID> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{{vote:{}}}", self.vote)
    }
}

/// Response to a whole snapshot.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct SnapshotResponse<NID: NodeId> {
    /// The receiver's vote.
    pub vote: Vote<NID>,
}

impl<NID: NodeId> SnapshotResponse<NID> {
    /// A response of a node with `vote`.
    pub fn new(vote: Vote<NID>) -> Self {
        Self { vote }
    }
}

impl<NID: NodeId> Display for SnapshotResponse<NID> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "SnapshotResponse{{vote:{}}}", self.vote)
    }
}

/// The result of a write.
pub type ClientWriteResult<C> = Result<
    ClientWriteResponse<C>,
    ClientWriteError<<C as RaftTypeConfig>::NodeId, <C as RaftTypeConfig>::Node>,
>;

/// An entry was applied.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct ClientWriteResponse<C: RaftTypeConfig> {
    /// The id of the entry.
    pub log_id: LogId<C::NodeId>,
    /// The state machine's response.
    pub data: C::R,
    /// The membership in the entry, if any.
    pub membership: Option<Membership<C::NodeId, C::Node>>,
}

impl<C: RaftTypeConfig> ClientWriteResponse<C> {
    /// The id of the entry.
    pub fn log_id(&self) -> &LogId<C::NodeId> {
        &self.log_id
    }

    /// The state machine's response.
    pub fn response(&self) -> &C::R {
        &self.data
    }

    /// The membership in the entry, if any.
    pub fn membership(&self) -> &Option<Membership<C::NodeId, C::Node>> {
        &self.membership
    }
}
