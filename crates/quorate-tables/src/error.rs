//! The two ways in which an operation fails: on all members alike, or on this member alone.

use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Why a command has changed nothing. All members come to the same result, and pass it to [`rejected`](crate::TableMachine::rejected).
//
// Applications put these texts into their responses, which members of different versions compare. So the texts must not change. Nor must the
// order of the variants, by which a failed migration stores its cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// A key exceeds [`KEY_BYTES_MAX`](crate::KEY_BYTES_MAX).
    #[error("a key of the table `{table}` has more than 48 KiB; shorten it")]
    KeyTooLong {
        /// The name of the table or the index.
        table: String,
    },
    /// The changes exceed [`TRANSACTION_BYTES_MAX`](crate::TRANSACTION_BYTES_MAX).
    #[error("the command changes more than 32 MiB; divide it into several commands")]
    TransactionTooLarge,
    /// An [unordered key](crate::Unordered) has no encoding, or a row does not decode to what was put. Each member logs the cause.
    #[error("a row of the table `{table}` cannot be stored; the log of each member has the cause")]
    Unstorable {
        /// The name of the table.
        table: String,
    },
    /// Two rows would have the same key in a [`Unique`](crate::Unique) index.
    #[error("two rows have the same key in the index `{index}`")]
    Duplicate {
        /// The name of the index.
        index: String,
    },
    /// An index was read that is [new](crate::UnlistedIndex::since) and not filled yet, or [removed](crate::UnlistedIndex::until).
    #[error("the index `{index}` is not ready; `status` shows its progress")]
    IndexNotReady {
        /// The name of the index.
        index: String,
    },
    /// An event does not decode to what was emitted. Each member logs the cause.
    #[error("an event cannot be stored; the log of each member has the cause")]
    UnstorableEvent,
}

/// The error of a read or a write. Pass it on with `?`.
///
/// A transaction remembers its first error. So ignoring one has no effect, and cannot make the members differ. The `read`
/// of a node or a group, a service's query, and [`StateView::query`](quorate_node::disk::StateView::query) also fail if they ignore an error
/// of the disk.
#[derive(Debug, Clone, thiserror::Error)]
#[error(transparent)]
pub struct Error(Cause);

#[derive(Debug, Clone, thiserror::Error)]
enum Cause {
    #[error("{cause}")]
    Rejected {
        cause: Rejection,
        /// The name of the row that has the key of a duplicate already.
        other_row: Option<Vec<u8>>,
    },
    /// The disk or the program of this member is at fault.
    #[error(transparent)]
    Local(Arc<io::Error>),
}

// There is no `From<io::Error>`: with it, a `?` in the application's `apply` could stop all members.
impl Error {
    pub(crate) fn rejected(cause: Rejection) -> Self {
        Self(Cause::Rejected { cause, other_row: None })
    }

    pub(crate) fn duplicate(index: &str, other_row: Vec<u8>) -> Self {
        Self(Cause::Rejected {
            cause: Rejection::Duplicate { index: index.to_owned() },
            other_row: Some(other_row),
        })
    }

    pub(crate) fn local(error: io::Error) -> Self {
        Self(Cause::Local(Arc::new(error)))
    }

    pub(crate) fn unstorable(table: &str, cause: impl ToString) -> Self {
        tracing::warn!(table, cause = cause.to_string(), "a row cannot be stored");
        Self::rejected(Rejection::Unstorable { table: table.to_owned() })
    }

    pub(crate) fn unstorable_event(cause: impl ToString) -> Self {
        tracing::warn!(cause = cause.to_string(), "an event cannot be stored");
        Self::rejected(Rejection::UnstorableEvent)
    }

    /// The error of `wake` or `next_wake`, which have no response that could hold a rejection.
    pub(crate) fn of_timer(self) -> io::Error {
        let Cause::Rejected { cause, .. } = &self.0 else { return self.into() };
        let remedy = match cause {
            Rejection::IndexNotReady { .. } => "Let timers use a new index only if `is_ready` is true",
            _ => "Correct `TableMachine::wake`",
        };
        wrong_program(format!("a timer has failed: {cause}. {remedy}, and start the node again"))
    }

    pub(crate) fn other_row(&self) -> Option<&[u8]> {
        match &self.0 {
            Cause::Rejected { other_row, .. } => other_row.as_deref(),
            Cause::Local(_) => None,
        }
    }

    pub(crate) fn is_local(&self) -> bool {
        matches!(self.0, Cause::Local(_))
    }

    pub(crate) fn into_rejection(self) -> io::Result<Rejection> {
        match self.0 {
            Cause::Rejected { cause, .. } => Ok(cause),
            Cause::Local(_) => Err(self.into()),
        }
    }
}

/// Keeps the kind and the code of an error of the disk, by which the node decides between a retry, a repair and a stop.
impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        match error.0 {
            Cause::Rejected { cause, .. } => Self::new(io::ErrorKind::InvalidInput, cause),
            Cause::Local(error) => match error.raw_os_error() {
                Some(code) => Self::from_raw_os_error(code),
                None => Self::new(error.kind(), error),
            },
        }
    }
}

/// An error that another program would not have. It must not be `InvalidData`, or the node would give up intact data as damaged.
pub(crate) fn wrong_program(cause: String) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, cause)
}
