//! Exclusive locks of files and directories.

use std::io::{self, Read as _, Write as _};
use std::ops::{Deref, DerefMut};
use std::path::Path;

use super::Host;
use super::fs::{File, OpenOptions};

/// A file or a directory that is locked until this is dropped, or until the process ends.
#[derive(Debug)]
pub struct FileLock(File);

impl FileLock {
    /// Locks a file. Returns it as the inner error if it is locked already.
    pub fn try_new(file: File) -> io::Result<Result<Self, File>> {
        Ok(if file.0.try_lock()? { Ok(Self(file)) } else { Err(file) })
    }

    /// Locks a file that names its owner, and creates it if needed. The inner error is the process that has the lock, if known.
    pub fn for_process(path: &Path, mode: u32) -> io::Result<Result<Self, Option<u32>>> {
        let file = OpenOptions::new().create(true).read(true).write(true).mode(mode).open(path)?;
        let mut file = match Self::try_new(file)? {
            Ok(file) => file,
            Err(held) => {
                return Ok(Err(io::read_to_string(held.take(20))
                    .ok()
                    .and_then(|pid| pid.trim().parse().ok())));
            }
        };
        // Only for the message of a second process. Ignore errors, such as a full disk.
        let owner = format!("{}\n", Host::default().0.process_id());
        let _ = file.write_all(owner.as_bytes()).and_then(|()| file.set_len(owner.len() as u64));
        Ok(Ok(file))
    }
}

impl Deref for FileLock {
    type Target = File;

    fn deref(&self) -> &File {
        &self.0
    }
}

impl DerefMut for FileLock {
    fn deref_mut(&mut self) -> &mut File {
        &mut self.0
    }
}

impl Drop for FileLock {
    /// Closing is not enough: a child process that another thread is starting has a copy of the file until it runs.
    fn drop(&mut self) {
        self.0.0.unlock();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_ends_although_a_child_process_has_a_copy_of_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let lock = || FileLock::try_new(File::open(dir.path()).unwrap()).unwrap();
        let first = lock().unwrap();
        let _copy = File::clone(&first);
        lock().unwrap_err();
        drop(first);
        lock().unwrap();
    }
}
