//! Collects the state of a group for a backup, an import or a recovery, in a snapshot file without a name.
//!
//! The state cannot go straight to its reader. Backup files and queries name its size first, a frozen state can be written only once, and
//! a backup asks another replica if a transfer breaks.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use quorate_host::{Host, HostDirectory};
use quorate_log::shared::SharedLog;
use quorate_log::{LogError, SnapshotWriter};

use super::Fleet;
use super::context::Setup;
use crate::storage::groups_folder::GroupSnapshots;
pub use crate::storage::spool::Spool;
use crate::storage::spool::SpoolDisk;
use crate::storage::state_bytes::StateBytes;

/// Time to write a state, in addition to the request timeout. That alone is too short to bring a large state to the disk.
pub(crate) const SPOOL_TIME: Duration = Duration::from_secs(40);

/// The state of a group as a backup holds it; a large one is in a file. Cheap to clone. Not a stable API.
#[derive(Clone)]
pub struct EncodedState(pub(crate) StateBytes);

impl EncodedState {
    /// Its size in bytes.
    pub fn size(&self) -> u64 {
        self.0.len()
    }

    /// Removes up to `count` bytes from the beginning. Returns them and the rest.
    pub async fn split(self, count: usize) -> io::Result<(Bytes, Self)> {
        self.0.unblocked(move |mut rest| Ok((rest.split_to(count)?, Self(rest)))).await
    }
}

impl From<Bytes> for EncodedState {
    fn from(bytes: Bytes) -> Self {
        Self(bytes.into())
    }
}

impl Spool {
    /// An empty spool on the disk of this node.
    pub fn of(fleet: &Fleet<()>) -> Self {
        Self::new(&fleet.client.setup)
    }

    /// Returns all pieces without blocking.
    pub async fn into_state(self) -> io::Result<EncodedState> {
        Host::default().blocking(|| self.finish()).await?.map(EncodedState)
    }

    pub(crate) fn new(setup: &Setup) -> Self {
        Self::with_disk((setup.log.clone(), setup.snapshots.clone()))
    }
}

impl SpoolDisk for (SharedLog<HostDirectory>, GroupSnapshots) {
    fn has_space(&self, bytes: u64, written: u64) -> bool {
        // The backup may be written to the same disk, so leave space for a second copy.
        self.0.has_space_for_stream(bytes.saturating_mul(2), written, 0)
    }

    fn create(&self) -> Result<SnapshotWriter<HostDirectory>, LogError> {
        // The key appears only in the temporary name.
        self.1.create(0, 0)
    }
}
