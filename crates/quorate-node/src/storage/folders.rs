//! Checks at a start that the folders `log`, `snapshots` and `state` are present, and that the log belongs to this data directory. Each
//! may be on a disk of its own, behind a mount or a link.
//!
//! The log holds the vote. Suppose a node votes for A in term 7 and reboots, and its process starts before the disk of the log is
//! mounted. The log store would create a new log in the empty mount point. The identity is intact, so the other members would accept the
//! node. It could then vote for B in term 7, or elect a leader that lacks entries which it has acknowledged. So if a folder that held
//! data is empty, or a link without a target, the start fails, and changes nothing. The disk may come back. Only if there is no folder at
//! all, nothing can be mounted there, and the node may be [repaired](crate::storage::quarantine). The folder `state` holds no vote, so an
//! empty one is filled again if the local file `voters` names another voter with a state.
//!
//! An identity that belongs to a cluster proves that there was a log, because the log is created first. Two small files
//! show more. `log/owner` names the data directory to which the log belongs, and its last start with this log. `parts` says
//! what that start found. So a node also detects the log of another node, and an older copy of its own.
//!
//! Versions without these files leave them as they are, and count their own starts in the identity only. After such a
//! start, the files are outdated. They are then written again, and an older copy of the log is not detected.

use std::io;
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::api::error::StartError;
use crate::api::member::{NodeId, Uid};
use crate::atomic_files::{read_small, remove_all, remove_file, replace_file, spare_file, sync};
use crate::storage::groups_folder::OPENINGS_FILE;
use crate::storage::quarantine;
use crate::storage::state_folders::{self, STATE};
use quorate_host::fs;
use quorate_host::probe::ProbedFolder;

/// The file with the [identity](crate::storage::identity).
pub(crate) const IDENTITY: &str = "identity";
/// The identity of a [new directory](crate::storage::new_directory), until that is complete.
pub(crate) const UNFINISHED_IDENTITY: &str = "identity.unfinished";
/// The file that names the backup from which a new directory was filled.
pub(crate) const RESTORED_FROM: &str = "restored-from";
/// The folder of the log.
pub(crate) const LOG: &str = "log";
/// The folder of the snapshots.
pub(crate) const SNAPSHOTS: &str = "snapshots";
/// The folder of the [replicas of a fleet](crate::storage::groups_folder).
pub(crate) const GROUPS: &str = "groups";

/// The folders of a data directory. The directory itself has a copy of the vote.
pub(crate) const FOLDERS: [ProbedFolder; 5] = [
    ProbedFolder { path: "", name: "the data directory", is_for_votes: true },
    ProbedFolder { path: LOG, name: "the log", is_for_votes: true },
    ProbedFolder { path: SNAPSHOTS, name: "the snapshots", is_for_votes: false },
    ProbedFolder { path: STATE, name: "the state", is_for_votes: false },
    ProbedFolder { path: GROUPS, name: "the groups", is_for_votes: false },
];

/// The folders that hold data, unless they are empty.
pub(crate) const DATA_FOLDERS: [&str; 4] = [LOG, SNAPSHOTS, GROUPS, STATE];
/// The small files that a node writes after its identity. A new node must not inherit any: with `log-only`, it would drop a restored state.
const DATA_FILES: [&str; 23] = [
    FOUND_FILE,
    OPENINGS_FILE,
    RESTORED_FROM,
    "change",
    "checksums",
    "clock",
    "clock.copy",
    "commands",
    "diverged",
    "examples",
    "joining",
    "log-only",
    "own-starts",
    "recovered",
    "repair",
    "replaced",
    "restored",
    "retired",
    "returning",
    "starts",
    "timers-held",
    "vote",
    "voters",
];

/// The file in the log's folder that names its owner.
const OWNER_FILE: &str = "owner";
/// The file that says what the last start found.
const FOUND_FILE: &str = "parts";
/// The folder that some file systems have in their root.
const LOST_AND_FOUND: &str = "lost+found";

/// What a directory holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contents {
    /// No data: a start may format it, and a restore may fill it. It may be missing, or have empty folders and files of others.
    Empty,
    /// What an interrupted restore has left.
    Unfinished,
    /// The identity of a node.
    Node,
    /// Data under this name, but no identity.
    Orphaned(&'static str),
}

