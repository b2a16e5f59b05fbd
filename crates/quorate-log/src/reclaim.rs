//! Frees the space of large removed files in small steps.
//!
//! A file system that is mounted with `discard` tells the disk about each block that it frees, and syncs of the log wait behind
//! that: about half a second for each GiB. The blocks are freed by whichever comes last, the removal or the closing of the last
//! handle. So a removed file stays open here, and a thread shortens it once all other handles are closed. Each handle holds a
//! [shared lock](share) to show that it is open.
//!
//! This is only a matter of speed. After any error, the file is closed, and the system frees the rest at once.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, MutexGuard, Weak};
use std::thread;
use std::time::{Duration, Instant};

use quorate::rt::nonpoison::Mutex;
use rustix::fs::{FlockOperation, flock};

use crate::disk::free;

/// Bytes that are freed at a time.
const STEP_BYTES: u64 = 4 * 1024 * 1024;
/// Maximum number of files that wait. Further ones are freed at once.
const FILES_MAX: usize = 64;
/// Free space in bytes, beyond the size of the files that wait, below which they are freed at once.
const FREE_MIN: u64 = 1024 * 1024 * 1024;
/// Interval for checking whether the other handles of a file are closed.
const LOOK_AFTER: Duration = Duration::from_millis(100);

/// The removed files of a directory that still take space. Dropping this frees them at once.
#[derive(Debug)]
pub(crate) struct Reclaimer {
    directory: Arc<Path>,
    /// A thread runs while this is not empty.
    files: Mutex<VecDeque<Arc<Removed>>>,
}

#[derive(Debug)]
struct Removed {
    file: File,
    /// Its size when it was removed.
    bytes: u64,
}

impl Reclaimer {
    pub(crate) fn new(directory: Arc<Path>) -> Arc<Self> {
        Arc::new(Self { directory, files: Mutex::default() })
    }

    /// Takes a file that was just removed from the directory. This handle is writable, and holds no lock.
    pub(crate) fn add(self: &Arc<Self>, file: File) {
        let Some(removed) = Removed::of(file) else { return };
        let free = free(&removed.file).unwrap_or(0);
        let mut files = self.files();
        if files.len() == FILES_MAX || is_short(free.saturating_sub(removed.bytes), &files) {
            return;
        }
        let reclaimer = Arc::downgrade(self);
        let spawn = || thread::Builder::new().name("quorate-reclaim".into()).spawn(move || run(&reclaimer));
        if !files.is_empty() || spawn().is_ok() {
            files.push_back(Arc::new(removed));
        }
    }

    /// Shortens the oldest file that has no other handle. Returns the pause before the next step; `None` if no file is left.
    fn step(&self) -> Option<Duration> {
        let waiting = self.files().clone();
        let is_short = is_short(free(&waiting.front()?.file).unwrap_or(0), &waiting);
        let next = waiting.iter().find(|removed| is_short || removed.is_last_handle());
        let Some(next) = next else { return Some(LOOK_AFTER) };
        let begun = Instant::now();
        if is_short || !next.shorten(&self.directory).is_ok_and(|left| left > 0) {
            let mut files = self.files();
            files.retain(|removed| !Arc::ptr_eq(removed, next));
            if files.is_empty() {
                return None;
            }
        }
        // The log gets at least half of the disk's time.
        Some(begun.elapsed())
    }

    fn files(&self) -> MutexGuard<'_, VecDeque<Arc<Removed>>> {
        self.files.lock()
    }
}

impl Removed {
    /// `None` if the file is small, has another name, or cannot be locked.
    fn of(file: File) -> Option<Self> {
        let found = file.metadata().ok().filter(|found| found.nlink() == 0 && found.len() > STEP_BYTES)?;
        let locked = flock(&file, FlockOperation::NonBlockingLockExclusive);
        matches!(locked, Ok(()) | Err(rustix::io::Errno::WOULDBLOCK))
            .then(|| Self { file, bytes: found.len() })
    }

    fn is_last_handle(&self) -> bool {
        flock(&self.file, FlockOperation::NonBlockingLockExclusive).is_ok()
    }

