//! A view of a host that opens nothing for writing, and keeps all changes of files in memory.
//!
//! Opening a data directory completes what a crash has interrupted: it cuts a torn tail of the log, or moves the files of a decided
//! recovery. A command that only reads must see the result of these steps, or it would show other data than the next start finds. In this
//! view it runs the code of a start, and the disk stays as it is. So the disk may be read-only or full, and belong to another user.

mod file;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use quorate::rt::nonpoison::Mutex;
use quorate_grpc::{Connector, Resolver};
use quorate_log::Writer;

use self::file::{Content, OpenFile};
use super::fs::{DirEntry, Metadata, OpenOptions};
use super::probe::DiskProbe;
use super::system::{Handle, System};
use super::{Connecting, Host, HostDirectory, Listener};

/// The device of the files and folders that exist only in memory.
const MEMORY_DEVICE: u64 = u64::MAX;

thread_local! {
    static CURRENT: RefCell<Option<Arc<dyn System>>> = const { RefCell::new(None) };
}

/// Runs `work` on a read-only view of the present host. It sees its own changes of files, which are discarded at the end.
///
/// The view holds for this thread, and for the files and [folders](HostDirectory) that `work` opens. Its locks are shared ones: they
/// exclude a process that writes, but no other reader. Paths are compared by their text, so reach each file by one path only.
pub fn run<T>(work: impl FnOnce() -> T) -> T {
    /// Restores the former host, also after a panic.
    struct Entered(Option<Arc<dyn System>>);

    impl Drop for Entered {
        fn drop(&mut self) {
            CURRENT.set(self.0.take());
        }
    }

    let view = ReadOnlyView {
        base: Host::default().0,
        names: Mutex::default(),
        inodes: AtomicU64::new(0),
        changed_bytes: Arc::default(),
    };
    let _entered = Entered(CURRENT.replace(Some(Arc::new(view))));
    work()
}

/// The view in which the code on this thread runs.
pub(super) fn current() -> Option<Arc<dyn System>> {
    CURRENT.try_with(|current| current.borrow().clone()).ok()?
}

struct ReadOnlyView {
    base: Arc<dyn System>,
    /// The paths that differ from those of the base. `None` marks a removed one. An entry also decides about all paths below it that
    /// have no entry of their own.
    names: Mutex<BTreeMap<PathBuf, Option<Target>>>,
    /// Number of files and folders that were created.
    inodes: AtomicU64,
    /// The memory that the changes of all files have taken.
    changed_bytes: Arc<AtomicU64>,
}

/// What a path leads to.
#[derive(Clone)]
enum Target {
    /// This path of the base, which need not exist.
    Stored(PathBuf),
    /// A folder that exists only in memory.
    Folder(Metadata),
    /// A file that was opened, and so may have changed.
    File(Arc<Content>),
}

impl ReadOnlyView {
    fn resolve(&self, path: &Path) -> io::Result<Target> {
        let names = self.names.lock();
        let nearest =
            path.ancestors().find_map(|above| Some((path.strip_prefix(above).ok()?, names.get(above)?)));
        match nearest {
            None => Ok(Target::Stored(path.to_owned())),
            Some((rest, Some(target))) if rest.as_os_str().is_empty() => Ok(target.clone()),
            Some((rest, Some(Target::Stored(folder)))) => Ok(Target::Stored(folder.join(rest))),
            Some((_, Some(Target::File(_)))) => Err(ErrorKind::NotADirectory.into()),
            Some((_, Some(Target::Folder(_)) | None)) => Err(ErrorKind::NotFound.into()),
        }
    }

    /// The entries below a path. Paths are ordered by their components, so these follow it directly.
    fn below(&self, path: &Path) -> Vec<(PathBuf, Option<Target>)> {
        let names = self.names.lock();
        let later = names.range::<Path, _>((Bound::Excluded(path), Bound::Unbounded));
        let below = later.take_while(|(name, _)| name.starts_with(path));
        below.map(|(name, target)| (name.clone(), target.clone())).collect()
    }

    /// Replaces a path, with everything below it.
    fn replace(&self, path: &Path, target: Option<Target>) {
        let below = self.below(path);
        let mut names = self.names.lock();
        for (name, _) in below {
            names.remove(&name);
        }
        names.insert(path.to_owned(), target);
    }

    /// The metadata for a new file or folder. Fails unless its name is free, and its folder exists.
    fn new_metadata(&self, path: &Path, is_dir: bool, mode: u32) -> io::Result<Metadata> {
        match self.metadata(path, false) {
            Ok(_) => return Err(ErrorKind::AlreadyExists.into()),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            Err(_) => {}
        }
        let folder = self.metadata(super::fs::parent(path), true)?;
        let inode = self.inodes.fetch_add(1, Ordering::Relaxed);
        Ok(Metadata { is_dir, is_file: !is_dir, len: 0, mode, device: MEMORY_DEVICE, inode, ..folder })
    }

