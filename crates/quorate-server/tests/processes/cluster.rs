//! Clusters of real processes, for tests that stop, kill and damage them.

use std::cell::RefCell;
use std::io::{self, BufRead as _};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use quorate_server::api::{Done, JoinRequest, MemberId, StatusReply};
use quorate_server::client::{Client, ClientError, Consistency};
use serde_json::json;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpSocket;
use tokio::process::{Child, ChildStderr, Command};

/// Timeout for everything in these tests, so that a test that hangs fails.
pub(crate) const LONG: Duration = Duration::from_secs(60);

/// Flags with which a pause of a few seconds causes no election, and makes no member silent and no disk hang.
pub(crate) const STEADY: [&str; 6] =
    ["--heartbeat-ms", "250", "--election-min-ms", "3000", "--election-max-ms", "4000"];

/// Interval at which a condition is checked. Without it, the checks take the processor from the nodes.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Pause between continuous writes. Without it, the nodes take all processors for as long as the test waits.
pub(crate) const WRITE_PAUSE: Duration = Duration::from_millis(20);

/// Ports for the nodes. Linux gives none of them to a connection, or to a program that asks for any port, as the demo does.
const PORTS: RangeInclusive<u16> = 61_000..=65_535;

/// The server program that is tested.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_quorate");

/// A node: its addresses and data, and its process if it runs.
pub(crate) struct Server {
    pub(crate) id: u64,
    pub(crate) program: PathBuf,
    pub(crate) client_addr: String,
    pub(crate) peer_addr: String,
    pub(crate) data: PathBuf,
    pub(crate) flags: Vec<String>,
    /// Least severe level of log lines.
    pub(crate) log: &'static str,
    /// Descriptor limit of the process; that of the test if `None`.
    pub(crate) descriptors: Option<u32>,
    child: Option<Child>,
}

/// Several nodes with data under one directory.
pub(crate) struct Cluster {
    pub(crate) servers: Vec<Server>,
    pub(crate) client: Client,
    /// Program and flags of new nodes.
    program: PathBuf,
    flags: Vec<String>,
    dir: TempDir,
}

/// Writes numbered keys until it is stopped, reads each of them, and counts the acknowledged writes.
pub(crate) struct Writer {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    task: tokio::task::JoinHandle<()>,
}

impl Cluster {
    /// Starts a cluster with this number of voters, with ids from 1.
    pub(crate) async fn of(nodes: u64) -> Self {
        Self::with(nodes, PROGRAM.into(), &[]).await
    }

    /// The same with [`STEADY`], for a test that relies on who leads or who responds.
    pub(crate) async fn steady(nodes: u64) -> Self {
        Self::with(nodes, PROGRAM.into(), &STEADY).await
    }

    /// The same with another program, and flags for `serve`.
    pub(crate) async fn with(nodes: u64, program: PathBuf, flags: &[&str]) -> Self {
        let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Self { servers: Vec::new(), client: client(""), program, flags, dir };
        for id in 1..=nodes {
            cluster.fresh(id).await;
        }
        cluster.client = Client::new(cluster.servers.iter().map(|server| server.client_addr.clone()), LONG);
        let _: Done = cluster.servers[0].client().admin("init", &json!({})).await.unwrap();
        for id in 2..=nodes {
            cluster.join(id).await.unwrap();
            cluster.promote(id).await;
        }
        cluster
    }

    /// Starts another node, with an empty data directory.
    pub(crate) async fn fresh(&mut self, id: u64) -> &mut Server {
        let data = self.dir.path().join(format!("data-{}-{id}", self.servers.len()));
        let mut server = Server::new(id, data);
        (server.program, server.flags) = (self.program.clone(), self.flags.clone());
        server.start();
        server.status().await;
        self.servers.push(server);
        self.servers.last_mut().unwrap()
    }

    /// Joins the last node with this id to the cluster of the first node.
    pub(crate) async fn join(&self, id: u64) -> Result<Done, ClientError> {
        let member = self.servers[0].peer_addr.clone();
        let server = self.servers.iter().rev().find(|server| server.id == id).unwrap();
        server.client().admin("join", &JoinRequest { member }).await
    }

    /// Promotes a learner once it has caught up, which its response to a linearizable read shows.
    pub(crate) async fn promote(&self, id: u64) {
        let server = self.servers.iter().rev().find(|server| server.id == id).unwrap();
        loop {
            server.caught_up().await;
            match self.client.admin::<Done>("promote", &MemberId { id }).await {
                Ok(_) => break,
                Err(ClientError::Refused(body))
                    if ["learner_not_ready", "change_in_progress"].contains(&body.code.as_str()) => {}
                Err(error) => panic!("node {id}: {error}"),
            }
        }
    }

