//! This machine as a host.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hasher as _};
use std::io::{self, IsTerminal as _, Read, Write};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant, SystemTime};

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use quorate_grpc::{Connector, Resolver, TcpConnector, tcp_incoming};
use quorate_log::Writer;
use rustix::fs::{FlockOperation, flock, fstatvfs};
use rustix::io::Errno;
use rustix::time::{ClockId, clock_gettime};
use tokio::net::TcpListener;

use super::fs::{DirEntry, Metadata, OpenOptions};
use super::probe::{self, DiskProbe};
use super::system::{Handle, System};
use super::{Connecting, Host, HostDirectory, Listener, clients, memory};

struct Real {
    since: Instant,
    /// The system's monotonic clock at that instant. An [`Instant`] cannot be stored, or compared with one of another process.
    monotonic: Duration,
    boot: u64,
    memory_limit: Option<u64>,
    /// The memory that the program has set for its buffers, in bytes; 0 until it does.
    buffer_memory: AtomicU64,
}

/// The file in which Linux has a random id for each boot.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

pub(super) fn host() -> Arc<dyn System> {
    static HOST: LazyLock<Arc<Real>> = LazyLock::new(|| {
        let id = fs::read_to_string(BOOT_ID)
            .ok()
            .and_then(|id| u128::from_str_radix(&id.trim().replace('-', ""), 16).ok());
        // Without the id, each start of a process counts as a reboot.
        let boot = id.map_or_else(rand::random, |id| id as u64);
        let monotonic = clock_gettime(ClockId::Monotonic).try_into().unwrap_or_default();
        Arc::new(Real {
            since: Instant::now(),
            monotonic,
            boot,
            memory_limit: memory::system_limit(),
            buffer_memory: AtomicU64::new(0),
        })
    });
    HOST.clone()
}

/// A digest of an executable. If its first block has the linker's digest of the whole file, the rest is not read.
fn executable_digest(mut file: impl Read) -> io::Result<u64> {
    const BLOCK_BYTES: u64 = 4096;
    /// The type and the owner of that ELF note.
    const NOTE: &[u8] = b"\x03\0\0\0GNU\0";
    let (mut hasher, mut block) = (DefaultHasher::new(), Vec::new());
    file.by_ref().take(BLOCK_BYTES).read_to_end(&mut block)?;
    let has_note = block.starts_with(b"\x7fELF") && block.windows(NOTE.len()).any(|bytes| bytes == NOTE);
    while !block.is_empty() {
        hasher.write(&block);
        block.clear();
        if !has_note {
            file.by_ref().take(16 * BLOCK_BYTES).read_to_end(&mut block)?;
        }
    }
    Ok(hasher.finish())
}

impl System for Real {
    fn has_threads(&self) -> bool {
        true
    }

    fn memory_limit(&self) -> Option<u64> {
        self.memory_limit
    }

    fn buffer_memory(&self) -> Option<u64> {
        match self.buffer_memory.load(Ordering::Relaxed) {
            0 => self.memory_limit,
            bytes => Some(bytes),
        }
    }

    fn size_buffers_for(&self, bytes: u64) {
        self.buffer_memory.store(bytes, Ordering::Relaxed);
    }

    fn has_terminal(&self) -> bool {
        io::stderr().is_terminal()
    }

