//! The file system of a simulated machine: folders, mounts and locks, on the flat [`SimDisk`] of `quorate-log`.
//!
//! A folder is an empty file there. The file `vote` in the folder with inode 7 has the name `7/vote`, so that renaming a folder is one
//! change. As on ext4, names become durable in order, and syncing one folder syncs those of the whole disk. There are no links and
//! no permissions, and the working directory is the root.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::io::{self, ErrorKind};
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use quorate_log::sim_disk::{Left, PowerCut, SimDisk, SimFile};
use quorate_log::{Directory as _, StoredFile};

use super::process::{Kernel, SLOW_SYNC};
use crate::fs::{DirEntry, Metadata, OpenOptions};
use crate::system::Handle;

/// Size of a new disk in bytes.
const CAPACITY: u64 = 64 * 1024 * 1024;
/// The inode of the top folder of a disk. No file has it.
const ROOT: u64 = 0;
/// The only user of a simulated machine.
pub(super) const USER_ID: u32 = 1000;

/// The disks of a machine.
pub(super) struct Disks {
    root: Volume,
    mounts: BTreeMap<PathBuf, Volume>,
    unmounted: BTreeMap<PathBuf, Volume>,
    sync_times: BTreeMap<PathBuf, Duration>,
    /// The process that has locked a file, by device and inode.
    locks: BTreeMap<(u64, u64), u32>,
}

struct Volume {
    disk: SimDisk,
    device: u64,
    /// The inodes of folders.
    folders: BTreeSet<u64>,
}

/// An open file or folder.
pub(super) struct OpenFile {
    kernel: Kernel,
    path: PathBuf,
    disk: SimDisk,
    /// `None` for a folder.
    file: Option<SimFile>,
    metadata: Metadata,
    appends: bool,
    position: AtomicU64,
    is_locked: AtomicBool,
}

impl Disks {
    pub(super) fn new(seed: u64) -> Self {
        let (mounts, unmounted, sync_times, locks) = Default::default();
        Self { root: Volume::new(seed, 0), mounts, unmounted, sync_times, locks }
    }

    pub(super) fn disk(&mut self, path: &Path) -> SimDisk {
        self.volume(path).0.disk.clone()
    }

    pub(super) fn mount(&mut self, folder: &Path, seed: u64) -> io::Result<()> {
        self.create_dir(folder, true)?;
        self.disk(folder).sync()?;
        let folder = absolute(folder);
        let volume = self.unmounted.remove(&folder).unwrap_or_else(|| Volume::new(seed, seed | 1));
        self.mounts.entry(folder).or_insert(volume);
        Ok(())
    }

    pub(super) fn unmount(&mut self, folder: &Path) {
        let Some((folder, volume)) = self.mounts.remove_entry(&absolute(folder)) else { return };
        volume.sync_all();
        self.unmounted.insert(folder, volume);
    }

    pub(super) fn sync_all(&self) {
        self.all().for_each(Volume::sync_all);
    }

    /// `choice` is a random number.
    pub(super) fn fail_power(&self, choice: u32) {
        let cut = match choice % 3 {
            0 => PowerCut::LoseAll,
            1 => PowerCut::Tear { sector: 512, left: Left::Old },
            _ => PowerCut::Tear { sector: 4096, left: Left::Zeroes },
        };
        self.all().for_each(|volume| volume.disk.restart(cut));
    }

    pub(super) fn set_sync_time(&mut self, path: &Path, time: Duration) {
        let path = absolute(path);
        self.sync_times.retain(|below, _| !below.starts_with(&path));
        self.sync_times.insert(path, time);
    }

    pub(super) fn sync_time(&self, path: &Path) -> Duration {
        let found = self.sync_times.iter().rfind(|(above, _)| absolute(path).starts_with(above));
        found.map_or(Duration::ZERO, |(_, time)| *time)
    }

    pub(super) fn unlock_all(&mut self, process: u32) {
        self.locks.retain(|_, owner| *owner != process);
    }

    pub(super) fn metadata(&mut self, path: &Path) -> io::Result<Metadata> {
        self.find(path).map(|(_, metadata)| metadata)
    }

