//! Reads the states in a backup of any kind, without a cluster.

use std::io::Read;

use crate::fleet::model::types::GroupId;
use crate::fleet::operations::backup_writer::SavedGroup;
use crate::offline::restore::read_backup_with;
use crate::storage::backup_file::BackupError;
use crate::storage::backup_location::BackupLocation;
use crate::storage::group_backup_file::{BackupRecord, Decoder, has_groups, verify};

/// Verifies a backup, and passes the application's snapshot of each state to `read`: with its group, or with `None` for the backup of a
/// single group. Returns the groups that a partial backup lacks. Blocks.
///
/// # Errors
///
/// [`BackupError`], and the first error of `read`.
pub fn read_saved_states<E: From<BackupError>>(
    backup: impl Into<BackupLocation>,
    mut read: impl FnMut(Option<GroupId>, &mut dyn Read) -> Result<(), E>,
) -> Result<Vec<GroupId>, E> {
    let backup = backup.into();
    let (path, file) = (backup.name(), backup.open()?);
    if !has_groups(&file) {
        read_backup_with(BackupLocation::opened(path, file), |state| Ok(read(None, state)))?.0?;
        return Ok(Vec::new());
    }

    let missing = verify(path, file.clone())?.missing;
    let (mut decoder, ..) = Decoder::open(path, file)?;
    while let (BackupRecord::Group(SavedGroup { id, extras_bytes, .. }), mut state) = decoder.next()? {
        let extras_bytes = extras_bytes.map_or(0, |bytes| bytes.get() as u64);
        state.split_range(extras_bytes).map_err(|error| BackupError::io("read", path, &error))?;
        read(Some(id), &mut std::io::BufReader::new(state))?;
    }
    Ok(missing)
}
