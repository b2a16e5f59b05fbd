//! Notices disks that are slow or hang.
//!
//! Each folder of a data directory may be on a disk of its own. So each has a thread that overwrites a byte of a file
//! without a name, and syncs it. It times single syncs: one write of the log may need five, so its duration says little.

use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate::rt::nonpoison::Mutex;
use quorate_log::StoredFile as _;

use super::Host;
use super::fs::{self, File};

/// Pause between two syncs in a folder, while the node writes or the disk is slow.
pub(super) const INTERVAL: Duration = Duration::from_millis(750);
/// The pause otherwise. Syncs wear flash, and keep disks awake.
const IDLE_INTERVAL: Duration = Duration::from_secs(120);
/// Minimum duration of a sync at which a disk counts as hanging. A cheap or busy disk can take two seconds.
const STALL_MIN: Duration = Duration::from_millis(2250);
/// A disk is slow after this many syncs in a row that each took this long.
const SLOW_SYNCS: u32 = 3;
const SLOW_SYNC: Duration = Duration::from_millis(500);
/// The name of a probe's file while it is opened.
const FILE: &str = "probe";

/// The probes of a data directory.
pub struct Probes {
    host: Host,
    folders: Mutex<Vec<(ProbedFolder, Arc<Mutex<RecentSyncs>>)>>,
    reported: Mutex<Option<ProbedFolder>>,
    stall_max: Duration,
}

/// A folder of the data directory.
#[derive(Debug, Clone, Copy)]
pub struct ProbedFolder {
    /// Relative to the data directory.
    pub path: &'static str,
    /// What an alarm calls it.
    pub name: &'static str,
    /// Whether votes and acknowledgements of entries wait for it.
    pub is_for_votes: bool,
}

/// The probe of one folder. Its host calls [`begin_if_due`](Self::begin_if_due) and [`sync`](Self::sync) after each [`INTERVAL`].
pub(super) struct DiskProbe {
    host: Host,
    file: File,
    syncs: Weak<Mutex<RecentSyncs>>,
}

/// The latest syncs of a probe.
#[derive(Debug, Default)]
struct RecentSyncs {
    /// The uptime of the host at the begin of the running sync.
    running_since: Option<Duration>,
    last: Duration,
    /// Number of slow syncs since the last quick one.
    slow: u32,
    /// The uptime from which the next sync is due.
    due: Duration,
}

impl Probes {
    /// Starts a thread for each folder that exists. A disk hangs if a sync takes `stall_max`. Blocks.
    pub fn start(dir: &Path, wanted: &[ProbedFolder], stall_max: Duration) -> io::Result<Self> {
        let probes = Self {
            host: Host::default(),
            folders: Mutex::default(),
            reported: Mutex::default(),
            stall_max: stall_max.max(STALL_MIN),
        };
        probes.add(dir, wanted)?;
        Ok(probes)
    }

    /// Starts a thread for each of these folders that exists by now, and has none. Blocks.
    pub fn add(&self, dir: &Path, wanted: &[ProbedFolder]) -> io::Result<()> {
        for &folder in wanted {
            if self.folders.lock().iter().any(|(probed, _)| probed.path == folder.path) {
                continue;
            }
            let path = dir.join(folder.path);
            let Some(file) = open(&path) else { continue };
            let syncs = Arc::new(Mutex::default());
            let probe = DiskProbe { host: self.host.clone(), file, syncs: Arc::downgrade(&syncs) };
            self.host.0.run_probe(&path, probe)?;
            self.folders.lock().push((folder, syncs));
        }
        Ok(())
    }

    /// The folders whose disks hang.
    pub fn hanging(&self) -> Vec<ProbedFolder> {
        let mut hanging = self.taking(self.stall_max);
        hanging.extend(*self.reported.lock());
        hanging
    }

    /// The folders whose last or running sync has taken at least this long.
    pub fn taking(&self, time: Duration) -> Vec<ProbedFolder> {
        let (folders, now) = (self.folders.lock(), self.host.0.uptime());
        let found = folders.iter().filter(|(_, syncs)| syncs.lock().duration(now) >= time);
        found.map(|(folder, _)| *folder).collect()
    }

