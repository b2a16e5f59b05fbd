//! Replaces the log of a data directory, and optionally its snapshots and its cluster id, atomically across a crash.
//!
//! A repair replaces a damaged log, and a recovery all three. That takes many renames, and no mix of old and new files is safe to start
//! from. If a recovery crashed after it had moved the new snapshot in, but before it changed the identity, the node would be the only
//! voter in its membership, and still have the id of the old cluster. If a repair crashed after it had moved the old log out, the folder
//! would have no vote, and look like a disk that is not mounted. So the change has a commit record, and is redone from it.
//!
//! A *part* is the folder `log` or `snapshots`.
//!
//! The new content is written to the folder `next` in each part that it replaces. One atomic rename then decides the
//! change: that of the file `change`, which says what is to be done. Until then, nothing has changed. After that, each
//! opening of the directory completes the change, in steps that can be repeated:
//!
//! 1. In each part, move the present files to the folder `old`, and rename `next` to `ready`.
//! 2. Move the files of `ready` to their place.
//! 3. In a recovery, change the identity. The caller does this between `complete` and `finish`.
//! 4. Remove `change`, and then what is left over.
//!
//! Files only move within a part, because a part may be a mount or a link. No step copies them.
//!
//! The rename to `ready` records which step a part is in. Without it, a start after a crash in step 2 would take the new files that are
//! in place already for old ones, and move them away.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::api::error::StartError;
use crate::api::member::{ClusterId, NodeId};
use crate::api::status::LogPosition;
use crate::atomic_files::{read_small, remove_all, remove_file, replace_file, sync};
use crate::storage::folders::{GROUPS, LOG, SNAPSHOTS};
use quorate_host::fs;

/// The file that decides a change.
const CHANGE_FILE: &str = "change";
/// The result of a recovery, so that a repeated call can return it. A start removes it, except in a fleet.
const RECOVERED_FILE: &str = "recovered";
/// The new files of a part, until the change is decided and the present files are out of the way.
const NEXT: &str = "next";
/// The new files of a part, while they are moved to their place.
const READY: &str = "ready";
/// The replaced files of a part.
const OLD: &str = "old";

/// A part whose files can be replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DirectoryPart {
    Snapshots,
    Log,
}

/// A decided change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Replacement {
    parts: Vec<DirectoryPart>,
    /// The recovery that this change is a part of. Without one, the identity stays.
    pub(crate) recovery: Option<Recovery>,
}

/// The move of a directory to a new cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recovery {
    /// The cluster before.
    pub(crate) from: Option<ClusterId>,
    /// The index after which the new log begins; 0 for a rejoin.
    pub(crate) begins: u64,
    /// The result for the operator.
    pub(crate) result: Recovered,
}

/// The result of a recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovered {
    /// The id of the node, which is the only member now.
    pub id: NodeId,
    /// The id of the new cluster.
    pub cluster_id: ClusterId,
    /// The last entry that the state holds.
    pub last_log: LogPosition,
    /// Number of entries that this node did not know to be committed. Their clients may have received the error that the outcome is
    /// unknown. They are part of the state now.
    pub unconfirmed: u64,
    /// Number of entries that other survivors hold, and that are lost.
    pub lost: u64,
}

impl DirectoryPart {
    fn folder(self, dir: &Path) -> PathBuf {
        dir.join(match self {
            Self::Snapshots => SNAPSHOTS,
            Self::Log => LOG,
        })
    }

    /// An empty folder for the new files of this part.
    pub(crate) fn next(self, dir: &Path) -> io::Result<PathBuf> {
        let next = self.folder(dir).join(NEXT);
        remove_all(&next)?;
        fs::create_dir(&next)?;
        Ok(next)
    }
}

/// Decides to replace these parts, whose new files are complete. This cannot be undone.
pub(crate) fn decide(dir: &Path, parts: Vec<DirectoryPart>, recovery: Option<Recovery>) -> io::Result<()> {
    for part in &parts {
        let folder = part.folder(dir);
        remove_all(&folder.join(READY))?;
        sync(folder.join(NEXT))?;
        sync(&folder)?;
    }
    let change = serde_json::to_vec(&Replacement { parts, recovery }).map_err(io::Error::other)?;
    replace_file(dir, CHANGE_FILE, &change)
}

/// Puts the new files of a decided change into their place. Returns the change, until it is [finished](finish).
pub(crate) fn complete(dir: &Path) -> Result<Option<Replacement>, StartError> {
    let Some(change) = decided(dir)? else { return Ok(None) };
    while advance(dir, &change)? {}
    Ok(Some(change))
}

