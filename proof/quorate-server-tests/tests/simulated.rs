//! The command `quorate` on simulated machines. Timeouts cost no real time here, and a busy machine changes nothing.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_host::Host;
use quorate_node::membership::MemberKind;
use quorate_node::testing::{Process, SimulatedMachine, World};
use quorate_server::cli::simulated::{self, Console};
use quorate_server::client::Client;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{mpsc, oneshot};

/// Runs a command line, and returns its exit code and what it has printed.
type Program = fn(String) -> BoxFuture<'static, (u8, String)>;

/// Node N runs on the machine 127.0.1.N, with its data in `/data`.
pub(crate) struct Cluster {
    /// The last process of each node, and its flags.
    nodes: RefCell<BTreeMap<u8, (Process, String)>>,
    program: Program,
    pub(crate) client: Client,
    pub(crate) world: World,
}

impl Cluster {
    /// Starts a voter with each of these flags. Node 1 leads.
    pub(crate) fn of(flags: &[&str]) -> Self {
        Self::in_world(World::new(1), flags)
    }

    pub(crate) fn in_world(world: World, flags: &[&str]) -> Self {
        Self::of_program(world, |line| Box::pin(quorate(&line)), flags)
    }

    pub(crate) fn of_program(world: World, program: Program, flags: &[&str]) -> Self {
        let cluster = Self { nodes: RefCell::default(), program, client: client(), world };
        for (id, flags) in (1..).zip(flags) {
            cluster.serve(id, &format!("{flags} {}", if id == 1 { "" } else { "--join 127.0.1.1:7500" }));
        }
        cluster.ok(1, "init", "");
        cluster.until("all nodes vote", || cluster.voters().len() == flags.len());
        cluster
    }

    /// Starts a node. The result is its exit code and its output, unless it is killed.
    fn spawn(&self, id: u8, flags: &str) -> impl Future<Output = Option<(u8, String)>> + use<> {
        let name = if flags.contains("--machine") { String::new() } else { format!("--id {id}") };
        let addresses = format!("--listen 127.0.1.{id}:7400 --peer-listen 127.0.1.{id}:7500");
        let process = self.machine(id).start();
        self.nodes.borrow_mut().insert(id, (process.clone(), flags.to_owned()));
        process.run((self.program)(format!("serve {name} --data /data {addresses} {flags}")))
    }

    pub(crate) fn serve(&self, id: u8, flags: &str) {
        drop(self.spawn(id, flags));
    }

    /// Starts nodes again, with their last flags.
    pub(crate) fn start(&self, ids: &[u8]) {
        ids.iter().for_each(|id| self.serve(*id, &self.flags(*id)));
    }

    /// Starts a node again, which must end with this exit code and print `part`.
    #[track_caller]
    pub(crate) fn start_fails(&self, id: u8, code: u8, part: &str) {
        let node = self.spawn(id, &self.flags(id));
        let ended = self.world.block_on(async { tokio::time::timeout(Duration::from_secs(60), node).await });
        let (exit, text) = ended.expect("the node goes on").unwrap();
        assert!(exit == code && text.contains(part), "exit {exit}: {text}");
        self.kill(&[id]);
    }

    pub(crate) fn kill(&self, ids: &[u8]) {
        ids.iter().for_each(|id| self.process(*id).kill());
    }

    pub(crate) fn process(&self, id: u8) -> Process {
        self.nodes.borrow()[&id].0.clone()
    }

    fn flags(&self, id: u8) -> String {
        self.nodes.borrow()[&id].1.clone()
    }

    pub(crate) fn machine(&self, id: u8) -> SimulatedMachine {
        self.world.machine([127, 0, 1, id])
    }

    /// The ids of the voters; none while they change.
    pub(crate) fn voters(&self) -> Vec<u64> {
        let listed = self.world.block_on(self.client.status(true)).unwrap().members;
        let voters = listed.members.iter().filter(|member| member.kind == MemberKind::Voter && !listed.joint);
        voters.map(|member| member.id).collect()
    }

    /// Runs a command against a node, which must end with this exit code and print `part`. Returns all that it has printed.
    #[track_caller]
    pub(crate) fn exits(&self, id: u8, line: &str, code: u8, part: &str) -> String {
        let (exit, text) = self.run(id, line);
        assert!(exit == code && text.contains(part), "{line}: exit {exit}: {text}");
        text
    }

    #[track_caller]
    pub(crate) fn ok(&self, id: u8, line: &str, part: &str) -> String {
        self.exits(id, line, 0, part)
    }

    /// Repeats a command against a node until it prints `part`.
    #[track_caller]
    pub(crate) fn says(&self, id: u8, line: &str, part: &str) {
        self.until(part, || self.run(id, line).1.contains(part));
    }