/// The data directory that owns a folder, and the incarnation (`start`) that has last used it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FolderOwner {
    pub(crate) node: NodeId,
    pub(crate) directory: Uid,
    pub(crate) start: u64,
}

/// The content of the file `parts`: which folders held data at the last start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct FoundFolders {
    /// The last start of any kind.
    start: u64,
    /// The last start whose number is in the log's folder.
    log: u64,
    /// Whether there was a snapshot.
    snapshots: bool,
    /// Whether there was a state on disk.
    #[serde(default)]
    state: bool,
    /// Whether any start so far has had the folder of the groups.
    #[serde(default)]
    groups: bool,
}

/// Checks that the folders of a directory are there, and are its own. Changes nothing. `last` is the last start that the
/// identity counted, and `is_member` tells whether the directory belongs to a cluster.
///
/// Returns the folders that do not exist at all. A disk that is not mounted leaves a folder or a link, so these were removed.
pub(crate) fn check(
    dir: &Path,
    last: &FolderOwner,
    is_member: bool,
) -> Result<Vec<&'static str>, StartError> {
    let found = read::<FoundFolders>(&dir.join(FOUND_FILE))?.filter(|found| found.start >= last.start);
    if !is_member && found.is_none() {
        return Ok(Vec::new());
    }
    let mut removed = Vec::new();
    for part in [LOG, SNAPSHOTS] {
        if !exists(&dir.join(part))? {
            removed.push(part);
        }
    }
    if !removed.contains(&LOG) {
        check_log(&dir.join(LOG), last, found.as_ref())?;
    }
    let state = dir.join(STATE);
    let had_state = found.as_ref().is_some_and(|found| found.state) && !quarantine::is_running(dir);
    if had_state
        && exists(&state)?
        && !state_folders::exists(dir).map_err(|error| StartError::io("read", &state, &error))?
    {
        if !quarantine::others_hold_state(dir) {
            return Err(missing(&state, "holds no state, and there was one"));
        }
        tracing::warn!(dir = %state.display(), "the folder of the state is empty; filling it again");
    }
    // A move to disk may have replaced the snapshots since the last start.
    let has_state = state_folders::exists(dir).is_ok_and(|exists| exists);
    if found.is_some_and(|found| found.snapshots)
        && !has_state
        && !removed.contains(&SNAPSHOTS)
        && !holds_snapshot(dir)?
    {
        return Err(missing(&dir.join(SNAPSHOTS), "holds no snapshot, and there was one"));
    }
    Ok(removed)
}

fn check_log(log: &Path, last: &FolderOwner, found: Option<&FoundFolders>) -> Result<(), StartError> {
    if !holds(log, |name| name.starts_with("vote.") || name.ends_with(".seg"))? {
        return Err(missing(log, "holds no log"));
    }
    let owner_file = log.join(OWNER_FILE);
    match read::<FolderOwner>(&owner_file)? {
        Some(FolderOwner { node, directory, .. }) if directory != last.directory => {
            Err(missing(log, format!("belongs to node {node} (data directory {directory})")))
        }
        Some(FolderOwner { start, .. }) if found.is_some_and(|found| start < found.log) => {
            Err(missing(log, format!("is an older copy, from start {start} of {}", last.start)))
        }
        None if found.is_some() && !fs::exists(&owner_file) => {
            Err(missing(log, format!("is another one: it has no file {OWNER_FILE}")))
        }
        _ => Ok(()),
    }
}

/// The error for a folder without which a node cannot start.
pub(crate) fn missing(part: &Path, cause: impl Into<String>) -> StartError {
    StartError::PartMissing { part: part.to_owned(), cause: cause.into() }
}

/// Whether the last start of a directory had its state on disk.
pub(crate) fn had_state(dir: &Path) -> bool {
    matches!(read(&dir.join(FOUND_FILE)), Ok(Some(FoundFolders { state: true, .. })))
}

/// Whether the last start is known to have had no state on disk.
pub(crate) fn had_state_in_memory(dir: &Path) -> bool {
    matches!(read(&dir.join(FOUND_FILE)), Ok(Some(FoundFolders { state: false, .. })))
        && !quarantine::is_running(dir)
}

