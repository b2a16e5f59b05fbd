//! Errors of the log store and the state machine.

use std::fmt;
use std::io;
use std::ops::Bound;

use anyerror::AnyError;
use quorate::optional_serde::{Deserialize, Serialize};
use thiserror::Error as ThisError;

use crate::storage::SnapshotSignature;
use crate::{LogId, NodeId, Vote};

/// An error of a store. It stops the node.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum StorageError<NID: NodeId> {
    /// A check of the store failed.
    #[error(transparent)]
    Defensive {
        /// The check.
        #[from]
        source: DefensiveError<NID>,
    },
    /// Reading or writing failed.
    #[error(transparent)]
    IO {
        /// What failed.
        #[from]
        source: StorageIOError<NID>,
    },
}

impl<NID: NodeId> StorageError<NID> {
    /// The check that failed.
    pub fn into_defensive(self) -> Option<DefensiveError<NID>> {
        if let Self::Defensive { source } = self { Some(source) } else { None }
    }

    /// The read or write that failed.
    pub fn into_io(self) -> Option<StorageIOError<NID>> {
        if let Self::IO { source } = self { Some(source) } else { None }
    }

    /// An error with the cause `io_error`.
    pub fn from_io_error(subject: ErrorSubject<NID>, verb: ErrorVerb, io_error: io::Error) -> Self {
        StorageIOError::new(subject, verb, &io_error).into()
    }
}

/// A failed operation. Unlike that of the library, this enum is exhaustive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorVerb {
    /// Reading.
    Read,
    /// Writing.
    Write,
    /// Seeking.
    Seek,
    /// Deleting.
    Delete,
}

impl fmt::Display for ErrorVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Reading or writing failed.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound = "")]
#[error("when {verb:?} {subject:?}: {source}")]
pub struct StorageIOError<NID: NodeId> {
    subject: ErrorSubject<NID>,
    verb: ErrorVerb,
    source: AnyError,
    backtrace: Option<String>,
}

macro_rules! constructors {
    ($($name:ident($($argument:ident: $type:ty)?) = $verb:ident $subject:ident;)*) => {$(
        #[doc = concat!("An error with the verb `", stringify!($verb), "` and the subject `", stringify!($subject), "`.")]
        pub fn $name($($argument: $type,)? source: impl Into<AnyError>) -> Self {
            Self::new(ErrorSubject::$subject$(($argument))?, ErrorVerb::$verb, source)
        }
    )*};
}

impl<NID: NodeId> StorageIOError<NID> {
    /// An error with the cause `source`.
    pub fn new(subject: ErrorSubject<NID>, verb: ErrorVerb, source: impl Into<AnyError>) -> Self {
        Self { subject, verb, source: source.into(), backtrace: anyerror::backtrace_str() }
    }

    constructors! {
        write_log_entry(log_id: LogId<NID>) = Write Log;
        read_log_at_index(log_index: u64) = Read LogIndex;
        read_log_entry(log_id: LogId<NID>) = Read Log;
        write_logs() = Write Logs;
        read_logs() = Read Logs;
        write_vote() = Write Vote;
        read_vote() = Read Vote;
        apply(log_id: LogId<NID>) = Write Apply;
        write_state_machine() = Write StateMachine;
        read_state_machine() = Read StateMachine;
        write_snapshot(signature: Option<SnapshotSignature<NID>>) = Write Snapshot;
        read_snapshot(signature: Option<SnapshotSignature<NID>>) = Read Snapshot;
        read() = Read Store;
        write() = Write Store;
    }
}

/// The data that an error is about.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum ErrorSubject<NID: NodeId> {
    /// The store as a whole.
    Store,
    /// The vote.
    Vote,
    /// Several entries.
    Logs,
    /// The entry with this id.
    Log(LogId<NID>),
    /// The entry at this index.
    LogIndex(u64),
    /// The entry that was being applied.
    Apply(LogId<NID>),
    /// The state machine.
    StateMachine,
    /// A snapshot.
    Snapshot(Option<SnapshotSignature<NID>>),
    /// Unknown.
    None,
}

/// Converts errors of the system to errors of a store.
pub trait ToStorageResult<NID: NodeId, T> {
    /// Converts the error. `f` tells what failed.
    fn sto_res<F: FnOnce() -> (ErrorSubject<NID>, ErrorVerb)>(self, f: F) -> Result<T, StorageError<NID>>;
}

impl<NID: NodeId, T> ToStorageResult<NID, T> for Result<T, io::Error> {
    fn sto_res<F: FnOnce() -> (ErrorSubject<NID>, ErrorVerb)>(self, f: F) -> Result<T, StorageError<NID>> {
        self.map_err(|error| {
            let (subject, verb) = f();
            StorageError::from_io_error(subject, verb, error)
        })
    }
}

/// A store found that a call or its own data breaks a rule.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound = "")]
#[error("'{subject:?}' violates: '{violation}'")]
pub struct DefensiveError<NID: NodeId> {
    /// The data.
    pub subject: ErrorSubject<NID>,
    /// The rule.
    pub violation: Violation<NID>,
    /// Where the error was created, with the feature `bt`.
    pub backtrace: Option<String>,
}

impl<NID: NodeId> DefensiveError<NID> {
    /// An error for `violation`.
    pub fn new(subject: ErrorSubject<NID>, violation: Violation<NID>) -> Self {
        Self { subject, violation, backtrace: anyerror::backtrace_str() }
    }
}

/// Rules that a store may check.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound = "")]
#[expect(missing_docs, reason = "the message of each variant explains it")]
pub enum Violation<NID: NodeId> {
    #[error("the vote {to} is not greater than {curr}")]
    VoteNotAscending { curr: Vote<NID>, to: Vote<NID> },
    #[error("the vote {to} names another node than {curr}")]
    NonIncrementalVote { curr: Vote<NID>, to: Vote<NID> },
    #[error("entry {higher_index_log_id} is older than entry {lower_index_log_id} before it")]
    DirtyLog { higher_index_log_id: LogId<NID>, lower_index_log_id: LogId<NID> },
    #[error("expected the entry at index {want}, found {got:?}")]
    LogIndexNotFound { want: u64, got: Option<u64> },
    #[error("the range from {start:?} to {end:?} is empty")]
    RangeEmpty { start: Option<u64>, end: Option<u64> },
    #[error("the range from {start:?} to {end:?} is not half-open")]
    RangeNotHalfOpen { start: Bound<u64>, end: Bound<u64> },
    #[error("no entries were given")]
    LogsEmpty,
    #[error("the store has no entries left")]
    StoreLogsEmpty,
    #[error("entry {next} does not follow {prev:?}")]
    LogsNonConsecutive { prev: Option<LogId<NID>>, next: LogId<NID> },
    #[error("entry {next} does not follow the last applied entry {prev:?}")]
    ApplyNonConsecutive { prev: Option<LogId<NID>>, next: LogId<NID> },
    #[error("cannot truncate from {first_conflict_log_id}: entries up to {last_applied:?} are applied")]
    AppliedWontConflict { last_applied: Option<LogId<NID>>, first_conflict_log_id: LogId<NID> },
    #[error("cannot purge up to {purge_upto}: only entries up to {last_applied:?} are applied")]
    PurgeNonApplied { last_applied: Option<LogId<NID>>, purge_upto: LogId<NID> },
}