/// Makes the next step of a decided change. Returns whether there was one.
fn advance(dir: &Path, change: &Replacement) -> Result<bool, StartError> {
    for part in &change.parts {
        let folder = part.folder(dir);
        let [next, ready, old] = [NEXT, READY, OLD].map(|name| folder.join(name));
        let failed = |error: io::Error| StartError::io("change", &folder, &error);
        if fs::exists(&next) {
            if !set_aside_one(&folder, &old).map_err(failed)? {
                let renamed = sync(&folder).and_then(|()| fs::rename(&next, &ready));
                renamed.and_then(|()| sync(&folder)).map_err(failed)?;
            }
            return Ok(true);
        }
        if !fs::exists(&ready) {
            let cause = "does not have the new files of an interrupted change".to_owned();
            return Err(StartError::PartMissing { part: folder, cause });
        }
        if let Some(file) = first_file(&ready).map_err(failed)? {
            let moved = fs::rename(&file, folder.join(file.file_name().unwrap_or_default()));
            return moved.map(|()| true).map_err(failed);
        }
        sync(&folder).map_err(failed)?;
    }
    Ok(false)
}

/// Ends a change that is complete, and removes what is left over. The replaced files stay if `keep_old`, which is set during a repair.
pub(crate) fn finish(dir: &Path, change: &Replacement, keep_old: bool) -> io::Result<()> {
    let decided = dir.join(CHANGE_FILE);
    match &change.recovery {
        Some(_) => fs::rename(decided, dir.join(RECOVERED_FILE))?,
        None => fs::remove_file(decided)?,
    }
    sync(dir)?;
    tidy(dir, keep_old)
}

/// Removes the files of changes that were never decided, and the replaced ones unless `keep_old`.
pub(crate) fn tidy(dir: &Path, keep_old: bool) -> io::Result<()> {
    for part in [DirectoryPart::Log, DirectoryPart::Snapshots] {
        let folder = part.folder(dir);
        remove_all(&folder.join(NEXT))?;
        remove_all(&folder.join(READY))?;
        if !keep_old {
            remove_all(&folder.join(OLD))?;
        }
    }
    Ok(())
}

/// The recovery with which this directory came to its cluster, unless it is [forgotten](forget_recovery).
pub(crate) fn recovery(dir: &Path) -> Option<Recovery> {
    let change: Replacement = serde_json::from_slice(&read_small(&dir.join(RECOVERED_FILE)).ok()?).ok()?;
    change.recovery
}

/// Removes the result of a recovery, when the node is started. A fleet keeps it, because its other survivors need it to rejoin.
pub(crate) fn forget_recovery(dir: &Path) -> io::Result<()> {
    if fs::exists(dir.join(GROUPS)) { Ok(()) } else { remove_file(&dir.join(RECOVERED_FILE)) }
}

fn decided(dir: &Path) -> Result<Option<Replacement>, StartError> {
    let file = dir.join(CHANGE_FILE);
    let failed = |error: io::Error| StartError::io("read", &file, &error);
    match read_small(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => {
            serde_json::from_slice(&read.map_err(failed)?).map(Some).map_err(|error| failed(error.into()))
        }
    }
}

/// Moves one file of a part out of the way. Returns whether there was one. If an earlier change has moved a file with this
/// name, keeps that one, which may hold more.
fn set_aside_one(folder: &Path, old: &Path) -> io::Result<bool> {
    let Some(file) = first_file(folder)? else { return Ok(false) };
    fs::create_dir_all(old)?;
    let target = old.join(file.file_name().unwrap_or_default());
    if fs::exists(&target) {
        fs::remove_file(file)?
    } else {
        fs::rename(file, target)?
    }
    Ok(true)
}

fn first_file(folder: &Path) -> io::Result<Option<PathBuf>> {
    Ok(fs::list(folder)?.into_iter().find(|entry| !entry.is_dir).map(|entry| entry.path))
}

/// Copies a directory as a crash would leave it before a change is decided, and after each step of it.
#[cfg(test)]
pub(crate) fn interrupted(
    dir: &Path,
    parts: &[DirectoryPart],
    recovery: Option<&Recovery>,
    states: &Path,
) -> Vec<PathBuf> {
    let mut copies = Vec::new();
    let mut save = || {
        let copy = states.join(copies.len().to_string());
        super::disk_state_check::copy_all(dir, &copy).unwrap();
        copies.push(copy);
    };
    save();
    decide(dir, parts.to_vec(), recovery.cloned()).unwrap();
    save();
    let change = decided(dir).unwrap().unwrap();
    while advance(dir, &change).unwrap() {
        save();
    }
    copies
}
