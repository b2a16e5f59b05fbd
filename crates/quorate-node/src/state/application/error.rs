//! Why a state could not be applied, loaded, saved or recovered, in the main group and in the groups of a fleet.
//!
//! An error gets its [kind](StateErrorKind) once, where the application, its storage engine or the log is called. Later layers may add to
//! its text, and decide only by its kind. There is no conversion from or into a `String` or an `io::Error`, so a `?` cannot change
//! or drop the kind.
//!
//! The traits of the library and the transport return `io::Error`, so syncs and copies of a store pass the engine's own error on, and the
//! code that decides classifies it.

use std::error::Error;
use std::sync::Arc;
use std::{fmt, io};

use quorate_host::lacks_descriptors;
use quorate_log::LogError;

type Cause = dyn Error + Send + Sync + 'static;

/// The failure of a state, with the error that has caused it.
#[derive(Debug, Clone)]
pub struct StateError {
    kind: StateErrorKind,
    cause: Arc<Cause>,
    /// Takes the place of the cause's own text, which it includes.
    text: Option<Box<str>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StateErrorKind {
    /// The disk is full. The work can be repeated.
    NoSpace,
    /// File descriptors or memory have run out, or the data is in use. The work can be repeated.
    Shortage,
    /// Stored data is damaged or missing, or differs from that of the majority. Another member has the right data.
    Damaged,
    /// This program cannot decode a command or a snapshot. Another copy has the same bytes.
    Unreadable,
    /// The data is known to need another program: a newer one, or one with the former types.
    WrongProgram,
    /// The application has panicked, and may have left its state half changed.
    Panicked,
    /// The state holds a value that no snapshot can store.
    Unsavable,
    /// The application's storage engine has failed, or has panicked outside a command. That says nothing about a command: on other
    /// members, it may succeed.
    Engine,
    /// A file of the node has failed: its log, a snapshot, or a temporary file. The application is not at fault.
    File,
    /// An invariant of the protocol does not hold.
    Broken,
}

impl StateError {
    pub(crate) fn new(kind: StateErrorKind, cause: impl Into<Box<Cause>>) -> Self {
        Self { kind, cause: cause.into().into(), text: None }
    }

    pub(crate) fn damaged(cause: impl Into<Box<Cause>>) -> Self {
        Self::new(StateErrorKind::Damaged, cause)
    }

    pub(crate) fn unreadable(cause: impl Into<Box<Cause>>) -> Self {
        Self::new(StateErrorKind::Unreadable, cause)
    }

    pub(crate) fn wrong_program(cause: impl Into<Box<Cause>>) -> Self {
        Self::new(StateErrorKind::WrongProgram, cause)
    }

    pub(crate) fn panicked(cause: impl Into<Box<Cause>>) -> Self {
        Self::new(StateErrorKind::Panicked, cause)
    }

    pub(crate) fn broken(cause: impl Into<Box<Cause>>) -> Self {
        Self::new(StateErrorKind::Broken, cause)
    }

    /// Classifies an error of the application's storage engine.
    pub(crate) fn of_engine(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Self::new(StateErrorKind::NoSpace, error)
            }
            _ if lacks_descriptors(&error) => Self::new(StateErrorKind::Shortage, error),
            _ if is_damage(&error) => Self::damaged(error),
            _ => Self::new(StateErrorKind::Engine, error).context("the storage engine has failed"),
        }
    }

    /// Classifies the error of a snapshot file or a temporary file.
    pub(crate) fn of_file(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Self::new(StateErrorKind::NoSpace, error)
            }
            _ => Self::new(StateErrorKind::File, error),
        }
    }

    /// Classifies the error with which the writing of a snapshot has ended.
    pub(crate) fn of_snapshot(error: io::Error) -> Self {
        error.downcast().unwrap_or_else(Self::of_file)
    }

    pub(crate) fn kind(&self) -> StateErrorKind {
        self.kind
    }

    /// Whether the same work may succeed later, without an operator.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self.kind, StateErrorKind::NoSpace | StateErrorKind::Shortage)
    }

    pub(crate) fn is_lack_of_space(&self) -> bool {
        self.kind == StateErrorKind::NoSpace
    }

    pub(crate) fn is_damage(&self) -> bool {
        self.kind == StateErrorKind::Damaged
    }

    /// Whether each replica with this program fails in the same way, on any disk.
    pub(crate) fn is_of_program(&self) -> bool {
        use StateErrorKind::{Panicked, Unreadable, Unsavable, WrongProgram};
        matches!(self.kind, Unreadable | WrongProgram | Panicked | Unsavable)
    }

    /// The original error, without the text that was added to it.
    pub(crate) fn cause(&self) -> &Cause {
        &*self.cause
    }

    /// The same cause as a failure of the storage engine, for a caller who knows that neither a retry nor another copy helps.
    pub(crate) fn blame_engine(self) -> Self {
        Self { kind: StateErrorKind::Engine, cause: self.cause, text: None }
    }

    /// Puts what has failed before the text.
    pub(crate) fn context(self, what: impl fmt::Display) -> Self {
        Self { text: Some(format!("{what}: {self}").into()), ..self }
    }

    /// Puts a remedy after the text.
    pub(crate) fn advise(self, remedy: impl fmt::Display) -> Self {
        Self { text: Some(format!("{self}; {remedy}").into()), ..self }
    }

    /// Wraps this error for a public trait that returns `io::Error`. [`within`](Self::within) finds it again.
    pub(crate) fn into_io(self) -> io::Error {
        let kind = self.cause.downcast_ref().map_or(io::ErrorKind::InvalidData, io::Error::kind);
        io::Error::new(kind, self)
    }

    pub(crate) fn within(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }
}

/// Whether an error of a storage engine says that its data is damaged.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

impl From<LogError> for StateError {
    fn from(error: LogError) -> Self {
        let kind = match error {
            LogError::NoSpace { .. } => StateErrorKind::NoSpace,
            LogError::Shortage { .. } => StateErrorKind::Shortage,
            _ if error.is_damage() => StateErrorKind::Damaged,
            _ => StateErrorKind::File,
        };
        Self::new(kind, error)
    }
}

impl fmt::Display for StateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.text {
            Some(text) => f.write_str(text),
            None => fmt::Display::fmt(&self.cause, f),
        }
    }
}

impl Error for StateError {
    /// The text includes the cause, so a report of the whole chain continues below it.
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.cause.source()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kind_and_the_cause_survive_added_text_and_a_public_trait() {
        let full = StateError::of_engine(io::Error::new(io::ErrorKind::QuotaExceeded, "full"));
        let wrapped = full.context("cannot apply").advise("make space").into_io();
        assert_eq!(wrapped.kind(), io::ErrorKind::QuotaExceeded);
        assert_eq!(wrapped.to_string(), "cannot apply: full; make space");

        let found = StateError::within(&wrapped).unwrap();
        assert_eq!(found.kind(), StateErrorKind::NoSpace);
        assert!(found.cause().is::<io::Error>());
    }
}
