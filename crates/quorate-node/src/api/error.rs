//! The errors of this crate. Each text names the cause, and most say what to do.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;
use std::{fmt, io};

use quorate_log::LogError;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::api::idempotency_key::KEYS_MAX;
use crate::api::member::{ClusterId, EntryId, NodeId};
use crate::util::address::{ADDRESS_BYTES_MAX, CLIENT_ADDRESS_BYTES_MAX};

/// Why a command was not applied and never will be. Proposing it again is safe, unless its id or key was [reused](Self::Reused).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Error)]
#[non_exhaustive]
pub enum NotAccepted {
    /// No leader was found in time.
    #[error("no leader was known within {} ms; check that a quorum of the voters is up", waited.as_millis())]
    NoLeader {
        /// How long the node waited.
        waited: Duration,
    },
    /// The leader cannot be reached, or has lost contact with a quorum of the voters.
    #[error("the leader, node {leader}, accepted no request within {} ms: {cause}; check that a quorum of the voters is up, and the network between them", waited.as_millis())]
    LeaderUnreachable {
        /// The leader.
        leader: NodeId,
        /// How long the node tried.
        waited: Duration,
        /// The error of the last attempt that had time to finish, or else of the only one.
        cause: String,
    },
    /// The disk of the leader is full, and so are the disks of all voters that could lead instead. Or so many voters have no space
    /// that nothing can be committed. Or the [memory](crate::Builder::memory_bytes_max) of a voter is full. Reads still work,
    /// and so do commands that free space. If only the memory is full, so do all that [take no more](crate::StateMachine::grows_memory).
    #[error(
        "the disk of the leader is full, or those of too many voters, or the memory of a voter; the alarms say which. Make space or delete data, and try again"
    )]
    NoSpace,
    /// The command cannot be stored, because it would not decode to the same value.
    #[error("the command cannot be stored: {cause}")]
    Invalid {
        /// What is wrong with the command, and how to change its type.
        cause: String,
    },
    /// The command was proposed for one leader, which leads no longer.
    #[error("the leader of term {term} leads no longer")]
    NotLeader {
        /// The term.
        term: u64,
    },
    /// A remote client has used the id of this request for another command before. That one was applied. So if this is a retry whose
    /// content has [changed](crate::StateMachine::requested), a new id would apply it twice.
    #[error(
        "the id of this request was used for another command, which was applied; if this is a retry, do not send it with a new id; otherwise give each request an id of its own"
    )]
    Reused,
    /// The command needs a part of this node's state on disk that is damaged.
    #[error(
        "the command needs a damaged part of this node's state ({cause}); use another member, and see the alarm of this one"
    )]
    DamagedState {
        /// What is damaged.
        cause: String,
    },
    /// As [`Reused`](Self::Reused), for an idempotency key.
    #[error(
        "the idempotency key was used for another request, which was applied; if this is a retry, do not send it with a new key; otherwise give each request a key of its own"
    )]
    KeyReused,
    /// Before cluster version 6, in place of [`KeysFull`](Self::KeysFull): the number of idempotency keys has reached its limit.
    #[error(
        "the idempotency keys of the last hour have reached their limit ({KEYS_MAX} keys), or this client's share of it; try again later, or use request ids"
    )]
    TooManyKeys,
    /// Before cluster version 6, in place of [`KeysFull`](Self::KeysFull).
    #[error(
        "the idempotency keys of the last hour have used up their memory, or this client's share of it; try again later, or use request ids"
    )]
    TooManyKeyBytes,
    /// An earlier command of its [batch with a key](crate::Node::propose_many_with_key) was not applied, or its outcome is unknown.
    #[error(
        "an earlier command of the batch has failed; send the whole batch again, with the same idempotency key"
    )]
    EarlierFailed,
    /// The idempotency keys have used up their share of the memory, or this client its share of that. Commands without a key, and retries,
    /// still work.
    #[error(
        "the idempotency keys have used up their memory, or this client's share of it, and the next one expires in {} s; try again then, shorten the cluster's key retention, or add memory",
        retry_after.as_secs_f64().ceil()
    )]
    KeysFull {
        /// The time until the oldest key expires.
        retry_after: Duration,
    },
}

impl NotAccepted {
    fn http_status(&self) -> u16 {
        match self {
            Self::Invalid { .. } => 400,
            Self::Reused | Self::KeyReused => 422,
            Self::NoLeader { .. }
            | Self::LeaderUnreachable { .. }
            | Self::NoSpace
            | Self::TooManyKeys
            | Self::TooManyKeyBytes
            | Self::KeysFull { .. }
            | Self::EarlierFailed
            | Self::DamagedState { .. }
            | Self::NotLeader { .. } => 503,
        }
    }

    /// Sets the time that the caller has waited.
    pub(crate) fn waited(&mut self, whole: Duration) {
        if let Self::NoLeader { waited } | Self::LeaderUnreachable { waited, .. } = self {
            *waited = whole;
        }
    }
}

