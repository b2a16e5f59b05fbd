//! Notices disks that hang, also while nothing is written.
//!
//! Each folder of a data directory may be on a disk of its own. So each has a thread that overwrites a byte of a file
//! without a name, and syncs it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use crate::disk::parts::{LOG, SNAPSHOTS};
use crate::disk::states::STATE;

/// Pause between two syncs in a folder.
const INTERVAL: Duration = Duration::from_secs(1);
/// Minimum duration of a sync at which a disk counts as hanging. A busy disk can take a second.
const STALL_MIN: Duration = Duration::from_secs(2);
/// The name of a probe's file while it is opened.
const FILE: &str = "probe";

/// The folders of a data directory. The directory itself has a copy of the vote.
const FOLDERS: [Folder; 4] = [
    Folder { path: "", name: "the data directory", is_for_votes: true },
    Folder { path: LOG, name: "the log", is_for_votes: true },
    Folder { path: SNAPSHOTS, name: "the snapshots", is_for_votes: false },
    Folder { path: STATE, name: "the state", is_for_votes: false },
];

/// The probes of a data directory.
pub(crate) struct Probes {
    folders: Mutex<Vec<(Folder, Arc<Mutex<Syncs>>)>>,
    stall_max: Duration,
}

/// A folder of the data directory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Folder {
    path: &'static str,
    /// What an alarm calls it.
    pub(crate) name: &'static str,
    /// Whether votes and acknowledgements of entries wait for it.
    pub(crate) is_for_votes: bool,
}

/// The latest syncs of a probe.
#[derive(Debug, Default)]
struct Syncs {
    running_since: Option<Instant>,
    last: Duration,
}

impl Probes {
    /// Starts a thread for each folder that exists. A disk hangs if a sync takes `stall_max`. Blocks.
    pub(crate) fn start(dir: &Path, stall_max: Duration) -> io::Result<Self> {
        let mut folders = Vec::new();
        for folder in FOLDERS {
            let Some(file) = open(&dir.join(folder.path)) else { continue };
            let syncs = Arc::new(Mutex::default());
            let shared = Arc::downgrade(&syncs);
            // Not a blocking task: a runtime waits for those when it shuts down.
            std::thread::Builder::new()
                .name("quorate-probe".to_owned())
                .spawn(move || probe(&file, &shared))?;
            folders.push((folder, syncs));
        }
        Ok(Self { folders: Mutex::new(folders), stall_max: stall_max.max(STALL_MIN) })
    }

    /// The folders whose disks hang.
    pub(crate) fn hanging(&self) -> Vec<Folder> {
        let (folders, now) = (lock(&self.folders), Instant::now());
        let hanging = folders.iter().filter(|(_, syncs)| lock(syncs).duration(now) >= self.stall_max);
        hanging.map(|(folder, _)| *folder).collect()
    }

    /// Lets the threads end.
    pub(crate) fn stop(&self) {
        lock(&self.folders).clear();
    }
}

impl Syncs {
    /// The duration of the last sync or of the running one. So a disk whose syncs are all slow hangs between them too.
    fn duration(&self, now: Instant) -> Duration {
        self.running_since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since)).max(self.last)
    }
}

/// Opens a file without a name in a folder. On a disk that is too full for that, opens the folder itself.
fn open(folder: &Path) -> Option<File> {
    let path = folder.join(FILE);
    let unnamed = File::create(&path).and_then(|file| fs::remove_file(&path).map(|()| file));
    unnamed.or_else(|_| File::open(folder)).ok()
}

fn probe(file: &File, syncs: &Weak<Mutex<Syncs>>) {
    loop {
        std::thread::sleep(INTERVAL);
        let Some(syncs) = syncs.upgrade() else { return };
        let begun = Instant::now();
        lock(&syncs).running_since = Some(begun);
        // A disk that fails does not hang. Its errors are reported where they affect data.
        let _ = (file.write_at(&[0], 0), file.sync_data());
        *lock(&syncs) = Syncs { running_since: None, last: begun.elapsed() };
    }
}

fn lock<T>(value: &Mutex<T>) -> MutexGuard<'_, T> {
    value.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_sync_counts_while_it_runs_and_until_the_next_one_ends() {
        let (begun, seconds) = (Instant::now(), Duration::from_secs);
        let running = |last| Syncs { running_since: Some(begun), last };
        assert_eq!(running(seconds(0)).duration(begun + seconds(3)), seconds(3));
        assert_eq!(running(seconds(3)).duration(begun + seconds(1)), seconds(3));
        assert_eq!(Syncs::default().duration(begun + seconds(9)), seconds(0));
    }

    #[test]
    fn probes_create_no_folder_and_leave_no_file() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(LOG)).unwrap();
        fs::write(dir.path().join(LOG).join(FILE), "left by a crash").unwrap();
        let probes = Probes::start(dir.path(), Duration::ZERO).unwrap();
        assert_eq!(
            lock(&probes.folders).iter().map(|(folder, _)| folder.path).collect::<Vec<_>>(),
            ["", LOG]
        );
        let count = |path: &Path| fs::read_dir(path).unwrap().count();
        assert_eq!([count(dir.path()), count(&dir.path().join(LOG))], [1, 0]);
    }
}
