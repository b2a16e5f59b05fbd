//! One server process that can be started, stopped, resumed and killed.

use std::fs::File;
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use quorate_node::tls::Authority;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

use crate::links::{Network, Place};

/// Maximum time for a graceful exit: slightly more than the server's own limit.
const END_MAX: Duration = Duration::from_secs(20);

/// Files for TLS in the directory of a node.
const CERT: &str = "cert.pem";
const KEY: &str = "key.pem";
const CA: &str = "ca.pem";

/// Log lines shown in a report.
const LOG_LINES: usize = 15;

/// The node that bootstraps the cluster.
const FOUNDER: Place = 1;

/// The program and flags of a process.
pub(crate) struct Launch {
    pub(crate) server: PathBuf,
    pub(crate) flags: Vec<String>,
    /// The first node keeps its state on disk, and so does each whose id and this number add up to a multiple of three.
    pub(crate) on_disk: u64,
    /// The seeded bug to switch on, if the server was built with them.
    pub(crate) mutant: Option<u32>,
    /// Issues the certificates with which the processes connect to each other.
    pub(crate) authority: Authority,
}

impl Launch {
    pub(crate) fn is_on_disk(&self, id: Place) -> bool {
        id == FOUNDER || id.wrapping_add(self.on_disk).is_multiple_of(3)
    }

    /// Writes the certificate of a node to its directory.
    pub(crate) fn certify(&self, id: Place, dir: &Path) -> Result<(), String> {
        let issued = self.authority.issue(id, "chaos", &[], 1)?;
        let files = [(CERT, issued.certificate), (KEY, issued.key), (CA, self.authority.certificate()?)];
        let written = files.into_iter().try_for_each(|(name, text)| std::fs::write(dir.join(name), text));
        written.map_err(|error| format!("cannot write the certificate of node {id}: {error}"))
    }
}

/// A process that may or may not be running. Killed on drop.
pub(crate) struct Process {
    id: Place,
    dir: PathBuf,
    listen: [SocketAddr; 2],
    advertised: [SocketAddr; 2],
    launch: Arc<Launch>,
    network: Arc<Network>,
    child: Option<Child>,
    /// Whether the process should be running. If it is not, it exited on its own.
    pub(crate) wanted: bool,
    /// Whether the process keeps its state in memory, and purges its whole log at a snapshot.
    pub(crate) purges: bool,
}

impl Process {
    /// The two addresses in `listen` and `advertised` are for clients and for peers.
    pub(crate) fn new(
        id: Place,
        dir: &Path,
        listen: [SocketAddr; 2],
        advertised: [SocketAddr; 2],
        launch: &Arc<Launch>,
        network: &Arc<Network>,
    ) -> Self {
        let (launch, network) = (launch.clone(), network.clone());
        let (dir, purges) = (dir.to_owned(), id == FOUNDER);
        Self { id, dir, listen, advertised, launch, network, child: None, wanted: false, purges }
    }

    /// Starts the process if it is not running.
    pub(crate) fn start(&mut self) -> Result<(), String> {
        self.wanted = true;
        if self.child.is_some() {
            return Ok(());
        }
        let cannot =
            |error: std::io::Error| format!("cannot start {}: {error}", self.launch.server.display());
        let mut log = File::options().create(true).append(true).open(self.log()).map_err(cannot)?;
        writeln!(log, "-- start").map_err(cannot)?;
        let mut command = Command::new(&self.launch.server);
        command
            .args(["serve", "--exit-with-stdin", "--id", &self.id.to_string()])
            .args(["--listen", &self.listen[0].to_string(), "--peer-listen", &self.listen[1].to_string()])
            .args(["--advertise", &self.advertised[0].to_string()])
            .args(["--peer-advertise", &self.advertised[1].to_string()])
            .arg("--data")
            .arg(self.data())
            .arg("--peer-cert")
            .arg(self.dir.join(CERT))
            .arg("--peer-key")
            .arg(self.dir.join(KEY))
            .arg("--peer-ca")
            .arg(self.dir.join(CA))
            .args(self.flags())
            // If this program is killed, the end of its input stops the server.
            .stdin(Stdio::piped())
            .stdout(log.try_clone().map_err(cannot)?)
            .stderr(log)
            .process_group(0)
            .kill_on_drop(true);
        if let Some(number) = self.launch.mutant {
            command.env("QUORATE_MUTANT", number.to_string());
        }
        let child = command.spawn().map_err(cannot)?;
        self.network.knows(self.id, child.id());
        self.child = Some(child);
        Ok(())
    }

