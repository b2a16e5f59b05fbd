//! Classifies the errors of a replica by their remedy: retry, repair, or stop. Errors of the log have the same classes as in the main
//! group.

use quorate_log::LogError;

use super::types::HealthProblem;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReplicaFailure {
    /// File descriptors, memory or disk space ran out. The work is repeated, and the replica keeps running.
    Transient(String),
    /// Stored data is damaged or missing. The replica writes it again from its state in memory, or is replaced by a new replica.
    /// A refill also stops a diverged replica with this failure, so that it is replaced.
    Damage(String),
    /// A new replica would fail in the same way, for example because the state machine panics. The replica stops, and keeps its data.
    Fatal(String),
}

impl ReplicaFailure {
    /// What is wrong with a replica that has stopped for this reason.
    pub(crate) fn into_problem(self) -> HealthProblem {
        match self {
            Self::Damage(cause) => HealthProblem::Damaged { cause },
            Self::Transient(cause) | Self::Fatal(cause) => HealthProblem::Failed { cause },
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
