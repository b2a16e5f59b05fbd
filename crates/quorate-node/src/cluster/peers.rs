//! Asks other nodes, beyond the requests of Raft. Each question is a function with a plain result; only this room and the
//! [answers](crate::main_group::call_handler) know how they look on the [wire](super::wire).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use quorate::type_config::alias::LeaderIdOf;
use quorate_grpc::{CallError, CallRefusal, FrameStream, HandshakeError, Lane, Transport, TransportError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::api::error::{MembershipError, ProposeError};
use crate::api::member::{ClusterId, Member, NodeId};
use crate::api::membership_change::MembershipChange;
use crate::api::status::Members;
use crate::api::time::Time;
use crate::cluster::wire::{CALL_KIND, PeerCall, PeerRequest, PeerResponse};
use crate::state::command::{LogCommand, decode, encode};
use crate::state::raft_types::{LogId, NodeConfig};
use crate::storage::time_file::{Anchor, TimeRecord};
use quorate_host::clock::ClockReading;

/// The error for a response that does not match its request.
pub(crate) const UNEXPECTED_RESPONSE: &str =
    "the response does not match the request; do the nodes run the same version?";
/// Maximum number of commands in one request, and of results in its response.
pub(crate) const BATCH_MAX: usize = 512;
/// Size in bytes at which a request with several commands is full.
pub(crate) const BATCH_BYTES_MAX: usize = 1024 * 1024;
/// Fraction of the caller's timeout that the leader gets.
const ANSWERED_WITHIN: f64 = 0.8;
/// Timeout for opening a pipe, including the connection.
const PIPE_OPENS_WITHIN: Duration = Duration::from_secs(5);
/// Maximum pipes that are accepted, but not taken yet.
const PIPES_WAITING_MAX: usize = 256;

/// The result of a change of the members or of the leader.
pub(crate) type Changed = Result<(), MembershipError>;
/// The cluster that a node has become a member of.
pub(crate) type Joined = Result<ClusterId, MembershipError>;
/// The encoded response to a command.
pub(crate) type Proposed = Result<Bytes, ProposeError>;
/// The result of each of several commands, in order.
pub(crate) type Outcomes = Vec<Result<Proposed, Elsewhere>>;
/// The entries that members hold, as the leader with a vote says.
pub(crate) type Held = quorate::raft::PurgeWatermark<LeaderIdOf<NodeConfig>>;
/// The member that is asked.
pub(crate) type To<'a> = (NodeId, &'a Member);

/// Questions with a kind of call of their own. Their answers are JSON, which other versions can read and extend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Topic {
    /// How a node is.
    Report = 100,
    /// Its flaws.
    Fitness = 101,
    /// A question of the application. Both directions are its own bytes.
    Application = 102,
    /// The ids of the voters that a node reaches and that would vote.
    Reach = 103,
    /// Its clocks. The question has the cluster's time.
    Clocks = 104,
    /// What a node remembers.
    History = 110,
}

/// The kind of a pipe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamPurpose {
    /// The messages of many groups.
    Groups = 1,
    /// One question about them, for an operator.
    Question = 2,
}

/// A pipe that a member has opened.
type Accepted = (NodeId, Lane, FrameStream);

/// Where to send a request that a node did not handle, and never will: it does not lead, or cannot act as the leader now.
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

/// The clocks of a member, and the newest record that it has.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ClockReport {
    pub(crate) clocks: ClockReading,
    pub(crate) record: Option<TimeRecord>,
}

/// The cluster's time, as a leader of release acaaaa0 broadcasts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TimeBroadcast {
    pub(crate) term: u64,
    pub(crate) time: Time,
}

/// The response to that broadcast.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TimeReply {
    /// Its system clock.
    pub(crate) wall_clock: Time,
    /// What a leader has told it since it started, advanced by its monotonic clock.
    pub(crate) running: Option<TimeBroadcast>,
}

/// Why a question has no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Miss {
    Elsewhere(Elsewhere),
    /// The node has not got it.
    Undelivered(String),
    /// The node has refused the connection.
    Refused(Box<HandshakeError>, String),
    /// The node cannot read it, because it runs an earlier version.
    Unknown(String),
    /// The node may have handled it, or may still do so.
    Unanswered(String),
    /// The response does not match.
    Unexpected,
}

/// The connections to other nodes.
pub(crate) struct Peers {
    transport: Transport,
    /// Maximum time for which a leader may be silent. It may have been replaced.
    silence_max: Duration,
    listening_since: Instant,
    /// Where the pipes go that members open, by their kind.
    pipes: Mutex<BTreeMap<u32, mpsc::Sender<Accepted>>>,
}

