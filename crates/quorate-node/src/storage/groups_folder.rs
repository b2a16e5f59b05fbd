//! The folder `groups` of a data directory: the shared log and the snapshots of the replicas of a fleet.
//!
//! The log holds the vote of each replica. A replica that started without it could vote twice in a term. So the file `fleet` in the data
//! directory records how often the log was opened, and [`folders`] records that there was one. A folder that is missing, empty, a link
//! without a target, an older copy, or that of another data directory is refused: the right one may come back. To declare the replicas
//! lost, the operator removes both the folder and the file `fleet`.
//!
//! A damaged log is [salvaged](shared::open_or_salvage), which gives the empty vote to each replica that may have lost a vote, and
//! empties the *note* (the catalog's revision, see `fleet/runtime/driver/reconcile.rs`) if replicas may be missing. A log with only that empty note
//! takes the place of one that is declared lost. The driver of the fleet repairs the replicas. A log that cannot be read is refused,
//! because its bytes may be intact.
//!
//! Repair and recovery of the main group's log leave the folder as it is.

use std::io;
use std::path::{Path, PathBuf};

use quorate_host::memory::MemoryShare;
use quorate_log::shared::{self, Opened, Options, Owner, Salvage, SharedLog};
use quorate_log::{Directory as _, LogError};

use crate::api::error::StartError;
use crate::api::member::Uid;
use crate::atomic_files::{create_whole, read_small, replace_file_in_place, with_checksum, without_checksum};
use crate::storage::folders::{self, GROUPS};
use crate::storage::log::{refusal, unwritten};
use quorate_host::{HostDirectory, fs};

/// The file that holds the number of openings of the shared log.
pub(crate) const OPENINGS_FILE: &str = "fleet";

/// Exceeds the number of openings of the shared log in each start of a node.
const OPENINGS_PER_START: u64 = 1 << 16;

/// Why the folder was not opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    /// A read has failed. The next attempt may succeed.
    #[error(
        "{cause}, in {}; no record was changed. Repair the disk; or copy the folder to another disk with a tool that fills \
         unreadable sectors with zeroes, and the next start salvages the copy; or replace the node",
        folder.display()
    )]
    Unreadable { folder: PathBuf, cause: LogError },
    #[error(transparent)]
    Refused(#[from] StartError),
}

/// The snapshots of the groups.
pub(crate) type GroupSnapshots = shared::Snapshots<HostDirectory>;

/// The open folder. Dropping it makes all writes durable and closes the log, which blocks.
pub(crate) struct GroupStorage {
    pub(crate) log: SharedLog<HostDirectory>,
    pub(crate) snapshots: GroupSnapshots,
    _runner: Box<dyn Send + Sync>,
}

impl GroupStorage {
    /// Opens or creates the folder, and runs the writer of its log on the host. Blocks.
    pub(crate) fn open(data_dir: &Path, owner: Uid, log_bytes_max: u64) -> Result<Self, OpenError> {
        let (folder, openings) = (data_dir.join(GROUPS), openings(data_dir)?);
        let failed = |error: io::Error| StartError::io("open", &folder, &error);
        let owner = Owner { id: owner.0, openings };
        if openings > 0 && is_absent(&folder) {
            replace_removed(data_dir, owner, log_bytes_max)?;
        }
        let used = log_bytes(&folder).map_err(failed)?;
        if openings > 0 && used.is_none() {
            // Create nothing here: a disk may be mounted later.
            let what = "holds no log, and there was one (is its disk mounted?)".to_owned();
            let error = LogError::WrongLog { directory: folder.display().to_string(), what };
            return Err(refusal(error, &folder).into());
        }
        let directory = HostDirectory::open(&folder).map_err(|error| unwritten(&folder, &error))?;
        let options = options(&directory, used.unwrap_or(0), log_bytes_max);
        let opened = shared::open_or_salvage(directory.clone(), owner, options);
        let (Opened { log, snapshots, writer, owner, .. }, salvage) =
            opened.map_err(|error| match error {
                cause @ LogError::Io { .. } if cause.is_damage() => {
                    OpenError::Unreadable { folder: folder.clone(), cause }
                }
                error => refusal(error, &folder).into(),
            })?;
        if let Some(Salvage { cause, damaged, is_incomplete, has_kept_segments, .. }) = salvage {
            let kept = match has_kept_segments {
                true => {
                    "; the files *.seg.damaged hold entries that could not be salvaged; remove them when all groups are healthy"
                }
                false => "",
            };
            // The error ends with advice for a log that is refused.
            let cause = cause.to_string();
            tracing::error!(
                dir = %folder.display(),
                cause = cause.rsplit_once("; ").map_or(&*cause, |(cause, _)| cause),
                damaged_replicas = damaged.len(),
                may_lack_replicas = is_incomplete,
                "the log of the groups was damaged, and is salvaged; damaged and lost replicas will be fetched again from the other members{kept}"
            );
        }
        let text = with_checksum(&format!("{}\n", owner.openings));
        match replace_file_in_place(data_dir, OPENINGS_FILE, text.as_bytes()) {
            Err(error) if openings == 0 => return Err(unwritten(data_dir, &error).into()),
            Err(error) => {
                tracing::warn!(dir = %data_dir.display(), %error, "cannot note the start of the groups")
            }
            Ok(()) => {}
        }
        if let Err(error) = folders::record_groups(data_dir) {
            tracing::warn!(dir = %data_dir.display(), %error, "cannot note that the node has groups");
        }
        Ok(Self { log, snapshots, _runner: directory.run(writer).map_err(failed)? })
    }
}

