//! The errors of this crate. Each text names the cause, and most say what to do. This file has those of proposals and reads.

mod membership;
mod start;
mod stop;

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use thiserror::Error;

pub use self::membership::MembershipError;
pub(crate) use self::membership::{GROUPS_NAMED_MAX, Groups};
pub(crate) use self::start::is_lack_of_space;
pub use self::start::{BootstrapError, ConfigError, JoinError, StartError};
pub use self::stop::StopReason;
pub(crate) use self::stop::UNSAVABLE;
use crate::api::idempotency_key::KEYS_MAX;
use crate::api::member::NodeId;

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
    /// The read has met an error in the tables of this node, so its result may lack rows.
    #[error("this member cannot read its state: {cause}; use another member")]
    Unreadable {
        /// The error of the tables.
        cause: String,
    },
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

/// Why a member cannot read a command.
pub(crate) fn too_new(version: u32, noun: &str, member: NodeId, reads: u32) -> String {
    if reads < version {
        format!("the command has version {version}, and {noun} {member} reads up to version {reads}")
    } else {
        format!("the command has a variant or field that {noun} {member} does not know, or has not confirmed")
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