impl Peers {
    /// For a node that begins to accept connections now.
    pub(crate) fn new(transport: Transport, election_max: Duration) -> Self {
        let silence_max = election_max.saturating_mul(2);
        Self { transport, silence_max, listening_since: Instant::now(), pipes: Mutex::default() }
    }

    pub(crate) fn transport(&self) -> &Transport {
        &self.transport
    }

    /// When this node began to accept connections of members.
    pub(crate) fn listening_since(&self) -> Instant {
        self.listening_since
    }

    /// Opens a pipe. Returns once the member has accepted it.
    pub(crate) async fn open_frame_stream(
        &self,
        id: NodeId,
        member: &Member,
        lane: Lane,
    ) -> Result<FrameStream, CallError> {
        self.transport
            .open_frame_stream::<NodeConfig>(
                &id,
                member,
                StreamPurpose::Groups as u32,
                lane,
                PIPE_OPENS_WITHIN,
            )
            .await
    }

    /// The same for a question.
    pub(crate) async fn open_question(&self, id: NodeId, member: &Member) -> Result<FrameStream, CallError> {
        self.transport
            .open_frame_stream::<NodeConfig>(
                &id,
                member,
                StreamPurpose::Question as u32,
                Lane::Bulk,
                PIPE_OPENS_WITHIN,
            )
            .await
    }

    /// Returns the pipes that members open from now on. They are refused before, and after the result is dropped.
    pub(crate) fn accept_pipes(&self) -> mpsc::Receiver<Accepted> {
        self.accept(StreamPurpose::Groups)
    }

    /// The same for any purpose.
    pub(crate) fn accept(&self, purpose: StreamPurpose) -> mpsc::Receiver<Accepted> {
        let (accepted, pipes) = mpsc::channel(PIPES_WAITING_MAX);
        self.pipes.lock().unwrap_or_else(PoisonError::into_inner).insert(purpose as u32, accepted);
        pipes
    }

    /// Passes on a pipe that a member has opened.
    pub(crate) fn take_pipe(
        &self,
        from: NodeId,
        kind: u32,
        lane: Lane,
        pipe: FrameStream,
    ) -> Result<(), CallRefusal> {
        let pipes = self.pipes.lock().unwrap_or_else(PoisonError::into_inner).get(&kind).cloned();
        let pipes = pipes.ok_or(CallRefusal::UnknownKind { kind })?;
        pipes
            .try_send((from, lane, pipe))
            .map_err(|_| CallRefusal::Overloaded { retry_after: Duration::ZERO })
    }

    /// The entry that must be applied before a linearizable read.
    pub(crate) async fn read_index(&self, leader: To<'_>, within: Duration) -> Result<LogId, Miss> {
        match self.ask_leader(leader, PeerRequest::ReadIndex, within).await? {
            PeerResponse::ReadIndex(entry) => Ok(entry),
            _ => Err(Miss::Unexpected),
        }
    }

    pub(crate) async fn members(&self, leader: To<'_>, within: Duration) -> Result<Members, Miss> {
        match self.ask_leader(leader, PeerRequest::Members, within).await? {
            PeerResponse::Members(members) => Ok(members),
            _ => Err(Miss::Unexpected),
        }
    }

    pub(crate) async fn change(
        &self,
        leader: To<'_>,
        change: MembershipChange,
        within: Duration,
    ) -> Result<Changed, Miss> {
        changed(self.ask_leader(leader, PeerRequest::Change(change), within).await?)
    }

    pub(crate) async fn transfer(
        &self,
        leader: To<'_>,
        to: NodeId,
        within: Duration,
    ) -> Result<Changed, Miss> {
        changed(self.ask_leader(leader, PeerRequest::TransferLeader { to }, within).await?)
    }

    /// Asks the leader to add this node as a learner, or to confirm that it is a member.
    pub(crate) async fn join(
        &self,
        leader: To<'_>,
        (id, member): To<'_>,
        within: Duration,
    ) -> Result<Joined, Miss> {
        joined(self.ask_leader(leader, PeerRequest::Join { id, member: member.clone() }, within).await?)
    }

    /// The same of the node at an address.
    pub(crate) async fn join_at(
        &self,
        addr: &str,
        (id, member): To<'_>,
        within: Duration,
    ) -> Result<Joined, Miss> {
        joined(self.ask_at(addr, PeerRequest::Join { id, member: member.clone() }, within).await?)
    }

    /// Asks whether this node, which has no cluster, may bootstrap one.
    pub(crate) async fn may_bootstrap(
        &self,
        addr: &str,
        id: NodeId,
        within: Duration,
    ) -> Result<Result<(), Objection>, Miss> {
        match self.ask_at(addr, PeerRequest::Bootstrap { id }, within).await? {
            PeerResponse::MayBootstrap(answer) => Ok(answer),
            _ => Err(Miss::Unexpected),
        }
    }

