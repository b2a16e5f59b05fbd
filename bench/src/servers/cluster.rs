//! Server processes on this machine, each with its data on the disk of the working directory.

use std::fs::File;
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use prost::bytes::Bytes;
use tempfile::TempDir;

pub const START_MAX: Duration = Duration::from_secs(60);

/// The requests that are measured.
pub trait KeyValueClient: Send + 'static {
    fn put(&mut self, key: String, value: Bytes) -> impl Future<Output = Result<(), String>> + Send;
    /// Reads linearizably, and returns the length of the value.
    fn get(&mut self, key: String) -> impl Future<Output = usize> + Send;
}

/// The full client of either cluster.
pub trait Store: KeyValueClient + Clone {
    /// A client of this server only.
    fn of(address: &str) -> Self;
    fn leads(&mut self) -> impl Future<Output = bool>;
}

/// Server processes, which are killed at the end.
pub struct Servers {
    pub processes: Vec<Child>,
    /// For clients, in the same order.
    pub addresses: Vec<String>,
    folder: TempDir,
}

impl Servers {
    pub fn new() -> Self {
        Self { processes: Vec::new(), addresses: Vec::new(), folder: tempfile::tempdir_in(".").unwrap() }
    }

    /// The position of the leader, once there is one.
    pub async fn leader<S: Store>(&self) -> usize {
        let begun = Instant::now();
        loop {
            for (position, address) in self.addresses.iter().enumerate() {
                if S::of(address).leads().await {
                    return position;
                }
            }
            assert!(begun.elapsed() < START_MAX, "the servers have no leader");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub fn spawn(&mut self, command: &mut Command) {
        let log = File::create(self.folder.path().join(format!("{}.txt", self.processes.len()))).unwrap();
        command.current_dir(self.folder.path()).stdout(log.try_clone().unwrap()).stderr(log);
        self.processes.push(command.stdin(Stdio::piped()).spawn().unwrap());
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// For each of three nodes, an address for clients and one for its peers.
pub fn addresses() -> Vec<[String; 2]> {
    // Keep all listeners until the end, so that the ports differ.
    let listeners: Vec<_> = (0..6).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let address = |listener: &TcpListener| listener.local_addr().unwrap().to_string();
    listeners.chunks(2).map(|pair| [address(&pair[0]), address(&pair[1])]).collect()
}

pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}