/// Why it is unknown whether a command was applied, or will be. Calling `propose` again may apply it twice.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Error)]
#[non_exhaustive]
pub enum OutcomeUnknown {
    /// No leader answered in time. The command may be in the log of one.
    #[error("no answer within {} ms; read the state before trying again", waited.as_millis())]
    Timeout {
        /// How long the node waited.
        waited: Duration,
    },
    /// The leader changed before the entry was committed. Proposals and changes are sent to the next leader then, so
    /// only nodes tell this to each other.
    #[error("the leader changed before the entry was committed; read the state before trying again")]
    LeaderChanged,
    /// The node stopped while the command was in flight.
    #[error("the node stopped while the command was in flight ({0}); read the state before trying again")]
    Stopped(StopReason),
    /// The command was sent to several leaders, and the cluster has forgotten it since. Rare: tens of thousands of other
    /// callers, or 64 MiB of responses, must have come in between.
    #[error("the cluster no longer knows the result of this command; read the state before trying again")]
    Expired,
}

impl OutcomeUnknown {
    /// Sets the time that the caller has waited.
    pub(crate) fn waited(&mut self, whole: Duration) {
        if let Self::Timeout { waited } = self {
            *waited = whole;
        }
    }
}

/// Why [`Node::propose`](crate::Node::propose) returned no response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// The command was not and will not be applied. Safe to propose again.
    #[error("not accepted: {0}")]
    NotAccepted(NotAccepted),
    /// The command may have been applied, or may still be applied.
    #[error("outcome unknown: {0}")]
    OutcomeUnknown(OutcomeUnknown),
    /// The encoded command is longer than the cluster's limit. It was not accepted.
    #[error("not accepted: the command takes {size} bytes, the limit is {max}; split it")]
    TooLarge {
        /// Its size in bytes.
        size: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// Too many proposals are in flight. The command was not accepted.
    #[error("not accepted: too many proposals in flight; try again in {} ms", retry_after.as_millis())]
    Overloaded {
        /// How long to wait before trying again.
        retry_after: Duration,
    },
    /// The node belongs to no cluster yet. The command was not accepted.
    #[error("not accepted: this node belongs to no cluster yet; bootstrap one (init) or join one (join)")]
    Uninitialized,
    /// The node has stopped. The command was not accepted.
    #[error("not accepted: {0}")]
    Stopped(StopReason),
    /// A member cannot read the command yet. The command was not accepted.
    #[error(
        "not accepted: {}; start node {member} with the new program, or remove the member",
        too_new(*version, "member", *member, *reads)
    )]
    TooNew {
        /// The version of the command.
        version: u32,
        /// A member that cannot read it.
        member: NodeId,
        /// The newest version that this member reads. If that suffices, it lacks a variant or field of the command, or runs another
        /// program and does not answer. The log of the rejecting node has the cause.
        reads: u32,
    },
    /// The command was applied, but its response does not decode to the same value, or is no longer kept for a retry.
    /// Proposing it again would apply it twice.
    #[error("applied, but the response cannot be read: {cause}")]
    NoResponse {
        /// What is wrong with the response.
        cause: String,
    },
    /// The request of a remote client is [expired](crate::sessions::Lookup::Expired). If the client has sent it only once,
    /// it was not applied.
    #[error(
        "the cluster has forgotten this request; if it was sent before, read the state before trying again"
    )]
    Expired {
        /// The index of the log entry that held the request.
        index: u64,
    },
}

impl ProposeError {
    /// Whether to propose the same command again: it was certainly not applied, and may be accepted later, or by another
    /// node.
    ///
    /// False if the outcome is unknown, and for a command that no node ever accepts: [`NotAccepted::Invalid`],
    /// [`TooLarge`](Self::TooLarge), and one with a [reused](NotAccepted::Reused) id or key.
    pub fn is_safe_to_retry(&self) -> bool {
        let is_permanent = matches!(
            self,
            Self::TooLarge { .. }
                | Self::NotAccepted(
                    NotAccepted::Invalid { .. } | NotAccepted::Reused | NotAccepted::KeyReused
                )
        );
        self.is_refusal() && !is_permanent
    }

    /// The status with which an HTTP server reports this error to its client.
    ///
    /// | status | meaning |
    /// |---|---|
    /// | 400, 413, 422 | no node ever accepts this command |
    /// | 409 | the request is [expired](Self::Expired) |
    /// | 503 | it was not applied; try again, or another node |
    /// | 504 | it may have been applied; read the state first |
    pub fn http_status(&self) -> u16 {
        match self {
            Self::NotAccepted(reason) => reason.http_status(),
            Self::TooLarge { .. } => 413,
            Self::Expired { .. } => 409,
            Self::Overloaded { .. } | Self::Uninitialized | Self::Stopped(_) | Self::TooNew { .. } => 503,
            Self::OutcomeUnknown(_) | Self::NoResponse { .. } => 504,
        }
    }

    /// Whether this copy of the command was certainly not applied, and never will be.
    pub(crate) fn is_refusal(&self) -> bool {
        !matches!(self, Self::OutcomeUnknown(_) | Self::NoResponse { .. } | Self::Expired { .. })
    }
}