    pub(super) fn list(&mut self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        let (_, found) = self.open(dir)?;
        if !found.is_dir {
            return Err(ErrorKind::NotADirectory.into());
        }
        let (volume, prefix) = (self.volume(dir).0, format!("{}/", found.inode));
        let entry = |name: &String| {
            let path = dir.join(name.strip_prefix(&prefix)?);
            let is_dir = volume.folders.contains(&volume.disk.open(name).ok()?.inode());
            Some(DirEntry { path, is_dir, is_file: !is_dir })
        };
        Ok(volume.disk.list()?.iter().filter_map(entry).collect())
    }

    pub(super) fn create_dir(&mut self, dir: &Path, all: bool) -> io::Result<()> {
        if all && self.metadata(dir).is_ok_and(|found| found.is_dir) {
            return Ok(());
        }
        if all && let Some(parent) = absolute(dir).parent() {
            self.create_dir(parent, true)?;
        }
        let inode = self.create(dir)?.inode();
        self.volume(dir).0.folders.insert(inode);
        Ok(())
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let source = self.metadata(from)?;
        match self.metadata(to).map(|target| (source.is_dir, target.is_dir)) {
            Ok((false, true)) => return Err(ErrorKind::IsADirectory.into()),
            Ok((true, _)) if !self.list(to)?.is_empty() => return Err(ErrorKind::DirectoryNotEmpty.into()),
            _ => {}
        }
        let (_, from) = self.name(from, ErrorKind::ResourceBusy)?;
        match self.name(to, ErrorKind::ResourceBusy)? {
            (volume, to) if volume.device == source.device => volume.disk.rename(&from, &to),
            _ => Err(ErrorKind::CrossesDevices.into()),
        }
    }

    /// Copies a file to a new name, with durable content.
    pub(super) fn copy(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let (volume, name) = self.name(from, ErrorKind::IsADirectory)?;
        let content = volume.disk.contents(&name).ok_or(ErrorKind::NotFound)?;
        let copy = self.create(to)?;
        copy.write_at(&content, 0).and_then(|()| copy.sync_data())
    }

    /// Removes a file, or an empty folder.
    pub(super) fn remove(&mut self, path: &Path) -> io::Result<()> {
        let (volume, name) = self.name(path, ErrorKind::ResourceBusy)?;
        volume.disk.remove(&name)
    }

    fn create(&mut self, path: &Path) -> io::Result<SimFile> {
        let (volume, name) = self.name(path, ErrorKind::AlreadyExists)?;
        volume.disk.create(&name)
    }

    /// As [`find`](Self::find), but needs a file descriptor.
    fn open(&mut self, path: &Path) -> io::Result<(Option<SimFile>, Metadata)> {
        let found = self.find(path)?;
        self.volume(path).0.disk.check_descriptors().map(|()| found)
    }

    /// The file is `None` for a folder.
    fn find(&mut self, path: &Path) -> io::Result<(Option<SimFile>, Metadata)> {
        let (volume, below) = self.volume(path);
        let file = volume.name(&below)?.map(|name| volume.disk.find(&name)).transpose()?;
        let inode = file.as_ref().map_or(ROOT, SimFile::inode);
        let file = file.filter(|_| !volume.folders.contains(&inode));
        let (is_file, len) = (file.is_some(), file.as_ref().map_or(Ok(0), SimFile::size)?);
        let mode = if is_file { 0o600 } else { 0o700 };
        Ok((
            file,
            Metadata { is_dir: !is_file, is_file, len, mode, owner: USER_ID, device: volume.device, inode },
        ))
    }

    /// The disk of a path, and its name there. The top folder of a disk has none, and gives the error `at_root`.
    fn name(&mut self, path: &Path, at_root: ErrorKind) -> io::Result<(&Volume, String)> {
        let (volume, below) = self.volume(path);
        Ok((&*volume, volume.name(&below)?.ok_or(at_root)?))
    }

    /// The disk of a path, and the rest of the path.
    fn volume(&mut self, path: &Path) -> (&mut Volume, PathBuf) {
        let path = absolute(path);
        let mounted = self.mounts.iter_mut().rfind(|(mount, _)| path.starts_with(mount));
        let (mount, volume) =
            mounted.map_or((Path::new("/"), &mut self.root), |(mount, volume)| (mount, volume));
        (volume, path.strip_prefix(mount).unwrap_or(&path).to_owned())
    }

    fn all(&self) -> impl Iterator<Item = &Volume> {
        self.mounts.values().chain([&self.root])
    }
}

impl Volume {
    fn new(seed: u64, device: u64) -> Self {
        let disk = SimDisk::new(seed);
        disk.allocate_blocks();
        disk.set_capacity(Some(CAPACITY));
        Self { disk, device, folders: BTreeSet::new() }
    }

