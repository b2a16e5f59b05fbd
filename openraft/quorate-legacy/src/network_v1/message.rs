//! A snapshot chunk, its response, and snapshot ids.

use std::fmt;
use std::fmt::{Display, Formatter};

use openraft::optional_serde::{Deserialize, Serialize};
use openraft::raft::SnapshotResponse;
use openraft::type_config::alias::{
    LogIdOf, SnapshotMetaOf, SnapshotSignatureOf, StoredMembershipOf, VoteOf,
};
use openraft::{RaftTypeConfig, SnapshotId};

/// A chunk of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct InstallSnapshotRequest<C: RaftTypeConfig> {
    /// The leader's vote.
    pub vote: VoteOf<C>,
    /// The metadata and id of the snapshot.
    pub meta: SnapshotMeta<C>,
    /// Offset of the chunk in the snapshot, in bytes.
    pub offset: u64,
    /// The content of the chunk.
    pub data: Vec<u8>,
    /// Whether this is the last chunk.
    pub done: bool,
}

impl<C: RaftTypeConfig> Display for InstallSnapshotRequest<C> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self { vote, meta, offset, data, done } = self;
        let len = data.len();
        write!(
            f,
            "InstallSnapshotRequest {{ vote:{vote}, meta:{meta}, offset:{offset}, len:{len}, done:{done} }}"
        )
    }
}

/// The response to a chunk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct InstallSnapshotResponse<C: RaftTypeConfig> {
    /// The receiver's vote. If it is greater than the sender's, the receiver does not want the snapshot.
    pub vote: VoteOf<C>,
}

impl<C: RaftTypeConfig> From<SnapshotResponse<C>> for InstallSnapshotResponse<C> {
    fn from(response: SnapshotResponse<C>) -> Self {
        Self { vote: response.vote }
    }
}

impl<C: RaftTypeConfig> Display for InstallSnapshotResponse<C> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{{vote:{}}}", self.vote)
    }
}

/// The metadata of a snapshot, and the id that its chunks share.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct SnapshotMeta<C: RaftTypeConfig> {
    /// The last entry covered by the snapshot.
    pub last_log_id: Option<LogIdOf<C>>,
    /// The last membership covered by the snapshot.
    pub last_membership: StoredMembershipOf<C>,
    /// The id, unique for each transfer.
    pub snapshot_id: SnapshotId,
}

impl<C: RaftTypeConfig> SnapshotMeta<C> {
    /// Combines `meta` with the id `snapshot_id`.
    pub fn new(meta: SnapshotMetaOf<C>, snapshot_id: SnapshotId) -> Self {
        Self { last_log_id: meta.last_log_id, last_membership: meta.last_membership, snapshot_id }
    }

    /// The metadata without the id.
    pub fn into_meta(self) -> SnapshotMetaOf<C> {
        SnapshotMetaOf::<C> { last_log_id: self.last_log_id, last_membership: self.last_membership }
    }

    /// Identifies the snapshot in errors.
    pub fn signature(&self) -> SnapshotSignatureOf<C> {
        SnapshotSignatureOf::<C> {
            last_log_id: self.last_log_id.clone(),
            last_membership_log_id: self.last_membership.log_id().clone().map(Box::new),
        }
    }
}

impl<C: RaftTypeConfig> Display for SnapshotMeta<C> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self { last_log_id, last_membership, snapshot_id } = self;
        write!(f, "{{snapshot_id: {snapshot_id}, last_log:")?;
        match last_log_id {
            Some(last) => write!(f, "{last}")?,
            None => f.write_str("None")?,
        }
        write!(f, ", last_membership: {last_membership}}}")
    }
}

/// A position in a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SnapshotSegmentId {
    /// The id of the snapshot.
    pub id: SnapshotId,
    /// The offset, in bytes.
    pub offset: u64,
}

impl<D: ToString> From<(D, u64)> for SnapshotSegmentId {
    fn from((id, offset): (D, u64)) -> Self {
        Self { id: id.to_string(), offset }
    }
}

impl Display for SnapshotSegmentId {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.id, self.offset)
    }
}

#[cfg(test)]
mod tests {
    use crate::network_v1::InstallSnapshotError;
    use crate::network_v1::SnapshotMismatch;

    #[test]
    fn a_mismatch_names_both_places() {
        let mismatch = SnapshotMismatch { expect: ("ss1", 0).into(), got: ("ss1".to_string(), 2).into() };
        let error = InstallSnapshotError::from(mismatch.clone());
        assert_eq!(error.to_string(), "snapshot segment id mismatch, expect: ss1+0, got: ss1+2");
        assert_eq!(SnapshotMismatch::from(error), mismatch);
        assert!(mismatch.expect < mismatch.got);
    }
}