/// Why a linearizable read failed. Reading again is always safe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Error)]
#[non_exhaustive]
pub enum ReadError {
    /// No leader confirmed that it still leads.
    #[error("cannot read: {0}")]
    NoLeader(NotAccepted),
    /// The leader answered, but this node did not catch up in time.
    #[error("cannot read: index {wanted} was not applied here within {} ms (applied: {}); read elsewhere, or stale", waited.as_millis(), DisplayIndex(applied))]
    Lagging {
        /// The index that must be applied before the read.
        wanted: u64,
        /// The index that is applied.
        applied: Option<u64>,
        /// How long the node waited.
        waited: Duration,
    },
    /// The requested snapshot takes longer. It continues in the background.
    #[error(
        "the snapshot was not finished within {} ms and continues in the background; the node's status shows the index that the newest snapshot covers",
        waited.as_millis()
    )]
    SnapshotUnfinished {
        /// How long the node waited.
        waited: Duration,
    },
    /// The node belongs to no cluster yet.
    #[error("this node belongs to no cluster yet; bootstrap one (init) or join one (join)")]
    Uninitialized,
    /// The node has stopped.
    #[error("cannot read: {0}")]
    Stopped(StopReason),
    /// The node is log-only: it holds no state that could be read or saved.
    #[error("this node only stores the log, and holds no data; ask another member")]
    #[doc(alias = "witness")]
    LogOnly,
    /// The requested snapshot cannot be written, for example because the disk is full.
    #[error("this node cannot write a snapshot ({cause})")]
    SnapshotFailed {
        /// The error of the last attempt, and its remedy.
        cause: String,
    },
    /// The node has [stopped serving](crate::Node::is_serving), because a majority has outvoted its state.
    #[error(
        "the state of this node differs from that of the majority; use another member, and refill this one"
    )]
    Diverged,
}

impl ReadError {
    /// The status with which an HTTP server reports this error: 409 for a snapshot that takes longer or fails, and otherwise 503.
    pub fn http_status(&self) -> u16 {
        match self {
            Self::NoLeader(reason) => reason.http_status(),
            Self::SnapshotUnfinished { .. } | Self::SnapshotFailed { .. } => 409,
            _ => 503,
        }
    }
}

/// Why a node stopped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Error)]
#[non_exhaustive]
pub enum StopReason {
    /// The node was asked to stop, or its last handle was dropped.
    #[error("the node was shut down")]
    Shutdown,
    /// The node was removed from the cluster, as its peers report. Its data is kept.
    #[error(
        "this node was removed from the cluster at log index {index}; to come back, start it with a fresh data directory and a new id, and join"
    )]
    Removed {
        /// The log index of its removal.
        index: u64,
    },
    /// A newer process runs with the same identity.
    #[error(
        "another process runs with this node's identity ({cause}); was the data directory copied? stop one of them"
    )]
    Fenced {
        /// What the peer reported.
        cause: String,
    },
    /// The cluster knows this node's id with another data directory: the disk was wiped or replaced.
    #[error(
        "the cluster knows this node with another data directory ({cause}); replace the member (member replace) under a new id"
    )]
    UnknownNode {
        /// What the peer reported.
        cause: String,
    },
    /// The state machine panicked on a command, or cannot read it. The node has answered no request since.
    #[error(
        "cannot apply log entry {}: {cause}; start the node with a program that applies it, such as the one that wrote this data. If no member has applied it, all can skip it: start each of them once with skip_entry (--skip-entry {entry})",
        entry.index
    )]
    CannotApply {
        /// The entry.
        entry: EntryId,
        /// What went wrong.
        cause: String,
    },
    /// The log holds a command of a newer program.
    #[error(
        "log entry {index} holds a command of version {version}, and this program reads up to version {reads}; start the node with the program of the other members"
    )]
    TooOld {
        /// The index of the entry.
        index: u64,
        /// The version of the command.
        version: u32,
        /// The newest version that this program reads.
        reads: u32,
    },
    /// A disk failed, data is damaged, or the release of this node does not fit its cluster. The node has answered no request since.
    #[error("the node stopped after a failure: {cause}")]
    Fatal {
        /// What failed.
        cause: String,
    },
    /// The node runs on an older copy of its data directory. Later starts with this directory fail.
    #[error(
        "the data directory is an older copy and may lack what this node acknowledged ({cause}); keep it, and replace the member (member replace) by a node with a new id and a fresh directory"
    )]
    Outdated {
        /// What the peer reported.
        cause: String,
    },
    /// Nodes of another cluster answer at the addresses of most voters that this node knows, and it has no connection with
    /// these voters. Its data is kept, and it can be started again.
    #[error(
        "nodes of another cluster, {cluster}, answer at the addresses of most voters that this node knows. If they skipped a log entry (--skip-entry), start this node once with the same option. If their cluster was restored or recovered from this one, keep this data until nothing is missed, and join with an empty directory. Else stop them, and start this node again"
    )]
    LeftBehind {
        /// Their cluster.
        cluster: ClusterId,
    },
    /// As [`LeftBehind`](Self::LeftBehind), for a node that skips log entries. They may be the reason.
    #[error(
        "a majority of the voters that this node knows belongs to cluster {cluster}, and this node skips log entries ({}); if the others do not skip them, start it without skip_entry (--skip-entry), which takes back all entries that it has not met; if the others skip more entries, name all of them; else join them with a fresh data directory and a new id",
        DisplayEntries(entries)
    )]
    SkipsAlone {
        /// Their cluster.
        cluster: ClusterId,
        /// The entries that this node skips.
        entries: Vec<EntryId>,
    },
    /// Another node of the same machine has taken the place of this one, while its data directory was missing. With the id that
    /// [`id_on_machine`](crate::membership::id_on_machine) returns now, the directory joins again.
    #[error(
        "node {by} of this machine has replaced this node at log index {index}, probably while its disk was not mounted; start it again with --machine (id_on_machine), and it joins with its data under a new id"
    )]
    Replaced {
        /// The log index of its removal.
        index: u64,
        /// The member that has its place.
        by: NodeId,
    },
    /// This program would read commands differently than they were written, or is older than the state. See
    /// [`StateMachine`](crate::StateMachine#what-the-node-checks).
    #[error(
        "the command type of this program does not match {}: {cause}. If you are sure that the change is safe, start with --accept-command-type {code} (Builder::accept_command_type)",
        member.map_or("the data directory".to_owned(), |id| format!("the data of node {id}"))
    )]
    IncompatibleCommands {
        /// The member whose data it was compared with; `None` for this node's data directory.
        member: Option<NodeId>,
        /// The difference, and the remedy.
        cause: String,
        /// For [`Builder::accept_command_type`](crate::Builder::accept_command_type).
        code: String,
    },
    /// This node and one that it was told to [join](crate::Builder::join) belong to two restored or recovered clusters.
    /// This node has never served. Later starts with this directory fail.
    #[error(
        "this node and the node at {addr} were each restored or recovered, which gives two separate clusters. Keep the one that has the newest writes. To keep the other cluster, move the data of this node aside, and let it join with an empty directory. To keep this node, stop the other nodes, remove the file `retired` from its data directory, and start it again"
    )]
    RestoredTwice {
        /// The address of the other node.
        addr: String,
    },
}

