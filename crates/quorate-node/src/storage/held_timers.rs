//! The file with which a restored node holds the timers of its state.
//!
//! After a restore, the time jumps to the present, and each timer that has become due since the backup fires. A node with this file
//! proposes no wake entry. The file is not replicated, so the node also accepts no other member, which could become the leader.

use std::io;
use std::path::Path;

use quorate_host::fs;

use crate::api::error::StartError;
use crate::atomic_files::replace_file;
use crate::storage::ownership;

const FILE: &str = "timers-held";

/// What an operator does to end the hold.
pub(crate) const RELEASE: &str = "delete the file `timers-held` in its data directory, and restart it";

/// Keeps the timers of a [restored](crate::recovery::restore) state from firing, so that you can look at that state, or correct it. Call this
/// before the first start of the node. Commands still get the present time. Blocks.
///
/// The node accepts no other member during the hold. To release the timers, delete the file `timers-held` in `dir`, and restart the node.
///
/// # Errors
///
/// If the directory belongs to another user, or the file cannot be written.
pub fn hold_timers(dir: impl AsRef<Path>) -> Result<(), StartError> {
    let dir = dir.as_ref();
    ownership::check(dir)?;
    let text = format!("This node fires no timers. To release them, {RELEASE}.\n");
    replace_file(dir, FILE, text.as_bytes()).map_err(|error| StartError::io("write", dir, &error))
}

pub(crate) fn are_held(dir: &Path) -> io::Result<bool> {
    fs::try_exists(dir.join(FILE))
}
