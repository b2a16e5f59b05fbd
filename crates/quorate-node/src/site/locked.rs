//! Exclusive locks of files and directories.

use std::fs::File;
use std::io;
use std::ops::{Deref, DerefMut};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

/// A file or a directory that is locked until this is dropped, or until the process ends.
#[derive(Debug)]
pub(crate) struct Locked(File);

impl Locked {
    /// Locks a file. Returns it as the inner error if it is locked already.
    pub(crate) fn try_new(file: File) -> io::Result<Result<Self, File>> {
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Ok(Self(file))),
            Err(Errno::WOULDBLOCK) => Ok(Err(file)),
            Err(error) => Err(error.into()),
        }
    }
}

impl Deref for Locked {
    type Target = File;

    fn deref(&self) -> &File {
        &self.0
    }
}

impl DerefMut for Locked {
    fn deref_mut(&mut self) -> &mut File {
        &mut self.0
    }
}

impl Drop for Locked {
    /// Closing is not enough: a child process that another thread is starting has a copy of the file until it runs.
    fn drop(&mut self) {
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_ends_although_a_child_process_has_a_copy_of_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let lock = || Locked::try_new(File::open(dir.path()).unwrap()).unwrap();
        let first = lock().unwrap();
        let _copy = first.try_clone().unwrap();
        lock().unwrap_err();
        drop(first);
        lock().unwrap();
    }
}