/// The last start that has marked the log. `None` if it is unknown, or an older version was started since.
pub(crate) fn last_marked(dir: &Path, last: &FolderOwner) -> Option<u64> {
    let found = read::<FoundFolders>(&dir.join(FOUND_FILE)).ok()??;
    (found.start >= last.start).then_some(found.log)
}

/// Records the next start, if the files are up to date, and returns its number. Call this before the identity counts it.
///
/// The number is greater than that of any earlier start, also if the identity was restored from an older copy.
pub(crate) fn record_start(dir: &Path, last: &FolderOwner) -> u64 {
    let found = read::<FoundFolders>(&dir.join(FOUND_FILE)).ok().flatten();
    let Some(found) = found.filter(|found| found.start >= last.start) else {
        return last.start.saturating_add(1);
    };
    let start = found.start.saturating_add(1);
    if let Err(error) = write(dir, FOUND_FILE, &FoundFolders { start, ..found }) {
        tracing::warn!(dir = %dir.display(), %error, "cannot record the start of the node");
    }
    start
}

/// Marks the folders, which are open, as those of the present start.
pub(crate) fn mark(dir: &Path, owner: &FolderOwner) -> io::Result<()> {
    mark_log(&dir.join(LOG), owner)?;
    let state = state_folders::exists(dir)?;
    // A state on disk replaces the snapshots.
    let snapshots = !state && holds_snapshot(dir).map_err(io::Error::other)?;
    let groups = had_groups(dir).map_err(io::Error::other)? || fs::exists(dir.join(OPENINGS_FILE));
    write(dir, FOUND_FILE, &FoundFolders { start: owner.start, log: owner.start, snapshots, state, groups })
}

/// Whether a directory is known to have had the folder of the groups.
pub(crate) fn had_groups(dir: &Path) -> Result<bool, StartError> {
    Ok(read::<FoundFolders>(&dir.join(FOUND_FILE))?.is_some_and(|found| found.groups))
}

/// The number of the last start; 0 if it is unknown.
pub(crate) fn last_start(dir: &Path) -> Result<u64, StartError> {
    Ok(read::<FoundFolders>(&dir.join(FOUND_FILE))?.map_or(0, |found| found.start))
}

/// Records that there is a folder of the groups, whose log is durable.
pub(crate) fn record_groups(dir: &Path) -> io::Result<()> {
    let found =
        read::<FoundFolders>(&dir.join(FOUND_FILE)).map_err(io::Error::other)?.filter(|found| !found.groups);
    found.map_or(Ok(()), |found| write(dir, FOUND_FILE, &FoundFolders { groups: true, ..found }))
}

/// Records that there is no snapshot any more.
pub(crate) fn forget_snapshots(dir: &Path) -> io::Result<()> {
    let found = read::<FoundFolders>(&dir.join(FOUND_FILE)).map_err(io::Error::other)?;
    found.map_or(Ok(()), |found| write(dir, FOUND_FILE, &FoundFolders { snapshots: false, ..found }))
}

/// Removes all snapshots.
pub(crate) fn remove_snapshots(dir: &Path) -> io::Result<()> {
    let snapshots = dir.join(SNAPSHOTS);
    for fs::DirEntry { path, .. } in fs::list(&snapshots)? {
        if path.extension().is_some_and(|extension| extension == "snap") {
            remove_file(&path)?;
        }
    }
    sync(&snapshots)
}

/// Removes what the last start found.
pub(crate) fn forget(dir: &Path) -> io::Result<()> {
    remove_file(&dir.join(FOUND_FILE))
}

/// Writes the owner of a log to its folder.
pub(crate) fn mark_log(log: &Path, owner: &FolderOwner) -> io::Result<()> {
    write(log, OWNER_FILE, owner)
}

/// What a directory holds. Changes nothing.
pub(crate) fn contents(dir: &Path) -> Result<Contents, StartError> {
    let read = || {
        if is_file(&dir.join(IDENTITY))? {
            return Ok(Contents::Node);
        }
        if is_file(&dir.join(UNFINISHED_IDENTITY))? {
            return Ok(Contents::Unfinished);
        }
        for folder in DATA_FOLDERS {
            if !data_in(&dir.join(folder))?.is_empty() {
                return Ok(Contents::Orphaned(folder));
            }
        }
        for file in DATA_FILES {
            if is_file(&dir.join(file))? {
                return Ok(Contents::Orphaned(file));
            }
        }
        Ok(Contents::Empty)
    };
    read().map_err(|error: io::Error| StartError::io("read", dir, &error))
}