    /// The folders whose disks are slow.
    pub fn slow(&self) -> Vec<ProbedFolder> {
        let folders = self.folders.lock();
        folders
            .iter()
            .filter(|(_, syncs)| syncs.lock().slow >= SLOW_SYNCS)
            .map(|(folder, _)| *folder)
            .collect()
    }

    /// Has each folder probed within a second, because the node needs its disks.
    pub fn wake(&self) {
        self.folders.lock().iter().for_each(|(_, syncs)| syncs.lock().due = Duration::ZERO);
    }

    /// Lets a further folder count as hanging until the next call, because a sync of the caller does not end.
    pub fn report(&self, hanging: Option<ProbedFolder>) {
        *self.reported.lock() = hanging;
    }

    /// Lets the threads end.
    pub fn stop(&self) {
        self.folders.lock().clear();
    }
}

impl RecentSyncs {
    /// The duration of the last sync or of the running one. So a disk whose syncs are all slow hangs between them too.
    fn duration(&self, now: Duration) -> Duration {
        self.running_since.map_or(Duration::ZERO, |since| now.saturating_sub(since)).max(self.last)
    }
}

/// Opens a file without a name in a folder. On a disk that is too full for that, opens the folder itself.
fn open(folder: &Path) -> Option<File> {
    let path = folder.join(FILE);
    let unnamed = File::create(&path).and_then(|file| fs::remove_file(&path).map(|()| file));
    unnamed.or_else(|_| File::open(folder)).ok()
}

impl DiskProbe {
    /// Returns whether a sync is due, and records its begin. `None` if the probes have stopped.
    pub(super) fn begin_if_due(&self) -> Option<bool> {
        let (syncs, now) = (self.syncs.upgrade()?, self.host.0.uptime());
        let mut syncs = syncs.lock();
        let is_due = now >= syncs.due || syncs.slow > 0;
        if is_due {
            syncs.running_since = Some(now);
            syncs.due = now.saturating_add(self.host.paced(IDLE_INTERVAL));
        }
        Some(is_due)
    }

    pub(super) fn sync(&self) {
        // A disk that fails does not hang. Its errors are reported where they affect data.
        let _ = (self.file.write_at(&[0], 0), self.file.sync_data());
        let Some(syncs) = self.syncs.upgrade() else { return };
        let mut syncs = syncs.lock();
        syncs.last = syncs
            .running_since
            .take()
            .map_or(Duration::ZERO, |since| self.host.0.uptime().saturating_sub(since));
        syncs.slow = if syncs.last >= SLOW_SYNC { syncs.slow.saturating_add(1) } else { 0 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: &str = "log";

    #[test]
    fn a_slow_sync_counts_while_it_runs_and_until_the_next_one_ends() {
        let (begun, seconds) = (Duration::from_secs(100), Duration::from_secs);
        let running = |last| RecentSyncs { running_since: Some(begun), last, ..RecentSyncs::default() };
        assert_eq!(running(seconds(0)).duration(begun + seconds(3)), seconds(3));
        assert_eq!(running(seconds(3)).duration(begun + seconds(1)), seconds(3));
        assert_eq!(RecentSyncs::default().duration(begun + seconds(9)), seconds(0));
    }

    #[test]
    fn probes_create_no_folder_and_leave_no_file() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(LOG)).unwrap();
        fs::write(dir.path().join(LOG).join(FILE), "left by a crash").unwrap();
        let folders = ["", LOG, "missing"].map(|path| ProbedFolder { path, name: path, is_for_votes: true });
        let probes = Probes::start(dir.path(), &folders, Duration::ZERO).unwrap();
        assert_eq!(
            probes.folders.lock().iter().map(|(folder, _)| folder.path).collect::<Vec<_>>(),
            ["", LOG]
        );
        let count = |path: &Path| fs::list(path).unwrap().len();
        assert_eq!([count(dir.path()), count(&dir.path().join(LOG))], [1, 0]);
    }
}
