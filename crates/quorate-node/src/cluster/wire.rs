//! The wire format of the [calls between nodes](super::calls): the postcard enums of the requests, and the [`codecs`]
//! of the topics. Golden files pin the enums, because versions mix during an upgrade.

pub(crate) mod codecs;

use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::api::error::{MembershipError, ProposeError};
use crate::api::member::{ClusterId, Member, NodeId};
use crate::api::membership_change::MembershipChange;
use crate::api::status::Members;
use crate::api::time::Time;
use crate::cluster::messages::{
    BATCH_MAX, BootstrapObjection, CommandBatch, PeerCallError, Proposed, Redirect, StateRequest,
    TimeBroadcast, TimeReply,
};
use crate::state::application::command::decode;
use crate::state::application::response::EncodedResponse;
use crate::state::records::raft_types::{LogId, Vote};

/// The transport's kind of call for a [`PeerCall`]. Each topic is a further kind, with its own encoding.
pub(crate) const CALL_KIND: u32 = 2;

/// A request, and how long the caller waits for the response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerCall {
    pub(crate) within: Duration,
    pub(crate) request: PeerRequest,
}

/// A request to another node. The row of the same name in the [table](super::calls) describes it.
///
/// Add new variants at the end: the position of a variant is its number on the wire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PeerRequest {
    ReadIndex(()),
    Members(()),
    Change(MembershipChange),
    TransferLeader(NodeId),
    Join((NodeId, Member)),
    ProposeMany(CommandBatch),
    Bootstrap(NodeId),
    HasSpace(()),
    Uptime(()),
    CheckLogOnly(()),
    PurgeWatermark(()),
    QuorumWatermark(()),
    HoldsState(()),
    SendState(StateRequest),
    Time(Option<TimeBroadcast>),
    GroupStamp(()),
    RelayGroupStamp(()),
    IsMember(NodeId),
}

/// The response to a [`PeerRequest`]. Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PeerResponse {
    /// Not done, and will not be done: this node does not lead, or cannot act as the leader now. Retry at `leader`, if
    /// it is known. `HoldsState` and `SendState` also report their failures in this way.
    Redirect { leader: Option<(NodeId, Member)>, cause: String },
    /// The result of a single command: the encoded response of the application, or an error. Leaders send [`Many`](Self::Many).
    Proposed(Result<Bytes, ProposeError>),
    /// The entry that must be applied before the read.
    ReadIndex(LogId),
    /// The members.
    Members(Members),
    /// The result of a change of the membership or the leader. Also the response to `CheckLogOnly`, to a refused `Join`, and to a
    /// successful `HoldsState` or `SendState`.
    Changed(Result<(), MembershipError>),
    /// The node is a member of this cluster.
    Joined(ClusterId),
    /// The result of each command, in order.
    Many(#[serde(deserialize_with = "batch")] Vec<CommandOutcome>),
    /// Whether the node agrees to a new cluster.
    MayBootstrap(Result<(), BootstrapObjection>),
    /// Whether the node's disk has space for commands.
    HasSpace(bool),
    /// The time since the node was started.
    Uptime(Duration),
    /// The voters hold the entries below `end`, according to the leader with this vote. Also the response to `QuorumWatermark`.
    PurgeWatermark { vote: Vote, end: u64 },
    /// The clocks of the node.
    Time(TimeReply),
    /// The timestamp.
    GroupStamp(Result<Time, ProposeError>),
    /// Whether the caller is a member.
    IsMember(bool),
}

impl PeerResponse {
    /// Decodes a response, and turns a redirect into an error.
    pub(super) fn decode(body: &[u8]) -> Result<Self, PeerCallError> {
        match decode(body).map_err(PeerCallError::Unanswered)? {
            Self::Redirect { leader, cause } => Err(Redirect { leader: leader.map(Box::new), cause }.into()),
            response => Ok(response),
        }
    }
}

impl From<Redirect> for PeerResponse {
    fn from(Redirect { leader, cause }: Redirect) -> Self {
        Self::Redirect { leader: leader.map(|leader| *leader), cause }
    }
}

/// The result of one of many commands. The first two variants have the same numbers on the wire as in [`PeerResponse`].
///
/// [`PeerResponse::Many`] does not contain responses, because a peer could nest these until decoding overflows the stack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CommandOutcome {
    /// As in [`PeerResponse`].
    Redirect { leader: Option<(NodeId, Member)>, cause: String },
    /// As in [`PeerResponse`].
    Proposed(Result<Bytes, ProposeError>),
    /// A [tagged](crate::state::application::response) response.
    Tagged(Bytes),
}

impl From<Result<Proposed, Redirect>> for CommandOutcome {
    fn from(proposed: Result<Proposed, Redirect>) -> Self {
        match proposed {
            Ok(Ok(EncodedResponse { bytes, is_tagged: true })) => Self::Tagged(bytes),
            Ok(result) => Self::Proposed(result.map(|response| response.bytes)),
            Err(Redirect { leader, cause }) => Self::Redirect { leader: leader.map(|leader| *leader), cause },
        }
    }
}

impl From<CommandOutcome> for Result<Proposed, Redirect> {
    fn from(outcome: CommandOutcome) -> Self {
        match outcome {
            CommandOutcome::Proposed(result) => Ok(result.map(EncodedResponse::plain)),
            CommandOutcome::Tagged(bytes) => Ok(Ok(EncodedResponse::tagged(bytes))),
            CommandOutcome::Redirect { leader, cause } => {
                Err(Redirect { leader: leader.map(Box::new), cause })
            }
        }
    }
}

impl<'de> Deserialize<'de> for CommandBatch {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        batch(deserializer).map(Self)
    }
}

/// Decodes a list of at most [`BATCH_MAX`] elements.
///
/// An element takes far more memory than its shortest encoding. Without this limit, the largest message that a
/// transport accepts could exhaust the memory of the node.
fn batch<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    struct Batch<T>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for Batch<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "at most {BATCH_MAX} parts")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<Vec<T>, A::Error> {
            let mut batch = Vec::new();
            while let Some(part) = parts.next_element()? {
                if batch.len() >= BATCH_MAX {
                    return Err(A::Error::invalid_length(BATCH_MAX.saturating_add(1), &self));
                }
                batch.push(part);
            }
            Ok(batch)
        }
    }

    deserializer.deserialize_seq(Batch(PhantomData))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::application::command::{LogCommand, encode};

    #[test]
    fn a_peer_cannot_ask_for_more_than_a_batch() {
        let many = |count| CommandBatch(vec![LogCommand::new(Bytes::new()); count]);
        let most = encode(&PeerRequest::ProposeMany(many(BATCH_MAX))).unwrap();
        assert!(decode::<PeerRequest>(&most).is_ok());
        let more = encode(&PeerRequest::ProposeMany(many(BATCH_MAX + 1))).unwrap();
        assert!(decode::<PeerRequest>(&more).is_err());
        let outcomes = vec![CommandOutcome::Proposed(Ok(Bytes::new())); BATCH_MAX + 1];
        assert!(decode::<PeerResponse>(&encode(&PeerResponse::Many(outcomes)).unwrap()).is_err());
    }

    #[test]
    fn answers_within_answers_are_refused() {
        assert!(decode::<PeerResponse>(&[6, 1].repeat(500_000)).is_err());
    }
}