    fn native_path<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        Some(path)
    }

    fn now(&self) -> SystemTime {
        SystemTime::now()
    }

    fn uptime(&self) -> Duration {
        self.since.elapsed()
    }

    fn monotonic(&self) -> (u64, Duration) {
        // Tokio's clock is the same one, unless a test has paused it.
        let elapsed = tokio::time::Instant::now().into_std().saturating_duration_since(self.since);
        (self.boot, self.monotonic.saturating_add(elapsed))
    }

    fn boot_time(&self) -> Duration {
        #[cfg(target_os = "linux")]
        let clock = ClockId::Boottime;
        // On macOS, this clock counts a suspend, and `Instant` uses another one.
        #[cfg(not(target_os = "linux"))]
        let clock = ClockId::Monotonic;
        clock_gettime(clock).try_into().unwrap_or_default()
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn build_id(&self) -> u64 {
        static ID: LazyLock<u64> = LazyLock::new(|| {
            // The link of Linux still opens the running executable after an upgrade has replaced its file.
            let file = File::open("/proc/self/exe").or_else(|_| File::open(std::env::current_exe()?));
            file.and_then(executable_digest).unwrap_or_else(|_| rand::random())
        });
        *ID
    }

    fn process_id(&self) -> u32 {
        std::process::id()
    }

    fn user_id(&self) -> u32 {
        rustix::process::geteuid().as_raw()
    }

    fn user_name(&self, id: u32) -> Option<String> {
        Some(nix::unistd::User::from_uid(id.into()).ok()??.name)
    }

    fn listen(&self, addr: String) -> BoxFuture<'static, io::Result<Listener>> {
        Box::pin(async move {
            let listener = bind(&addr).await?;
            Ok(Listener { address: listener.local_addr()?, incoming: tcp_incoming(listener).boxed() })
        })
    }

    fn listen_for_clients(&self, addr: String) -> BoxFuture<'static, io::Result<Listener>> {
        Box::pin(async move { bind(&addr).await.map(Listener::for_clients) })
    }

    fn connect_to_server(&self, server: String, timeout: Duration) -> Connecting {
        clients::connect(server, timeout)
    }

    fn resolver(&self) -> &Resolver {
        Resolver::system()
    }

    fn connector(&self) -> Arc<dyn Connector> {
        Arc::new(TcpConnector)
    }

    fn open(&self, path: &Path, options: &OpenOptions) -> io::Result<Arc<dyn Handle>> {
        let OpenOptions { read, write, append, create, create_new, truncate, mode } = *options;
        let mut options = fs::OpenOptions::new();
        options.read(read).write(write).append(append).truncate(truncate);
        Ok(Arc::new(options.create(create).create_new(create_new).mode(mode).open(path)?))
    }

    fn metadata(&self, path: &Path, follows_link: bool) -> io::Result<Metadata> {
        if follows_link { fs::metadata(path) } else { fs::symlink_metadata(path) }.map(metadata)
    }

    fn read_link(&self, path: &Path) -> io::Result<PathBuf> {
        fs::read_link(path)
    }

    fn canonicalize(&self, path: &Path) -> io::Result<PathBuf> {
        fs::canonicalize(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        let entry = |entry: io::Result<fs::DirEntry>| {
            let (path, kind) = entry.and_then(|entry| Ok((entry.path(), entry.file_type()?)))?;
            Ok(DirEntry { path, is_dir: kind.is_dir(), is_file: kind.is_file() })
        };
        // Some file systems tell the kind in a second call. The file may be gone by then.
        let is_gone = |entry: &io::Result<DirEntry>| {
            entry.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
        };
        fs::read_dir(dir)?.map(entry).filter(|entry| !is_gone(entry)).collect()
    }

    fn create_dir(&self, dir: &Path, all: bool, mode: u32) -> io::Result<()> {
        fs::DirBuilder::new().recursive(all).mode(mode).create(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::hard_link(from, to)
    }

    fn remove_file(&self, file: &Path) -> io::Result<()> {
        fs::remove_file(file)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        fs::remove_dir_all(dir)
    }

    fn run_writer(&self, _: &Path, writer: Writer<HostDirectory>) -> io::Result<Box<dyn Send + Sync>> {
        Ok(Box::new(writer.spawn()?))
    }

    fn run_probe(&self, _: &Path, probe: DiskProbe) -> io::Result<()> {
        // Not a blocking task: a runtime waits for those when it shuts down.
        Host(host()).thread("quorate-probe", move || {
            std::thread::sleep(probe::INTERVAL);
            while let Some(has_begun) = probe.begin_if_due() {
                if has_begun {
                    probe.sync();
                }
                std::thread::sleep(probe::INTERVAL);
            }
        })
    }
}

impl Handle for File {
    fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        Read::read(&mut &*self, buffer)
    }

    fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        Write::write(&mut &*self, bytes)
    }

    fn sync_all(&self) -> io::Result<()> {
        let synced = File::sync_all(self);
        // On macOS, the standard library syncs with `F_FULLFSYNC`, which most SMB shares reject. Without the weaker `fsync`, no backup
        // could be written there. `sync_data`, on which the log and the vote rely, has no such fallback.
        match synced.as_ref().err().and_then(Errno::from_io_error) {
            Some(Errno::NOTSUP | Errno::NOTTY) if cfg!(target_os = "macos") => Ok(rustix::fs::fsync(self)?),
            _ => synced,
        }
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        File::set_len(self, len)
    }

    fn metadata(&self) -> io::Result<Metadata> {
        File::metadata(self).map(metadata)
    }

    fn free(&self) -> io::Result<u64> {
        let disk = fstatvfs(self)?;
        // Some file systems, such as network ones, do not report their size.
        Ok(if disk.f_blocks == 0 { u64::MAX } else { disk.f_bavail.saturating_mul(disk.f_frsize) })
    }

    fn try_lock(&self) -> io::Result<bool> {
        try_flock(self, FlockOperation::NonBlockingLockExclusive)
    }

    fn try_lock_shared(&self) -> io::Result<bool> {
        try_flock(self, FlockOperation::NonBlockingLockShared)
    }

    fn unlock(&self) {
        let _ = flock(self, FlockOperation::Unlock);
    }

    fn native(&self) -> Option<&File> {
        Some(self)
    }
}

