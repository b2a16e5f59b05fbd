//! A sum in memory and on disk, and its commands in tasks of this process.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use quorate_node::{Batch, Disk, DiskStateMachine, Failed, Feed, Node, StateMachine};
use quorate_service::axum::extract::State;
use quorate_service::axum::routing::{get, post};
use quorate_service::axum::{Json, Router};
use quorate_service::extension::cli::simulated::Console;
use quorate_service::{ApiError, Client, FleetService, Service};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

/// Only a test that has failed waits so long.
pub(crate) const LONG: Duration = Duration::from_secs(120);

/// A command that clients may not send to `/v1/command`.
pub(crate) const RESERVED: u64 = 1000;

/// A state that adds its commands, and responds with the total. Each total is an event.
pub(crate) trait Summing: StateMachine<Command = u64, Response = u64> {
    fn service() -> Service<Self>;
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Sum {
    pub(crate) total: u64,
    pub(crate) totals: Feed<u64>,
}

impl StateMachine for Sum {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, index: u64, add: u64) -> u64 {
        self.total += add;
        self.totals.push(index, self.total);
        self.total
    }
}

impl Summing for Sum {
    fn service() -> Service<Self> {
        let add =
            async |State(node): State<Node<Self>>| Ok::<_, ApiError>(Json(node.propose(RESERVED).await?));
        let own = Router::new().route("/own", get("own").post(add));
        // The requests of a nested router have no exact route.
        let own = own.nest_service("/nested", post("nested"));
        Service::new("sum", Self::default)
            .query(|sum, ()| sum.total)
            .feed(|sum| &sum.totals)
            .accept(|add| *add != RESERVED)
            .routes(move |node| own.clone().with_state(node))
            .public_routes(|_| Router::new().route("/public", get("public")))
    }
}

/// The total and the Raft metadata in one file.
pub(crate) struct SumFile {
    file: PathBuf,
    content: Mutex<(u64, BTreeMap<Vec<u8>, Vec<u8>>)>,
    totals: Feed<u64>,
}

impl SumFile {
    fn open(folder: &Path) -> Result<Self, Failed> {
        let file = folder.join("sum");
        let content =
            std::fs::read(&file).map_or(Ok(Default::default()), |bytes| postcard::from_bytes(&bytes))?;
        Ok(Self { file, content: Mutex::new(content), totals: Feed::default() })
    }
}

impl DiskStateMachine for SumFile {
    type Command = u64;
    type Response = u64;
    type View = u64;

    fn apply(&self, batch: Batch<'_, Self>) -> Result<(), Failed> {
        let (total, metadata) = &mut *self.content.lock().unwrap();
        let changed = batch.run(|index, add| {
            *total += add;
            self.totals.push(index, *total);
            Ok(*total)
        })?;
        for (key, value) in changed {
            match value {
                Some(value) => metadata.insert(key, value),
                None => metadata.remove(&key),
            };
        }
        Ok(())
    }