/// Begins each error about a value that no snapshot can hold.
pub(crate) const UNSAVABLE: &str = "the state cannot be saved";

/// Why a member cannot read a command.
pub(crate) fn too_new(version: u32, noun: &str, member: NodeId, reads: u32) -> String {
    if reads < version {
        format!("the command has version {version}, and {noun} {member} reads up to version {reads}")
    } else {
        format!("the command has a variant or field that {noun} {member} does not know, or has not confirmed")
    }
}

impl StopReason {
    /// The exit code for a process whose node has stopped. After 3 and 8, a restart does not help.
    ///
    /// | code | meaning |
    /// |---|---|
    /// | 0 | the node was shut down |
    /// | 1 | it failed |
    /// | 3 | another process has its identity, or its data is an outdated copy or was restored twice |
    /// | 8 | it is no longer a member |
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Shutdown => 0,
            Self::CannotApply { .. } | Self::TooOld { .. } | Self::Fatal { .. } => 1,
            Self::IncompatibleCommands { .. } => 1,
            Self::Fenced { .. } | Self::Outdated { .. } | Self::RestoredTwice { .. } => 3,
            Self::Removed { .. }
            | Self::Replaced { .. }
            | Self::UnknownNode { .. }
            | Self::LeftBehind { .. }
            | Self::SkipsAlone { .. } => 8,
        }
    }
}

/// Why a membership change was not made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Error)]
#[non_exhaustive]
pub enum MembershipError {
    /// The change was not made and never will be. Trying again is safe.
    #[error("not accepted: {0}")]
    NotAccepted(NotAccepted),
    /// The change may have been made, or may still be made. Check the members, or try again: that is safe, and succeeds
    /// if the change was made already.
    #[error("outcome unknown: {0}")]
    OutcomeUnknown(OutcomeUnknown),
    /// Too many of the remaining voters do not answer, or too many voters would leave at once.
    #[error("refused: {voters} voters would need {needed} alive, and {live} are; {advice}")]
    WouldLoseQuorum {
        /// The number of voters. A majority of them is needed.
        voters: usize,
        /// The number of voters in a majority.
        needed: usize,
        /// The number of voters that stay and answer.
        live: usize,
        /// What to do instead.
        advice: String,
    },
    /// No voter would be left.
    #[error("refused: a cluster needs a voter; add and promote another member first")]
    EmptyVoters,
    /// The learner has not caught up.
    #[error(
        "refused: learner {id} is not ready: it lacks {}; a learner may be promoted within {lag_max} entries; check that it runs and can be reached, and try again",
        lag_text(lag)
    )]
    LearnerNotReady {
        /// The learner.
        id: NodeId,
        /// Number of entries that the learner lacks; `None` if it does not answer.
        lag: Option<u64>,
        /// Maximum number of entries that it may lack.
        lag_max: u64,
    },
    /// Another change is not finished.
    #[error(
        "refused: the membership change at log index {} is not finished; try again when it is",
        DisplayIndex(index)
    )]
    ChangeInProgress {
        /// The log index of the unfinished change.
        index: Option<u64>,
    },
    /// The id belongs to a member with another data directory.
    #[error(
        "refused: id {id} belongs to the member at {addr_a}, and the node at {addr_b} has another data directory; if the member lost its disk, replace the member (member replace) by a node with a new id, else give the second node another id"
    )]
    DuplicateNode {
        /// The id that both nodes claim.
        id: NodeId,
        /// The address of the member.
        addr_a: String,
        /// The address of the other node.
        addr_b: String,
    },
    /// The id was removed from the cluster before.
    #[error(
        "refused: id {id} was removed at log index {removed_at}, and ids are never used again; choose a new one and start with a fresh data directory"
    )]
    IdReused {
        /// The id.
        id: NodeId,
        /// The log index of its removal.
        removed_at: u64,
    },
    /// The address belongs to another member.
    #[error("refused: {addr} is the address of member {member}; give the address of node {id}")]
    AddressInUse {
        /// The address.
        addr: String,
        /// The member that has it.
        member: NodeId,
        /// The node that this address was given for.
        id: NodeId,
    },
    /// No member has this id.
    #[error("refused: node {id} is not a member; see the list of members")]
    UnknownNode {
        /// The id.
        id: NodeId,
    },
    /// The node is a learner, but a voter is needed.
    #[error("refused: node {id} is a learner; promote it first")]
    NotVoter {
        /// The id.
        id: NodeId,
    },
    /// The voter did not respond, or did not take over leadership. If it failed during the transfer, a third voter may lead.
    #[error("refused: node {id} did not take over within {} ms; check that it runs and can be reached by the leader", waited.as_millis())]
    NotTakenOver {
        /// The voter.
        id: NodeId,
        /// How long the leader waited.
        waited: Duration,
    },
    /// The node runs an older program than the members.
    #[error(
        "refused: node {id} reads commands up to version {reads}, and all members read version {version}; start the node with their program"
    )]
    TooOld {
        /// The node.
        id: NodeId,
        /// The newest version that the node reads.
        reads: u32,
        /// The newest version that all members read.
        version: u32,
    },
    /// The description of the member is invalid.
    #[error("refused: {cause}")]
    Invalid {
        /// What is wrong with the description.
        cause: String,
    },
    /// The node belongs to no cluster yet.
    #[error("refused: this node belongs to no cluster yet; bootstrap one (init) or join one (join)")]
    Uninitialized,
    /// The node has stopped.
    #[error("refused: {0}")]
    Stopped(StopReason),
    /// With the quorum rule of the cluster, the voters that answer would not be a quorum, or too many voters would leave at
    /// once. With majorities, the error is [`WouldLoseQuorum`](Self::WouldLoseQuorum).
    #[error("refused: a commit would need {rule}, and only {live:?} would answer; {advice}")]
    NoQuorum {
        /// The voters that a commit needs, such as `2 of (1, 2, 3)`.
        rule: String,
        /// The voters that stay and answer.
        live: BTreeSet<NodeId>,
        /// What to do instead.
        advice: String,
    },
    /// The quorum rule of the cluster does not fit the voters.
    #[error(
        "refused: the quorum rule {rule} does not fit the voters: {cause}; change that, or the rule (member rule)"
    )]
    RuleMismatch {
        /// The rule, as the operator has set it.
        rule: String,
        /// What does not fit.
        cause: String,
    },
    /// The node of a [fleet](crate::fleet) holds replicas, so it stays a member.
    #[error("refused: node {id} holds replicas of {}; {}", Groups(*count, groups), advice_for_replicas(*is_moving))]
    HasReplicas {
        /// The node.
        id: NodeId,
        /// Number of groups that keep it from leaving.
        count: u64,
        /// Up to 20 of them.
        groups: Vec<u64>,
        /// Whether they are moving away, and go on doing so. If not, no other member can take them, and nothing was changed.
        is_moving: bool,
    },
}

