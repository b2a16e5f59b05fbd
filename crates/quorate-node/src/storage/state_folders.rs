//! Manages the numbered folders in which `state/replicated/stores.rs` opens its stores.
//!
//! The folder `state/7` belongs to the application. The marker file `state/7.whole` says that it is complete, and up to which log
//! entry it is durable. The greatest number with such a file is the state. Other numbered folders are being filled, were
//! replaced, or are left over from a crash.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::api::error::StartError;
use crate::atomic_files::{
    SPARE, create_private_dir, overwrite, remove_all, remove_file, replace_file, spare_file, sync,
};
use crate::state::records::raft_metadata::decode_row;
use crate::state::records::raft_types::AppliedPosition;
use crate::state::replicated::stores::StoreFolders;
use crate::storage::folders;
use quorate_host::{Host, fs, lacks_descriptors};

/// File descriptors that must be free for a flush. That of `lsm-tree` needs three, and may begin a merge.
const FLUSH_DESCRIPTORS: usize = 16;

/// The folder of the states.
pub(crate) const STATE: &str = "state";
/// The ending of the file that marks a state as complete.
const WHOLE: &str = ".whole";
/// The ending of the file that marks a state as complete once a recovery is decided.
const RECOVERED: &str = ".recovered";
/// A damaged state, until the repair is complete.
const DAMAGED: &str = "damaged";

/// The states in a data directory.
#[derive(Debug)]
pub(crate) struct StateFolders {
    host: Host,
    dir: PathBuf,
    /// The greatest number that was used when the directory was opened. It is not used again: a process that is ending may
    /// still close a state in such a folder, and its storage engine would remove files of the new one.
    used: AtomicU64,
}

impl StateFolders {
    pub(crate) fn of(data_dir: &Path) -> Self {
        Self { host: Host::default(), dir: data_dir.join(STATE), used: AtomicU64::new(0) }
    }

    /// Moves the present state out of the way. It is kept until it is [forgotten](Self::forget_damaged). Blocks.
    pub(crate) fn set_aside(&self) -> io::Result<()> {
        let Some(number) = self.newest_number()? else { return Ok(()) };
        self.forget_damaged()?;
        remove_file(&self.marker_file(number))?;
        sync(&self.dir)?;
        match fs::rename(self.folder_of(number), self.dir.join(DAMAGED)) {
            // The folder itself is lost.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            moved => moved.and_then(|()| sync(&self.dir)),
        }
    }

    /// Removes a damaged state. Blocks.
    pub(crate) fn forget_damaged(&self) -> io::Result<()> {
        remove_all(&self.dir.join(DAMAGED))
    }

    /// The position up to which the newest state is durable at least. `None` if there is no state on disk. Blocks.
    pub(crate) fn marked_position(&self) -> io::Result<Option<AppliedPosition>> {
        let Some(number) = self.newest_number()? else { return Ok(None) };
        let (_, position, _) = decode_row(&fs::read(self.marker_file(number))?)?;
        Ok(Some(position))
    }

    /// Marks a state that is to take the place of the present one when a [recovery](crate::recovery::recover_on_disk) is decided. Blocks.
    pub(crate) fn mark_recovered(&self, folder: &Path, marker: &[u8]) -> io::Result<()> {
        self.mark_as(folder, RECOVERED, marker)
    }

    /// Puts the state of a decided recovery in place of the present one. Can be repeated. Blocks.
    pub(crate) fn complete_recovery(&self) -> io::Result<()> {
        for name in self.names()? {
            if let Some(number) = name.strip_suffix(RECOVERED) {
                fs::rename(self.dir.join(&name), self.dir.join(format!("{number}{WHOLE}")))?;
                sync(&self.dir)?;
            }
        }
        Ok(())
    }

    fn mark_as(&self, folder: &Path, ending: &str, marker: &[u8]) -> io::Result<()> {
        sync_folders(folder)?;
        sync(&self.dir)?;
        replace_file(&self.dir, &marker_name(folder, ending), marker)
    }

