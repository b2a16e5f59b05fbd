//! Three processes on the loopback interface, each under a cap that the system enforces, and the peaks of their memory.

use std::cell::{Cell, RefCell};
use std::fs::{self, OpenOptions};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use reqwest::{Client, Method};
use tempfile::TempDir;
use tokio::net::TcpSocket;
use tokio::time::{Instant, sleep};

use crate::request::{Request, Response};

/// The smallest supported budget. A node takes half of its `ulimit` as the budget.
pub(crate) const BUDGET_MIB: u64 = 256;
pub(crate) const CAP_MIB: u64 = 2 * BUDGET_MIB;

/// Only a run that has failed waits so long for one event.
const DEADLINE: Duration = Duration::from_secs(180);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) struct Cluster {
    pub(crate) nodes: [Node; 3],
    pub(crate) folder: TempDir,
    program: PathBuf,
    options: &'static [&'static str],
    peaks: Cell<Usage>,
}

pub(crate) struct Node {
    pub(crate) id: u64,
    pub(crate) address: SocketAddr,
    peer_address: SocketAddr,
    /// They do not listen: the system gives their ports to no other program, but the node can use them.
    _ports: [TcpSocket; 2],
    process: RefCell<Option<Child>>,
    log: PathBuf,
    http: Client,
}

/// The memory of a process, in MiB.
#[derive(Clone, Copy, Default)]
pub(crate) struct Usage {
    /// Anonymous resident memory, for which the kernel kills a container.
    pub(crate) resident: u64,
    /// All that counts for `ulimit -d`.
    pub(crate) data: u64,
}

impl Cluster {
    pub(crate) fn new(program: PathBuf, options: &'static [&'static str]) -> Result<Self> {
        let folder = TempDir::new()?;
        let nodes = [Node::new(1, &folder)?, Node::new(2, &folder)?, Node::new(3, &folder)?];
        Ok(Self { nodes, folder, program, options, peaks: Cell::default() })
    }

    /// Starts all nodes, and makes them voters.
    pub(crate) async fn form(&self) -> Result<()> {
        for node in &self.nodes {
            self.start(node)?;
        }
        for line in ["init", "member promote 2", "member promote 3"] {
            self.run(&self.nodes[0], line).await?;
        }
        Ok(())
    }

    pub(crate) fn start(&self, node: &Node) -> Result<()> {
        let log = OpenOptions::new().create(true).append(true).open(&node.log)?;
        let peers = self.nodes.each_ref().map(|node| node.peer_address.to_string()).join(",");

        // The shell sets the cap, because `Command` can do so only in unsafe code.
        let mut command = Command::new("sh");
        command.args(["-c", &format!("ulimit -S -d {} && exec \"$@\"", CAP_MIB << 10), "sh"]);
        command.arg(&self.program).arg("serve").args(self.options);
        command.args([format!("--id={}", node.id), format!("--data={}", node.id), format!("--join={peers}")]);
        command.args([format!("--listen={}", node.address), format!("--peer-listen={}", node.peer_address)]);
        command.current_dir(&self.folder).stdout(log.try_clone()?).stderr(log);
        node.process.replace(Some(command.spawn()?));
        Ok(())
    }

    /// Repeats a command of the program against a node until it succeeds.
    pub(crate) async fn run(&self, node: &Node, line: &str) -> Result<()> {
        until(async || {
            let mut command = Command::new(&self.program);
            command.args(line.split(' ')).arg(format!("--server={}", node.address)).current_dir(&self.folder);
            let output = tokio::task::spawn_blocking(move || command.output()).await??;
            ensure!(output.status.success(), "`{line}` fails: {}", String::from_utf8_lossy(&output.stderr));
            Ok(())
        })
        .await
    }

    /// Records the peaks of memory. Returns only if a process ends that was not killed.
    pub(crate) async fn monitor(&self) -> Result<()> {
        loop {
            for node in &self.nodes {
                self.peaks.set(self.peaks.get().max(node.usage()?));
            }
            sleep(SAMPLE_INTERVAL).await;
        }
    }

    /// The highest usage of any node since the last call.
    pub(crate) fn take_peaks(&self) -> Usage {
        self.peaks.take()
    }
}

impl Node {
    fn new(id: u64, folder: &TempDir) -> Result<Self> {
        let ports = [reserve_port()?, reserve_port()?];
        Ok(Self {
            id,
            address: ports[0].local_addr()?,
            peer_address: ports[1].local_addr()?,
            _ports: ports,
            process: RefCell::default(),
            log: folder.path().join(format!("{id}.log")),
            http: Client::builder().no_proxy().timeout(DEADLINE).build()?,
        })
    }

    pub(crate) fn kill(&self) {
        if let Some(mut process) = self.process.take() {
            _ = process.kill();
            _ = process.wait();
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.process.borrow().is_some()
    }

    /// Repeats a request while the node is busy or has no leader. Returns a success, or a refusal that will last.
    pub(crate) async fn send(&self, request: &Request) -> Result<Response> {
        until(async || {
            let response = request.send(&self.http, self.address).await?;
            ensure!(!response.is_transient(), "{} gets {response}", request.path);
            Ok(response)
        })
        .await
    }

    /// Repeats a request until it succeeds.
    pub(crate) async fn succeed(&self, request: &Request) -> Result<Response> {
        until(async || {
            let response = request.send(&self.http, self.address).await?;
            ensure!(response.error.is_none(), "{} gets {response}", request.path);
            Ok(response)
        })
        .await
    }

    /// The value of a metric, whose name includes its labels.
    pub(crate) async fn metric(&self, name: &str) -> Result<u64> {
        let metrics = self.succeed(&Request::new(Method::GET, "/metrics")).await?.body;
        let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(value.with_context(|| format!("node {} has no metric {name}", self.id))?.parse()?)
    }

    pub(crate) async fn has_alarm(&self, kind: &str) -> Result<bool> {
        Ok(self.metric(&format!("quorate_alarm{{kind=\"{kind}\"}}")).await? == 1)
    }

    pub(crate) fn log(&self) -> Result<String> {
        Ok(fs::read_to_string(&self.log)?)
    }

    fn usage(&self) -> Result<Usage> {
        let mut process = self.process.borrow_mut();
        let Some(process) = process.as_mut() else { return Ok(Usage::default()) };
        if let Some(status) = process.try_wait()? {
            bail!("node {} has ended with {status}", self.id);
        }

        // A process that is just ending lacks these fields.
        let status = fs::read_to_string(format!("/proc/{}/status", process.id()))?;
        let mib = |name| {
            let kib = status.lines().find_map(|line| line.strip_prefix(name)?.strip_suffix("kB"));
            kib.and_then(|kib| kib.trim().parse().ok()).map_or(0, |kib: u64| kib.div_ceil(1024))
        };
        Ok(Usage { resident: mib("RssAnon:"), data: mib("VmData:") })
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Usage {
    pub(crate) fn max(self, other: Self) -> Self {
        Self { resident: self.resident.max(other.resident), data: self.data.max(other.data) }
    }
}

/// Repeats an attempt until it succeeds. Returns its last error after the [`DEADLINE`].
pub(crate) async fn until<T>(attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + DEADLINE;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
            outcome => return outcome,
        }
    }
}

fn reserve_port() -> Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(([127, 0, 0, 1], 0).into())?;
    Ok(socket)
}
