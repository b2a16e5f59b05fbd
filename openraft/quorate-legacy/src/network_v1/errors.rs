//! Errors for rejected chunks.

use thiserror::Error as ThisError;

use openraft::optional_serde::{Deserialize, Serialize};

use super::SnapshotSegmentId;

/// The chunk does not continue what the receiver has, so the sender must go back.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[error("snapshot segment id mismatch, expect: {expect}, got: {got}")]
pub struct SnapshotMismatch {
    /// Where the receiver can continue.
    pub expect: SnapshotSegmentId,
    /// Where the rejected chunk begins.
    pub got: SnapshotSegmentId,
}

/// Why a chunk was rejected.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
pub enum InstallSnapshotError {
    /// The chunk does not continue what the receiver has.
    #[error(transparent)]
    SnapshotMismatch(#[from] SnapshotMismatch),
}

impl From<InstallSnapshotError> for SnapshotMismatch {
    fn from(error: InstallSnapshotError) -> Self {
        match error {
            InstallSnapshotError::SnapshotMismatch(mismatch) => mismatch,
        }
    }
}