/// Maximum groups that an error names.
pub(crate) const GROUPS_NAMED_MAX: usize = 20;

/// Formats a number of groups, and the first of them.
pub(crate) struct Groups<'a>(pub(crate) u64, pub(crate) &'a [u64]);

impl fmt::Display for Groups<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(count, named) = *self;
        let ids = named.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
        match count {
            1 => write!(f, "group {ids}"),
            _ if count > named.len() as u64 => write!(f, "{count} groups ({ids}, ...)"),
            _ => write!(f, "{count} groups ({ids})"),
        }
    }
}

fn advice_for_replicas(is_moving: bool) -> &'static str {
    if is_moving {
        "the moves to other members go on, so repeat this to wait for them. A group without a quorum cannot move: start its voters, \
         or remove the node by force (member remove --force) and recover the group (group recover)"
    } else {
        "no other member that responds can take them. Replace the node (member replace), or give the groups fewer voters (group \
         move). If the node and its data are lost, remove it by force (member remove --force)"
    }
}

/// Formats an optional log index.
struct DisplayIndex<'a>(&'a Option<u64>);

impl fmt::Display for DisplayIndex<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(index) => index.fmt(f),
            None => f.write_str("none"),
        }
    }
}

/// Formats the names of log entries.
struct DisplayEntries<'a>(&'a [EntryId]);

impl fmt::Display for DisplayEntries<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, entry) in self.0.iter().enumerate() {
            write!(f, "{}{entry}", if at == 0 { "" } else { ", " })?;
        }
        Ok(())
    }
}

fn lag_text(lag: &Option<u64>) -> String {
    match lag {
        Some(entries) => format!("{entries} entries"),
        None => "the whole log (it has not answered yet)".to_owned(),
    }
}

/// Why a cluster was not bootstrapped.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum BootstrapError {
    /// The node belongs to another cluster already.
    #[error(
        "this node belongs to cluster {cluster} already; to bootstrap another, start with a fresh data directory"
    )]
    AlreadyInitialized {
        /// The cluster.
        cluster: ClusterId,
    },
    /// One of the nodes to join belongs to a cluster.
    #[error("{addr} belongs to cluster {cluster} already; join it (join) instead of bootstrapping another")]
    OthersHaveCluster {
        /// The address of that node.
        addr: String,
        /// Its cluster.
        cluster: ClusterId,
    },
    /// Some of the nodes to join did not agree in time. They may belong to a cluster.
    #[error("{addr} did not agree to a new cluster within {} ms ({cause}); start each of the members to join first, or leave out those that are missing", waited.as_millis())]
    Unreachable {
        /// The addresses of these nodes, separated by commas.
        addr: String,
        /// How long this node tried.
        waited: Duration,
        /// The error of the last attempt.
        cause: String,
    },
    /// The id of the new cluster could not be stored.
    #[error(
        "cannot store the id of the new cluster: {cause}; check the data directory, or make space on its file system"
    )]
    Io {
        /// The error of the file system.
        cause: String,
    },
    /// The node did not become the leader of its new cluster in time. It keeps trying.
    #[error("bootstrapped a cluster, but it has no leader after {} ms; look at the node's status", waited.as_millis())]
    NotLeading {
        /// How long the node waited.
        waited: Duration,
    },
    /// The node has stopped.
    #[error("cannot bootstrap a cluster: {0}")]
    Stopped(StopReason),
}

