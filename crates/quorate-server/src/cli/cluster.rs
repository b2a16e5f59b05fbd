//! Local server processes, which end with the process that started them.

use std::fs::File;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use quorate_service::Failure;
use quorate_service::extension::cli::promote_when_ready;
use serde_json::json;
use tokio::process::{Child, Command};
use tokio::time::Instant;

use crate::api::{Done, JoinRequest};
use crate::client::Client;

/// Maximum time until a process responds.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum time for a learner to catch up.
const PROMOTE_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum time for a process to shut down.
const END_TIMEOUT: Duration = Duration::from_secs(15);

/// Pause between two status requests to a process that is starting.
const LOOK_PAUSE: Duration = Duration::from_millis(20);

/// Maximum time for such a request. A busy machine is slow to answer.
const LOOK_MAX: Duration = Duration::from_millis(250);

/// Number of log lines to show when a process fails.
const LOG_LINES: usize = 20;

/// A node in its own process.
#[derive(Debug)]
pub(crate) struct NodeProcess {
    pub(crate) id: u64,
    pub(crate) client_addr: String,
    peer_addr: String,
    dir: PathBuf,
    child: Option<Child>,
}

/// Several nodes, and a client that knows all of them.
#[derive(Debug)]
pub(crate) struct LocalCluster {
    pub(crate) processes: Vec<NodeProcess>,
    pub(crate) client: Client,
}

impl LocalCluster {
    /// Chooses the addresses of this number of processes, with data under `dir`.
    pub(crate) fn plan(nodes: u64, dir: &Path, timeout: Duration) -> Result<Self, Failure> {
        let mut ports = free_ports(nodes.saturating_mul(2))?.into_iter();
        let mut address = || format!("127.0.0.1:{}", ports.next().unwrap_or(0));
        let processes: Vec<NodeProcess> = (1..=nodes)
            .map(|id| NodeProcess {
                id,
                client_addr: address(),
                peer_addr: address(),
                dir: dir.join(format!("node-{id}")),
                child: None,
            })
            .collect();
        let client = Client::new(processes.iter().map(|process| process.client_addr.clone()), timeout);
        Ok(Self { processes, client })
    }

    /// Starts the processes, and forms a cluster of voters.
    pub(crate) async fn start(&mut self) -> Result<(), Failure> {
        for process in &mut self.processes {
            process.spawn()?;
        }
        for process in &mut self.processes {
            process.ready(&self.client).await?;
        }
        let Some((first, others)) = self.processes.split_first() else { return Ok(()) };
        let Done { .. } = self.client.pinned(&first.client_addr).admin("init", &json!({})).await?;
        for process in others {
            let request = JoinRequest { member: first.peer_addr.clone() };
            let Done { .. } = self.client.pinned(&process.client_addr).admin("join", &request).await?;
            promote_when_ready(self.client.service(), process.id, PROMOTE_TIMEOUT).await?;
        }
        Ok(())
    }

    pub(crate) fn process(&mut self, id: u64) -> Result<&mut NodeProcess, Failure> {
        let found = self.processes.iter_mut().find(|process| process.id == id);
        found.ok_or_else(|| Failure::other(format!("node {id} is not part of this cluster")))
    }

    /// Shuts down all processes.
    pub(crate) async fn end(&mut self) -> Result<(), Failure> {
        for process in &mut self.processes {
            process.end().await?;
        }
        Ok(())
    }
}

impl NodeProcess {
    /// Starts the process. It is killed when this value is dropped.
    pub(crate) fn spawn(&mut self) -> Result<(), Failure> {
        std::fs::create_dir_all(&self.dir)?;
        let log = File::options().create(true).append(true).open(self.log())?;
        let child = Command::new(std::env::current_exe()?)
            .args(["serve", "--exit-with-stdin", "--id", &self.id.to_string()])
            .args(["--listen", &self.client_addr, "--peer-listen", &self.peer_addr])
            .arg("--data")
            .arg(self.dir.join("data"))
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log)
            .kill_on_drop(true)
            .spawn()?;
        self.child = Some(child);
        Ok(())
    }

    /// Waits until the process responds.
    pub(crate) async fn ready(&mut self, client: &Client) -> Result<(), Failure> {
        let client = client.pinned(&self.client_addr).with_timeout(LOOK_MAX);
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            if let Some(status) = self.child.as_mut().map(Child::try_wait).transpose()?.flatten() {
                return Err(self.failed(&format!("ended with {status}")));
            }
            match client.status(false).await {
                Ok(_) => return Ok(()),
                Err(error) if Instant::now() > deadline => return Err(self.failed(&error.to_string())),
                Err(_) => tokio::time::sleep(LOOK_PAUSE).await,
            }
        }
    }

    /// Kills the process with SIGKILL, and waits until it is dead.
    pub(crate) async fn kill(&mut self) -> Result<(), Failure> {
        if let Some(mut child) = self.child.take() {
            child.kill().await?;
        }
        Ok(())
    }

    /// Shuts down the process.
    pub(crate) async fn end(&mut self) -> Result<(), Failure> {
        let Some(mut child) = self.child.take() else { return Ok(()) };
        drop(child.stdin.take());
        match tokio::time::timeout(END_TIMEOUT, child.wait()).await {
            Ok(status) if status.as_ref().is_ok_and(|status| status.success()) => Ok(()),
            Ok(status) => Err(self.failed(&format!("ended with {:?}", status?.code()))),
            Err(_) => Err(self.failed(&format!("did not end within {} s", END_TIMEOUT.as_secs()))),
        }
    }

    fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    fn failed(&self, what: &str) -> Failure {
        let log = std::fs::read(self.log()).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<&str> = log.lines().collect();
        let tail = lines.get(lines.len().saturating_sub(LOG_LINES)..).unwrap_or_default();
        Failure::other(format!("node {} {what}; the end of its log:", self.id)).with_details(tail)
    }
}

/// Returns distinct ports that are free at the moment.
fn free_ports(count: u64) -> Result<Vec<u16>, Failure> {
    let listeners = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<Vec<_>, _>>()?;
    let ports = listeners.iter().map(|listener| Ok(listener.local_addr()?.port()));
    ports.collect::<Result<Vec<_>, std::io::Error>>().map_err(Failure::from)
}