    /// Frees one step. Returns the bytes that are left.
    fn shorten(&self, directory: &Path) -> io::Result<u64> {
        let size = self.file.metadata()?.len();
        if size == self.bytes {
            // Otherwise, a power failure could bring the name back, with a part of the content. The handle is a new one, because
            // each handle reports an error of the disk only once.
            File::open(directory)?.sync_all()?;
        }
        let left = size.saturating_sub(STEP_BYTES);
        self.file.set_len(left).map(|()| left)
    }
}

/// Keeps the content of a file that was just opened until this handle is closed, also if the file is removed.
///
/// # Errors
/// `NotFound` if the file was removed since it was opened.
pub(crate) fn share(file: File) -> io::Result<File> {
    // On a file system without locks, no file is shortened.
    let _ = flock(&file, FlockOperation::NonBlockingLockShared);
    if file.metadata()?.nlink() == 0 { Err(io::ErrorKind::NotFound.into()) } else { Ok(file) }
}

fn run(reclaimer: &Weak<Reclaimer>) {
    while let Some(pause) = reclaimer.upgrade().and_then(|reclaimer| reclaimer.step()) {
        thread::sleep(pause);
    }
}

/// Whether others may soon need the space of these files.
fn is_short(free: u64, files: &VecDeque<Arc<Removed>>) -> bool {
    free < files.iter().map(|removed| removed.bytes).fold(FREE_MIN, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{Directory as _, DiskDirectory, StoredFile as _};

    const BYTES: u64 = 2 * STEP_BYTES + 1;

    /// A large file that takes no space, and a handle without a lock.
    fn create(directory: &DiskDirectory, name: &str) -> File {
        directory.create(name).unwrap().set_len(BYTES).unwrap();
        File::options().write(true).open(directory.path().join(name)).unwrap()
    }

    #[test]
    fn a_removed_file_is_shortened_in_steps_once_its_last_handle_is_closed() {
        let dir = tempfile::tempdir().unwrap();
        let directory = DiskDirectory::open(dir.path()).unwrap();
        let (file, reader) = (create(&directory, "a"), directory.open("a").unwrap());
        fs::remove_file(dir.path().join("a")).unwrap();
        let removed = Removed::of(file).unwrap();
        assert!(!removed.is_last_handle());
        drop(reader);
        assert!(removed.is_last_handle());
        assert_eq!([(); 3].map(|()| removed.shorten(dir.path()).unwrap()), [STEP_BYTES + 1, 1, 0]);
    }

    #[test]
    fn a_file_in_use_stays_whole_and_does_not_delay_others() {
        let dir = tempfile::tempdir().unwrap();
        let directory = DiskDirectory::open(dir.path()).unwrap();
        let [_, _, unused] = ["read", "linked", "unused"].map(|name| create(&directory, name));
        let reader = directory.open("read").unwrap();
        fs::hard_link(dir.path().join("linked"), dir.path().join("link")).unwrap();
        ["read", "linked", "unused"].iter().for_each(|name| directory.remove(name).unwrap());
        assert_eq!(directory.list().unwrap(), ["link"]);
        // On a disk that is nearly full, nothing is shortened.
        while unused.size().unwrap() > 0 && directory.reclaimer.files().len() > 1 {
            thread::yield_now();
        }
        assert!(unused.size().unwrap() == 0 || directory.free().unwrap() < 2 * FREE_MIN);
        assert_eq!(reader.size().unwrap(), BYTES);
        assert_eq!(directory.open("link").unwrap().size().unwrap(), BYTES);
        drop(reader);
        while !directory.reclaimer.files().is_empty() {
            thread::yield_now();
        }
    }

    #[test]
    fn a_file_that_is_removed_while_it_is_opened_is_not_found() {
        let dir = tempfile::tempdir().unwrap();
        let directory = DiskDirectory::open(dir.path()).unwrap();
        let opened = create(&directory, "a");
        directory.remove("a").unwrap();
        assert_eq!(share(opened).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
