//! The part of `std::fs` that a store needs, on a [`Disk`](super::Disk) with simulated power failures.
//!
//! Names and behaviour are those of the standard library, so a store only changes one line for its tests:
//!
//! ```
//! #[cfg(test)]
//! use quorate::testing::crash::fs;
//! #[cfg(not(test))]
//! use std::fs;
//! # fs::exists("/").unwrap();
//! ```
//!
//! Paths on a simulated disk use that disk. All other paths use the real file system, so the store's other tests run as
//! before. [`File`] has the methods of `std::os::unix::fs::FileExt`. Links, permissions, memory maps and locks are not
//! available, so a store cannot use them in these tests.

use std::ffi::OsString;
use std::io;
use std::io::{Read, Seek, SeekFrom, Write};
#[cfg(unix)]
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard};

use quorate_rt::nonpoison::Mutex;

use super::disk::{SharedCrashDisk, TreeNode};

/// An open file, or an open directory that can be synced.
#[derive(Debug)]
pub struct File {
    inner: FileBackend,
}

#[derive(Debug)]
enum FileBackend {
    Real(std::fs::File),
    Disk(SimulatedFile),
}

struct SimulatedFile {
    world: Arc<SharedCrashDisk>,
    node: TreeNode,
    at: Arc<Mutex<u64>>,
    access: OpenOptions,
}

impl std::fmt::Debug for SimulatedFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SimulatedFile").field("node", &self.node).finish_non_exhaustive()
    }
}

impl File {
    /// Opens a file for reading.
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        OpenOptions::new().read(true).open(path)
    }

    /// Opens a file for writing. It is created, or truncated if it exists.
    pub fn create(path: impl AsRef<Path>) -> io::Result<Self> {
        OpenOptions::new().write(true).create(true).truncate(true).open(path)
    }

    /// Creates a file for reading and writing. Errors if it exists.
    pub fn create_new(path: impl AsRef<Path>) -> io::Result<Self> {
        OpenOptions::new().read(true).write(true).create_new(true).open(path)
    }

    /// Options for opening a file.
    pub fn options() -> OpenOptions {
        OpenOptions::new()
    }

    /// Makes all writes to a file durable, or all names in a directory.
    pub fn sync_all(&self) -> io::Result<()> {
        match &self.inner {
            FileBackend::Real(file) => file.sync_all(),
            FileBackend::Disk(file) => file.world.sync(file.node),
        }
    }

    /// Like [`sync_all`](Self::sync_all).
    pub fn sync_data(&self) -> io::Result<()> {
        match &self.inner {
            FileBackend::Real(file) => file.sync_data(),
            FileBackend::Disk(_) => self.sync_all(),
        }
    }

    /// Truncates the file, or extends it with zeros.
    pub fn set_len(&self, len: u64) -> io::Result<()> {
        match &self.inner {
            FileBackend::Real(file) => file.set_len(len),
            FileBackend::Disk(file) => {
                file.world.set_len(file.to_write()?, len);
                Ok(())
            }
        }
    }

    /// Metadata of the file.
    pub fn metadata(&self) -> io::Result<Metadata> {
        match &self.inner {
            FileBackend::Real(file) => file.metadata().map(Metadata::real),
            FileBackend::Disk(file) => Ok(Metadata::of(&file.world, file.node)),
        }
    }

    /// Another handle with the same position in the file.
    pub fn try_clone(&self) -> io::Result<Self> {
        let inner = match &self.inner {
            FileBackend::Real(file) => FileBackend::Real(file.try_clone()?),
            FileBackend::Disk(SimulatedFile { world, node, at, access }) => {
                FileBackend::Disk(SimulatedFile {
                    world: world.clone(),
                    node: *node,
                    at: at.clone(),
                    access: access.clone(),
                })
            }
        };
        Ok(Self { inner })
    }
}

