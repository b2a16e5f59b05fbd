//! Writes a file that appears whole or not at all: a backup, a dump, a token or a certificate.
//!
//! On Linux, the file has no name until it is complete, so it vanishes if the process is killed. Other systems, and file systems such as
//! NFS, have no such files. There it has the suffix [`UNFINISHED`], and is locked. The next writer of the same name removes such a file if
//! no process has its lock.

mod native;

use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use quorate_log::StoredFile as _;

use super::Host;
use super::fs::{self, File, OpenOptions};
use super::locked::FileLock;

/// Mode of files that only their owner may read.
pub const PRIVATE: u32 = 0o600;

/// The suffix of a file that needs a name before it is complete.
pub const UNFINISHED: &str = ".unfinished";

/// Size of the data after which a file is synced, in bytes. A node that has its log on the same disk would wait for more.
const SYNC_EVERY: u64 = 4 * 1024 * 1024;

/// Maximum number of links that lead to a file that does not exist yet. Linux follows as many.
const LINKS_MAX: usize = 40;

/// Maximum attempts to take the unfinished name while other processes take it too.
const ATTEMPTS_MAX: usize = 8;

/// A file that is being written. Unless it is [finished](Self::finish), an older file keeps its content. All methods block.
///
/// The error [`ErrorKind::ResourceBusy`] means that another process writes the same file.
#[derive(Debug)]
pub struct NewFile {
    file: File,
    /// `None` for a file that never gets a name.
    path: Option<PathBuf>,
    unfinished: Option<UnfinishedName>,
    written: u64,
    synced: u64,
}

/// The temporary name of a file, which is removed on drop.
#[derive(Debug)]
struct UnfinishedName {
    path: PathBuf,
    lock: FileLock,
}

impl NewFile {
    /// Begins a file with this mode. If it replaces another one, it gets the owner and the mode of that instead. Links are followed.
    ///
    /// # Errors
    ///
    /// Also if `path` is a directory, a device or a pipe, or if this user cannot give the file to the owner of the old one.
    pub fn create(path: &Path, mode: u32) -> io::Result<Self> {
        let path = target(path)?;
        let mode = if fs::try_exists(&path)? { PRIVATE } else { mode };
        let name = unfinished_name(&path)?;
        remove_leftover(&name)?;

        let (file, unfinished) = match native::create_unnamed(fs::parent(&path), mode)? {
            Some(file) if native::can_link(&file) => (file, None),
            _ => {
                let unfinished = UnfinishedName::create(name, mode)?;
                (File::clone(&unfinished.lock), Some(unfinished))
            }
        };
        // Fail before the caller does its work.
        native::keep_owner(&file, &path)?;
        Ok(Self { file, path: Some(path), unfinished, written: 0, synced: 0 })
    }

    /// Empties a file from [`unnamed_in`], and writes to it. Finishing gives it no name.
    pub fn over(file: File) -> io::Result<Self> {
        file.set_len(0)?;
        Ok(Self { file, path: None, unfinished: None, written: 0, synced: 0 })
    }

    /// The file, to read what was written. On a network share (SMB), a locked file can only be read where it was opened.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// The name that the file will get, after all links.
    pub fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    /// Makes what was written durable, but does not replace an older file yet.
    pub fn sync(&mut self) -> io::Result<()> {
        // On macOS, `sync_data` fails on most network shares.
        self.file.sync_all()?;
        self.synced = self.written;
        Ok(())
    }

    /// Makes the file durable, and gives it its name.
    pub fn finish(mut self) -> io::Result<()> {
        match self.path.take() {
            Some(path) => self.finish_as(&path),
            None => Ok(()),
        }
    }