    fn newest_number(&self) -> io::Result<Option<u64>> {
        let names = self.names()?;
        Ok(names.iter().filter_map(|name| name.strip_suffix(WHOLE)?.parse().ok()).max())
    }

    fn names(&self) -> io::Result<Vec<String>> {
        match fs::list(&self.dir) {
            Ok(entries) => Ok(entries.iter().map(fs::DirEntry::name).collect()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    fn folder_of(&self, number: u64) -> PathBuf {
        self.dir.join(number.to_string())
    }

    fn marker_file(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{number}{WHOLE}"))
    }
}

impl StoreFolders for StateFolders {
    fn check_descriptors(&self) -> io::Result<()> {
        let opened: io::Result<Vec<_>> = (0..FLUSH_DESCRIPTORS).map(|_| fs::File::open(&self.dir)).collect();
        opened.err().filter(lacks_descriptors).map_or(Ok(()), Err)
    }

    fn newest(&self) -> io::Result<Option<PathBuf>> {
        let newest = self.newest_number()?;
        for number in self.names()?.iter().filter_map(|name| number_of(name)) {
            self.used.fetch_max(number, Ordering::Relaxed);
            if Some(number) != newest {
                self.remove(&self.folder_of(number))?;
            }
        }
        let folder = newest.map(|number| self.folder_of(number));
        match folder.filter(|folder| !fs::is_dir(folder)) {
            Some(lost) => {
                let cause = format!("{} is missing", lost.display());
                Err(io::Error::new(io::ErrorKind::InvalidData, cause))
            }
            None => Ok(newest.map(|number| self.folder_of(number))),
        }
    }

    fn create(&self) -> io::Result<PathBuf> {
        create_private_dir(&self.dir).map_err(|error| match error {
            StartError::NoSpace { .. } => io::ErrorKind::StorageFull.into(),
            error => io::Error::other(error),
        })?;
        for number in self.names()?.iter().filter_map(|name| number_of(name)) {
            self.used.fetch_max(number, Ordering::Relaxed);
        }
        let folder = self.folder_of(self.used.fetch_add(1, Ordering::Relaxed).saturating_add(1));
        fs::create_dir(&folder)?;
        Ok(folder)
    }

    fn mark(&self, folder: &Path, marker: &[u8]) -> io::Result<()> {
        self.mark_as(folder, WHOLE, marker)
    }

    fn reserve_marker(&self, folder: &Path, marker: &[u8]) -> io::Result<()> {
        overwrite(&spare_file(&self.dir, &marker_name(folder, WHOLE)), marker)
    }

    fn remove(&self, folder: &Path) -> io::Result<()> {
        // Destructors call this, and a simulated node may be dropped outside of its process.
        self.host.ensure_current()?;
        // Without its marker, the next start removes what is left.
        for name in [WHOLE, RECOVERED].map(|ending| marker_name(folder, ending)) {
            remove_file(&self.dir.join(&name))?;
            remove_file(&spare_file(&self.dir, &name))?;
        }
        remove_all(folder)
    }

    fn size(&self, folder: &Path) -> u64 {
        let size = |entry: fs::DirEntry| match entry.is_dir {
            true => self.size(&entry.path),
            // A storage engine may remove a file at any time.
            false => fs::symlink_metadata(&entry.path).map_or(0, |metadata| metadata.len),
        };
        fs::list(folder).into_iter().flatten().map(size).fold(0, u64::saturating_add)
    }
}

fn marker_name(folder: &Path, ending: &str) -> String {
    format!("{}{ending}", folder.file_name().unwrap_or_default().to_string_lossy())
}

/// The number of a state in the name of its folder, of its marker, or of the spare file for that marker.
fn number_of(name: &str) -> Option<u64> {
    let name = name.strip_suffix(SPARE).unwrap_or(name);
    name.strip_suffix(WHOLE).or_else(|| name.strip_suffix(RECOVERED)).unwrap_or(name).parse().ok()
}

/// Makes the names in a folder and in those below it durable.
fn sync_folders(folder: &Path) -> io::Result<()> {
    fs::list(folder)?.iter().filter(|entry| entry.is_dir).try_for_each(|entry| sync_folders(&entry.path))?;
    sync(folder)
}

/// Whether a data directory has a state on disk.
pub(crate) fn exists(data_dir: &Path) -> io::Result<bool> {
    StateFolders::of(data_dir).newest_number().map(|newest| newest.is_some())
}

/// Whether the node of this data directory keeps its state [on disk](crate::DiskStateMachine), also if that state is lost. Blocks.
///
/// For programs that can start a node with either kind of state.
pub fn has_state_on_disk(data_dir: impl AsRef<Path>) -> bool {
    let data_dir = data_dir.as_ref();
    // A move to disk that has failed leaves the folder, but no complete state in it.
    let is_in_memory = folders::had_state_in_memory(data_dir) && refuse(data_dir).is_ok();
    !is_in_memory && (fs::is_dir(data_dir.join(STATE)) || folders::had_state(data_dir))
}

/// Fails if the state of a node is on disk, and must not be ignored. A node whose state is lost stays on disk too.
pub(crate) fn refuse(data_dir: &Path) -> Result<(), StartError> {
    let dir = data_dir.join(STATE);
    match exists(data_dir).map(|exists| exists || folders::had_state(data_dir)) {
        Ok(false) => Ok(()),
        Ok(true) => Err(StartError::StateOnDisk { dir }),
        Err(error) => Err(StartError::io("read", &dir, &error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_group::{dir, run};

    #[test]
    fn a_reserved_marker_is_written_on_a_full_disk() {
        run(async |machine| {
            let folders = StateFolders::of(&dir(1));
            let [reserved, other] = [(); 2].map(|()| folders.create().unwrap());
            folders.reserve_marker(&reserved, b"marker").unwrap();
            assert!(!exists(&dir(1)).unwrap());

            machine.disk(dir(1)).set_capacity(Some(0));
            assert_eq!(folders.mark(&other, b"marker").unwrap_err().kind(), io::ErrorKind::StorageFull);
            folders.mark(&reserved, b"marker").unwrap();
            assert_eq!(folders.newest().unwrap(), Some(reserved));
        });
    }

    #[test]
    fn the_newest_whole_state_counts_and_the_others_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let folders = StateFolders::of(dir.path());
        assert_eq!(folders.newest().unwrap(), None);
        let [first, second, unfinished] = [(); 3].map(|()| folders.create().unwrap());
        fs::write(unfinished.join("file"), "text").unwrap();
        folders.reserve_marker(&unfinished, b"").unwrap();
        assert!(!exists(dir.path()).unwrap());
        folders.mark(&first, b"").unwrap();
        folders.mark(&second, b"").unwrap();
        refuse(dir.path()).unwrap_err();
        assert_eq!(folders.newest().unwrap(), Some(second.clone()));
        let mut names = folders.names().unwrap();
        names.sort();
        assert_eq!(names, ["2", "2.whole"]);
        assert_eq!(folders.create().unwrap(), first.with_file_name("4"), "3 was used before");
        folders.set_aside().unwrap();
        assert_eq!(folders.newest().unwrap(), None);
        assert!(first.with_file_name(DAMAGED).exists());
        folders.forget_damaged().unwrap();
        assert_eq!(folders.names().unwrap(), [""; 0]);
        // The folder was removed, but not its marker.
        fs::write(first.with_extension("whole"), "").unwrap();
        assert_eq!(folders.newest().unwrap_err().kind(), io::ErrorKind::InvalidData);
        folders.set_aside().unwrap();
        assert_eq!(folders.newest().unwrap(), None);
    }
}