async fn bind(addr: &str) -> io::Result<TcpListener> {
    match TcpListener::bind(addr).await {
        Err(error) => TcpListener::bind(ipv4_fallback(addr, &error).ok_or(error)?).await,
        bound => bound,
    }
}

/// Replaces the wildcard address `[::]` with `0.0.0.0` if the kernel has no IPv6.
fn ipv4_fallback(addr: &str, error: &io::Error) -> Option<String> {
    let port = addr.strip_prefix("[::]:")?;
    (Errno::from_io_error(error) == Some(Errno::AFNOSUPPORT)).then(|| format!("0.0.0.0:{port}"))
}

fn try_flock(file: &File, operation: FlockOperation) -> io::Result<bool> {
    match flock(file, operation) {
        Ok(()) => Ok(true),
        Err(Errno::WOULDBLOCK) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

fn metadata(found: fs::Metadata) -> Metadata {
    let (is_dir, is_file, len, mode) = (found.is_dir(), found.is_file(), found.len(), found.mode());
    Metadata { is_dir, is_file, len, mode, owner: found.uid(), device: found.dev(), inode: found.ino() }
}

/// Whether an error says that the process or the system has too many open files.
pub fn lacks_descriptors(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_wildcard_falls_back_to_ipv4_and_only_without_ipv6() {
        assert_eq!(ipv4_fallback("[::]:7", &Errno::AFNOSUPPORT.into()).as_deref(), Some("0.0.0.0:7"));
        assert_eq!(ipv4_fallback("[::1]:7", &Errno::AFNOSUPPORT.into()), None);
        assert_eq!(ipv4_fallback("[::]:7", &Errno::ADDRINUSE.into()), None);
    }

    #[test]
    fn an_executable_is_read_to_its_end_unless_it_has_a_build_id() {
        let digest = |head: &[u8], last| executable_digest(&*[head, &[0; 9000], &[last]].concat()).unwrap();
        assert_ne!(digest(b"\x7fELF", 1), digest(b"\x7fELF", 2));
        let [one, other] = [b"\x7fELF\x03\0\0\0GNU\0a", b"\x7fELF\x03\0\0\0GNU\0b"];
        assert_eq!(digest(one, 1), digest(one, 2));
        assert_ne!(digest(one, 1), digest(other, 1));
    }
}