    /// Proposes commands, in order. Does not give up early: if the leader is only slow, a repetition would make it slower.
    pub(crate) async fn propose(
        &self,
        leader: To<'_>,
        commands: Vec<LogCommand>,
        within: Duration,
    ) -> Result<Outcomes, Miss> {
        let number = commands.len();
        match self.ask(leader, PeerRequest::ProposeMany(commands), within).await {
            Ok(PeerResponse::Many(outcomes)) if outcomes.len() == number => {
                Ok(outcomes.into_iter().map(Into::into).collect())
            }
            Ok(_) | Err(Miss::Elsewhere(_)) => Err(Miss::Unanswered(UNEXPECTED_RESPONSE.to_owned())),
            Err(miss) => Err(miss),
        }
    }

    /// Whether the disk of a member has room for commands; `None` if it does not say.
    pub(crate) async fn has_room(&self, to: To<'_>, within: Duration) -> Option<bool> {
        match self.ask(to, PeerRequest::HasRoom, within).await {
            Ok(PeerResponse::HasRoom(has_room)) => Some(has_room),
            _ => None,
        }
    }

    /// The time since a member was started, on its clock; `None` if it does not say.
    pub(crate) async fn clock(&self, to: To<'_>, within: Duration) -> Option<Duration> {
        match self.ask(to, PeerRequest::Clock, within).await {
            Ok(PeerResponse::Clock(there)) => Some(there),
            _ => None,
        }
    }

    /// Sends a member its record of the cluster's time, and reads its clocks. The request does not wait behind entries.
    pub(crate) async fn clocks(
        &self,
        (id, member): To<'_>,
        record: Option<TimeRecord>,
        within: Duration,
    ) -> Result<ClockReport, Miss> {
        let body = serde_json::to_vec(&record).map_err(|error| Miss::Undelivered(error.to_string()))?;
        let call = self.transport.call_on::<NodeConfig>(
            Lane::Control,
            &id,
            member,
            Topic::Clocks as u32,
            body.into(),
            within,
        );
        match call.await.map_err(Miss::from) {
            Ok(report) => {
                return serde_json::from_slice(&report).map_err(|error| Miss::Unanswered(error.to_string()));
            }
            Err(Miss::Unknown(_)) => {}
            Err(miss) => return Err(miss),
        }
        // A member of release acaaaa0 reports its wall clock, and the time by its monotonic one.
        let told = record
            .map(|record| TimeBroadcast { term: record.term, time: Time::default() + record.confirmed });
        let TimeReply { wall_clock, running } = self.time((id, member), told, within).await?;
        let clocks = ClockReading::of_wall(Duration::from_millis(wall_clock.as_millis()));
        let anchor = |time: Time| Anchor::new(clocks, Duration::from_millis(time.as_millis()), Duration::MAX);
        let record =
            running.map(|told| TimeRecord { anchor: Some(anchor(told.time)), ..TimeRecord::default() });
        Ok(ClockReport { clocks, record })
    }

    /// The same as release acaaaa0 does it. All members that read stamps understand this.
    pub(crate) async fn time(
        &self,
        to: To<'_>,
        told: Option<TimeBroadcast>,
        within: Duration,
    ) -> Result<TimeReply, Miss> {
        match self.ask(to, PeerRequest::Time(told), within).await? {
            PeerResponse::Time(reading) => Ok(reading),
            _ => Err(Miss::Unexpected),
        }
    }

    /// Whether a member understands settings of the cluster, and these say what it is.
    pub(crate) async fn reads_settings(&self, to: To<'_>, within: Duration) -> Result<Changed, Miss> {
        changed(self.ask(to, PeerRequest::ReadsSettings, within).await?)
    }

    /// The entries that all members with a state hold.
    pub(crate) async fn held(&self, leader: To<'_>, within: Duration) -> Result<Held, Miss> {
        held(self.ask(leader, PeerRequest::Held, within).await?)
    }

    /// The entries that members with a state hold that are a quorum without any other.
    pub(crate) async fn held_by_quorum(&self, leader: To<'_>, within: Duration) -> Result<Held, Miss> {
        held(self.ask(leader, PeerRequest::HeldByQuorum, within).await?)
    }

    /// Whether a member says that it has an intact state.
    pub(crate) async fn holds_state(&self, to: To<'_>, within: Duration) -> bool {
        self.ask(to, PeerRequest::HoldsState, within).await.and_then(changed) == Ok(Ok(()))
    }

    /// Lets a member send its state to node `to`, once it has applied this index. Returns after the transfer.
    pub(crate) async fn send_state(
        &self,
        from: To<'_>,
        to: NodeId,
        applied: u64,
        within: Duration,
    ) -> Result<(), Miss> {
        changed(self.ask(from, PeerRequest::SendState { to, applied }, within).await?)?
            .map_err(|_| Miss::Unexpected)
    }

