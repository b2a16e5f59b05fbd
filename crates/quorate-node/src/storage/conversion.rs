//! Moves a state from memory to disk, at the first start of a program with a state on disk. Functions block.
//!
//! The new store gets its marker only after it has read the snapshot and replayed the log. Until then, the snapshots stay. So after an
//! error or a crash, the former program starts as before.

use std::io;
use std::path::Path;

use quorate::sessions::Sessions;

use crate::api::error::{StartError, is_lack_of_space};
use crate::state::on_disk::{Prepared, StoreLocation};
use crate::state::raft_types::{AppliedPosition, NodeConfig};
use crate::state::replicated::ReplicatedState;
use crate::state::snapshots::NodeSnapshots;
use crate::storage::identity::DirectoryIdentity;
use crate::storage::state_folders::STATE;

/// Reads the newest snapshot into a store without a marker, which is removed when it is dropped.
pub(crate) fn begin(
    data_dir: &Path,
    location: &StoreLocation,
    snapshots: &NodeSnapshots,
) -> Result<Prepared<NodeConfig>, StartError> {
    let convert = || {
        // This removes what a crash has left of an earlier attempt.
        location.folders.newest()?;
        match snapshots.newest() {
            Some(snapshot) => location.read(&mut snapshot.read()),
            None => location.create(AppliedPosition::default(), Sessions::default(), |_| Ok(())),
        }
    };
    convert().map_err(|error: io::Error| match is_lack_of_space(&error) {
        true => StartError::NoSpace { path: data_dir.join(STATE) },
        false => StartError::Storage {
            cause: format!("the move of the state to disk has failed, and has changed nothing: {error}"),
        },
    })
}

/// Makes the store the state of the directory, and removes the snapshots.
pub(crate) fn finish(
    identity: &DirectoryIdentity,
    state: &ReplicatedState,
    snapshots: &NodeSnapshots,
) -> io::Result<()> {
    if let Some(on_disk) = &state.on_disk {
        on_disk.sync(&state.position())?;
    }
    // Before the snapshots go, or a start after a crash would miss them.
    identity.mark_parts()?;
    snapshots.clear()
}