    fn flags(&self) -> Vec<&str> {
        if self.purges {
            return vec!["--snapshot-keep", "0"];
        }
        let state = self.launch.is_on_disk(self.id).then_some("--state=disk");
        self.launch.flags.iter().map(String::as_str).chain(state).collect()
    }

    pub(crate) fn runs(&self) -> bool {
        self.child.is_some()
    }

    /// The exit status, if the process has exited.
    pub(crate) fn ended(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().ok().flatten()?;
        self.child = None;
        self.network.knows(self.id, None);
        Some(status)
    }

    /// Kills the process and waits until it is dead.
    pub(crate) async fn kill(&mut self) {
        self.wanted = false;
        if let Some(mut child) = self.child.take() {
            // It may have just exited on its own.
            let _ = child.kill().await;
        }
        self.network.knows(self.id, None);
    }

    /// Asks the process to exit, and kills it if it does not. Returns an error unless it exits successfully.
    pub(crate) async fn terminate(&mut self) -> Result<(), String> {
        self.wanted = false;
        self.signal(Signal::TERM);
        let Some(mut child) = self.child.take() else { return Ok(()) };
        self.network.knows(self.id, None);
        match tokio::time::timeout(END_MAX, child.wait()).await {
            // A process that has only just started is ended by the signal itself.
            Ok(Ok(status)) if status.success() || status.signal() == Some(Signal::TERM.as_raw()) => Ok(()),
            Ok(Ok(status)) => Err(format!("node {} was asked to exit, but exited with {status}", self.id)),
            Ok(Err(error)) => Err(format!("node {} cannot be waited for: {error}", self.id)),
            Err(_) => {
                Err(format!("node {} did not exit within {} s after SIGTERM", self.id, END_MAX.as_secs()))
            }
        }
    }

    /// Halts the process.
    pub(crate) fn halt(&self) {
        self.signal(Signal::STOP);
    }

    /// Resumes the process.
    pub(crate) fn resume(&self) {
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) {
        let pid = self.child.as_ref().and_then(Child::id).and_then(|pid| i32::try_from(pid).ok());
        if let Some(pid) = pid.and_then(Pid::from_raw) {
            // The process id cannot have been reused, because nobody has waited for this child yet.
            let _ = kill_process(pid, signal);
        }
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// The first panic in the log, if any.
    pub(crate) fn panicked(&self) -> Option<String> {
        let log = std::fs::read(self.log()).ok()?;
        let log = String::from_utf8_lossy(&log);
        let line = log.lines().find(|line| line.contains("panicked at"))?;
        Some(format!("node {} panicked: {line}", self.id))
    }

    /// The leader from which each snapshot came that the node has installed; 0 if the log does not tell.
    pub(crate) fn snapshot_senders(&self) -> Vec<Place> {
        let log = std::fs::read(self.log()).unwrap_or_default();
        senders(&String::from_utf8_lossy(&log))
    }

    /// The end of the log, indented.
    pub(crate) fn log_tail(&self) -> String {
        let log = std::fs::read(self.log()).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<&str> = log.lines().collect();
        let tail = lines.get(lines.len().saturating_sub(LOG_LINES)..).unwrap_or_default();
        tail.iter().map(|line| format!("    {line}\n")).collect()
    }
}

fn senders(log: &str) -> Vec<Place> {
    let (mut leader, mut senders) = (0, Vec::new());
    // The count of a line is logged later, when another node may lead.
    for line in log.lines().filter(|line| !line.contains(" (repeated ")) {
        if let Some((_, rest)) = line.split_once("a leader is known leader=") {
            leader = rest.split(' ').next().and_then(|id| id.parse().ok()).unwrap_or(0);
        } else if line.contains("installed a snapshot") {
            senders.push(leader);
        }
    }
    senders
}
