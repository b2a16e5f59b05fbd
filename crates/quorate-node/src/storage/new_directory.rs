//! Fills the data directories of a new cluster in place, so that a crash leaves none that a node would start from in part.
//!
//! A directory cannot be built elsewhere and renamed: it may be a mount point or a link, its parent may be closed to the user, and its
//! folders may be on disks of their own. So it is filled under its lock, in three steps:
//!
//! 1. The identity is written as `identity.unfinished`. From then on a start refuses the directory, and the next call clears it.
//! 2. The caller writes the log, the state and the small files. Release 0.1.5 does not know the marker, but it refuses a log or
//!    snapshots without an identity.
//! 3. One rename gives the identity its name, and so removes the marker.
//!
//! Clearing removes only what [`folders`] counts as data. Step 1 has found none of that, so it is all the work of step 2. Other files stay,
//! such as the backup that is being restored. A link or a mount point may lead to other data by then, so only the call that has filled it clears it.
//!
//! Automation repeats a restore whose result it has not seen. So until its node starts, a directory counts as unfinished for a restore of
//! the same backup, which the file `restored-from` names.

use std::io;
use std::path::{Path, PathBuf};

use quorate_host::fs;
use xxhash_rust::xxh3::xxh3_128;

use crate::api::error::StartError;
use crate::api::member::{ClusterId, NodeId, Uid};
use crate::atomic_files::{
    create_private_dir, overwrite, read_text, remove_all, remove_file, replace_file, spare_file, sync,
    sync_parent,
};
use crate::storage::backup_file::BackupInfo;
use crate::storage::folders::{self, Contents, DATA_FOLDERS, IDENTITY, RESTORED_FROM, UNFINISHED_IDENTITY};
use crate::storage::identity::{DirLock, NewIdentity, unstarted_cluster};
use crate::storage::ownership;

/// The data directory of a member of a new cluster. Nothing exists on disk before [`create`].
pub(crate) struct NewDirectory {
    pub(crate) path: PathBuf,
    identity: NewIdentity,
    /// The text of [`RESTORED_FROM`], for a restore.
    backup: Option<String>,
}

impl NewDirectory {
    pub(crate) fn new(path: &Path, id: NodeId) -> Self {
        Self { path: path.to_owned(), identity: NewIdentity::new(id), backup: None }
    }

    /// `meta` is the metadata of the backup, which names its cluster or its members, and its last entry.
    pub(crate) fn for_backup(self, info: &BackupInfo, meta: &[u8]) -> Self {
        let text = format!("index {}, {} bytes, metadata {:032x}\n", info.index, info.bytes, xxh3_128(meta));
        Self { backup: Some(text), ..self }
    }

    /// Whether the directory was restored from the same backup, and was not opened since.
    fn is_repeated(&self) -> bool {
        let stored = read_text(&self.path.join(RESTORED_FROM)).ok();
        stored.is_some() && stored == self.backup && unstarted_cluster(&self.path.join(IDENTITY)).is_some()
    }

    pub(crate) fn uid(&self) -> Uid {
        self.identity.uid()
    }
}

/// Creates the directories of one cluster, with everything that `fill` writes to them. Returns the id of the cluster. Blocks.
///
/// Each directory must hold no data, or what an interrupted call has left. An error removes what this call has written.
pub(crate) fn create(
    members: &[NewDirectory],
    fill: impl FnOnce() -> Result<(), StartError>,
) -> Result<ClusterId, StartError> {
    let Some(first) = members.first() else {
        return Err(StartError::Storage { cause: "a cluster needs a member".to_owned() });
    };
    let cluster_id = first.identity.bootstrap_cluster_id();

    let mut claimed = Vec::new();
    let created = claim_all(members, &mut claimed)
        .and_then(|()| for_each(&claimed, "write", |dir| dir.begin(cluster_id)))
        .and_then(|()| fill())
        .and_then(|()| for_each(&claimed, "write", |dir| dir.prepare_commit(cluster_id)))
        .and_then(|()| for_each(&claimed, "write", ClaimedDirectory::commit));
    if created.is_err()
        && let Err(error) = abandon(&claimed)
    {
        tracing::warn!(%error, "cannot remove an unfinished data directory; the same command clears it");
    }
    created.map(|()| cluster_id)
}

/// Fails if a directory belongs to another user, or holds data. Changes nothing. Blocks.
pub(crate) fn check_free(dir: &Path) -> Result<(), StartError> {
    ownership::check_new(dir)?;
    let found = match folders::contents(dir)? {
        Contents::Empty => return Ok(()),
        Contents::Unfinished => return check_clearable(dir),
        Contents::Node => IDENTITY,
        Contents::Orphaned(name) => name,
    };
    Err(StartError::HoldsData { dir: dir.to_owned(), found })
}

/// Fails unless all data in a directory is known to be that of an earlier call.
fn check_clearable(dir: &Path) -> Result<(), StartError> {
    ownership::check(dir)?;
    // A disk may have been mounted since that call, with the last copy of a node's log.
    let Some(name) = folders::data_elsewhere(dir)? else { return Ok(()) };
    let cause = "it is a link or a mount point, so it may hold the data of another node by now; check it, and empty it";
    Err(StartError::Io { action: "clear", path: dir.join(name), cause: cause.to_owned() })
}

