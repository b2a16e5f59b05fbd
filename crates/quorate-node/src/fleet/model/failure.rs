//! Classifies the errors of a replica by their remedy: retry, repair, or stop. Errors of the log have the same classes as in the main
//! group.

use std::io;

use quorate_host::lacks_descriptors;
use quorate_log::LogError;

use super::types::HealthProblem;
use crate::state::checks::damage::is_damage;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) enum ReplicaFailure {
    /// File descriptors, memory or disk space ran out. The work is repeated, and the replica keeps running.
    Transient(String),
    /// Stored data is damaged or missing. The replica writes it again from its state in memory, or is replaced by a new replica.
    /// A refill also stops a diverged replica with this failure, so that it is replaced.
    Damage(String),
    /// A new replica would fail in the same way, for example because the state machine panics. The replica stops, and keeps its data.
    Fatal(String),
    /// The storage engine has failed. Other replicas may not fail. The replica stops, and keeps its data.
    Engine(String),
}

impl ReplicaFailure {
    pub(crate) fn of_engine(error: &io::Error) -> Self {
        let cause = error.to_string();
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::Transient(cause),
            _ if lacks_descriptors(error) => Self::Transient(cause),
            _ if is_damage(error) => Self::Damage(cause),
            _ => Self::Engine(format!("the storage engine has failed: {cause}")),
        }
    }

    /// What is wrong with a replica that has stopped for this reason.
    pub(crate) fn into_problem(self) -> HealthProblem {
        match self {
            Self::Damage(cause) => HealthProblem::Damaged { cause },
            Self::Engine(cause) => {
                HealthProblem::Failed { cause: format!("{cause}; check the disk, or correct the program") }
            }
            other => HealthProblem::Failed { cause: other.into() },
        }
    }
}

impl From<LogError> for ReplicaFailure {
    fn from(error: LogError) -> Self {
        match error.to_string() {
            // "Passing" is the log's word for transient.
            cause if error.is_passing() => Self::Transient(cause),
            cause if error.is_damage() => Self::Damage(cause),
            cause => Self::Fatal(cause),
        }
    }
}

impl From<String> for ReplicaFailure {
    fn from(cause: String) -> Self {
        Self::Fatal(cause)
    }
}

impl From<io::Error> for ReplicaFailure {
    fn from(error: io::Error) -> Self {
        Self::of_engine(&error)
    }
}

impl From<ReplicaFailure> for String {
    fn from(failure: ReplicaFailure) -> Self {
        failure.to_string()
    }
}