#[cfg(unix)]
impl File {
    /// Reads from `offset`. Returns the number of bytes read.
    pub fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        match &self.inner {
            FileBackend::Real(file) => FileExt::read_at(file, buf, offset),
            FileBackend::Disk(file) => Ok(file.world.read(file.to_read()?, buf, offset)),
        }
    }

    /// Fills `buf` from `offset`, or errors.
    pub fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        match &self.inner {
            FileBackend::Real(file) => FileExt::read_exact_at(file, buf, offset),
            FileBackend::Disk(_) if self.read_at(buf, offset)? < buf.len() => {
                Err(io::ErrorKind::UnexpectedEof.into())
            }
            FileBackend::Disk(_) => Ok(()),
        }
    }

    /// Writes at `offset`. Returns the number of bytes written.
    pub fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        match &self.inner {
            FileBackend::Real(file) => FileExt::write_at(file, buf, offset),
            FileBackend::Disk(file) => {
                file.world.write(file.to_write()?, buf, offset);
                Ok(buf.len())
            }
        }
    }

    /// Writes all of `buf` at `offset`.
    pub fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        match &self.inner {
            FileBackend::Real(file) => FileExt::write_all_at(file, buf, offset),
            FileBackend::Disk(_) => self.write_at(buf, offset).map(drop),
        }
    }
}

impl SimulatedFile {
    fn file(&self, allowed: bool) -> io::Result<u64> {
        match self.node {
            TreeNode::File(file) if allowed => Ok(file),
            TreeNode::File(_) => Err(io::ErrorKind::PermissionDenied.into()),
            TreeNode::Dir(_) => Err(io::ErrorKind::IsADirectory.into()),
        }
    }

    fn to_read(&self) -> io::Result<u64> {
        self.file(self.access.read)
    }

    fn to_write(&self) -> io::Result<u64> {
        self.file(self.access.write || self.access.append)
    }

    fn at(&self) -> MutexGuard<'_, u64> {
        self.at.lock()
    }
}

impl Read for &File {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match &self.inner {
            FileBackend::Real(file) => (&mut &*file).read(buf),
            FileBackend::Disk(file) => {
                let mut at = file.at();
                let count = file.world.read(file.to_read()?, buf, *at);
                *at = at.saturating_add(count as u64);
                Ok(count)
            }
        }
    }
}

impl Write for &File {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        match &self.inner {
            FileBackend::Real(file) => (&mut &*file).write(buf),
            FileBackend::Disk(file) => {
                let node = file.to_write()?;
                let mut at = file.at();
                if file.access.append {
                    *at = file.world.len(node);
                }
                file.world.write(node, buf, *at);
                *at = at.saturating_add(buf.len() as u64);
                Ok(buf.len())
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for &File {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        match &self.inner {
            FileBackend::Real(file) => (&mut &*file).seek(to),
            FileBackend::Disk(file) => {
                let mut at = file.at();
                let found = match to {
                    SeekFrom::Start(offset) => Some(offset),
                    SeekFrom::End(offset) => file.world.len(file.file(true)?).checked_add_signed(offset),
                    SeekFrom::Current(offset) => at.checked_add_signed(offset),
                };
                *at = found.ok_or(io::ErrorKind::InvalidInput)?;
                Ok(*at)
            }
        }
    }
}

impl Read for File {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        (&*self).read(buf)
    }
}

impl Write for File {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        (&*self).write(buf)
    }

    fn flush(&mut self) -> io::Result<()> {
        (&*self).flush()
    }
}

impl Seek for File {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        (&*self).seek(to)
    }
}

/// Options for opening a file. As in the standard library, all are off at first.
#[derive(Debug, Clone, Default)]
pub struct OpenOptions {
    read: bool,
    write: bool,
    append: bool,
    truncate: bool,
    create: bool,
    create_new: bool,
}

impl OpenOptions {
    /// All options are off.
    pub fn new() -> Self {
        Self::default()
    }

    /// Opens for reading.
    pub fn read(&mut self, read: bool) -> &mut Self {
        self.read = read;
        self
    }