    fn run(&self, id: u8, line: &str) -> (u8, String) {
        let ended = self.world.block_on(self.command(id, line));
        println!("{:?}, node {id}: {line}: {}", self.world.elapsed(), ended.1);
        ended
    }

    pub(crate) fn command(&self, id: u8, line: &str) -> BoxFuture<'static, (u8, String)> {
        (self.program)(format!("{line} -s 127.0.1.{id}:7400"))
    }

    /// The status code and the whole response of a node to a `GET`. `headers` are complete lines.
    pub(crate) fn fetch(&self, id: u8, path: &str, headers: &str) -> (u16, String) {
        let text = self.world.block_on(exchange(id, &format!("GET {path}"), headers, "")).unwrap();
        (text[9..12].parse().unwrap(), text)
    }

    /// Waits until a node responds at a path with this status code, and with `part`.
    #[track_caller]
    pub(crate) fn serves(&self, id: u8, path: &str, code: u16, part: &str) {
        self.until(
            part,
            || matches!(self.fetch(id, path, ""), (found, text) if found == code && text.contains(part)),
        );
    }

    #[track_caller]
    pub(crate) fn until(&self, what: &str, holds: impl Fn() -> bool) {
        let end = self.world.elapsed() + Duration::from_secs(60);
        while !holds() {
            assert!(self.world.elapsed() < end, "still waiting for: {what}");
            self.pass(Duration::from_secs(1));
        }
    }

    pub(crate) fn pass(&self, time: Duration) {
        self.world.block_on(World::pass(time));
    }
}

/// Sends one request, such as `GET /`, and returns the whole response or the error. `None` if the node refuses the connection.
///
/// A body follows its head after a pause, so that a node which stops has requests in progress.
pub(crate) async fn exchange(id: u8, request: &str, headers: &str, body: &str) -> Option<String> {
    let address = format!("127.0.1.{id}:7400");
    let length = body.len();
    let request =
        format!("{request} HTTP/1.0\r\nhost: {address}\r\ncontent-length: {length}\r\n{headers}\r\n");
    let mut stream = Host::default().connector().connect(address).await.ok()?.stream;

    let response = async {
        let mut text = String::new();
        stream.write_all(request.as_bytes()).await?;
        if !body.is_empty() {
            tokio::time::sleep(Duration::from_millis(300)).await;
            stream.write_all(body.as_bytes()).await?;
        }
        stream.read_to_string(&mut text).await.map(|_| text)
    };
    Some(response.await.unwrap_or_else(|error| error.to_string()))
}

/// A client of the first three nodes.
pub(crate) fn client() -> Client {
    Client::new((1..=3).map(|id| format!("127.0.1.{id}:7400")), Duration::from_secs(30))
}

pub(crate) fn quorate(line: &str) -> impl Future<Output = (u8, String)> + Send + use<> {
    program(line.to_owned(), |arguments, console| simulated::main(&arguments, console))
}

/// Runs a program, and returns its exit code and what it has printed.
pub(crate) async fn program<F: Future<Output = u8>>(
    line: String,
    main: impl FnOnce(Vec<String>, Console) -> F,
) -> (u8, String) {
    let ((_stop, terminate), (_hang_up, hangups)) = (oneshot::channel(), mpsc::unbounded_channel());
    let printed = Arc::new(Mutex::new(String::new()));
    let shared = printed.clone();
    let print =
        Box::new(move |_, bytes: &[u8]| shared.lock().unwrap().push_str(&String::from_utf8_lossy(bytes)));
    let arguments = line.split_whitespace().map(str::to_owned).collect();
    let exit = Box::pin(main(arguments, Console { print, terminate, hangups })).await;
    (exit, printed.lock().unwrap().clone())
}

#[test]
fn a_client_outlasts_a_slow_lookup_and_names_the_stage_that_failed() {
    let cluster = Cluster::of(&[""]);
    for (name, seconds) in [("localhost", 5), ("dead", 500)] {
        cluster.world.set_name(name, vec![[127, 0, 1, 1].into()], Duration::from_secs(seconds));
    }
    let put = |options: &str| cluster.world.block_on(quorate(&format!("put a 1 -s {options}")));
    assert_eq!(put("localhost:7400").0, 0);
    cluster.world.cut([127, 0, 0, 1], [127, 0, 1, 1]);
    for (options, stage) in
        [("dead:7400", "name servers"), ("127.0.1.1:7400,127.0.1.1:7401 --timeout 1", "cannot connect")]
    {
        let text = put(options).1;
        assert!(text.contains(stage) && !text.contains("unknown"), "{text}");
    }
}
