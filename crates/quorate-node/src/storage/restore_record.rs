//! The file `restored-from`, which tells from which backup a data directory was restored.
//!
//! Automation repeats a restore whose result it has not seen. That succeeds, and changes nothing, while the directory still has the state of
//! that backup. Once its node has run, the state may be another one, so the directory is refused like any other with data.

use std::io;
use std::path::Path;

use xxhash_rust::xxh3::xxh3_128;

use crate::api::error::StartError;
use crate::api::member::{ClusterId, NodeId};
use crate::atomic_files::{read_text, replace_file, sync};
use crate::storage::backup_file::BackupInfo;
use crate::storage::folders::IDENTITY;
use crate::storage::identity::unstarted_cluster;
use crate::storage::ownership;

const FILE: &str = "restored-from";

/// What a restore was asked to do.
pub(crate) struct RestoreRecord(String);

impl RestoreRecord {
    /// `meta` is the metadata of the backup, which names its cluster or members, and its last entry. `place` says where the state is kept.
    pub(crate) fn new(id: NodeId, place: &str, info: &BackupInfo, meta: &[u8]) -> Self {
        let (index, bytes, digest) = (info.index, info.bytes, xxh3_128(meta));
        Self(format!("node {id}, state {place}, index {index}, {bytes} bytes, metadata {digest:032x}\n"))
    }

    pub(crate) fn write(&self, dir: &Path) -> io::Result<()> {
        replace_file(dir, FILE, self.0.as_bytes())
    }

    /// The cluster that the same restore has created in `dir`, unless the directory was opened since. Blocks.
    pub(crate) fn cluster_in(&self, dir: &Path) -> Result<Option<ClusterId>, StartError> {
        ownership::check(dir)?;
        if !read_text(&dir.join(FILE)).is_ok_and(|stored| stored == self.0) {
            return Ok(None);
        }
        let Some(cluster_id) = unstarted_cluster(&dir.join(IDENTITY)) else { return Ok(None) };

        // The earlier call may have been killed before its last rename was durable.
        sync(dir).map_err(|error| StartError::io("sync", dir, &error))?;
        Ok(Some(cluster_id))
    }
}