    pub(crate) fn server(&mut self, id: u64) -> &mut Server {
        self.servers.iter_mut().rev().find(|server| server.id == id).unwrap()
    }

    /// Waits for a leader, and returns its id.
    pub(crate) async fn leader(&self) -> u64 {
        found("a leader", async || self.client.status(true).await.unwrap().node.leader).await
    }

    /// Waits for another leader than `old`. The node that is asked may hear of it later than others.
    pub(crate) async fn leader_after(&self, old: u64) -> u64 {
        let other = async || Some(self.leader().await).filter(|leader| *leader != old);
        found("another leader", other).await
    }

    pub(crate) async fn kill_all(&mut self) {
        for server in &mut self.servers {
            server.kill().await;
        }
    }

    pub(crate) async fn put(&self, key: &str, value: &str) {
        // Writing the same value twice does no harm.
        while let Err(error) = self.client.put(key, value.to_owned().into()).await {
            assert!(matches!(error, ClientError::OutcomeUnknown { .. }), "{error}");
        }
    }

    pub(crate) async fn get(&self, key: &str) -> Option<String> {
        let value = self.client.get(key, Consistency::Linearizable).await.unwrap();
        value.map(|value| String::from_utf8(value.bytes.to_vec()).unwrap())
    }

    pub(crate) async fn voters(&self) -> Vec<u64> {
        let members = self.client.status(true).await.unwrap().members;
        let voters = members
            .members
            .iter()
            .filter(|member| member.kind == quorate_node::membership::MemberKind::Voter);
        voters.map(|member| member.id).collect()
    }
}

impl Server {
    /// Creates a node with its own ports, which does not run yet.
    pub(crate) fn new(id: u64, data: PathBuf) -> Self {
        let [client_addr, peer_addr] = [free_address(), free_address()];
        let (program, flags) = (PROGRAM.into(), Vec::new());
        Self { id, program, client_addr, peer_addr, data, flags, log: "warn", descriptors: None, child: None }
    }

    /// Copies the data to a node on other ports, as after a copy of the disk.
    pub(crate) fn copy(&self, to: &Path) -> Self {
        copy_dir(&self.data, to);
        Self::new(self.id, to.to_owned())
    }

    fn serve(&self) -> Command {
        let mut command = Command::new("sh");
        let limit = self.descriptors.map_or(String::new(), |limit| format!("ulimit -n {limit}; "));
        command
            .args(["-c", &format!("{limit}exec \"$0\" \"$@\"")])
            .arg(&self.program)
            .args(["serve", "--id", &self.id.to_string()])
            .args(["--data", self.data.to_str().unwrap()])
            .args(["--listen", &self.client_addr, "--peer-listen", &self.peer_addr])
            .args(&self.flags)
            .env("QUORATE_LOG", self.log)
            .kill_on_drop(true);
        command
    }

    pub(crate) fn start(&mut self) {
        assert!(self.child.is_none(), "node {} is already running", self.id);
        let log = captured(format!("node {} at {}", self.id, self.peer_addr));
        self.child = Some(self.serve().stdout(Stdio::null()).stderr(log).spawn().unwrap());
    }

