//! The files of the machine on which the calling code runs. What has a name of [`std::fs`] works as it does there. Everything blocks.

#![expect(missing_docs, reason = "the standard library describes these names")]

use std::fmt;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_log::StoredFile;

use super::Host;
use super::system::{Handle, System};

/// An open file or folder. Clones share its position and its lock.
#[derive(Clone)]
pub struct File(pub(super) Arc<dyn Handle>);

/// How to open a [`File`].
#[derive(Debug, Clone, Copy)]
#[must_use]
pub struct OpenOptions {
    pub(super) read: bool,
    pub(super) write: bool,
    pub(super) append: bool,
    pub(super) create: bool,
    pub(super) create_new: bool,
    pub(super) truncate: bool,
    pub(super) mode: u32,
}

/// What the system knows about a file or folder.
#[derive(Debug, Clone, Copy)]
pub struct Metadata {
    pub is_dir: bool,
    pub is_file: bool,
    /// Length in bytes.
    pub len: u64,
    /// The kind and the permissions.
    pub mode: u32,
    /// The id of the [user](crate::User) to whom it belongs.
    pub owner: u32,
    pub device: u64,
    pub inode: u64,
}

/// A name in a folder. A link is neither a file nor a folder.
#[derive(Debug, Clone)]
pub struct DirEntry {
    pub path: PathBuf,
    pub is_dir: bool,
    pub is_file: bool,
}

impl File {
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        OpenOptions::new().read(true).open(path)
    }

    pub fn create(path: impl AsRef<Path>) -> io::Result<Self> {
        OpenOptions::new().write(true).create(true).truncate(true).open(path)
    }

    pub fn sync_all(&self) -> io::Result<()> {
        self.0.sync_all()
    }

    pub fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    pub fn metadata(&self) -> io::Result<Metadata> {
        self.0.metadata()
    }

    /// Free space on the disk of this file in bytes; `u64::MAX` if unknown.
    pub fn free(&self) -> io::Result<u64> {
        self.0.free()
    }

    /// Whether `path` leads to this file.
    pub fn has_name(&self, path: &Path) -> io::Result<bool> {
        let inode = self.metadata()?.inode;
        Ok(metadata(path).is_ok_and(|named| named.inode == inode))
    }

    /// The file of the operating system; `None` on a simulated host.
    pub fn native(&self) -> Option<&std::fs::File> {
        self.0.native()
    }
}

impl From<std::fs::File> for File {
    fn from(file: std::fs::File) -> Self {
        Self(Arc::new(file))
    }
}

impl StoredFile for File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.0.allocate(len)
    }
}

impl Read for File {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Write for File {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("File").finish_non_exhaustive()
    }
}

impl Default for OpenOptions {
    fn default() -> Self {
        let [read, write, append, create, create_new, truncate] = [false; 6];
        Self { read, write, append, create, create_new, truncate, mode: 0o666 }
    }
}

impl OpenOptions {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn read(self, read: bool) -> Self {
        Self { read, ..self }
    }

    pub fn write(self, write: bool) -> Self {
        Self { write, ..self }
    }

    pub fn append(self, append: bool) -> Self {
        Self { append, ..self }
    }

    pub fn create(self, create: bool) -> Self {
        Self { create, ..self }
    }

    pub fn create_new(self, create_new: bool) -> Self {
        Self { create_new, ..self }
    }

    pub fn truncate(self, truncate: bool) -> Self {
        Self { truncate, ..self }
    }

    pub fn mode(self, mode: u32) -> Self {
        Self { mode, ..self }
    }

    pub fn open(self, path: impl AsRef<Path>) -> io::Result<File> {
        host().open(path.as_ref(), &self).map(File)
    }
}

impl DirEntry {
    /// The last part of the path.
    pub fn name(&self) -> String {
        self.path.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }
}

pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.read_to_end(&mut bytes).map(|_| bytes)
}

pub fn write(path: impl AsRef<Path>, content: impl AsRef<[u8]>) -> io::Result<()> {
    File::create(path)?.write_all(content.as_ref())
}

/// Makes a file durable, or the names in a folder.
pub fn sync(path: impl AsRef<Path>) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Makes the name of a file or directory durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    sync(parent(path))
}

/// The folder of a path; `.` for a plain name.
pub fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

pub fn metadata(path: impl AsRef<Path>) -> io::Result<Metadata> {
    host().metadata(path.as_ref(), true)
}

pub fn symlink_metadata(path: impl AsRef<Path>) -> io::Result<Metadata> {
    host().metadata(path.as_ref(), false)
}

/// As [`Path::exists`]: `false` after any error.
pub fn exists(path: impl AsRef<Path>) -> bool {
    metadata(path).is_ok()
}

/// As [`Path::try_exists`].
pub fn try_exists(path: impl AsRef<Path>) -> io::Result<bool> {
    match metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        found => found.map(|_| true),
    }
}

/// As [`Path::is_dir`].
pub fn is_dir(path: impl AsRef<Path>) -> bool {
    metadata(path).is_ok_and(|found| found.is_dir)
}

pub fn read_link(path: impl AsRef<Path>) -> io::Result<PathBuf> {
    host().read_link(path.as_ref())
}

pub fn canonicalize(path: impl AsRef<Path>) -> io::Result<PathBuf> {
    host().canonicalize(path.as_ref())
}

/// The names in a folder, in any order.
pub fn list(dir: impl AsRef<Path>) -> io::Result<Vec<DirEntry>> {
    host().list(dir.as_ref())
}

pub fn create_dir(dir: impl AsRef<Path>) -> io::Result<()> {
    host().create_dir(dir.as_ref(), false, 0o777)
}

pub fn create_dir_all(dir: impl AsRef<Path>) -> io::Result<()> {
    host().create_dir(dir.as_ref(), true, 0o777)
}

/// As [`create_dir_all`]. Only the owner can open the new folders.
pub fn create_private_dir_all(dir: impl AsRef<Path>) -> io::Result<()> {
    host().create_dir(dir.as_ref(), true, 0o700)
}

pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    host().rename(from.as_ref(), to.as_ref())
}

/// On a simulated machine, the second name is that of a copy.
pub fn hard_link(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    host().hard_link(from.as_ref(), to.as_ref())
}

pub fn remove_file(file: impl AsRef<Path>) -> io::Result<()> {
    host().remove_file(file.as_ref())
}

pub fn remove_dir_all(dir: impl AsRef<Path>) -> io::Result<()> {
    host().remove_dir_all(dir.as_ref())
}

fn host() -> Arc<dyn System> {
    Host::default().0
}
