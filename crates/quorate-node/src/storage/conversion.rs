//! Moves a state from memory to disk, at the first start of a program with a state on disk.
//!
//! The new store gets its marker only after it has read the snapshot and replayed the log. Until then, the snapshots stay. So after an
//! error or a crash, the former program starts as before.
//!
//! No node can tell whether the application has converted all of the snapshot. So the snapshot stays as a backup, which the former program
//! restores.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate::sessions::Sessions;
use quorate_host::{Host, HostDirectory};
use quorate_log::Log;

use crate::api::error::{StartError, is_lack_of_space};
use crate::api::member::ClusterId;
use crate::lifecycle::Lifecycle;
use crate::state::records::raft_types::{AppliedPosition, NodeConfig};
use crate::state::replicated::ReplicatedState;
use crate::state::replicated::snapshots::NodeSnapshots;
use crate::state::replicated::stores::{Prepared, StoreLocation};
use crate::state::replicated::views::SerializedView;
use crate::storage::backup_file::Backup;
use crate::storage::identity::DirectoryIdentity;
use crate::storage::log::{unusable, unwritten};
use crate::storage::open::NodeStorage;
use crate::storage::state_folders::STATE;

/// Reads the newest snapshot into a store without a marker, which is removed when it is dropped. Blocks.
pub(crate) fn begin(
    data_dir: &Path,
    location: &StoreLocation,
    snapshots: &NodeSnapshots,
    cluster_id: ClusterId,
) -> Result<Prepared<NodeConfig>, StartError> {
    let convert = || {
        // This removes what a crash has left of an earlier attempt.
        location.folders.newest()?;
        match snapshots.newest() {
            Some(snapshot) => location.read(&mut snapshot.read()),
            None => location.create(AppliedPosition::default(), Sessions::default(), |_| Ok(())),
        }
    };
    let store = convert().map_err(|error: io::Error| match is_lack_of_space(&error) {
        true => StartError::NoSpace { path: data_dir.join(STATE) },
        false => failed(&error.to_string()),
    })?;

    if let Some(snapshot) = snapshots.newest() {
        let backup = Backup::of(&SerializedView::File(snapshot), cluster_id, None, None).map_err(unsaved)?;
        let file = backup_path(data_dir, backup.info().index);
        backup.write_to(&file).map_err(unsaved)?;
        report_backup(&file);
    }
    Ok(store)
}

/// The file for the state before a conversion. With the index in its name, a later conversion does not replace it by another state.
pub(crate) fn backup_path(data_dir: &Path, index: u64) -> PathBuf {
    data_dir.join(format!("before-conversion-{index}.backup"))
}

pub(crate) fn report_backup(file: &Path) {
    tracing::warn!(
        file = %file.display(),
        "the state moves from memory to disk, and its last snapshot is kept as a backup for the former program; later writes are only \
         in the new state; delete that file once you have checked the data"
    );
}

pub(crate) fn unsaved(cause: impl Display) -> StartError {
    failed(&format!("cannot keep the former state as a backup: {cause}"))
}

/// A store that has read the snapshot, and has no marker yet.
pub(crate) struct Conversion {
    identity: Arc<DirectoryIdentity>,
    state: Arc<ReplicatedState>,
    snapshots: Arc<NodeSnapshots>,
    log: Log<HostDirectory>,
    /// The last index of the log at the start.
    last_index: Option<u64>,
}

impl Conversion {
    /// `None` at any other start.
    pub(crate) fn of(
        storage: &NodeStorage,
        identity: &Arc<DirectoryIdentity>,
    ) -> Result<Option<Self>, StartError> {
        if !storage.is_converting {
            return Ok(None);
        }
        let bounds = storage.log.log().bounds().map_err(|error| unusable(&error))?;
        Ok(Some(Self {
            identity: identity.clone(),
            state: storage.replicated.clone(),
            snapshots: storage.snapshots.clone(),
            log: storage.log.log().clone(),
            last_index: bounds.entries.map(|(_, last)| last),
        }))
    }

    /// The library has applied the entries that it knows to be committed. After a crash, the last ones need a leader first. The
    /// conversion then ends in the background.
    pub(crate) async fn finish_after_replay(
        self,
        data_dir: &Path,
        lifecycle: &Lifecycle,
    ) -> Result<(), StartError> {
        let data_dir = data_dir.to_owned();
        if let Some(damage) = self.state.damage() {
            return Err(failed(damage.cause().unwrap_or_default()));
        }
        if self.has_replayed() {
            return self.finish(data_dir).await;
        }
        tracing::info!("the move of the state to disk waits until the last entries of the log are committed");
        lifecycle.spawn(async move {
            self.state.wait_until(|_| self.has_replayed()).await;
            if let Err(error) = self.finish(data_dir).await {
                tracing::warn!(%error, "cannot finish the move of the state to disk; the next start does");
            }
        });
        Ok(())
    }

    /// Whether the entries from before the start are applied. A new leader may replace them by fewer, and an idle log does not grow.
    fn has_replayed(&self) -> bool {
        let Ok(bounds) = self.log.bounds() else { return false };
        let last_index_now = bounds.entries.map(|(_, last)| last);
        self.state.applied() >= self.last_index.min(last_index_now)
    }

    /// Makes the store the state of the directory, and removes the snapshots.
    async fn finish(self, data_dir: PathBuf) -> Result<(), StartError> {
        let finish = move || {
            // The folder of the states may be on another disk, so an error must name it.
            let synced = self.state.backing.sync(&self.state.position());
            synced.map_err(|error| unwritten(&data_dir.join(STATE), &error))?;
            let cleared = self.identity.mark_parts().and_then(|()| self.snapshots.clear());
            cleared.map_err(|error| unwritten(&data_dir, &error))
        };
        Host::default().blocking(finish).await.map_err(|error| unusable(&error))??;
        tracing::info!("the state has moved to disk");
        Ok(())
    }
}

fn failed(cause: &str) -> StartError {
    StartError::Storage {
        cause: format!("the move of the state to disk has failed, and has changed nothing: {cause}"),
    }
}
