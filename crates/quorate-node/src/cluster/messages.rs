//! The requests, responses and errors of the [calls between nodes](super::calls).

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use quorate::type_config::alias::LeaderIdOf;
use quorate_grpc::{CallError, CallRefusal, HandshakeError, TransportError};
use quorate_host::clock::ClockReading;
use serde::{Deserialize, Serialize};

use crate::api::error::{MembershipError, ProposeError};
use crate::api::member::{ClusterId, Member, NodeId};
use crate::api::status::{Members, NodeReport, Program, QuorumStatus};
use crate::api::time::Time;
use crate::cluster::health::HealthConditions;
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::application::command::{LogCommand, encode};
use crate::state::application::response::EncodedResponse;
use crate::state::checks::command_types::example::Example;
use crate::state::checks::command_types::record::TypeRecord;
use crate::state::records::raft_types::NodeConfig;
use crate::storage::time_file::TimeRecord;

/// The error for a response that does not match its request.
pub(crate) const UNEXPECTED_RESPONSE: &str =
    "the response does not match the request; do the nodes run the same version?";
/// Maximum number of commands in one request, and of results in its response.
pub(crate) const BATCH_MAX: usize = 512;
/// Size in bytes at which a request with several commands is full.
pub(crate) const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// The result of a change of the members or of the leader.
pub(crate) type Changed = Result<(), MembershipError>;
/// The cluster that a node has become a member of.
pub(crate) type Joined = Result<ClusterId, MembershipError>;
/// The encoded response to a command.
pub(crate) type Proposed = Result<EncodedResponse, ProposeError>;
/// The result of each of several commands, in order.
pub(crate) type Outcomes = Vec<Result<Proposed, Redirect>>;
/// An index below which voters with a state hold all entries, with the vote of the leader that reports it.
pub(crate) type PurgeWatermark = quorate::raft::PurgeWatermark<LeaderIdOf<NodeConfig>>;

/// A node has not handled a request, and never will: it does not lead, or cannot act as the leader now. The caller may retry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Redirect {
    /// The leader, if it is known.
    pub(crate) leader: Option<Box<(NodeId, Member)>>,
    pub(crate) cause: String,
}

/// The commands of one request. The receiver decodes at most [`BATCH_MAX`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct CommandBatch(pub(crate) Vec<LogCommand>);

/// Asks a node for its state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StateRequest {
    /// The member that gets the state.
    pub(crate) to: NodeId,
    /// The index that the sender must apply first.
    pub(crate) applied: u64,
}

/// The caller's record of command types.
pub(crate) enum OfferedRecord {
    /// The caller is no member, and only asks.
    Absent,
    /// The caller has sent a record that this release cannot read.
    Unreadable,
    Record(Box<TypeRecord>),
}

/// A list of examples in postcard. It may be large, so it is encoded once for all members and retries.
#[derive(Clone)]
pub(crate) struct EncodedExamples(pub(super) Bytes);

impl EncodedExamples {
    pub(crate) fn new(examples: &[Example]) -> Self {
        Self(encode(&examples).unwrap_or_default())
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Why another node must not bootstrap a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum BootstrapObjection {
    /// This node is bootstrapping a cluster itself.
    Bootstrapping,
    /// This node belongs to a cluster.
    Member(ClusterId),
}

/// The clocks of a member, and its newest record of the cluster time.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ClockReport {
    pub(crate) clocks: ClockReading,
    pub(crate) record: Option<TimeRecord>,
}

/// The cluster's time, with the term of the leader that has measured it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TimeBroadcast {
    pub(crate) term: u64,
    pub(crate) time: Time,
}

/// The response to `calls::Time`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TimeReply {
    /// Its system clock.
    pub(crate) wall_clock: Time,
    /// Its estimate of the cluster time, if it has one.
    pub(crate) running: Option<TimeBroadcast>,
}

/// The response to a probe.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ProbeReply {
    /// Whether the member would vote, and store entries.
    pub(crate) votes: bool,
    /// Whether the member can relay requests.
    pub(crate) reaches_leader: bool,
    /// Whether the member has disk space for commands.
    pub(crate) has_space: bool,
}

/// The status of a member, for another member's survey.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SurveyReply {
    pub(crate) node: NodeReport,
    pub(crate) members: Members,
    pub(crate) quorum: QuorumStatus,
    #[serde(rename = "flaws")]
    pub(crate) conditions: HealthConditions,
    pub(crate) program: Program,
    /// `None` from a member of the previous release, which reads only [`ClusterVersion::BASELINE`].
    pub(crate) version: Option<VersionReport>,
}

/// What a member reports for the automatic raise of the cluster version.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct VersionReport {
    /// The newest version that it reads.
    pub(crate) reads: ClusterVersion,
    /// See [`Builder::hold_cluster_version`](crate::Builder::hold_cluster_version).
    pub(crate) holds: bool,
    /// The time since it has started, or since it has noticed the removal of a member, if that was later.
    pub(crate) steady_for: Duration,
}

/// Why an RPC has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PeerCallError {
    Redirect(Redirect),
    /// The node has not received the request.
    Undelivered(String),
    /// The node has refused the connection.
    Refused(Box<HandshakeError>, String),
    /// The node cannot read it, because it runs an earlier version.
    Unsupported(String),
    /// The node may have handled it, or may still do so.
    Unanswered(String),
    /// The response does not match.
    Unexpected,
}

impl PeerCallError {
    /// Whether the node may have handled the request, or may still do so.
    pub(crate) fn is_in_doubt(&self) -> bool {
        matches!(self, Self::Unanswered(_))
    }
}

impl From<Redirect> for PeerCallError {
    fn from(redirect: Redirect) -> Self {
        Self::Redirect(redirect)
    }
}

impl From<CallError> for PeerCallError {
    fn from(error: CallError) -> Self {
        let cause = error.reason().to_string();
        match error.reason() {
            _ if matches!(error, CallError::OutcomeUnknown(_)) => Self::Unanswered(cause),
            TransportError::Handshake(refusal) => Self::Refused(Box::new(refusal.clone()), cause),
            TransportError::Refused(CallRefusal::UnknownKind { .. }) => Self::Unsupported(cause),
            _ => Self::Undelivered(cause),
        }
    }
}

impl fmt::Display for PeerCallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Redirect(Redirect { cause, .. })
            | Self::Undelivered(cause)
            | Self::Refused(_, cause)
            | Self::Unsupported(cause)
            | Self::Unanswered(cause) => cause,
            Self::Unexpected => UNEXPECTED_RESPONSE,
        })
    }
}