    /// Opens for writing.
    pub fn write(&mut self, write: bool) -> &mut Self {
        self.write = write;
        self
    }

    /// Opens for writing at the end.
    pub fn append(&mut self, append: bool) -> &mut Self {
        self.append = append;
        self
    }

    /// Removes the existing content.
    pub fn truncate(&mut self, truncate: bool) -> &mut Self {
        self.truncate = truncate;
        self
    }

    /// Creates the file if it does not exist.
    pub fn create(&mut self, create: bool) -> &mut Self {
        self.create = create;
        self
    }

    /// Creates the file. Errors if it exists.
    pub fn create_new(&mut self, create_new: bool) -> &mut Self {
        self.create_new = create_new;
        self
    }

    /// Opens the file.
    pub fn open(&self, path: impl AsRef<Path>) -> io::Result<File> {
        let path = path.as_ref();
        let Some(found) = SharedCrashDisk::find(path) else { return self.open_real(path) };
        let (world, way) = found?;
        let node = match world.node(&way) {
            Ok(_) if self.create_new => return Err(io::ErrorKind::AlreadyExists.into()),
            Ok(node) => node,
            Err(error) if error.kind() == io::ErrorKind::NotFound && (self.create || self.create_new) => {
                TreeNode::File(world.create(&way, false)?)
            }
            Err(error) => return Err(error),
        };
        let file = SimulatedFile { world, node, at: Arc::default(), access: self.clone() };
        if self.truncate && file.world.len(file.to_write()?) > 0 {
            file.world.set_len(file.to_write()?, 0);
        }
        Ok(File { inner: FileBackend::Disk(file) })
    }

    fn open_real(&self, path: &Path) -> io::Result<File> {
        let mut options = std::fs::OpenOptions::new();
        options.read(self.read).write(self.write).append(self.append);
        options.truncate(self.truncate).create(self.create).create_new(self.create_new);
        Ok(File { inner: FileBackend::Real(options.open(path)?) })
    }
}

/// Metadata of a file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metadata {
    len: u64,
    is_dir: bool,
}

impl Metadata {
    fn real(metadata: std::fs::Metadata) -> Self {
        Self { len: metadata.len(), is_dir: metadata.is_dir() }
    }

    fn of(world: &SharedCrashDisk, node: TreeNode) -> Self {
        match node {
            TreeNode::File(file) => Self { len: world.len(file), is_dir: false },
            TreeNode::Dir(_) => Self { len: 0, is_dir: true },
        }
    }

    /// The length of a file in bytes.
    #[expect(clippy::len_without_is_empty, reason = "as in the standard library")]
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Whether it is a file.
    pub fn is_file(&self) -> bool {
        !self.is_dir
    }

    /// Whether it is a directory.
    pub fn is_dir(&self) -> bool {
        self.is_dir
    }
}

/// An entry of a directory.
#[derive(Debug, Clone)]
pub struct DirEntry {
    path: PathBuf,
}

impl DirEntry {
    /// The path of the directory with the name of the entry.
    pub fn path(&self) -> PathBuf {
        self.path.clone()
    }

    /// The name of the entry.
    pub fn file_name(&self) -> OsString {
        self.path.file_name().unwrap_or_default().to_os_string()
    }

    /// Metadata of the file or directory.
    pub fn metadata(&self) -> io::Result<Metadata> {
        metadata(&self.path)
    }

    /// Like [`metadata`](Self::metadata). Use it to distinguish files from directories.
    pub fn file_type(&self) -> io::Result<Metadata> {
        self.metadata()
    }
}

/// The entries of a directory.
pub fn read_dir(path: impl AsRef<Path>) -> io::Result<impl Iterator<Item = io::Result<DirEntry>>> {
    let path = path.as_ref();
    let names: Vec<io::Result<DirEntry>> = match SharedCrashDisk::find(path) {
        None => std::fs::read_dir(path)?.map(|entry| Ok(DirEntry { path: entry?.path() })).collect(),
        Some(found) => {
            let (world, way) = found?;
            let TreeNode::Dir(dir) = world.node(&way)? else {
                return Err(io::ErrorKind::NotADirectory.into());
            };
            world.list(dir).into_iter().map(|name| Ok(DirEntry { path: path.join(name) })).collect()
        }
    };
    Ok(names.into_iter())
}

