//! Requests and responses between nodes, beyond those of Raft. The transport carries them as calls.

use std::collections::BTreeSet;
use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use quorate_grpc::{CallError, CallRefusal, HandshakeError, TransportError};
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::state::command::Command;
use crate::state::raft_types::{LogId, Vote};
use crate::types::attributes::{AttributesChange, QuorumRule};
use crate::types::error::{MembershipError, ProposeError};
use crate::types::member::{ClusterId, Member, NodeId};
use crate::types::status::Members;

/// The error for a response that does not match its request.
pub(crate) const UNEXPECTED_RESPONSE: &str =
    "the response does not match the request; do the nodes run the same version?";

/// The transport's kind of call for a [`Call`].
pub(crate) const CALL_KIND: u32 = 2;
/// Maximum number of commands in one request, and of results in its response.
pub(crate) const BATCH_MAX: usize = 512;
/// Size in bytes at which a request with several commands is full.
pub(crate) const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// A request, and how long the caller waits for the response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Call {
    pub(crate) within: Duration,
    pub(crate) request: Request,
}

/// A request to another node. Add new variants at the end: the position of a variant is its number on the wire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Get the entry that must be applied before a linearizable read.
    ReadIndex,
    /// Get the members and their progress.
    Members,
    /// Change the membership.
    Change(Change),
    /// Transfer leadership.
    TransferLeader { to: NodeId },
    /// Add this node as a learner, or confirm that it is a member.
    Join { id: NodeId, member: Member },
    /// Propose several commands, in order.
    ProposeMany(#[serde(deserialize_with = "batch")] Vec<Command>),
    /// Ask whether a node without a cluster may bootstrap one.
    Bootstrap { id: NodeId },
    /// Ask whether the node's disk has room for commands.
    HasRoom,
    /// Ask for the time on the node's clock.
    Clock,
    /// Ask whether the node understands settings of the cluster. One of an earlier version cannot read the question.
    ReadsSettings,
    /// Ask the leader which entries all members with a state hold.
    Held,
    /// Ask the leader which entries members with a state hold that are a quorum without any other.
    HeldByQuorum,
    /// Ask whether the node has an intact state.
    HoldsState,
    /// Ask the node to send its state to a member, when it has applied this index. It responds after the transfer.
    SendState { to: NodeId, applied: u64 },
}

impl Request {
    /// Whether nodes that are not known as members may send this request.
    pub(crate) fn is_for_strangers(&self) -> bool {
        matches!(self, Self::Join { .. } | Self::Bootstrap { .. })
    }

    /// Whether the request changes anything. If so, its outcome is unknown if the response is lost.
    pub(crate) fn is_change(&self) -> bool {
        !matches!(
            self,
            Self::ReadIndex
                | Self::Members
                | Self::Bootstrap { .. }
                | Self::HasRoom
                | Self::Clock
                | Self::ReadsSettings
                | Self::Held
                | Self::HeldByQuorum
                | Self::HoldsState
                | Self::SendState { .. }
        )
    }
}

/// A membership change that an operator or a joining node requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Change {
    AddLearner { id: NodeId, member: Member },
    Promote { id: NodeId },
    Remove { id: NodeId },
    Swap { old: NodeId, new: NodeId },
    SetVoters { voters: BTreeSet<NodeId> },
    SetAttributes(NodeId, AttributesChange),
    SetRule(QuorumRule),
}

/// The response to a [`Request`]. Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Response {
    /// Not done, and will not be done: this node does not lead, or cannot act as the leader now. Retry at `leader`, if
    /// it is known.
    Elsewhere { leader: Option<(NodeId, Member)>, cause: String },
    /// The result of a single command: the encoded response of the application, or an error. Leaders send [`Many`](Self::Many).
    Proposed(Result<Bytes, ProposeError>),
    /// The entry that must be applied before the read.
    ReadIndex(LogId),
    /// The members.
    Members(Members),
    /// The result of a change of the membership or the leader.
    Changed(Result<(), MembershipError>),
    /// The node is a member of this cluster.
    Joined(ClusterId),
    /// The result of each command, in order.
    Many(#[serde(deserialize_with = "batch")] Vec<Outcome>),
    /// Whether the node agrees to a new cluster.
    MayBootstrap(Result<(), Objection>),
    /// Whether the node's disk has room for commands.
    HasRoom(bool),
    /// The time since the node was started.
    Clock(Duration),
    /// The members in question hold the entries below `end`, as the leader with this vote says.
    Held { vote: Vote, end: u64 },
}