    /// Starts the process, and returns the lines of its standard error.
    pub(crate) fn start_listening(&mut self) -> tokio::io::Lines<BufReader<ChildStderr>> {
        let mut child = self.serve().stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stderr.take().unwrap()).lines();
        self.child = Some(child);
        lines
    }

    /// Runs the process until it ends, which must be soon.
    pub(crate) async fn run(&self) -> Output {
        output(&mut self.serve()).await
    }

    /// Waits until the process ends by itself, and returns its exit code.
    pub(crate) async fn ended(&mut self) -> Option<i32> {
        let ended = self.child.as_mut().unwrap().wait();
        let status = tokio::time::timeout(LONG, ended).await.expect("the process does not end").unwrap();
        self.child = None;
        status.code()
    }

    /// Kills the process with SIGKILL.
    pub(crate) async fn kill(&mut self) {
        self.child.take().unwrap().kill().await.unwrap();
    }

    /// Sends SIGTERM, and returns the exit code.
    pub(crate) async fn terminate(&mut self) -> Option<i32> {
        self.signal("TERM").await;
        self.ended().await
    }

    /// Sends a signal by its name.
    pub(crate) async fn signal(&self, name: &str) {
        signal(self.child.as_ref().unwrap(), name).await;
    }

    /// Returns a client for this node only.
    /// The most memory that the process has had, without its program.
    #[cfg(target_os = "linux")]
    pub(crate) fn peak_mib(&self) -> u64 {
        let id = self.child.as_ref().unwrap().id().unwrap();
        let status = std::fs::read_to_string(format!("/proc/{id}/status")).unwrap();
        let kib = |name| -> u64 {
            status
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_suffix("kB")?.trim().parse().ok())
                .unwrap()
        };
        (kib("VmHWM:") - kib("RssFile:")) / 1024
    }

    pub(crate) fn client(&self) -> Client {
        client(&self.client_addr).pinned(&self.client_addr)
    }

    pub(crate) async fn status(&self) -> StatusReply {
        self.client().status(false).await.unwrap()
    }

    /// Waits until this node has applied what the leader has committed.
    pub(crate) async fn caught_up(&self) {
        while let Err(error) = self.client().get("caught up?", Consistency::Linearizable).await {
            let until_known = matches!(&error, ClientError::NotAccepted { .. });
            assert!(until_known, "node {}: {error}", self.id);
        }
    }

    /// A command against this node, not started yet.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        program(&[&["--server", &self.client_addr], args].concat())
    }

    /// Runs a command against this node.
    pub(crate) async fn quorate(&self, args: &[&str]) -> Output {
        output(&mut self.command(args)).await
    }

    /// Runs a command that the node cannot complete, with a short timeout. Doubles it if the node itself did not respond in time.
    pub(crate) async fn briefly(&self, args: &[&str]) -> Output {
        let silence = format!("outcome unknown: {}: ", self.client_addr);
        for timeout in ["2", "4", "8", "16"] {
            let output = self.quorate(&[args, &["--timeout", timeout]].concat()).await;
            if output.status.code() != Some(7) && !stderr(&output).contains(&silence) {
                return output;
            }
        }
        panic!("node {} does not respond to {args:?}", self.id);
    }

    /// Runs a command that must not be accepted until its time is up, and returns its error output.
    pub(crate) async fn gives_up(&self, args: &[&str]) -> String {
        let output = self.briefly(args).await;
        assert_eq!(output.status.code(), Some(5), "{args:?}: {}", stderr(&output));
        stderr(&output)
    }

    /// Waits until `status` of this node shows this text.
    pub(crate) async fn says(&self, text: &str) {
        let status = async || String::from_utf8(self.quorate(&["status"]).await.stdout).unwrap();
        until(text, async || status().await.contains(text)).await;
    }

    /// Runs a command that must succeed, and returns its output.
    pub(crate) async fn ok(&self, args: &[&str]) -> String {
        let timeout = ["--timeout", &LONG.as_secs().to_string()];
        let output = match args.contains(&"--timeout") {
            true => self.quorate(args).await,
            false => self.quorate(&[&timeout, args].concat()).await,
        };
        assert!(output.status.success(), "{args:?}: {}", stderr(&output));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a command that must fail with this exit code, and returns its error output.
    pub(crate) async fn fails(&self, code: i32, args: &[&str]) -> String {
        let output = self.quorate(args).await;
        assert_eq!(output.status.code(), Some(code), "{args:?}: {}", stderr(&output));
        stderr(&output)
    }
}

impl Writer {
    pub(crate) fn start(cluster: &Cluster) -> Self {
        let (stop, acknowledged) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (client, stopped, count) = (cluster.client.clone(), stop.clone(), acknowledged.clone());
        let task = tokio::spawn(async move {
            while !stopped.load(Ordering::SeqCst) {
                let number = count.load(Ordering::SeqCst);
                let (key, value) = (format!("w/{number:06}"), number.to_string());
                // Any failed write can be repeated; only acknowledged ones count.
                if client.put(&key, value.clone().into()).await.is_ok() {
                    count.fetch_add(1, Ordering::SeqCst);
                    if let Ok(read) = client.get(&key, Consistency::Linearizable).await {
                        assert_eq!(read.map(|read| read.bytes), Some(value.into()), "{key} was acknowledged");
                    }
                }
                tokio::time::sleep(WRITE_PAUSE).await;
            }
        });
        Self { stop, acknowledged, task }
    }

    /// Checks that one node has everything that was acknowledged so far.
    pub(crate) async fn compare(&self, server: &Server) {
        // The first write may have met a node that was just killed.
        until("an acknowledged write", async || self.acknowledged.load(Ordering::SeqCst) > 0).await;
        let acknowledged = self.acknowledged.load(Ordering::SeqCst);
        // `range` needs a server of its own release, or a newer one.
        let mut range = Command::new(&server.program);
        range.args([
            "range",
            "w/",
            "--server",
            &server.client_addr,
            "--timeout",
            &LONG.as_secs().to_string(),
        ]);
        let listed = output(range.env_clear().stdin(Stdio::null()).kill_on_drop(true)).await;
        assert!(listed.status.success(), "{}", stderr(&listed));

        let printed = String::from_utf8(listed.stdout).unwrap();
        let found: Vec<&str> = printed.lines().collect();
        for number in 0..acknowledged {
            let at = usize::try_from(number).unwrap();
            assert_eq!(
                found.get(at).copied(),
                Some(format!("w/{number:06}\t{number}").as_str()),
                "write {number} is lost"
            );
        }
    }