/// Why a node did not join a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum JoinError {
    /// The node and the address belong to different clusters.
    #[error(
        "this node belongs to cluster {ours}, and {addr} to cluster {theirs}; to change clusters, start with a fresh data directory and a new id"
    )]
    WrongCluster {
        /// The address that was asked.
        addr: String,
        /// The cluster of this node.
        ours: ClusterId,
        /// The cluster behind the address.
        theirs: ClusterId,
    },
    /// The address is the node's own.
    #[error("{addr} is this node's own address; give the address of a member")]
    SelfConnection {
        /// The address.
        addr: String,
    },
    /// No member answered in time, the members have no leader, or the process at the address does not speak the protocol.
    #[error("no member at {addr} accepted this node within {} ms ({cause}); check the address, and that a quorum of the voters is up", waited.as_millis())]
    Unreachable {
        /// The address.
        addr: String,
        /// How long the node tried.
        waited: Duration,
        /// The error of the last attempt that had time to finish, or else of the only one.
        cause: String,
    },
    /// The cluster rejected the node.
    #[error(transparent)]
    Refused(#[from] MembershipError),
    /// The cluster's id could not be stored.
    #[error(
        "cannot store the id of the cluster: {cause}; check the data directory, or make space on its file system"
    )]
    Io {
        /// The error of the file system.
        cause: String,
    },
    /// The node has stopped.
    #[error("cannot join a cluster: {0}")]
    Stopped(StopReason),
}