/// The options of a log that takes `used` bytes. A small disk needs small segments.
fn options(directory: &HostDirectory, used: u64, log_bytes_max: u64) -> Options {
    let space = directory.free().unwrap_or(u64::MAX).saturating_add(used);
    let mut options = Options::with_limit(log_bytes_max.min(space));
    options.bytes_max = log_bytes_max;
    options.cache_bytes = MemoryShare::one_in(32).bytes_u64(options.cache_bytes);
    options.defers_snapshots = true;
    options
}

/// Creates the folder again, atomically, with a log that says that replicas are lost. Refuses unless the operator has declared that.
fn replace_removed(data_dir: &Path, owner: Owner, log_bytes_max: u64) -> Result<(), StartError> {
    let (folder, file) = (&data_dir.join(GROUPS), data_dir.join(OPENINGS_FILE));
    if !is_absent(&file) {
        let cause = format!(
            "{} holds no log, and there was one: the folder is missing; put it back, or remove the file {} to declare its replicas lost",
            folder.display(),
            file.display()
        );
        return Err(StartError::Storage { cause });
    }
    // The removed folder lacks the votes of the replicas that will be created here. If it comes back, it must count as an older copy,
    // although the number of its openings went with the file.
    let owner =
        Owner { openings: folders::last_start(data_dir)?.saturating_mul(OPENINGS_PER_START), ..owner };
    create_whole(folder, |new| {
        let directory = HostDirectory::open(new).map_err(|error| unwritten(folder, &error))?;
        let options = options(&directory, 0, log_bytes_max);
        shared::create_incomplete(directory, owner, options).map_err(|error| refusal(error, folder))
    })?;
    tracing::error!(dir = %folder.display(), "the folder of the groups was removed; its replicas will be fetched again from the other members");
    Ok(())
}

