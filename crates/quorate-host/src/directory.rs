//! A folder of a host, for a log or for snapshots.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_log::{Directory, DiskDirectory, LockFailure, Writer};

use super::Host;
use super::fs::{self, File, OpenOptions};
use super::locked::FileLock;

/// Locks the whole folder. It has the same name in a [`DiskDirectory`].
const LOCK_FILE: &str = "LOCK";

/// A folder of a host, with the files of a log or with snapshots.
#[derive(Debug, Clone)]
pub struct HostDirectory {
    host: Host,
    path: Arc<Path>,
    /// Kept open, so that syncing a new name never fails for lack of a file descriptor.
    handle: File,
    /// The same folder, unless it is simulated. It opens and removes the files, and frees their space without delaying the log.
    real: Option<DiskDirectory>,
}

impl HostDirectory {
    /// Opens a folder. Creates it and its parents if needed.
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        let path = path.as_ref();
        if !fs::is_dir(path) {
            fs::create_private_dir_all(path)?;
            fs::sync_parent(path)?;
        }
        let host = Host::default();
        let real = host.native_path(path).map(DiskDirectory::open).transpose()?;
        Ok(Self { host, path: path.into(), handle: File::open(path)?, real })
    }

    /// Whether another folder is on another disk.
    pub fn is_apart_from(&self, other: &Self) -> bool {
        let [one, other] = [self, other].map(|folder| Some(folder.handle.metadata().ok()?.device));
        one.zip(other).is_some_and(|(one, other)| one != other)
    }

    /// Runs the writer of the log in this folder. Dropping the result makes all writes durable, and closes the log.
    pub fn run(&self, writer: Writer<Self>) -> io::Result<Box<dyn Send + Sync>> {
        self.host.0.run_writer(&self.path, writer)
    }

    fn file(&self, name: &str, create_new: bool) -> io::Result<File> {
        if let Some(real) = &self.real {
            return Ok(File(Arc::new(if create_new { real.create(name) } else { real.open(name) }?)));
        }
        let options = OpenOptions::new().read(true).write(true).create_new(create_new).mode(0o600);
        self.host.0.open(&self.path.join(name), &options).map(File)
    }
}

impl Directory for HostDirectory {
    type File = File;
    type Lock = FileLock;

    fn create(&self, name: &str) -> io::Result<File> {
        self.file(name, true)
    }

    fn open(&self, name: &str) -> io::Result<File> {
        self.file(name, false)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.host.0.rename(&self.path.join(from), &self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match &self.real {
            Some(real) => real.remove(name),
            None => self.host.0.remove_file(&self.path.join(name)),
        }
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let entries = self.host.0.list(&self.path)?;
        let mut names: Vec<_> =
            entries.iter().filter(|entry| entry.is_file).map(fs::DirEntry::name).collect();
        names.sort();
        Ok(names)
    }

    fn sync(&self) -> io::Result<()> {
        self.handle.sync_all()
    }

    fn free(&self) -> io::Result<u64> {
        self.handle.free()
    }

    fn lock(&self) -> Result<FileLock, LockFailure> {
        let locked = FileLock::for_process(&self.path.join(LOCK_FILE), 0o600).map_err(LockFailure::Io)?;
        locked.map_err(|pid| LockFailure::Held { pid })
    }

    fn new_id(&self) -> u128 {
        self.host.random_id()
    }

    fn location(&self) -> String {
        self.path.display().to_string()
    }

    fn now(&self) -> Duration {
        self.host.0.uptime()
    }
}

#[cfg(test)]
mod tests {
    use quorate_log::{EntryBatch, Opened, Options};

    use super::*;
    use crate::simulated::World;

    #[test]
    fn a_log_asks_for_free_space_after_some_time_or_some_bytes_and_always_when_it_is_short() {
        let world = World::new(1);
        let disk = world.machine([127, 0, 0, 1]).disk("/");
        let set_mib = |mib: u64| disk.set_capacity(Some(mib << 20));
        world.block_on(async {
            World::pass(Duration::from_secs(1)).await;
            set_mib(1000);
            let options = Options { segment_bytes: 1 << 20, ..Options::default() };
            let Opened { log, mut writer, .. } =
                quorate_log::open(HostDirectory::open("/log").unwrap(), options).unwrap();
            let mut index = 0;
            let mut available_after = |mib, bytes| {
                set_mib(mib);
                let mut batch = EntryBatch::new();
                index += 1;
                batch.push(index, 1, &vec![7; bytes]);
                log.append(&batch, Box::new(drop)).unwrap();
                writer.step().unwrap();
                log.available_bytes() >> 20
            };
            assert!(available_after(500, 100) > 500);
            assert!(available_after(500, 128 * 1024) < 500);
            World::pass(Duration::from_millis(120)).await;
            assert!(available_after(50, 100) < 50);
            assert!(available_after(5, 100) < 5);
        });
    }
}