/// The first folder with data that is a link or a mount point.
pub(crate) fn data_elsewhere(dir: &Path) -> Result<Option<&'static str>, StartError> {
    let find = || {
        let device = fs::metadata(dir)?.device;
        for name in DATA_FOLDERS {
            let folder = dir.join(name);
            let Some(found) = if_present(fs::symlink_metadata(&folder))? else { continue };
            if (!found.is_dir || found.device != device) && !data_in(&folder)?.is_empty() {
                return Ok(Some(name));
            }
        }
        Ok(None)
    };
    find().map_err(|error: io::Error| StartError::io("read", dir, &error))
}

/// Removes durably what [`contents`] counts as data, except the identity. The folders stay, because they may be mount points or links.
pub(crate) fn remove_data(dir: &Path) -> io::Result<()> {
    for folder in DATA_FOLDERS.map(|name| dir.join(name)).into_iter().filter(|folder| fs::is_dir(folder)) {
        for fs::DirEntry { path, is_dir, .. } in data_in(&folder)? {
            if is_dir { remove_all(&path) } else { remove_file(&path) }?;
        }
        sync(&folder)?;
    }
    let spares = DATA_FILES.into_iter().chain([IDENTITY]).map(|name| spare_file(dir, name));
    for file in spares.chain(DATA_FILES.map(|name| dir.join(name))) {
        if is_file(&file)? {
            remove_file(&file)?;
        }
    }
    sync(dir)
}

/// The entries of a folder, which need not exist, without that of its file system.
fn data_in(folder: &Path) -> io::Result<Vec<fs::DirEntry>> {
    let entries = if_present(fs::list(folder))?.unwrap_or_default();
    Ok(entries.into_iter().filter(|entry| entry.name() != LOST_AND_FOUND).collect())
}

fn is_file(path: &Path) -> io::Result<bool> {
    Ok(if_present(fs::metadata(path))?.is_some_and(|found| !found.is_dir))
}

fn if_present<T>(found: io::Result<T>) -> io::Result<Option<T>> {
    match found {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(None)
        }
        found => found.map(Some),
    }
}

/// Whether a directory has a snapshot, intact or not.
pub(crate) fn holds_snapshot(dir: &Path) -> Result<bool, StartError> {
    holds(&dir.join(SNAPSHOTS), |name| name.ends_with(".snap"))
}

/// Whether there is a folder with this name. It is an error if there is something else.
fn exists(folder: &Path) -> Result<bool, StartError> {
    let cause = match (fs::metadata(folder), fs::read_link(folder)) {
        (Ok(metadata), _) if metadata.is_dir => return Ok(true),
        (Ok(_), _) => "is not a directory".to_owned(),
        (Err(error), Ok(target)) if error.kind() == io::ErrorKind::NotFound => {
            format!("is a link to {}, which does not exist", target.display())
        }
        (Err(error), _) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        (Err(error), _) => return Err(StartError::io("open", folder, &error)),
    };
    Err(missing(folder, cause))
}

/// Whether a folder has an entry with such a name.
fn holds(folder: &Path, is_wanted: impl Fn(&str) -> bool) -> Result<bool, StartError> {
    let entries = fs::list(folder).map_err(|error| StartError::io("read", folder, &error))?;
    Ok(entries
        .iter()
        .any(|entry| entry.path.file_name().and_then(|name| name.to_str()).is_none_or(&is_wanted)))
}

/// Reads a small file. `None` if it does not exist or is damaged: then nothing can be compared.
fn read<T: DeserializeOwned>(file: &Path) -> Result<Option<T>, StartError> {
    let bytes = match read_small(file) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(StartError::io("read", file, &error)),
    };
    let value = serde_json::from_slice(&bytes);
    Ok(value
        .inspect_err(|error| tracing::warn!(file = %file.display(), %error, "ignoring a damaged file"))
        .ok())
}

fn write<T: Serialize>(dir: &Path, name: &str, value: &T) -> io::Result<()> {
    replace_file(dir, name, &serde_json::to_vec(value).map_err(io::Error::other)?)
}