    /// Asks about a topic, and reads the answer.
    pub(crate) async fn ask_about<T: DeserializeOwned>(
        &self,
        to: To<'_>,
        topic: Topic,
        within: Duration,
    ) -> Result<T, Miss> {
        self.ask_with(to, topic, Bytes::new(), within).await
    }

    /// The same, with a body.
    pub(crate) async fn ask_with<T: DeserializeOwned>(
        &self,
        to: To<'_>,
        topic: Topic,
        body: Bytes,
        within: Duration,
    ) -> Result<T, Miss> {
        let answer = self.call(to, topic as u32, body, within).await?;
        serde_json::from_slice(&answer).map_err(|error| Miss::Unanswered(error.to_string()))
    }

    pub(crate) async fn ask_application(
        &self,
        to: To<'_>,
        question: Bytes,
        within: Duration,
    ) -> Result<Bytes, Miss> {
        self.call(to, Topic::Application as u32, question, within).await
    }

    /// The leader gives up before its caller does. So the caller learns the reason, and the outcome is known.
    async fn ask_leader(
        &self,
        leader: To<'_>,
        request: PeerRequest,
        within: Duration,
    ) -> Result<PeerResponse, Miss> {
        let within = within.min(self.silence_max);
        let body = body(request, within.mul_f64(ANSWERED_WITHIN))?;
        response(&self.call(leader, CALL_KIND, body, within).await?)
    }

    async fn ask(&self, to: To<'_>, request: PeerRequest, within: Duration) -> Result<PeerResponse, Miss> {
        response(&self.call(to, CALL_KIND, body(request, within)?, within).await?)
    }

    async fn ask_at(&self, addr: &str, request: PeerRequest, within: Duration) -> Result<PeerResponse, Miss> {
        response(&self.transport.call_address(addr, CALL_KIND, body(request, within)?, within).await?)
    }

    async fn call(
        &self,
        (id, member): To<'_>,
        kind: u32,
        body: Bytes,
        within: Duration,
    ) -> Result<Bytes, Miss> {
        Ok(self.transport.call::<NodeConfig>(&id, member, kind, body, within).await?)
    }
}

fn body(request: PeerRequest, within: Duration) -> Result<Bytes, Miss> {
    encode(&PeerCall { within, request }).map_err(Miss::Undelivered)
}

fn response(bytes: &[u8]) -> Result<PeerResponse, Miss> {
    match decode(bytes).map_err(Miss::Unanswered)? {
        PeerResponse::Elsewhere { leader, cause } => {
            Err(Elsewhere { leader: leader.map(Box::new), cause }.into())
        }
        response => Ok(response),
    }
}

fn changed(response: PeerResponse) -> Result<Changed, Miss> {
    if let PeerResponse::Changed(changed) = response { Ok(changed) } else { Err(Miss::Unexpected) }
}

fn joined(response: PeerResponse) -> Result<Joined, Miss> {
    match response {
        PeerResponse::Joined(cluster) => Ok(Ok(cluster)),
        PeerResponse::Changed(Err(error)) => Ok(Err(error)),
        _ => Err(Miss::Unexpected),
    }
}

fn held(response: PeerResponse) -> Result<Held, Miss> {
    if let PeerResponse::Held { vote, end } = response {
        Ok(Held { vote, end })
    } else {
        Err(Miss::Unexpected)
    }
}

impl Miss {
    /// Whether the node may have handled the question, or may still do so.
    pub(crate) fn is_in_doubt(&self) -> bool {
        matches!(self, Self::Unanswered(_))
    }
}

impl From<Elsewhere> for Miss {
    fn from(elsewhere: Elsewhere) -> Self {
        Self::Elsewhere(elsewhere)
    }
}

impl From<CallError> for Miss {
    fn from(error: CallError) -> Self {
        let cause = error.reason().to_string();
        match error.reason() {
            _ if matches!(error, CallError::OutcomeUnknown(_)) => Self::Unanswered(cause),
            TransportError::Handshake(refusal) => Self::Refused(Box::new(refusal.clone()), cause),
            TransportError::Refused(CallRefusal::UnknownKind { .. }) => Self::Unknown(cause),
            _ => Self::Undelivered(cause),
        }
    }
}

impl fmt::Display for Miss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Elsewhere(Elsewhere { cause, .. })
            | Self::Undelivered(cause)
            | Self::Refused(_, cause)
            | Self::Unknown(cause)
            | Self::Unanswered(cause) => cause,
            Self::Unexpected => UNEXPECTED_RESPONSE,
        })
    }
}