/// Why a node did not start.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum StartError {
    /// An option is out of its range.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The directory is fresh, and the builder does not say whether to bootstrap or to join a cluster.
    #[error("{} holds no data; bootstrap a cluster with it (bootstrap) or join one (join)", dir.display())]
    NoData {
        /// The data directory.
        dir: PathBuf,
    },
    /// The directory belongs to a node with another id.
    #[error("{} belongs to node {found}, not to node {expected}; give the right directory or the right id", dir.display())]
    WrongNode {
        /// The data directory.
        dir: PathBuf,
        /// The given id.
        expected: NodeId,
        /// The id in the directory.
        found: NodeId,
    },
    /// The directory must no longer be used.
    #[error("{} says that this directory must no longer be used: {reason}", file.display())]
    Retired {
        /// The file that says so.
        file: PathBuf,
        /// Its text.
        reason: String,
    },
    /// A running process uses the directory.
    #[error("{} is in use by process {}; stop it, or give another directory", dir.display(), pid.map_or_else(|| "unknown".to_owned(), |pid| pid.to_string()))]
    DataDirLocked {
        /// The data directory.
        dir: PathBuf,
        /// The process that holds the lock, if it is known.
        pid: Option<u32>,
    },
    /// A file was written by a newer version. It was not changed.
    #[error("{} has format {found}, this version reads up to {max}; run the version that wrote it, or a newer one", file.display())]
    FormatTooNew {
        /// The file.
        file: PathBuf,
        /// The format version of the file.
        found: u32,
        /// The newest format version that this program reads.
        max: u32,
    },
    /// The identity file is damaged.
    #[error("{} is damaged ({cause}); restore it from a copy, or replace the member under a new id", file.display())]
    CorruptIdentity {
        /// The file.
        file: PathBuf,
        /// What is wrong with the file.
        cause: String,
    },
    /// The log or the snapshots of a node are not there, or are not those of this node. Nothing was changed.
    #[error(
        "{} {cause}, and this node cannot start without what it held: if that is on a disk that is not mounted, mount it and start again; if it is lost, move {0} away, so that the node fetches its data from the other members; if that fails, replace the member (member replace) by a node with a new id and a fresh directory, or restore a backup if it was the only one",
        part.display()
    )]
    PartMissing {
        /// The folder.
        part: PathBuf,
        /// What is wrong with it.
        cause: String,
    },
    /// The [state on disk](crate::DiskStateMachine) cannot be opened. Nothing was changed.
    #[error("cannot open the state in {}: {cause}", dir.display())]
    State {
        /// The folder of the state.
        dir: PathBuf,
        /// The error of the state machine, or what is wrong with the Raft metadata, and the remedy.
        cause: String,
    },
    /// The node has its state on disk, and was to be used with a state machine in memory.
    #[error(
        "the state of this node is on disk, in {}; use `start_on_disk` and the other functions for states on disk. A new member in memory can replace this one only if it reads the same snapshots",
        dir.display()
    )]
    StateOnDisk {
        /// The folder of the state.
        dir: PathBuf,
    },
    /// A file system operation failed.
    #[error("cannot {action} {}: {cause}", path.display())]
    Io {
        /// The operation.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error of the file system.
        cause: String,
    },
    /// The disk is full. A node must write a few bytes before it can start. Backups, restores and recoveries report this too.
    #[error("no space left for {}; make space on its file system and try again, nothing is lost", path.display())]
    NoSpace {
        /// The file or directory.
        path: PathBuf,
    },
    /// The node cannot apply an entry of its log, or its command type does not match the data.
    #[error(transparent)]
    Stopped(#[from] StopReason),
    /// This node's log holds another entry at the index of the entry to skip.
    #[error(
        "cannot skip log entry {wanted}: this node's log holds {found} at this index; give the entry as the error of a member names it"
    )]
    OtherEntry {
        /// The entry to skip.
        wanted: EntryId,
        /// The entry in the log.
        found: EntryId,
    },
    /// The log or a snapshot cannot be read.
    #[error("cannot open the node's log and snapshots: {cause}")]
    Storage {
        /// What is wrong with the log or the snapshot.
        cause: String,
    },
    /// The node cannot listen on its address.
    #[error(
        "cannot listen on {addr} after {attempts} attempts ({cause}); free the port, or give another address"
    )]
    Bind {
        /// The address.
        addr: String,
        /// The number of attempts.
        attempts: u32,
        /// The error of the last attempt.
        cause: String,
    },
    /// Without TLS, other machines may not connect to this node.
    #[error(
        "other machines can connect to {addr}, and without TLS they could read and change all data; give the node a \
         certificate, or allow insecure peers on a private network"
    )]
    Insecure {
        /// The address to listen on.
        addr: String,
    },
    /// The files for TLS cannot be used.
    #[cfg(feature = "tls")]
    #[error(transparent)]
    Tls(#[from] crate::tls::TlsError),
    /// The cluster could not be bootstrapped.
    #[error(transparent)]
    Init(#[from] BootstrapError),
    /// The cluster could not be joined.
    #[error(transparent)]
    Join(#[from] JoinError),
}

impl StartError {
    /// Converts an error of the file system, and adds what to do about it.
    pub(crate) fn io(action: &'static str, path: &Path, error: &io::Error) -> Self {
        if is_lack_of_space(error) {
            return Self::NoSpace { path: path.to_owned() };
        }
        let way_out = match error.kind() {
            io::ErrorKind::ReadOnlyFilesystem => "; mount it for writing, or give another directory",
            io::ErrorKind::PermissionDenied => {
                "; let the user who runs the node write to it, or give another directory"
            }
            io::ErrorKind::NotADirectory | io::ErrorKind::AlreadyExists => "; give another directory",
            _ => "",
        };
        Self::Io { action, path: path.to_owned(), cause: format!("{error}{way_out}") }
    }
}

/// Whether an error of the file system or of the log says that the disk is full.
pub(crate) fn is_lack_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        || matches!(error.get_ref().and_then(|cause| cause.downcast_ref()), Some(LogError::NoSpace { .. }))
}

/// An invalid option, and the rule that it violates.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// A follower would start elections between two heartbeats.
    #[error("the shortest election timeout is {} ms and the heartbeat interval {} ms; it must be at least {min_ratio} times as long", election.as_millis(), heartbeat.as_millis())]
    ElectionTooShort {
        /// The shortest election timeout.
        election: Duration,
        /// The heartbeat interval.
        heartbeat: Duration,
        /// The minimum number of heartbeats per election timeout.
        min_ratio: u32,
    },
    /// The range of election timeouts is empty.
    #[error("election timeouts from {} ms to {} ms leave no range for randomness; the longest must exceed the shortest", min.as_millis(), max.as_millis())]
    ElectionRange {
        /// The shortest.
        min: Duration,
        /// The longest.
        max: Duration,
    },
    /// A value is outside of its range.
    #[error("{name} is {value}; it must be between {min} and {max}")]
    OutOfRange {
        /// The name of the option.
        name: &'static str,
        /// The given value.
        value: u64,
        /// The minimum.
        min: u64,
        /// The maximum.
        max: u64,
    },
    /// Two options exclude each other.
    #[error("{first} and {second} are both given; remove one of them")]
    Conflict {
        /// An option.
        first: &'static str,
        /// The other one.
        second: &'static str,
    },
    /// An address is not of the form `host:port`.
    #[error(
        "{name} is {addr:?}; it must be host:port, with an IPv6 address in brackets: [::1]:7401, and have at most {ADDRESS_BYTES_MAX} bytes"
    )]
    Address {
        /// The name of the option.
        name: &'static str,
        /// The given text.
        addr: String,
    },
    /// The name of a log entry is not of the form `INDEX:CHECKSUM`.
    #[error(
        "{text:?} is not the name of a log entry; give INDEX:CHECKSUM, as in the error of the node that stopped at it"
    )]
    EntryId {
        /// The given text.
        text: String,
    },
    /// The address would be advertised to other nodes, but they cannot connect to it.
    #[error("{addr} cannot be reached by others; set the address to advertise (advertise_addr)")]
    Unspecified {
        /// The address.
        addr: String,
    },
    /// The name of a zone is empty, too long, or has other characters than letters, digits and `-_./:`.
    #[error("{zone:?} is not the name of a zone; give 1 to 64 letters, digits and characters of -_./:")]
    Zone {
        /// The given name.
        zone: String,
    },
    /// The text is not a quorum rule.
    #[error("{text:?} is not a quorum rule; give majority, copies=NUMBER, even, or zones=NAME,NAME,...")]
    QuorumRule {
        /// The given text.
        text: String,
    },
    /// The address for clients is too long, or has control characters.
    #[error(
        "client_addr is {addr:?}; it must have at most {CLIENT_ADDRESS_BYTES_MAX} bytes, and no control characters"
    )]
    ClientAddress {
        /// The beginning of the given text.
        addr: String,
    },
    /// A [fleet](crate::fleet) was started with something that only a node with a single group has.
    #[error("{what} cannot be used with many groups; do without it, or start a node with a single group")]
    NotForGroups {
        /// What was asked for.
        what: &'static str,
    },
    /// A survivor that [rejoins](crate::fleet::rejoin) has no address of its new cluster.
    #[error(
        "this survivor has not joined the recovered cluster yet; give the address of the recovered node (--join)"
    )]
    RejoinsWithoutAddress,
    /// See [`Builder::without_cache_flush`](crate::Builder::without_cache_flush).
    #[error(
        "the data directory is on UFS, where a sync does not flush the cache of the drive, so a power failure can lose acknowledged writes; use ZFS, or start with --without-cache-flush (`Builder::without_cache_flush`) if that cache is switched off or protected against power loss"
    )]
    NoCacheFlush,
}

