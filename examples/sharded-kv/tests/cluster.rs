//! Four processes of the example on the loopback interface, and a client that tries them in turn.

use std::cell::{Cell, RefCell};
use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::LazyLock;
use std::time::Duration;

use reqwest::{Client, Method};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tokio::net::TcpSocket;
use tokio::time::{Instant, interval};

pub(crate) const NODES: [usize; 4] = [1, 2, 3, 4];
/// Only a test that has failed waits so long for one request.
pub(crate) const DEADLINE: Duration = Duration::from_secs(180);

/// The program that is tested.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_sharded-kv");
/// The access token of the golden data. Clusters without tokens ignore it.
const TOKEN: &str = "the-admin-token-of-the-golden-files";

pub(crate) struct Cluster {
    /// The program that the next start of a node runs.
    pub(crate) program: RefCell<PathBuf>,
    dir: TempDir,
    /// Two for each node. They do not listen: the system gives their ports to no other test, but a node can use them.
    ports: Vec<TcpSocket>,
    processes: RefCell<[Option<Child>; 4]>,
    http: Client,
    requests: Cell<usize>,
}

impl Cluster {
    /// Starts nodes 1 to 3 with this program.
    pub(crate) async fn new(program: &Path) -> Self {
        let this = Self::stopped();
        this.program.replace(program.to_owned());
        (1..=3).for_each(|id| this.start(id));
        for line in ["init", "member promote 2", "member promote 3"] {
            this.run(&line.split(' ').collect::<Vec<_>>()).await;
        }
        this
    }