/// Where to send a request that this node did not handle, and never will: it does not lead, or cannot act as the leader now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Elsewhere {
    /// The leader, if it is known.
    pub(crate) leader: Option<Box<(NodeId, Member)>>,
    pub(crate) cause: String,
}

/// Why another node must not bootstrap a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Objection {
    /// This node is bootstrapping a cluster itself.
    Bootstrapping,
    /// This node belongs to a cluster.
    Member(ClusterId),
}

impl From<Elsewhere> for Response {
    fn from(Elsewhere { leader, cause }: Elsewhere) -> Self {
        Self::Elsewhere { leader: leader.map(|leader| *leader), cause }
    }
}

impl Response {
    /// Returns [`Elsewhere`](Self::Elsewhere) if that is the outcome of every command.
    pub(crate) fn united(self) -> Self {
        let Self::Many(mut outcomes) = self else { return self };
        match outcomes.pop() {
            Some(Outcome::Elsewhere { leader, cause })
                if outcomes.iter().all(|outcome| matches!(outcome, Outcome::Elsewhere { .. })) =>
            {
                Self::Elsewhere { leader, cause }
            }
            last => {
                outcomes.extend(last);
                Self::Many(outcomes)
            }
        }
    }

    /// Makes the duration in an error that of all attempts, instead of that of the last one.
    pub(crate) fn after(mut self, whole: Duration) -> Self {
        match &mut self {
            Self::Many(outcomes) => {
                for outcome in outcomes {
                    match outcome {
                        Outcome::Proposed(Err(ProposeError::NotAccepted(reason))) => reason.waited(whole),
                        Outcome::Proposed(Err(ProposeError::OutcomeUnknown(reason))) => reason.waited(whole),
                        _ => {}
                    }
                }
            }
            Self::Changed(Err(MembershipError::NotAccepted(reason))) => reason.waited(whole),
            Self::Changed(Err(MembershipError::OutcomeUnknown(reason))) => reason.waited(whole),
            _ => {}
        }
        self
    }
}

/// What a response of the leader contains.
pub(crate) trait Answer: Sized {
    /// Returns `None` if the response does not match the request.
    fn of(response: Response) -> Option<Self>;
}

impl Answer for LogId {
    fn of(response: Response) -> Option<Self> {
        if let Response::ReadIndex(entry) = response { Some(entry) } else { None }
    }
}

impl Answer for Members {
    fn of(response: Response) -> Option<Self> {
        if let Response::Members(members) = response { Some(members) } else { None }
    }
}

impl Answer for Result<(), MembershipError> {
    fn of(response: Response) -> Option<Self> {
        if let Response::Changed(result) = response { Some(result) } else { None }
    }
}

impl Answer for ClusterId {
    fn of(response: Response) -> Option<Self> {
        if let Response::Joined(cluster) = response { Some(cluster) } else { None }
    }
}

/// The result of one of many commands. The variants have the same numbers on the wire as in [`Response`].
///
/// [`Response::Many`] does not contain responses, because a peer could nest these until decoding overflows the stack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    /// As in [`Response`].
    Elsewhere { leader: Option<(NodeId, Member)>, cause: String },
    /// As in [`Response`].
    Proposed(Result<Bytes, ProposeError>),
}