/// Converts an error to one whose text includes it. Unlike `#[from]`, this does not make it the `source()` too: a report
/// of the error with its sources would show the same text twice.
macro_rules! impl_from {
    ($($outer:ident::$variant:ident($inner:ident),)*) => {
        $(impl From<$inner> for $outer {
            fn from(error: $inner) -> Self {
                Self::$variant(error)
            }
        })*
    };
}

impl_from! {
    ProposeError::NotAccepted(NotAccepted),
    ProposeError::OutcomeUnknown(OutcomeUnknown),
    ReadError::NoLeader(NotAccepted),
    MembershipError::NotAccepted(NotAccepted),
    MembershipError::OutcomeUnknown(OutcomeUnknown),
}

impl FromStr for EntryId {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let parts = text.split_once(':');
        let parsed = parts.and_then(|(index, checksum)| {
            Some(Self { index: index.parse().ok()?, checksum: u32::from_str_radix(checksum, 16).ok()? })
        });
        parsed.ok_or_else(|| ConfigError::EntryId { text: text.to_owned() })
    }
}

/// Why a request got no response from a leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Unanswered {
    NotAccepted(NotAccepted),
    OutcomeUnknown(OutcomeUnknown),
    Uninitialized,
    Stopped(StopReason),
}

impl From<Unanswered> for ProposeError {
    fn from(unanswered: Unanswered) -> Self {
        match unanswered {
            Unanswered::NotAccepted(reason) => Self::NotAccepted(reason),
            Unanswered::OutcomeUnknown(reason) => Self::OutcomeUnknown(reason),
            Unanswered::Uninitialized => Self::Uninitialized,
            Unanswered::Stopped(reason) => Self::Stopped(reason),
        }
    }
}

impl From<Unanswered> for MembershipError {
    fn from(unanswered: Unanswered) -> Self {
        match unanswered {
            Unanswered::NotAccepted(reason) => Self::NotAccepted(reason),
            Unanswered::OutcomeUnknown(reason) => Self::OutcomeUnknown(reason),
            Unanswered::Uninitialized => Self::Uninitialized,
            Unanswered::Stopped(reason) => Self::Stopped(reason),
        }
    }
}

impl From<Unanswered> for ReadError {
    fn from(unanswered: Unanswered) -> Self {
        match unanswered {
            Unanswered::NotAccepted(reason) => Self::NoLeader(reason),
            // The outcome of a read is never unknown, because it changes nothing.
            Unanswered::OutcomeUnknown(_) => Self::NoLeader(NotAccepted::NoLeader { waited: Duration::ZERO }),
            Unanswered::Uninitialized => Self::Uninitialized,
            Unanswered::Stopped(reason) => Self::Stopped(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error as _;
    use std::time::Duration;

    use super::*;

    /// A caller that repeats what can never succeed repeats it forever.
    #[test]
    fn only_a_command_that_may_be_accepted_later_is_proposed_again() {
        let waited = Duration::ZERO;
        for (error, again) in [
            (NotAccepted::NoLeader { waited }.into(), true),
            (NotAccepted::NoSpace.into(), true),
            (ProposeError::Overloaded { retry_after: waited }, true),
            (ProposeError::Uninitialized, true),
            (ProposeError::Stopped(StopReason::Shutdown), true),
            (ProposeError::TooNew { version: 2, member: 3, reads: 1 }, true),
            (NotAccepted::Invalid { cause: "?".into() }.into(), false),
            (ProposeError::TooLarge { size: 2, max: 1 }, false),
            (OutcomeUnknown::LeaderChanged.into(), false),
            (ProposeError::NoResponse { cause: "?".into() }, false),
            (ProposeError::Expired { index: 1 }, false),
        ] {
            assert_eq!(error.is_safe_to_retry(), again, "{error}");
        }
    }

    #[test]
    fn an_error_with_its_sources_says_everything_once() {
        let error = ProposeError::from(NotAccepted::NoSpace);
        assert!(error.to_string().contains(&NotAccepted::NoSpace.to_string()));
        assert!(error.source().is_none());
    }

    #[test]
    fn a_change_may_be_in_doubt_and_a_read_never_is() {
        let late = OutcomeUnknown::Timeout { waited: Duration::from_millis(5) };
        assert_eq!(MembershipError::from(Unanswered::OutcomeUnknown(late.clone())), late.clone().into());
        let read = ReadError::from(Unanswered::OutcomeUnknown(late));
        assert!(matches!(read, ReadError::NoLeader(NotAccepted::NoLeader { .. })), "{read}");
    }
}