    /// As [`finish`](Self::finish), with another name on the same file system.
    pub fn finish_as(mut self, path: &Path) -> io::Result<()> {
        let path = target(path)?;
        native::keep_owner(&self.file, &path)?;
        native::keep_permissions(&self.file, &path)?;
        self.sync()?;

        let unfinished = match self.unfinished.take() {
            Some(unfinished) => unfinished,
            None => match self.link(&path) {
                // No system call replaces a file by one without a name.
                Err(error) if error.kind() == ErrorKind::AlreadyExists => self.link_unfinished(&path)?,
                linked => return linked.and_then(|()| fs::sync_parent(&path)),
            },
        };
        fs::rename(&unfinished.path, &path)?;
        fs::sync_parent(&path)
    }

    /// As [`finish`](Self::finish), but leaves a file as it is that exists by now.
    pub fn finish_unless_present(mut self) -> io::Result<()> {
        let Some(path) = self.path.take() else { return Ok(()) };
        self.sync()?;
        let named = match &self.unfinished {
            // Other writers of this file need the same lock, so none can finish in between.
            Some(_) if fs::try_exists(&path)? => Ok(()),
            Some(unfinished) => fs::rename(&unfinished.path, &path),
            None => self.link(&path),
        };
        match named {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
            _ => fs::sync_parent(&path),
        }
    }

    fn link(&self, path: &Path) -> io::Result<()> {
        native::link(&self.file, path)?;
        // The number of links belongs to the file. If only the folder were durable, it could name a file that counts as deleted.
        self.file.sync_all()
    }

    fn link_unfinished(&self, path: &Path) -> io::Result<UnfinishedName> {
        let path = unfinished_name(path)?;
        let lock = FileLock::try_new(self.file.clone())?.map_err(|_| busy())?;
        remove_leftover(&path)?;
        let unfinished = UnfinishedName { path, lock };
        match self.link(&unfinished.path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Err(busy()),
            linked => linked.map(|()| unfinished),
        }
    }
}

impl Write for NewFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(bytes, self.written)?;
        self.written = self.written.saturating_add(bytes.len() as u64);
        if self.written.saturating_sub(self.synced) >= SYNC_EVERY {
            self.sync()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl UnfinishedName {
    fn create(path: PathBuf, mode: u32) -> io::Result<Self> {
        let options = OpenOptions::new().read(true).write(true).create_new(true).mode(mode);
        for _ in 0..ATTEMPTS_MAX {
            let file = match options.open(&path) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => return Err(busy()),
                file => file?,
            };
            // Before it was locked, another process may have removed the file as a leftover.
            if let Ok(lock) = FileLock::try_new(file)?
                && lock.has_name(&path)?
            {
                return Ok(Self { path, lock });
            }
        }
        Err(busy())
    }
}

impl Drop for UnfinishedName {
    fn drop(&mut self) {
        // After the rename, a file of this name belongs to another writer.
        if self.lock.has_name(&self.path).unwrap_or(false)
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::warn!(file = %self.path.display(), %error, "cannot remove an unfinished file");
        }
    }
}

/// Creates a private file without a name, on the disk of this folder. Its space is free again when it is closed, however the process ends.
pub fn unnamed_in(dir: &Path) -> io::Result<File> {
    if let Some(file) = native::create_unnamed(dir, PRIVATE)? {
        return Ok(file);
    }
    let path = dir.join(format!("{:016x}{UNFINISHED}", Host::default().random()));
    let file = OpenOptions::new().read(true).write(true).create_new(true).mode(PRIVATE).open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}

/// The regular file that a name refers to, or will refer to. Renaming a file to the name itself would replace a link, or even a device.
pub fn target(name: &Path) -> io::Result<PathBuf> {
    match fs::metadata(name) {
        Ok(found) if found.is_file => return fs::canonicalize(name),
        Ok(_) => return Err(io::Error::other("it exists, and is not a regular file")),
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        Err(_) => {}
    }

    let mut path = name.to_owned();
    for _ in 0..LINKS_MAX {
        match fs::read_link(&path) {
            Ok(next) => path = fs::parent(&path).join(next),
            Err(_) => return Ok(path),
        }
    }
    Err(io::Error::other("too many links"))
}

