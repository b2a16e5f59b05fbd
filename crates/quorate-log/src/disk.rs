//! [`DiskDirectory`]: the log's directory on a real disk.

use std::collections::hash_map::RandomState;
use std::fs::{self, File, OpenOptions};
use std::hash::{BuildHasher, Hasher};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock, fstatvfs};
use rustix::io::Errno;

use crate::files::{Directory, LockFailure, StoredFile};
use crate::reclaim::{Reclaimer, share};

/// Name of the lock file, which locks the whole directory; it holds the owner's process id.
const LOCK_FILE: &str = "LOCK";

/// A directory on disk, created with mode 0700 if it does not exist.
///
/// A thread frees the space of large removed files in small steps, so that syncs of the log do not wait for it. With little free
/// space, they are freed at once. Only handles from [`Directory::open`] and [`Directory::create`] can still read a removed file.
#[derive(Debug, Clone)]
pub struct DiskDirectory {
    path: Arc<Path>,
    /// Kept open, so that syncing a new file name never fails for lack of a file descriptor.
    handle: Arc<File>,
    opened_at: Instant,
    pub(crate) reclaimer: Arc<Reclaimer>,
}

impl DiskDirectory {
    /// Opens the directory at `path`; creates it and its parents if needed.
    ///
    /// # Errors
    /// Any error of the operating system, for example if the path is a file.
    pub fn open(path: impl Into<PathBuf>) -> io::Result<Self> {
        let path: PathBuf = path.into();
        let existed = path.is_dir();
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
        if !existed && let Some(parent) = path.parent() {
            let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
            File::open(parent)?.sync_all()?;
        }
        let handle = Arc::new(File::open(&path)?);
        let path: Arc<Path> = path.into();
        Ok(Self { reclaimer: Reclaimer::new(path.clone()), path, handle, opened_at: Instant::now() })
    }

    /// Path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Directory for DiskDirectory {
    type File = File;
    type Lock = DirectoryLock;

    fn create(&self, name: &str) -> io::Result<File> {
        share(
            OpenOptions::new()
                .read(true)
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(self.path.join(name))?,
        )
    }

    fn open(&self, name: &str) -> io::Result<File> {
        share(OpenOptions::new().read(true).write(true).open(self.path.join(name))?)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let path = self.path.join(name);
        let file = OpenOptions::new().read(true).write(true).open(&path);
        fs::remove_file(path)?;
        if let Ok(file) = file {
            self.reclaimer.add(file);
        }
        Ok(())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        names.sort();
        Ok(names)
    }

    fn sync(&self) -> io::Result<()> {
        self.handle.sync_all()
    }

    fn free(&self) -> io::Result<u64> {
        free(&self.handle)
    }

    fn lock(&self) -> Result<DirectoryLock, LockFailure> {
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(self.path.join(LOCK_FILE))
            .map_err(LockFailure::Io)?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(Errno::WOULDBLOCK) => {
                let mut text = String::new();
                let _ = file.read_to_string(&mut text);
                return Err(LockFailure::Held { pid: text.trim().parse().ok() });
            }
            Err(errno) => return Err(LockFailure::Io(errno.into())),
        }
        // The process id is only for the message that a second process prints; the lock itself is flock's. Overwrite
        // the old id in place and ignore errors, because the disk may be full.
        let owner = format!("{}\n", std::process::id());
        let _ =
            FileExt::write_all_at(&file, owner.as_bytes(), 0).and_then(|()| file.set_len(owner.len() as u64));
        Ok(DirectoryLock { file })
    }

    fn new_id(&self) -> u128 {
        // The standard library seeds `RandomState` from the operating system's random source.
        let draw = || u128::from(RandomState::new().build_hasher().finish());
        (draw() << 64) | draw()
    }

    fn location(&self) -> String {
        self.path.display().to_string()
    }

    fn now(&self) -> Duration {
        self.opened_at.elapsed()
    }
}

/// Free space on the disk of a file, in bytes.
pub(crate) fn free(file: &File) -> io::Result<u64> {
    let disk = fstatvfs(file)?;
    // Some file systems, such as network ones, do not report their size.
    Ok(if disk.f_blocks == 0 { u64::MAX } else { disk.f_bavail.saturating_mul(disk.f_frsize) })
}

/// Whether an error is a temporary shortage of file descriptors or memory, not a fault of the disk.
pub(crate) fn is_shortage(error: &io::Error) -> bool {
    let errno = Errno::from_io_error(error);
    errno.is_some_and(|errno| matches!(errno, Errno::MFILE | Errno::NFILE | Errno::NOMEM | Errno::AGAIN))
}

/// The operating system's error for a process with too many open files.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn out_of_descriptors() -> io::Error {
    Errno::MFILE.into()
}

/// Lock on a [`DiskDirectory`]; released on drop or when the process dies.
#[derive(Debug)]
pub struct DirectoryLock {
    file: File,
}

impl Drop for DirectoryLock {
    /// Closing is not enough: a child process that another thread is starting has a copy of the file until it runs.
    fn drop(&mut self) {
        let _ = flock(&self.file, FlockOperation::Unlock);
    }
}

impl StoredFile for File {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut done = 0;
        while let Some(rest) = buf.get_mut(done..)
            && !rest.is_empty()
        {
            match FileExt::read_at(self, rest, offset.saturating_add(done as u64)) {
                Ok(0) => break,
                Ok(n) => done += n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(buf, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        File::sync_data(self)
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    #[cfg(target_os = "linux")]
    fn allocate(&self, len: u64) -> io::Result<()> {
        let size = self.size()?;
        match rustix::fs::fallocate(self, rustix::fs::FallocateFlags::empty(), 0, len) {
            Ok(()) => self.sync_all(),
            // Not every file system supports it. Any other cause also fails the writes.
            Err(_) => self.zero_fill(size, len),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocation_keeps_the_contents_and_adds_zeroes() {
        let file = tempfile::tempfile().unwrap();
        StoredFile::write_at(&file, b"kept", 0).unwrap();
        file.allocate(100_000).unwrap();
        let mut bytes = vec![1; 100_001];
        assert_eq!(StoredFile::read_at(&file, &mut bytes, 0).unwrap(), 100_000);
        assert!(bytes.starts_with(b"kept") && bytes[4..100_000].iter().all(|byte| *byte == 0));
    }

    #[test]
    fn a_lock_ends_although_a_child_process_has_a_copy_of_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let directory = DiskDirectory::open(dir.path()).unwrap();
        let lock = directory.lock().unwrap();
        let _copy = lock.file.try_clone().unwrap();
        assert!(directory.lock().is_err());
        drop(lock);
        assert!(directory.lock().is_ok());
    }
}