impl From<Result<Result<Bytes, ProposeError>, Elsewhere>> for Outcome {
    fn from(proposed: Result<Result<Bytes, ProposeError>, Elsewhere>) -> Self {
        match proposed {
            Ok(result) => Self::Proposed(result),
            Err(Elsewhere { leader, cause }) => {
                Self::Elsewhere { leader: leader.map(|leader| *leader), cause }
            }
        }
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

/// Why one attempt failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    /// The handshake error, if the connection was refused.
    pub(crate) handshake: Option<HandshakeError>,
    /// Whether the peer may have handled the request, or may still do so.
    pub(crate) delivered: bool,
    /// Whether the peer cannot read the request, because it runs an earlier version.
    pub(crate) unknown: bool,
    pub(crate) cause: String,
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        let reason = error.reason();
        let handshake = match reason {
            TransportError::Handshake(handshake) => Some(handshake.clone()),
            _ => None,
        };
        Self {
            handshake,
            delivered: matches!(error, CallError::OutcomeUnknown(_)),
            unknown: matches!(reason, TransportError::Refused(CallRefusal::UnknownKind { .. })),
            cause: reason.to_string(),
        }
    }
}

impl Failure {
    pub(crate) fn undelivered(cause: String) -> Self {
        Self { handshake: None, delivered: false, unknown: false, cause }
    }

    /// A failure after which the peer may have handled the request.
    pub(crate) fn unanswered(cause: &str) -> Self {
        Self { handshake: None, delivered: true, unknown: false, cause: cause.to_owned() }
    }
}

/// How far a node without a cluster has come with bootstrapping one.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bootstrapping {
    /// Not bootstrapping, or gave way to another node.
    #[default]
    Idle,
    /// Asking the other nodes.
    Asking,
    /// All other nodes agreed. From now on, this node rejects their requests to bootstrap.
    Decided,
}

impl Bootstrapping {
    /// Answers another node that wants to bootstrap. If two nodes ask each other, the one with the lower id continues.
    pub(crate) fn answer(&mut self, own_id: NodeId, asker: NodeId) -> Result<(), Objection> {
        match self {
            Self::Decided => Err(Objection::Bootstrapping),
            Self::Asking if own_id < asker => Err(Objection::Bootstrapping),
            Self::Asking | Self::Idle => {
                *self = Self::Idle;
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command::{decode, encode};

    /// The caller sends all of them to the next leader, without a pause for each.
    #[test]
    fn commands_that_belong_elsewhere_are_answered_together() {
        let elsewhere = Outcome::Elsewhere { leader: None, cause: "not here".to_owned() };
        let united = Response::Many(vec![elsewhere.clone(); 2]).united();
        assert_eq!(united, Response::Elsewhere { leader: None, cause: "not here".to_owned() });
        let done = Outcome::Proposed(Ok(Bytes::from_static(b"done")));
        for mixed in [vec![elsewhere.clone(), done.clone()], vec![done, elsewhere], Vec::new()] {
            assert_eq!(Response::Many(mixed.clone()).united(), Response::Many(mixed));
        }
    }

    #[test]
    fn a_peer_cannot_ask_for_more_than_a_batch() {
        let many = |count| vec![Command::new(Bytes::new()); count];
        let most = encode(&Request::ProposeMany(many(BATCH_MAX))).unwrap();
        assert!(decode::<Request>(&most).is_ok());
        let more = encode(&Request::ProposeMany(many(BATCH_MAX + 1))).unwrap();
        assert!(decode::<Request>(&more).is_err());
        let outcomes = vec![Outcome::Proposed(Ok(Bytes::new())); BATCH_MAX + 1];
        assert!(decode::<Response>(&encode(&Response::Many(outcomes)).unwrap()).is_err());
    }

    #[test]
    fn answers_within_answers_are_refused() {
        assert!(decode::<Response>(&[6, 1].repeat(500_000)).is_err());
    }

    #[test]
    fn of_two_nodes_that_ask_each_other_one_gives_way() {
        let (mut low, mut high) = (Bootstrapping::Asking, Bootstrapping::Asking);
        assert_eq!(low.answer(1, 2), Err(Objection::Bootstrapping));
        assert_eq!(high.answer(2, 1), Ok(()));
        assert_eq!((low, high), (Bootstrapping::Asking, Bootstrapping::Idle));
    }

    #[test]
    fn a_decision_is_not_taken_back() {
        let mut decided = Bootstrapping::Decided;
        assert_eq!(decided.answer(2, 1), Err(Objection::Bootstrapping));
        assert_eq!(decided, Bootstrapping::Decided);
    }
}