/// Removes a directory that a failed call has created, unless something is in it.
pub(crate) fn remove_if_new(dir: &Path, existed: bool) {
    let is_new = !existed && fs::list(dir).is_ok_and(|entries| entries.is_empty());
    if is_new && let Err(error) = remove_all(dir) {
        tracing::warn!(dir = %dir.display(), %error, "cannot remove an empty directory");
    }
}

/// Locks all directories, and clears what an interrupted call has left. `claimed` gets those that an error must clean up.
fn claim_all<'a>(
    members: &'a [NewDirectory],
    claimed: &mut Vec<ClaimedDirectory<'a>>,
) -> Result<(), StartError> {
    // A crash between the commits of two members leaves one complete. Unless it was started since, it is a part of the interrupted call.
    let interrupted =
        members.iter().find_map(|member| unstarted_cluster(&member.path.join(UNFINISHED_IDENTITY)));
    let check = |member: &NewDirectory| {
        let dir = &member.path;
        let is_interrupted = interrupted.is_some() && unstarted_cluster(&dir.join(IDENTITY)) == interrupted;
        if is_interrupted || member.is_repeated() { check_clearable(dir) } else { check_free(dir) }
    };

    // The first check keeps a refusal from touching any directory. Only the one under the lock excludes a node that starts now.
    members.iter().try_for_each(check)?;
    for member in members {
        let dir = &member.path;
        let existed = fs::symlink_metadata(dir).is_ok();
        create_private_dir(dir)?;
        let lock = DirLock::acquire(dir).inspect_err(|_| remove_if_new(dir, existed))?;
        check(member)?;
        let folders = DATA_FOLDERS.into_iter().map(|name| dir.join(name));
        let new_folders = folders.filter(|folder| fs::symlink_metadata(folder).is_err()).collect();
        claimed.push(ClaimedDirectory { member, lock, existed, new_folders });
    }
    clear_all(claimed)
}

/// Removes the data of all directories. Their markers stay.
fn clear_all(claimed: &[ClaimedDirectory<'_>]) -> Result<(), StartError> {
    // No directory may look complete once any data is gone.
    for_each(claimed, "clear", ClaimedDirectory::withdraw_commit)?;
    for_each(claimed, "clear", ClaimedDirectory::clear)
}

fn abandon(claimed: &[ClaimedDirectory<'_>]) -> Result<(), StartError> {
    clear_all(claimed)?;
    for_each(claimed, "clear", ClaimedDirectory::release)
}

fn for_each<'a>(
    claimed: &[ClaimedDirectory<'a>],
    action: &'static str,
    step: impl Fn(&ClaimedDirectory<'a>) -> io::Result<()>,
) -> Result<(), StartError> {
    claimed
        .iter()
        .try_for_each(|dir| step(dir).map_err(|error| StartError::io(action, &dir.member.path, &error)))
}

/// A locked directory whose data, if it has any, is that of an unfinished call.
struct ClaimedDirectory<'a> {
    member: &'a NewDirectory,
    lock: DirLock,
    /// Whether the directory was there before this call.
    existed: bool,
    /// The folders for data that were not there before this call. The others may be mount points or links.
    new_folders: Vec<PathBuf>,
}

impl ClaimedDirectory<'_> {
    fn begin(&self, cluster_id: ClusterId) -> io::Result<()> {
        let dir = &self.member.path;
        overwrite(&dir.join(UNFINISHED_IDENTITY), &self.member.identity.encode(cluster_id)?)?;
        sync(dir)?;
        sync_parent(dir)
    }

    /// Writes what a start would have written, and makes all names durable.
    fn prepare_commit(&self, cluster_id: ClusterId) -> io::Result<()> {
        let NewDirectory { path: dir, identity, backup } = self.member;
        if let Some(text) = backup {
            replace_file(dir, RESTORED_FROM, text.as_bytes())?;
        }
        folders::mark(dir, &identity.owner())?;
        overwrite(&spare_file(dir, IDENTITY), &identity.encode(cluster_id)?)?;
        sync(dir)
    }

    fn commit(&self) -> io::Result<()> {
        let dir = &self.member.path;
        fs::rename(dir.join(UNFINISHED_IDENTITY), dir.join(IDENTITY))?;
        sync(dir)
    }

    fn withdraw_commit(&self) -> io::Result<()> {
        let dir = &self.member.path;
        if !fs::try_exists(dir.join(IDENTITY))? {
            return Ok(());
        }
        fs::rename(dir.join(IDENTITY), dir.join(UNFINISHED_IDENTITY))?;
        sync(dir)
    }

    fn clear(&self) -> io::Result<()> {
        let dir = &self.member.path;
        if !fs::try_exists(dir.join(UNFINISHED_IDENTITY))? {
            return Ok(());
        }
        folders::remove_data(dir)
    }

    /// Leaves a cleared directory as it was before this call.
    fn release(&self) -> io::Result<()> {
        let dir = &self.member.path;
        self.new_folders.iter().try_for_each(|folder| remove_all(folder))?;
        remove_file(&dir.join(UNFINISHED_IDENTITY))?;
        self.lock.remove_file()?;
        remove_if_new(dir, self.existed);
        Ok(())
    }
}
