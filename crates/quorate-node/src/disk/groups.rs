//! The folder `groups` of a data directory: the shared log and the snapshots of the replicas of a fleet.
//!
//! The log holds the vote of each replica. A replica that started without it could vote twice in a term. So the file `fleet` in the data
//! directory records how often the log was opened. A folder that is missing, empty, an older copy, or that of another data directory is
//! refused, and nothing is repaired: the node must be replaced. Repair and recovery of the node's own log leave the folder as it is.

use std::io;
use std::path::Path;

use quorate_log::shared::{self, Opened, Options, Owner, SharedLog};
use quorate_log::{Directory as _, LogError};

use crate::disk::log::{refusal, unwritten};
use crate::disk::parts::GROUPS;
use crate::site::files::{read_small, replace_file_in_place, with_checksum, without_checksum};
use crate::site::{SiteDirectory, fs};
use crate::types::error::StartError;
use crate::types::member::Uid;

/// The file that holds the number of openings of the shared log.
const OPENINGS_FILE: &str = "fleet";

/// The snapshots of the groups.
pub(crate) type GroupSnapshots = shared::Snapshots<SiteDirectory>;

/// The open folder. Dropping it makes all writes durable and closes the log, which blocks.
pub(crate) struct GroupStorage {
    pub(crate) log: SharedLog<SiteDirectory>,
    pub(crate) snapshots: GroupSnapshots,
    _runner: Box<dyn Send + Sync>,
}

impl GroupStorage {
    /// Opens or creates the folder, and runs the writer of its log on the site. Blocks.
    pub(crate) fn open(data_dir: &Path, owner: Uid, log_bytes_max: u64) -> Result<Self, StartError> {
        let (folder, openings) = (data_dir.join(GROUPS), openings(data_dir)?);
        let failed = |error: io::Error| StartError::io("open", &folder, &error);
        let used = segment_bytes(&folder).map_err(failed)?;
        if openings > 0 && used == 0 {
            // Create nothing here: a disk may be mounted later.
            let what = "holds no log, and there was one (is its disk mounted?)".to_owned();
            return Err(refusal(
                LogError::WrongLog { directory: folder.display().to_string(), what },
                &folder,
            ));
        }
        let directory = SiteDirectory::open(&folder).map_err(|error| unwritten(&folder, &error))?;
        // A small disk needs small segments.
        let space = directory.free().unwrap_or(u64::MAX).saturating_add(used);
        let mut options = Options::with_limit(log_bytes_max.min(space));
        options.bytes_max = log_bytes_max;

        let opened = shared::open(directory.clone(), Owner { id: owner.0, openings }, options);
        let Opened { log, snapshots, writer, owner, .. } = opened.map_err(|error| refusal(error, &folder))?;
        let text = with_checksum(&format!("{}\n", owner.openings));
        match replace_file_in_place(data_dir, OPENINGS_FILE, text.as_bytes()) {
            Err(error) if openings == 0 => return Err(unwritten(data_dir, &error)),
            Err(error) => {
                tracing::warn!(dir = %data_dir.display(), %error, "cannot note the start of the groups")
            }
            Ok(()) => {}
        }
        Ok(Self { log, snapshots, _runner: directory.run(writer).map_err(failed)? })
    }
}

/// How often the shared log is known to have been opened. A damaged file still shows that there was a log.
fn openings(data_dir: &Path) -> Result<u64, StartError> {
    let file = data_dir.join(OPENINGS_FILE);
    match read_small(&file) {
        Ok(bytes) => {
            let text = String::from_utf8_lossy(&bytes);
            Ok(without_checksum(&text).and_then(|number| number.trim().parse().ok()).unwrap_or(1))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(StartError::io("read", &file, &error)),
    }
}

/// Size of the segments in a folder, which need not exist.
fn segment_bytes(folder: &Path) -> io::Result<u64> {
    let entries = match fs::list(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        entries => entries?,
    };
    let segments = entries.iter().filter(|entry| entry.name().ends_with(".seg"));
    segments.map(|entry| Ok(fs::metadata(&entry.path)?.len)).sum()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::disk::identity::Identity;
    use crate::site::files::remove_all;
    use crate::testing::World;

    fn open(data_dir: &str, owner: u128) -> Result<GroupStorage, StartError> {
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
            assert!(refusal().contains("/data/groups holds no log"));
            fs::create_dir("/data/groups").unwrap();
            assert!(refusal().contains("holds no log") && fs::list("/data/groups").unwrap().is_empty());
            for (from, cause) in [("/other/groups", "another owner"), ("/old/groups", "an older copy")] {
                fs::rename(from, "/data/groups").unwrap();
                assert!(refusal().contains(cause), "{}", refusal());
                remove_all(Path::new("/data/groups")).unwrap();
            }
            fs::rename("/away", "/data/groups").unwrap();
            assert_eq!(open("/data", 1).unwrap().log.groups().len(), 1);
            let formatted = Identity::open(Path::new("/data"), 1, true);
            assert!(
                matches!(formatted, Err(StartError::CorruptIdentity { .. })),
                "the groups lack an identity"
            );
        });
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