fn is_absent(path: &Path) -> bool {
    fs::symlink_metadata(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// How often the shared log is known to have been opened. A damaged file still shows that there was a log.
fn openings(data_dir: &Path) -> Result<u64, StartError> {
    let file = data_dir.join(OPENINGS_FILE);
    match read_small(&file) {
        Ok(bytes) => {
            let text = String::from_utf8_lossy(&bytes);
            Ok(without_checksum(&text).and_then(|number| number.trim().parse().ok()).unwrap_or(1))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => folders::had_groups(data_dir).map(u64::from),
        Err(error) => Err(StartError::io("read", &file, &error)),
    }
}

/// Size of the files of the log in a folder, which need not exist; `None` if there are none. Counts the files of a salvage too.
fn log_bytes(folder: &Path) -> io::Result<Option<u64>> {
    let mut entries = match fs::list(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries?,
    };
    entries.retain(|entry| entry.name().ends_with(".seg") || entry.name().starts_with("vote."));
    let bytes = entries.iter().map(|entry| Ok(fs::metadata(&entry.path)?.len)).sum::<io::Result<u64>>()?;
    Ok((!entries.is_empty()).then_some(bytes))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::atomic_files::remove_all;
    use crate::storage::identity::DirectoryIdentity;
    use crate::testing::World;

    fn open(data_dir: &str, owner: u128) -> Result<GroupStorage, OpenError> {
        GroupStorage::open(Path::new(data_dir), Uid(owner), 0)
    }

    #[test]
    fn only_the_folder_of_the_last_start_is_opened() {
        World::new(1).block_on(async {
            let refusal = || open("/data", 1).err().unwrap().to_string();
            open("/other", 2).unwrap();
            open("/old", 1).unwrap();
            open("/data", 1).unwrap().log.create(7, b"").unwrap();
            open("/data", 1).unwrap();
            fs::rename("/data/groups", "/away").unwrap();
            fs::create_dir("/data/groups").unwrap();
            assert!(
                refusal().contains("/data/groups holds no log")
                    && fs::list("/data/groups").unwrap().is_empty()
            );
            for (from, cause) in [("/other/groups", "another owner"), ("/old/groups", "an older copy")] {
                fs::rename(from, "/data/groups").unwrap();
                assert!(refusal().contains(cause), "{}", refusal());
                remove_all(Path::new("/data/groups")).unwrap();
            }
            fs::rename("/away", "/data/groups").unwrap();
            assert_eq!(open("/data", 1).unwrap().log.groups().len(), 1);
            let formatted = DirectoryIdentity::open(Path::new("/data"), 1, true);
            assert!(
                matches!(formatted, Err(StartError::CorruptIdentity { .. })),
                "the groups lack an identity"
            );
        });
    }

    #[test]
    fn a_damaged_log_is_salvaged_on_a_disk_of_its_own() {
        let world = World::new(1);
        let machine = world.machine([127, 0, 0, 1]);
        world.block_on(async {
            machine.mount("/data/groups").unwrap();
            let storage = open("/data", 1).unwrap();
            for (key, vote) in [(7, b"damaged"), (8, b"is kept")] {
                storage.log.create(key, b"").and_then(|_| storage.log.save_vote(key, vote)).unwrap();
            }
            drop(storage);
            let disk = machine.disk("/data/groups");
            let name = disk.list().unwrap().into_iter().find(|name| name.ends_with(".seg")).unwrap();
            let at = disk.contents(&name).unwrap().windows(7).position(|bytes| bytes == b"damaged").unwrap();
            disk.rot(&name, at as u64, |byte| byte ^ 1);
            for _ in 0..2 {
                let log = open("/data", 1).unwrap().log;
                let votes: Vec<_> = log.groups().into_iter().map(|group| group.vote.unwrap()).collect();
                assert_eq!((votes, log.note()), (vec!["".into(), "is kept".into()], None));
            }
        });
    }

    /// Opens the groups as the start of a node does, and returns their note.
    fn start(dir: &Path) -> Result<Option<bytes::Bytes>, OpenError> {
        folders::mark(dir, &folders::FolderOwner { node: 1, directory: Uid(1), start: 1 }).unwrap();
        Ok(GroupStorage::open(dir, Uid(1), 0)?.log.note())
    }

    #[test]
    fn a_folder_that_is_declared_lost_is_replaced_by_a_log_with_the_empty_note() {
        let place = tempfile::tempdir().unwrap();
        let (dir, folder) = (place.path(), place.path().join(GROUPS));
        [folders::LOG, folders::SNAPSHOTS].iter().for_each(|part| fs::create_dir(dir.join(part)).unwrap());
        // The first start crashed before it came to the groups.
        folders::mark(dir, &folders::FolderOwner { node: 1, directory: Uid(1), start: 1 }).unwrap();
        assert_eq!(start(dir).unwrap(), None);
        remove_all(&folder).unwrap();
        assert!(start(dir).unwrap_err().to_string().contains("to declare its replicas lost"));
        fs::remove_file(dir.join(OPENINGS_FILE)).unwrap();
        std::os::unix::fs::symlink(dir.join("not mounted"), &folder).unwrap();
        assert!(start(dir).unwrap_err().to_string().contains("holds no log"));
        fs::remove_file(&folder).unwrap();
        // A crash interrupted the first attempt.
        let unfinished = HostDirectory::open(dir.join("groups.unfinished")).unwrap();
        drop(shared::open(unfinished, Owner { id: 1, openings: 0 }, Options::with_limit(0)).unwrap());
        for _ in 0..2 {
            assert_eq!(start(dir).unwrap(), Some("".into()));
        }
    }

    #[test]
    fn a_write_waits_for_a_hanging_disk_and_a_full_one_opens() {
        let world = World::new(1);
        let machine = world.machine([127, 0, 0, 1]);
        world.block_on(async {
            let storage = open("/data", 1).unwrap();
            machine.set_sync_time("/data/groups", Duration::from_secs(2));
            let position = storage.log.create(7, b"").unwrap();
            storage.log.flush();
            World::pass(Duration::from_secs(1)).await;
            assert_eq!(storage.log.durable(), Ok(0));
            World::pass(Duration::from_secs(2)).await;
            assert_eq!(storage.log.durable(), Ok(position));
            drop(storage);
            machine.disk("/").set_capacity(Some(0));
            let storage = open("/data", 1).unwrap();
            assert_eq!((storage.log.has_space(), storage.log.groups().len()), (false, 1));
        });
    }
}