fn unfinished_name(path: &Path) -> io::Result<PathBuf> {
    if path.file_name().is_none() || path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        return Err(io::Error::other("it is not the name of a file"));
    }
    let mut name = path.to_owned();
    name.as_mut_os_string().push(UNFINISHED);
    Ok(name)
}

/// Removes the unfinished file of a process that was killed.
fn remove_leftover(path: &Path) -> io::Result<()> {
    let remove = || {
        if !fs::symlink_metadata(path)?.is_file {
            return Err(io::Error::other("it is not a regular file"));
        }
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let lock = FileLock::try_new(file)?.map_err(|_| busy())?;
        // The previous owner of the lock may have renamed or removed the file since it was opened.
        if lock.has_name(path)? { fs::remove_file(path) } else { Ok(()) }
    };
    match remove() {
        Err(error) if error.kind() == ErrorKind::ResourceBusy => Err(error),
        Err(error) if fs::symlink_metadata(path).is_ok() => {
            Err(io::Error::new(error.kind(), format!("{} is in the way: {error}", path.display())))
        }
        _ => Ok(()),
    }
}

fn busy() -> io::Error {
    io::Error::new(
        ErrorKind::ResourceBusy,
        "another process is writing it; wait for it, or give another name",
    )
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;
    use crate::simulated::World;

    fn names(dir: &Path) -> Vec<String> {
        let mut names: Vec<String> = fs::list(dir).unwrap().iter().map(fs::DirEntry::name).collect();
        names.sort();
        names
    }

    fn begun(path: &Path, text: &str) -> NewFile {
        let mut file = NewFile::create(path, PRIVATE).unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file
    }

    fn replaces_whole_or_not_at_all(dir: &Path) {
        let path = dir.join("file");
        fs::write(dir.join("file.unfinished"), "of a process that was killed").unwrap();
        begun(&path, "first").finish_unless_present().unwrap();
        begun(&path, "ignored").finish_unless_present().unwrap();
        drop(begun(&path, "dropped"));
        assert_eq!(fs::read(&path).unwrap(), b"first");

        begun(&path, "second").finish().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"second");

        let mut unnamed = NewFile::over(unnamed_in(dir).unwrap()).unwrap();
        unnamed.write_all(b"third").unwrap();
        assert_eq!(io::read_to_string(unnamed.file().clone()).unwrap(), "third");
        assert_eq!(names(dir), ["file"]);
    }

    #[test]
    fn a_file_is_replaced_whole_or_not_at_all() {
        replaces_whole_or_not_at_all(tempfile::tempdir().unwrap().path());
    }

    #[test]
    fn without_unnamed_files_the_unfinished_one_is_locked() {
        World::new(1).block_on(async {
            let (dir, path) = (Path::new("/files"), Path::new("/files/file"));
            fs::create_dir(dir).unwrap();
            replaces_whole_or_not_at_all(dir);

            let _first = begun(path, "first");
            assert_eq!(NewFile::create(path, PRIVATE).unwrap_err().kind(), ErrorKind::ResourceBusy);
            assert_eq!(names(dir), ["file", "file.unfinished"]);
        });
    }

    #[test]
    fn a_link_stays_a_link_and_its_file_keeps_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        let [link, second_link, file] = ["link", "second", "file"].map(|name| dir.path().join(name));
        symlink("file", &link).unwrap();
        symlink(&link, &second_link).unwrap();
        let mode = || fs::metadata(&file).unwrap().mode & 0o777;

        begun(&second_link, "first").finish().unwrap();
        assert_eq!(mode(), PRIVATE);

        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o640)).unwrap();
        let second = begun(&second_link, "second");
        assert_eq!(second.file().metadata().unwrap().mode & 0o777, PRIVATE, "until it is complete");
        second.finish().unwrap();
        assert_eq!((fs::read(&file).unwrap(), mode()), (b"second".to_vec(), 0o640));
        assert!(link.is_symlink() && second_link.is_symlink());
    }
}