/// Metadata of the file or directory at `path`.
pub fn metadata(path: impl AsRef<Path>) -> io::Result<Metadata> {
    let path = path.as_ref();
    let Some(found) = SharedCrashDisk::find(path) else { return std::fs::metadata(path).map(Metadata::real) };
    let (world, way) = found?;
    Ok(Metadata::of(&world, world.node(&way)?))
}

/// Whether `path` exists.
pub fn exists(path: impl AsRef<Path>) -> io::Result<bool> {
    match metadata(path) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// The content of a file.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    File::open(path)?.read_to_end(&mut content)?;
    Ok(content)
}

/// The content of a text file.
pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    String::from_utf8(read(path)?).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Replaces the content of a file, or creates it. Does not sync.
pub fn write(path: impl AsRef<Path>, content: impl AsRef<[u8]>) -> io::Result<()> {
    File::create(path)?.write_all(content.as_ref())
}

/// Renames a file or directory. Replaces an existing one of that name.
pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    let (from, to) = (from.as_ref(), to.as_ref());
    match (SharedCrashDisk::find(from), SharedCrashDisk::find(to)) {
        (None, None) => std::fs::rename(from, to),
        (Some(from), Some(to)) => {
            let ((world, from), (other, to)) = (from?, to?);
            if Arc::ptr_eq(&world, &other) {
                world.rename(&from, &to)
            } else {
                Err(io::ErrorKind::CrossesDevices.into())
            }
        }
        _ => Err(io::ErrorKind::CrossesDevices.into()),
    }
}

/// Removes a file.
pub fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    let path = path.as_ref();
    let Some(found) = SharedCrashDisk::find(path) else { return std::fs::remove_file(path) };
    let (world, way) = found?;
    match world.node(&way)? {
        TreeNode::File(_) => world.remove(&way),
        TreeNode::Dir(_) => Err(io::ErrorKind::IsADirectory.into()),
    }
}

/// Removes an empty directory.
pub fn remove_dir(path: impl AsRef<Path>) -> io::Result<()> {
    let path = path.as_ref();
    let Some(found) = SharedCrashDisk::find(path) else { return std::fs::remove_dir(path) };
    let (world, way) = found?;
    match world.node(&way)? {
        TreeNode::Dir(_) => world.remove(&way),
        TreeNode::File(_) => Err(io::ErrorKind::NotADirectory.into()),
    }
}

/// Removes a directory and its content, one entry after the other.
pub fn remove_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    for entry in read_dir(&path)? {
        let entry = entry?;
        if entry.metadata()?.is_dir() { remove_dir_all(entry.path())? } else { remove_file(entry.path())? }
    }
    remove_dir(path)
}

/// Creates a directory. Errors if the path exists.
pub fn create_dir(path: impl AsRef<Path>) -> io::Result<()> {
    let path = path.as_ref();
    let Some(found) = SharedCrashDisk::find(path) else { return std::fs::create_dir(path) };
    let (world, way) = found?;
    world.create(&way, true).map(drop)
}

/// Creates a directory and its missing parents.
pub fn create_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    let path = path.as_ref();
    match metadata(path) {
        Ok(found) if found.is_dir() => Ok(()),
        Ok(_) => Err(io::ErrorKind::AlreadyExists.into()),
        Err(_) => {
            if let Some(parent) = path.parent() {
                create_dir_all(parent)?;
            }
            create_dir(path)
        }
    }
}

/// Copies the content of a file to another. Returns the number of bytes.
pub fn copy(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<u64> {
    let content = read(from)?;
    write(to, &content)?;
    Ok(content.len() as u64)
}
