//! Messages between the drivers of two nodes. A frame holds the version, and then messages in postcard; add variants only at the end.
//!
//! The node that opened a frame stream sends requests on it, and the other one responds. Each [`ReplicaRequest`] gets one
//! [`ReplicaResponse`], or the stream ends.

use bytes::Bytes;
use quorate_core::message::AppendReply;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::entry::{Key, LeaderId, LogId, ReplicaId, Vote};
use crate::api::error::ProposeError;
use crate::api::member::NodeId;
use crate::state::application::command::{ApplyReply, decode_first};
use crate::state::application::response::EncodedResponse;

/// The version of the messages.
pub(crate) const PROTOCOL: u8 = 1;

/// This bit in the number of a call asks a follower to pass the call on to its leader.
pub(crate) const PASS_ON: u64 = 1 << 63;

/// The message of the transport's error `NotStored` that means [`ReplicaResponse::NO_SPACE`]. Senders compare it, so it cannot change.
pub(crate) const SNAPSHOT_NO_SPACE: &str = "the disk of the groups lacks the space";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LinkRequest {
    /// Repeats the last heartbeat of each group in the coalesced set of this stream. See
    /// `fleet/runtime/replica/heartbeats.rs`.
    CoalescedHeartbeat,
    /// The leader `from` removes its group from the coalesced set.
    StopCoalescing {
        to: Key,
        from: Key,
    },
    Replica {
        number: u64,
        to: Key,
        request: ReplicaRequest,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LinkResponse {
    /// Acknowledges the oldest unacknowledged coalesced heartbeat, for the groups that are in the set at this point of the stream.
    CoalescedHeartbeat,
    /// The follower `from` removes its group from the coalesced set.
    StopCoalescing {
        to: Key,
        from: Key,
    },
    Replica {
        number: u64,
        response: ReplicaResponse,
    },
}

/// A request to one replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ReplicaRequest {
    Vote { vote: Vote, last: Option<LogId>, is_pre_vote: bool, is_transfer: bool },
    Transfer { from: Vote, to: ReplicaId, last: Option<LogId> },
    Heartbeat { vote: Vote, prev: Option<LogId>, commit: Option<LogId> },
    Append { vote: Vote, prev: Option<LogId>, commit: Option<LogId>, entries: Vec<Bytes> },
    Snapshot { vote: Vote, offset: u64, bytes: Bytes, is_last: bool },
    Call(LeaderCall),
}

/// A caller's request that only the leader can serve.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaderCall {
    Propose {
        proposal: Bytes,
        frees_space: bool,
    },
    ReadIndex {
        by_lease: bool,
    },
    Seal,
    /// With the time for which the caller still waits.
    ProposeWithin {
        proposal: Bytes,
        frees_space: bool,
        within: std::time::Duration,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ReplicaResponse {
    /// There is no such replica, or it cannot take the request now.
    Refused,
    /// A leadership transfer has arrived.
    Received,
    Vote {
        vote: Vote,
        is_granted: bool,
        last: Option<LogId>,
    },
    /// The heartbeat succeeded, and the group is in the coalesced set from this point of the stream on.
    Coalesced,
    Matched(Option<LogId>),
    Conflict,
    HigherVote(Vote),
    /// The follower's vote after a whole snapshot.
    Installed(Vote),
    Call(CallOutcome),
}

/// The result of one attempt at a [`LeaderCall`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CallOutcome {
    Response(Bytes),
    NoResponse(String),
    /// A read must see the entry at this index.
    Index(u64),
    /// The group is sealed. A command had no effect, not even in an earlier attempt.
    Sealed,
    /// The attempt may have had an effect. The refusals below had none.
    Lost,
    /// With the leader, if it is known.
    NotLeader(Option<NodeId>),
    Busy,
    NoSpace,
    OverQuota {
        bytes: u64,
        max: u64,
    },
    TooManyKeyBytes,
    /// The request id or the key of the command was rejected in the log. All attempts have this outcome.
    Rejected(Box<ProposeError>),
    /// As [`ApplyReply::Tagged`]: the command was applied.
    Tagged(Bytes),
    /// As [`NotAccepted::KeysFull`](crate::errors::NotAccepted::KeysFull). Only for a command of cluster version 6.
    KeysFull {
        retry_after: std::time::Duration,
    },
}

impl LinkRequest {
    /// Whether it is a coalesced heartbeat, or may change the coalesced set. These are handled in their order, and before all other
    /// requests.
    pub(crate) fn is_heartbeat(&self) -> bool {
        matches!(
            self,
            Self::CoalescedHeartbeat
                | Self::StopCoalescing { .. }
                | Self::Replica { request: ReplicaRequest::Heartbeat { .. }, .. }
        )
    }
}

impl LinkResponse {
    /// Precedes each [`CoalescedHeartbeat`](Self::CoalescedHeartbeat) of a node whose disk is full. No request has the number 0.
    pub(crate) const DISK_FULL: Self = Self::Replica { number: 0, response: ReplicaResponse::NO_SPACE };

    /// The same for a node that wants no leadership transfers, for a disk that hangs, for a full memory, and for one that is full of keys.
    pub(crate) const DECLINES_TRANSFERS: Self =
        Self::Replica { number: 0, response: ReplicaResponse::Received };
    pub(crate) const DISK_HANGS: Self = Self::Replica { number: 0, response: ReplicaResponse::Refused };
    pub(crate) const MEMORY_FULL: Self = Self::Replica { number: 0, response: ReplicaResponse::Conflict };
    pub(crate) const KEYS_FULL: Self = Self::Replica { number: 0, response: ReplicaResponse::Matched(None) };

    /// Comes with [`DISK_HANGS`](Self::DISK_HANGS) if the node stores no entries. If only another folder hangs, it goes on storing them.
    pub(crate) const LOG_HANGS: Self = Self::Replica { number: 0, response: ReplicaResponse::Coalesced };

    /// As [`LinkRequest::is_heartbeat`].
    pub(crate) fn is_heartbeat(&self) -> bool {
        matches!(
            self,
            Self::CoalescedHeartbeat
                | Self::StopCoalescing { .. }
                | Self::Replica { response: ReplicaResponse::Coalesced, .. }
                | Self::Replica { number: 0, .. }
        )
    }
}

impl From<ApplyReply> for CallOutcome {
    fn from(reply: ApplyReply) -> Self {
        match reply.into_result() {
            Ok(EncodedResponse { bytes, is_tagged: true }) => Self::Tagged(bytes),
            Ok(response) => Self::Response(response.bytes),
            Err(ProposeError::NoResponse { cause }) => Self::NoResponse(cause),
            Err(error) => Self::Rejected(Box::new(error)),
        }
    }
}

impl From<AppendReply<LeaderId>> for ReplicaResponse {
    fn from(reply: AppendReply<LeaderId>) -> Self {
        match reply {
            AppendReply::Success(matched) => Self::Matched(matched),
            AppendReply::Conflict => Self::Conflict,
            AppendReply::HigherVote(vote) => Self::HigherVote(vote),
        }
    }
}

impl ReplicaResponse {
    /// Entries or a snapshot do not fit on the disk.
    pub(crate) const NO_SPACE: Self = Self::Call(CallOutcome::NoSpace);

    /// The response to entries or a heartbeat, if this is one.
    pub(crate) fn into_append_reply(self) -> Option<AppendReply<LeaderId>> {
        match self {
            Self::Coalesced => Some(AppendReply::Success(None)),
            Self::Matched(matched) => Some(AppendReply::Success(matched)),
            Self::Conflict => Some(AppendReply::Conflict),
            Self::HigherVote(vote) => Some(AppendReply::HigherVote(vote)),
            _ => None,
        }
    }
}

/// The messages of a frame.
pub(crate) fn messages<T: DeserializeOwned>(frame: &[u8]) -> Result<Vec<T>, String> {
    let (&version, mut rest) = frame.split_first().ok_or("a frame is empty")?;
    if version != PROTOCOL {
        return Err(format!(
            "it speaks version {version}, and this node {PROTOCOL}; run the same version on both"
        ));
    }
    let mut messages = Vec::new();
    while !rest.is_empty() {
        let (message, after) = decode_first(rest)?;
        messages.push(message);
        rest = after;
    }
    Ok(messages)
}