    /// Stops writing, and checks that one node has everything that was acknowledged.
    pub(crate) async fn check(mut self, server: &Server) {
        self.stop.store(true, Ordering::SeqCst);
        tokio::time::timeout(LONG, &mut self.task).await.unwrap().unwrap();
        self.compare(server).await;
    }
}

/// Runs `quorate` until it ends.
pub(crate) async fn quorate(args: &[&str]) -> Output {
    output(&mut program(args)).await
}

/// The command `quorate` with these arguments and no input. Its process is killed when it is dropped.
pub(crate) fn program(args: &[&str]) -> Command {
    let mut command = Command::new(PROGRAM);
    command.args(args).stdin(Stdio::null()).kill_on_drop(true);
    command.env_remove("QUORATE_SERVER").env_remove("QUORATE_CA").env_remove("QUORATE_TOKEN");
    command
}

/// Returns a pipe for the output of a process. Its lines appear under `label` if the calling test fails, or with `--nocapture`.
///
/// The test harness does not capture what a process writes to an inherited descriptor. It does capture `eprintln!`, also in the threads
/// that a test starts.
pub(crate) fn captured(label: impl Into<String>) -> Stdio {
    let label = label.into();
    let (reader, writer) = io::pipe().unwrap();
    std::thread::spawn(move || {
        for line in io::BufReader::new(reader).split(b'\n').map_while(Result::ok) {
            eprintln!("[{label}] {}", String::from_utf8_lossy(&line));
        }
    });
    writer.into()
}

/// Runs a command until it ends, which must be soon.
pub(crate) async fn output(command: &mut Command) -> Output {
    let run = command.stdin(Stdio::null()).kill_on_drop(true).output();
    tokio::time::timeout(LONG, run).await.unwrap_or_else(|_| panic!("{command:?} does not end")).unwrap()
}

/// Sends a signal by its name.
pub(crate) async fn signal(child: &Child, name: &str) {
    let line = format!("kill -{name} {}", child.id().unwrap());
    assert!(Command::new("sh").args(["-c", &line]).status().await.unwrap().success());
}

/// Repeats a check until it holds.
pub(crate) async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    found(what, async || holds().await.then_some(())).await;
}

/// Repeats a search until it finds something.
pub(crate) async fn found<T>(what: &str, find: impl AsyncFn() -> Option<T>) -> T {
    let mut checks = tokio::time::interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let search = async {
        loop {
            checks.tick().await;
            if let Some(value) = find().await {
                break value;
            }
        }
    };
    tokio::time::timeout(LONG * 2, search).await.expect(what)
}

/// The status code and the text at a path of a server. Waits until the server listens.
pub(crate) async fn fetch(server: &Server, path: &str) -> (u16, String) {
    let url = format!("http://{}{path}", server.client_addr);
    let response = found("the server listens", async || match reqwest::get(&url).await {
        Err(error) if error.is_connect() => None,
        response => Some(response.unwrap()),
    })
    .await;
    (response.status().as_u16(), response.text().await.unwrap())
}

/// The lines between the first and the last one of a dump, which must be whole.
pub(crate) fn pairs_of(dump: &str) -> &str {
    let lines = dump.strip_prefix("{\"dump\":\"begin\",\"format\":1}\n").expect("a first line");
    let end = format!("{{\"dump\":\"end\",\"keys\":{}}}\n", lines.lines().count() - 1);
    lines.strip_suffix(&end).expect("a last line")
}

pub(crate) fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn client(server: &str) -> Client {
    Client::new([server.to_owned()], LONG)
}

/// Returns an address that is free, and that no other test uses.
pub(crate) fn free_address() -> String {
    static GIVEN: AtomicUsize = AtomicUsize::new(0);
    thread_local!(static HELD: RefCell<Vec<TcpSocket>> = RefCell::default());
    loop {
        let port = PORTS.clone().nth(GIVEN.fetch_add(1, Ordering::SeqCst)).expect("no port is free");
        let socket = TcpSocket::new_v4().unwrap();
        if socket.bind(([127, 0, 0, 1], port).into()).is_ok() {
            // Until this test ends, other runs of the tests cannot bind the port. A node can, because it sets this option too.
            socket.set_reuseaddr(true).unwrap();
            if cfg!(target_os = "linux") {
                HELD.with_borrow_mut(|held| held.push(socket));
            }
            return format!("127.0.0.1:{port}");
        }
    }
}

pub(crate) fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}