    /// The content of an existing file or folder. All handles of a file share it.
    fn content(&self, path: &Path) -> io::Result<Arc<Content>> {
        let (stored, metadata) = match self.resolve(path)? {
            Target::File(content) => return Ok(content),
            Target::Folder(metadata) => (None, metadata),
            Target::Stored(stored) => (Some(stored.clone()), self.base.metadata(&stored, true)?),
        };
        let content = Content::new(stored, metadata, self.changed_bytes.clone());
        if !metadata.is_dir {
            self.replace(path, Some(Target::File(content.clone())));
        }
        Ok(content)
    }
}

impl System for ReadOnlyView {
    fn is_read_only(&self) -> bool {
        true
    }

    fn native_path<'a>(&self, _: &'a Path) -> Option<&'a Path> {
        None
    }

    fn open(&self, path: &Path, options: &OpenOptions) -> io::Result<Arc<dyn Handle>> {
        let is_missing = self.metadata(path, true).is_err_and(|error| error.kind() == ErrorKind::NotFound);
        if options.create_new || options.create && is_missing {
            let metadata = self.new_metadata(path, false, options.mode)?;
            self.replace(path, Some(Target::File(Content::new(None, metadata, self.changed_bytes.clone()))));
        }
        Ok(Arc::new(OpenFile::open(&*self.base, self.content(path)?, options)?))
    }

    fn metadata(&self, path: &Path, follows_link: bool) -> io::Result<Metadata> {
        match self.resolve(path)? {
            Target::Stored(stored) => self.base.metadata(&stored, follows_link),
            Target::Folder(metadata) => Ok(metadata),
            Target::File(content) => Ok(content.metadata()),
        }
    }

    fn read_link(&self, path: &Path) -> io::Result<PathBuf> {
        match self.resolve(path)? {
            Target::Stored(stored) => self.base.read_link(&stored),
            Target::Folder(_) | Target::File(_) => Err(ErrorKind::InvalidInput.into()),
        }
    }

    fn canonicalize(&self, _: &Path) -> io::Result<PathBuf> {
        // The result would be a second path of the file, without its changes.
        Err(ErrorKind::Unsupported.into())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        let mut entries = match self.resolve(dir)? {
            Target::Stored(stored) => self.base.list(&stored)?,
            Target::Folder(_) => Vec::new(),
            Target::File(_) => return Err(ErrorKind::NotADirectory.into()),
        };
        for entry in &mut entries {
            entry.path = dir.join(entry.path.file_name().unwrap_or_default());
        }

        let mut changed = BTreeMap::from_iter(self.below(dir));
        changed.retain(|path, _| path.parent() == Some(dir));
        entries.retain(|entry| !changed.contains_key(&entry.path));
        for (path, _) in changed.into_iter().filter(|(_, target)| target.is_some()) {
            let Metadata { is_dir, is_file, .. } = self.metadata(&path, false)?;
            entries.push(DirEntry { path, is_dir, is_file });
        }
        Ok(entries)
    }

    fn create_dir(&self, dir: &Path, all: bool, mode: u32) -> io::Result<()> {
        if all && self.metadata(dir, true).is_ok_and(|found| found.is_dir) {
            return Ok(());
        }
        if all && let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            self.create_dir(parent, true, mode)?;
        }
        self.replace(dir, Some(Target::Folder(self.new_metadata(dir, true, mode)?)));
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.metadata(from, false)?;
        self.metadata(super::fs::parent(to), true)?;
        let target = self.resolve(from)?;
        let below = self.below(from);

        self.replace(from, None);
        self.replace(to, Some(target));
        let moved = below
            .into_iter()
            .filter_map(|(path, target)| Some((to.join(path.strip_prefix(from).ok()?), target)));
        self.names.lock().extend(moved);
        Ok(())
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        // Only checks the new name.
        self.new_metadata(to, false, 0)?;
        self.replace(to, Some(Target::File(self.content(from)?)));
        Ok(())
    }

    fn remove_file(&self, file: &Path) -> io::Result<()> {
        if self.metadata(file, false)?.is_dir {
            return Err(ErrorKind::IsADirectory.into());
        }
        self.replace(file, None);
        Ok(())
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        if self.metadata(dir, false)?.is_file {
            return Err(ErrorKind::NotADirectory.into());
        }
        self.replace(dir, None);
        Ok(())
    }

    fn run_writer(&self, _: &Path, writer: Writer<HostDirectory>) -> io::Result<Box<dyn Send + Sync>> {
        // A reader appends nothing, so the writer only holds the lock of the log.
        Ok(Box::new(Mutex::new(writer)))
    }

    fn run_probe(&self, _: &Path, _: DiskProbe) -> io::Result<()> {
        Err(ErrorKind::ReadOnlyFilesystem.into())
    }

    // The remaining calls do not concern files.

    fn has_threads(&self) -> bool {
        self.base.has_threads()
    }

    fn has_terminal(&self) -> bool {
        self.base.has_terminal()
    }

    fn now(&self) -> SystemTime {
        self.base.now()
    }

    fn uptime(&self) -> Duration {
        self.base.uptime()
    }

    fn monotonic(&self) -> (u64, Duration) {
        self.base.monotonic()
    }

    fn boot_time(&self) -> Duration {
        self.base.boot_time()
    }

    fn random(&self) -> u64 {
        self.base.random()
    }

    fn build_id(&self) -> u64 {
        self.base.build_id()
    }

    fn process_id(&self) -> u32 {
        self.base.process_id()
    }

    fn user_id(&self) -> u32 {
        self.base.user_id()
    }

    fn user_name(&self, id: u32) -> Option<String> {
        self.base.user_name(id)
    }

    fn memory_limit(&self) -> Option<u64> {
        self.base.memory_limit()
    }

    fn buffer_memory(&self) -> Option<u64> {
        self.base.buffer_memory()
    }

    fn listen(&self, addr: String) -> BoxFuture<'static, io::Result<Listener>> {
        self.base.listen(addr)
    }

    fn listen_for_clients(&self, addr: String) -> BoxFuture<'static, io::Result<Listener>> {
        self.base.listen_for_clients(addr)
    }

    fn connect_to_server(&self, server: String, timeout: Duration) -> Connecting {
        self.base.connect_to_server(server, timeout)
    }

    fn resolver(&self) -> &Resolver {
        self.base.resolver()
    }

    fn connector(&self) -> Arc<dyn Connector> {
        self.base.connector()
    }
}

