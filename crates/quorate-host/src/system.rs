//! The system calls of a host. This machine answers them, or a simulated one.

use std::io;
use std::panic::RefUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use quorate_grpc::{Connector, Resolver};
use quorate_log::{StoredFile, Writer};

use super::fs::{DirEntry, Metadata, OpenOptions};
use super::probe::DiskProbe;
use super::{Connecting, HostDirectory, Listener};

/// An operating system. Methods without a description are those of [`Host`](super::Host) and [`fs`](super::fs).
pub(super) trait System: Send + Sync + RefUnwindSafe {
    fn has_threads(&self) -> bool;
    fn has_terminal(&self) -> bool;
    fn native_path<'a>(&self, path: &'a Path) -> Option<&'a Path>;
    fn now(&self) -> SystemTime;
    /// Time since a fixed moment. It never goes back, and is the same on all threads.
    fn uptime(&self) -> Duration;
    /// A number that changes at each reboot, and the monotonic clock. All processes of the machine read the same.
    fn monotonic(&self) -> (u64, Duration);
    fn boot_time(&self) -> Duration {
        self.monotonic().1
    }
    fn random(&self) -> u64;
    fn build_id(&self) -> u64;
    fn process_id(&self) -> u32;
    fn user_id(&self) -> u32;
    fn user_name(&self, id: u32) -> Option<String>;
    fn is_read_only(&self) -> bool {
        false
    }
    /// How many times longer than usual the intervals of background checks are.
    fn pace(&self) -> u32 {
        1
    }
    fn charge_step(&self) {}
    fn memory_limit(&self) -> Option<u64> {
        None
    }
    /// The memory to which each [`MemoryShare`](super::memory::MemoryShare) refers.
    fn buffer_memory(&self) -> Option<u64> {
        None
    }
    fn size_buffers_for(&self, _bytes: u64) {}

    fn listen(&self, addr: String) -> BoxFuture<'static, io::Result<Listener>>;
    fn listen_for_clients(&self, addr: String) -> BoxFuture<'static, io::Result<Listener>>;
    fn connect_to_server(&self, server: String, timeout: Duration) -> Connecting;
    fn resolver(&self) -> &Resolver;
    fn connector(&self) -> Arc<dyn Connector>;

    fn open(&self, path: &Path, options: &OpenOptions) -> io::Result<Arc<dyn Handle>>;
    fn metadata(&self, path: &Path, follows_link: bool) -> io::Result<Metadata>;
    fn read_link(&self, path: &Path) -> io::Result<PathBuf>;
    fn canonicalize(&self, path: &Path) -> io::Result<PathBuf>;
    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>>;
    /// With `all`, the folder may exist, and its parents need not.
    fn create_dir(&self, dir: &Path, all: bool, mode: u32) -> io::Result<()>;
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove_file(&self, file: &Path) -> io::Result<()>;
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Runs the writer of the log in a folder in the background. Dropping the result makes all writes durable, and closes the log.
    fn run_writer(&self, folder: &Path, writer: Writer<HostDirectory>) -> io::Result<Box<dyn Send + Sync>>;
    /// Runs the probe of a folder in the background, until it ends.
    fn run_probe(&self, folder: &Path, probe: DiskProbe) -> io::Result<()>;
}

/// An open file or folder. See [`File`](super::fs::File).
pub(super) trait Handle: StoredFile + RefUnwindSafe {
    fn read(&self, buffer: &mut [u8]) -> io::Result<usize>;
    fn write(&self, bytes: &[u8]) -> io::Result<usize>;
    fn sync_all(&self) -> io::Result<()>;
    fn set_len(&self, len: u64) -> io::Result<()>;
    fn metadata(&self) -> io::Result<Metadata>;
    fn free(&self) -> io::Result<u64>;
    /// Takes a lock that excludes only exclusive ones, and needs no right to write. The default excludes all others.
    fn try_lock_shared(&self) -> io::Result<bool> {
        self.try_lock()
    }
    /// Takes an exclusive lock. Returns `false` if it is taken.
    fn try_lock(&self) -> io::Result<bool>;
    fn unlock(&self);
    fn native(&self) -> Option<&std::fs::File> {
        None
    }
}
