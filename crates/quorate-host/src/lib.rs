//! The host of a node: files, network, clocks, memory, random numbers and threads, real or simulated.
//!
//! [`Host::default`] is the host on which the calling code runs, as the time is that of the calling runtime. That is this machine,
//! except in a process of a simulated world.
//!
//! Code cannot ask whether its host is simulated, because a simulation proves only the code that it runs. A host may lack two things,
//! though: [threads](Host::has_threads), and [files that other libraries can open](Host::native_path).
#![forbid(unsafe_code)]

mod clients;
pub mod clock;
mod directory;
pub mod file_system;
pub mod fs;
pub mod locked;
pub mod memory;
pub mod new_file;
pub mod probe;
pub mod read_only;
mod real;
#[cfg(feature = "testing")]
pub mod simulated;
mod system;
mod user;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fmt, io};

use futures_util::stream::BoxStream;
use hyper::Uri;
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
pub use quorate_grpc::Duplex;
use quorate_grpc::{Connector, Incoming};
pub use quorate_log::StoredFile;
use tokio::runtime::{Handle, RuntimeFlavor};

pub use self::clients::Connecting;
use self::clock::ClockReading;
pub use self::directory::HostDirectory;
pub use self::real::lacks_descriptors;
use self::system::System;
pub use self::user::User;

/// A machine. The default is the one on which the calling code runs. Cheap to clone.
#[derive(Clone)]
pub struct Host(Arc<dyn System>);

/// A port on which a [`Host`] accepts connections, until this is dropped.
pub struct Listener {
    /// The address that the system chose.
    pub address: SocketAddr,
    /// The connections, without TLS.
    pub incoming: BoxStream<'static, io::Result<Incoming>>,
}

impl Default for Host {
    fn default() -> Self {
        if let Some(view) = read_only::current() {
            return Self(view);
        }
        #[cfg(feature = "testing")]
        if let Some(process) = simulated::current() {
            return Self(process);
        }
        Self(real::host())
    }
}

impl Host {
    /// The wall clock. It may jump; measure durations with Tokio's clock.
    pub fn now(&self) -> SystemTime {
        self.0.now()
    }

    /// Reads the clocks from which the cluster's time is derived.
    pub fn clocks(&self) -> ClockReading {
        let (boot, monotonic) = self.0.monotonic();
        ClockReading {
            boot: Some(boot),
            monotonic,
            wall: self.now().duration_since(UNIX_EPOCH).unwrap_or_default(),
        }
    }

    /// A monotonic clock that also counts the time in which the machine is suspended. Tokio's clock and timers stand still then.
    pub fn boot_time(&self) -> Duration {
        self.0.boot_time()
    }

    /// A random number. Not for secrets: in a simulation, it follows from the seed.
    pub fn random(&self) -> u64 {
        self.0.random()
    }

    /// A random number that no other machine draws.
    pub fn random_id(&self) -> u128 {
        (u128::from(self.random()) << 64) | u128::from(self.random())
    }

    /// Identifies the executable of this process. If that cannot be read, no other process has the same id. The first call blocks.
    pub fn build_id(&self) -> u64 {
        self.0.build_id()
    }

    /// The interval of a background check on this machine. A simulation may stretch it, so that its time passes at less cost.
    pub fn paced(&self, interval: Duration) -> Duration {
        interval.saturating_mul(self.0.pace())
    }

    /// Accounts for one step of a replica. It is free on a real machine. A simulated one may charge CPU time for it, without which
    /// a simulation would know no overload.
    pub fn charge_step(&self) {
        self.0.charge_step();
    }

    /// Runs work that waits for the disk, or takes long. Fails if the work panics.
    pub async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        TokioRuntime::spawn_blocking(work).await
    }

    /// Whether [`thread`](Self::thread) can start threads. Otherwise, do background work in place.
    pub fn has_threads(&self) -> bool {
        self.0.has_threads()
    }

    /// The path by which code that calls the operating system itself reaches a file of this host. `None` if only [`fs`] reaches it.
    pub fn native_path<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        self.0.native_path(path)
    }

    /// Whether this is a [read-only view](read_only) of a host.
    pub fn is_read_only(&self) -> bool {
        self.0.is_read_only()
    }

    /// The effective [user](User) of this process.
    pub fn user_id(&self) -> u32 {
        self.0.user_id()
    }

    /// Whether standard error is a terminal.
    pub fn has_terminal(&self) -> bool {
        self.0.has_terminal()
    }

    /// Fails if the calling code runs on another host, whose files [`fs`] would reach.
    pub fn ensure_current(&self) -> io::Result<()> {
        if Arc::ptr_eq(&self.0, &Self::default().0) {
            Ok(())
        } else {
            Err(io::Error::other("it belongs to another process"))
        }
    }

    /// Starts a thread. Fails on a host without threads.
    pub fn thread(&self, name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
        if !self.has_threads() {
            return Err(io::Error::other("a simulated process has no threads"));
        }
        std::thread::Builder::new().name(name.to_owned()).spawn(run).map(drop)
    }

    /// Listens for members on `host:port`.
    pub async fn listen(&self, addr: &str) -> io::Result<Listener> {
        self.0.listen(addr.to_owned()).await
    }

    /// Listens for clients on `host:port`.
    pub async fn listen_for_clients(&self, addr: &str) -> io::Result<Listener> {
        self.0.listen_for_clients(addr.to_owned()).await
    }

    /// Connects a client to a server, without TLS.
    pub fn connect_to_server(&self, server: Uri, timeout: Duration) -> Connecting {
        let address = format!("{}:{}", server.host().unwrap_or_default(), server.port_u16().unwrap_or(80));
        self.0.connect_to_server(address, timeout)
    }

    /// The addresses of `host:port`. If the lookup fails or is slow, these are the last good ones. Takes at most a second.
    pub async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        self.0.resolver().resolve(name).await
    }

    /// Waits until the first lookup of each `host:port` has ended. The system limits the time of a lookup.
    pub async fn await_lookups(&self, names: &[String]) {
        let is_pending = |error: io::Error| error.kind() == io::ErrorKind::WouldBlock;
        let wait = |name| async move { while self.resolve(name).await.is_err_and(is_pending) {} };
        futures_util::future::join_all(Vec::from_iter(names.iter().map(String::as_str).map(wait))).await;
    }

    /// Connects to members, without TLS.
    pub fn connector(&self) -> Arc<dyn Connector> {
        self.0.connector()
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host").finish_non_exhaustive()
    }
}

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listener").field("address", &self.address).finish_non_exhaustive()
    }
}

/// Runs a call that may block. Another thread takes over the tasks of this one, if the runtime can do that.
pub fn hand_tasks_over<T>(call: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(call),
        _ => call(),
    }
}

/// Lets the runtime look at its sockets and timers, and run other tasks.
pub async fn let_others_run() {
    tokio::task::yield_now().await;
}