    /// Only injected faults make this fail.
    fn sync_all(&self) {
        for name in self.disk.list().unwrap_or_default() {
            let _ = self.disk.open(&name).and_then(|file| file.sync_data());
        }
        let _ = self.disk.sync();
    }

    /// The name on the disk of a path whose folder exists.
    fn name(&self, path: &Path) -> io::Result<Option<String>> {
        let mut name: Option<String> = None;
        for part in path {
            let folder = name.map_or(Ok(ROOT), |name| self.disk.find(&name).map(|file| file.inode()))?;
            if folder != ROOT && !self.folders.contains(&folder) {
                return Err(ErrorKind::NotADirectory.into());
            }
            name = Some(format!("{folder}/{}", part.display()));
        }
        Ok(name)
    }
}

/// A path from the root, without `.` and `..`.
pub(super) fn absolute(path: &Path) -> PathBuf {
    let mut absolute = PathBuf::from("/");
    for part in path.components() {
        match part {
            Component::Normal(name) => absolute.push(name),
            Component::ParentDir => _ = absolute.pop(),
            _ => {}
        }
    }
    absolute
}

impl OpenFile {
    pub(super) fn open(kernel: &Kernel, path: &Path, options: &OpenOptions) -> io::Result<Self> {
        if options.create_new || options.create && kernel.look(|disks| disks.metadata(path)).is_err() {
            kernel.change(|disks| disks.create(path))?;
        }
        let ((file, metadata), disk) = kernel.look(|disks| Ok((disks.open(path)?, disks.disk(path))))?;
        let (kernel, path, (position, is_locked)) = (kernel.clone(), path.to_owned(), Default::default());
        let opened =
            Self { kernel, path, disk, file, metadata, appends: options.append, position, is_locked };
        if options.write || options.append {
            opened.file()?;
        }
        if options.truncate {
            opened.set_len(0)?;
        }
        Ok(opened)
    }

    fn file(&self) -> io::Result<&SimFile> {
        Ok(self.file.as_ref().ok_or(ErrorKind::IsADirectory)?)
    }

    fn key(&self) -> (u64, u64) {
        (self.metadata.device, self.metadata.inode)
    }
}

impl StoredFile for OpenFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.kernel.look(|_| self.file()?.read_at(buffer, offset))
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.kernel.change(|_| self.file()?.write_at(bytes, offset))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.kernel.change(|disks| {
            let slow = SLOW_SYNC.take().into_iter().chain([self.path.clone()]);
            SLOW_SYNC.set(slow.max_by_key(|path| disks.sync_time(path)));
            self.file.as_ref().map_or_else(|| self.disk.sync(), SimFile::sync_data)
        })
    }

    fn size(&self) -> io::Result<u64> {
        self.kernel.look(|_| self.file.as_ref().map_or(Ok(0), SimFile::size))
    }
}

impl Handle for OpenFile {
    fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.read_at(buffer, self.position.load(Ordering::Relaxed))?;
        self.position.fetch_add(read as u64, Ordering::Relaxed);
        Ok(read)
    }

    fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        let offset = if self.appends { self.size()? } else { self.position.load(Ordering::Relaxed) };
        self.write_at(bytes, offset)?;
        self.position.store(offset + bytes.len() as u64, Ordering::Relaxed);
        Ok(bytes.len())
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        match self.size()? {
            size if len < size => self.kernel.change(|_| self.file()?.truncate(len)),
            size if len > size => self.write_at(&[0], len - 1),
            _ => Ok(()),
        }
    }

    fn metadata(&self) -> io::Result<Metadata> {
        Ok(Metadata { len: self.size()?, ..self.metadata })
    }

    fn free(&self) -> io::Result<u64> {
        self.kernel.look(|_| self.disk.free())
    }

    fn try_lock(&self) -> io::Result<bool> {
        self.kernel.look(|disks| {
            if let btree_map::Entry::Vacant(lock) = disks.locks.entry(self.key()) {
                lock.insert(self.kernel.id);
                self.is_locked.store(true, Ordering::Relaxed);
            }
            Ok(self.is_locked.load(Ordering::Relaxed))
        })
    }

    fn unlock(&self) {
        if self.is_locked.swap(false, Ordering::Relaxed) {
            // A dead process has no locks.
            let _ = self.kernel.look(|disks| Ok(disks.locks.remove(&self.key())));
        }
    }
}