    fn notes(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Failed> {
        Ok(self.content.lock().unwrap().1.clone().into_iter().collect())
    }

    fn sync(&self) -> Result<(), Failed> {
        Ok(std::fs::write(&self.file, postcard::to_stdvec(&*self.content.lock().unwrap())?)?)
    }

    fn view(&self) -> Result<u64, Failed> {
        Ok(self.content.lock().unwrap().0)
    }

    fn write_snapshot(total: &u64, out: &mut dyn Write) -> Result<(), Failed> {
        Ok(out.write_all(&total.to_le_bytes())?)
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> Result<(), Failed> {
        let mut total = [0; 8];
        input.read_exact(&mut total)?;
        self.content.lock().unwrap().0 = u64::from_le_bytes(total);
        Ok(())
    }
}

impl Summing for Disk<SumFile> {
    fn service() -> Service<Self> {
        Service::on_disk("sum", SumFile::open).try_query(|sum, ()| sum.view()).feed(|sum| &sum.totals)
    }
}

/// A command that runs.
pub(crate) struct Process {
    printed: watch::Receiver<String>,
    terminate: oneshot::Sender<()>,
    exit: JoinHandle<u8>,
}

impl Process {
    pub(crate) fn start<S: StateMachine>(service: Service<S>, line: &str) -> Self {
        Self::of(line, |arguments, console| service.main_on(arguments, console))
    }

    pub(crate) fn start_fleet<S: StateMachine>(service: FleetService<S>, line: &str) -> Self {
        Self::of(line, |arguments, console| service.main_on(arguments, console))
    }

    fn of<F: Future<Output = u8> + Send + 'static>(
        line: &str,
        main: impl FnOnce(Vec<String>, Console) -> F,
    ) -> Self {
        let ((print, printed), (terminate, terminated)) = (watch::channel(String::new()), oneshot::channel());
        let (hangup, hangups) = mpsc::unbounded_channel();
        let print = Box::new(move |_, bytes: &[u8]| {
            let _open = &hangup;
            // So that a failed test shows why a node has ended.
            print!("{}", String::from_utf8_lossy(bytes));
            print.send_modify(|text| text.push_str(&String::from_utf8_lossy(bytes)));
        });
        let arguments = line.split(' ').map(str::to_owned).collect();
        let exit = tokio::spawn(main(arguments, Console { print, terminate: terminated, hangups }));
        Self { printed, terminate, exit }
    }

    /// Waits until `serve` has printed its address for clients.
    pub(crate) async fn address(&mut self) -> String {
        let is_serving = within(self.printed.wait_for(|text| text.contains("clients on "))).await.is_ok();
        let text = self.printed.borrow().clone();
        assert!(is_serving, "{text}");
        text.split("clients on ").nth(1).unwrap().split(' ').next().unwrap().to_owned()
    }

    /// The exit code, and all that was printed.
    pub(crate) async fn ended(self) -> (u8, String) {
        (within(self.exit).await.unwrap(), self.printed.borrow().clone())
    }

    pub(crate) async fn terminate(self) {
        self.terminate.send(()).unwrap();
        assert_eq!(within(self.exit).await.unwrap(), 0);
    }
}

/// The command `serve`.
pub(crate) struct Member<S> {
    pub(crate) process: Process,
    pub(crate) address: String,
    /// Gets the node when the tasks of the service begin.
    nodes: mpsc::UnboundedReceiver<Node<S>>,
}

impl<S: Summing> Member<S> {
    pub(crate) async fn serve(dir: &Path, id: u64, options: &str) -> Self {
        let (started, nodes) = mpsc::unbounded_channel();
        let service = S::service().task(move |node| {
            let _ = started.send(node);
            async {}
        });
        let line = format!("serve --id {id} --data {}/{id} {ANY_PORTS} {options}", dir.display());
        let mut process = Process::start(service, line.trim_end());
        let address = process.address().await;
        Self { process, address, nodes }
    }

    pub(crate) async fn node(&mut self) -> Node<S> {
        within(self.nodes.recv()).await.unwrap()
    }

    pub(crate) fn client(&self) -> Client<S> {
        Client::new([self.address.clone()], LONG)
    }

    /// Runs a command that must succeed against this member, and returns its output.
    pub(crate) async fn ok(&self, line: &str) -> String {
        let (exit, text) = self.run(line).await;
        assert_eq!(exit, 0, "{line}: {text}");
        text
    }

    pub(crate) async fn run(&self, line: &str) -> (u8, String) {
        Process::start(S::service(), &format!("{line} -s {} --timeout {}", self.address, LONG.as_secs()))
            .ended()
            .await
    }
}

pub(crate) const ANY_PORTS: &str =
    "--listen 127.0.0.1:0 --peer-listen 127.0.0.1:0 --request-timeout-ms 120000";

/// Starts a cluster of voters.
pub(crate) async fn cluster<S: Summing>(dir: &Path, size: u64) -> Vec<Member<S>> {
    let mut members = vec![Member::serve(dir, 1, "").await];
    members[0].ok("init").await;
    for id in 2..=size {
        let new = Member::serve(dir, id, "").await;
        members[0].ok(&format!("member add {} --voter", new.address)).await;
        members.push(new);
    }
    members
}

/// Sends a request as `curl` does, and returns the status and the body.
pub(crate) async fn curl(
    address: &str,
    request: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> (u16, String) {
    let (method, path) = request.split_once(' ').unwrap();
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    let request =
        http.request(method.parse().unwrap(), format!("http://{address}{path}")).body(body.to_owned());
    let request = [("content-type", "application/json")]
        .iter()
        .chain(headers)
        .fold(request, |request, (name, value)| request.header(*name, *value));
    let response = within(request.send()).await.unwrap();
    (response.status().as_u16(), response.text().await.unwrap())
}

pub(crate) async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(2 * LONG, future).await.expect("the test is stuck")
}