#[cfg(test)]
mod tests {
    use quorate_log::StoredFile as _;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::fs::{self, File};
    use crate::locked::FileLock;

    /// All paths below a folder, with the content of the files.
    fn tree(top: &Path, dir: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
        let mut found = BTreeMap::new();
        for DirEntry { path, is_dir, .. } in fs::list(dir).unwrap() {
            let content = (!is_dir).then(|| fs::read(&path).unwrap());
            found.insert(path.strip_prefix(top).unwrap().to_owned(), content);
            if is_dir {
                found.append(&mut tree(top, &path));
            }
        }
        found
    }

    /// Makes random changes, and returns whether each has succeeded.
    fn change(top: &Path, seed: u64) -> Vec<bool> {
        let mut random = StdRng::seed_from_u64(seed);
        let mut step = || {
            let [folder, other] = [(); 2].map(|()| top.join(["a", "b", "c"][random.random_range(0..3)]));
            let [name, other_name] = [(); 2].map(|()| ["x", "y"][random.random_range(0..2)]);
            let (file, at) = (folder.join(name), random.random_range(0..10_000));
            let open = || OpenOptions::new().write(true).create(true).open(&file);
            match random.random_range(0..12) {
                0 => fs::remove_dir_all(&folder),
                1 => fs::remove_file(&file),
                2 | 3 => fs::create_dir(&folder),
                4 if !fs::exists(&other) => fs::rename(&folder, &other),
                5 => fs::rename(&file, other.join(other_name)),
                6 | 7 => open()?.set_len(at),
                _ => open()?.write_at(&vec![random.random_range(0..3); random.random_range(1..6_000)], at),
            }
        };
        (0..30).map(|_| step().is_ok()).collect()
    }

    #[test]
    fn a_view_shows_what_the_disk_would_and_leaves_the_disk_unchanged() {
        for seed in 0..200 {
            let place = tempfile::tempdir().unwrap();
            let top = place.path();
            change(top, seed + 1_000);
            let before = tree(top, top);
            let viewed = run(|| (change(top, seed), tree(top, top)));
            assert!(tree(top, top) == before, "seed {seed}");
            assert!((change(top, seed), tree(top, top)) == viewed, "seed {seed}");
        }
    }

    #[test]
    fn readers_exclude_a_writer_but_not_each_other() {
        let place = tempfile::tempdir().unwrap();
        let lock = || FileLock::for_process(&place.path().join("lock"), 0o600).unwrap();
        let writer = lock().unwrap();
        assert_eq!(run(lock).unwrap_err(), Some(std::process::id()));
        drop(writer);
        let readers = [run(lock).unwrap(), run(lock).unwrap()];
        lock().unwrap_err();
        drop(readers);
        lock().unwrap();
    }

    #[test]
    fn only_changed_bytes_take_memory() {
        let place = tempfile::tempdir().unwrap();
        run(|| {
            let file = File::create(place.path().join("file")).unwrap();
            file.allocate(1 << 40).unwrap();
            file.write_at(&[0; 10_000], 1 << 39).unwrap();
            assert_eq!(file.size().unwrap(), 1 << 40);
            let mut offsets = (0..1 << 40).step_by(1 << 20);
            let refusal = offsets.find_map(|offset| file.write_at(&[1], offset).err()).unwrap();
            assert_eq!(refusal.kind(), ErrorKind::FileTooLarge);
        });
    }
}