    /// Reserves the ports and a folder, and starts no node.
    ///
    /// Skips the ports in the golden data. Nodes that another test starts from that data dial them, and a new node that is dialed with
    /// its id and another data directory stops, as if it had lost its disk.
    pub(crate) fn stopped() -> Self {
        static GOLDEN: LazyLock<String> =
            LazyLock::new(|| text_below(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden")));
        let is_unused = |socket: &TcpSocket| !GOLDEN.contains(&socket.local_addr().unwrap().to_string());
        let hold = || {
            let socket = TcpSocket::new_v4().unwrap();
            socket.set_reuseaddr(true).unwrap();
            socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
            socket
        };
        Self {
            program: RefCell::new(PROGRAM.into()),
            dir: TempDir::new().unwrap(),
            ports: std::iter::repeat_with(hold).filter(is_unused).take(2 * NODES.len()).collect(),
            processes: RefCell::default(),
            http: Client::builder().no_proxy().build().unwrap(),
            requests: Cell::new(0),
        }
    }

    /// Repeats a command against node 1 until it succeeds, and returns its output.
    pub(crate) async fn run(&self, arguments: &[&str]) -> String {
        until(async |_| {
            let mut command = Command::new(PROGRAM);
            command.args(arguments).args(["--server", &self.address(0)]).env("QUORATE_TOKEN", TOKEN);
            let output = command.output().unwrap();
            if output.status.success() {
                Ok(String::from_utf8(output.stdout).unwrap())
            } else {
                Err(format!("{output:?}"))
            }
        })
        .await
    }

    pub(crate) fn data(&self, id: usize) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    pub(crate) fn peer_address(&self, id: usize) -> String {
        self.address(id + 3)
    }

    /// All reserved ports, with commas between them.
    pub(crate) fn ports(&self) -> String {
        let ports = self.ports.iter().map(|socket| socket.local_addr().unwrap().port().to_string());
        ports.collect::<Vec<_>>().join(",")
    }

    fn address(&self, port: usize) -> String {
        self.ports[port].local_addr().unwrap().to_string()
    }

    /// Starts a node, unless it runs. Its snapshots are frequent, so that restarts and moves use them.
    pub(crate) fn start(&self, id: usize) {
        let log = self.dir.path().join(format!("{id}.log"));
        let log = OpenOptions::new().create(true).append(true).open(log).unwrap();
        let mut command = Command::new(&*self.program.borrow());
        command
            .args(["serve", "--id", &id.to_string(), "--snapshot-every", "50", "--snapshot-keep", "10"])
            .args(["--listen", &self.address(id - 1), "--peer-listen", &self.peer_address(id)])
            .args(["--join", &[4, 5, 6].map(|port| self.address(port)).join(",")])
            .args((id == 4).then_some("--learner"))
            .arg("--data")
            .arg(self.data(id))
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        self.processes.borrow_mut()[id - 1].get_or_insert_with(|| command.spawn().unwrap());
    }

    /// Waits until a node has ended with an error. Returns its log.
    pub(crate) async fn failure(&self, id: usize) -> String {
        assert!(!self.exit(id).await.success());
        std::fs::read_to_string(self.dir.path().join(format!("{id}.log"))).unwrap()
    }

    async fn exit(&self, id: usize) -> std::process::ExitStatus {
        let process = RefCell::new(self.processes.borrow_mut()[id - 1].take().unwrap());
        until(async |_| process.borrow_mut().try_wait().unwrap().ok_or(format!("node {id} still runs"))).await
    }

    /// `kill -9`
    pub(crate) fn kill(&self, id: usize) {
        if let Some(mut process) = self.processes.borrow_mut()[id - 1].take() {
            _ = process.kill();
            _ = process.wait();
        }
    }

    /// Stops a node in order, and waits for its end.
    pub(crate) async fn terminate(&self, id: usize) {
        self.signal(id, Signal::TERM);
        let exit = self.exit(id).await;
        assert!(exit.success(), "node {id}: {exit}");
    }

    pub(crate) fn signal(&self, id: usize, signal: Signal) {
        kill_process(Pid::from_child(self.processes.borrow()[id - 1].as_ref().unwrap()), signal).unwrap();
    }

    /// Sends a request, such as `GET /kv/a`, to one node. Returns the body, or what went wrong.
    pub(crate) async fn ask(
        &self,
        id: usize,
        request: &str,
        body: &str,
        limit: Duration,
    ) -> Result<String, String> {
        let exit = self.processes.borrow_mut()[id - 1].as_mut().map(|process| process.try_wait().unwrap());
        assert_eq!(exit.ok_or(format!("node {id} is down"))?, None, "node {id} has ended by itself");
        let (method, path) = request.split_once(' ').unwrap();
        let url = format!("http://{}{path}", self.address(id - 1));
        let sent =
            self.http.request(method.parse::<Method>().unwrap(), url).bearer_auth(TOKEN).timeout(limit);
        let sent = sent.header("content-type", "application/json").body(body.to_owned()).send();
        let failed = |error: reqwest::Error| format!("{request} on node {id}: {error:?}");
        let response = sent.await.map_err(failed)?;
        let (status, text) = (response.status(), response.text().await.map_err(failed)?);
        if status.is_success() { Ok(text) } else { Err(format!("{request} on node {id}: {status} {text}")) }
    }

    /// Repeats a request on one node after the other, until it succeeds or fails with `accepted` in its error.
    pub(crate) async fn send_or(&self, request: &str, body: &str, accepted: Option<&str>) -> Option<String> {
        let first = self.requests.replace(self.requests.get() + 1);
        until(async |attempt| {
            let limit = Duration::from_secs(1 + attempt as u64);
            match self.ask(NODES[(first + attempt) % NODES.len()], request, body, limit).await {
                Err(error) if accepted.is_some_and(|accepted| error.contains(accepted)) => Ok(None),
                result => result.map(Some),
            }
        })
        .await
    }

    pub(crate) async fn send(&self, request: &str, body: &str) -> String {
        self.send_or(request, body, None).await.unwrap()
    }

    /// The status of the groups on all nodes that this one reaches.
    pub(crate) async fn groups(&self, id: usize) -> Result<Value, String> {
        Ok(serde_json::from_str(&self.ask(id, "GET /v1/groups", "", DEADLINE).await?).unwrap())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        NODES.into_iter().for_each(|id| self.kill(id));
        if std::thread::panicking() {
            self.dir.disable_cleanup(true);
            eprintln!("data and logs of the nodes are in {}", self.dir.path().display());
        }
    }
}

/// The content of all files below a path.
fn text_below(path: &Path) -> String {
    if path.is_dir() {
        return path.read_dir().unwrap().map(|entry| text_below(&entry.unwrap().path())).collect();
    }
    String::from_utf8_lossy(&std::fs::read(path).unwrap()).into_owned()
}

/// Repeats an attempt, which gets its number, until it succeeds.
pub(crate) async fn until<T>(attempt: impl AsyncFn(usize) -> Result<T, String>) -> T {
    let (mut ticks, end) = (interval(Duration::from_millis(20)), Instant::now() + DEADLINE);
    let mut errors = Vec::new();
    loop {
        ticks.tick().await;
        match attempt(errors.len()).await {
            Ok(value) => return value,
            Err(error) => errors.push(error),
        }
        assert!(Instant::now() < end, "{:#?}", &errors[errors.len().saturating_sub(NODES.len())..]);
    }
}
