//! A running member with any kind of state, and the ways to reach it.

use std::path::{Path, PathBuf};

use quorate_node::fleet::Group;
use quorate_node::{Builder, IdempotencyKey, Node, StateMachine};
use quorate_service::{Client, GroupReader};
use tokio::sync::mpsc;

use super::ledger::{Books, Command, Ledger, Query, Receipt};
use crate::common::{ANY_PORTS, LONG, Process, curl, within};

/// Lower than the default, to keep the tests fast.
pub(super) const COMMAND_BYTES_MAX: usize = 16 * 1024;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Groups {
    One,
    /// A fleet, whose group 1 is only on the first member.
    Many,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Way {
    Handle,
    Http,
    Client,
}

pub(super) const WAYS: [Way; 3] = [Way::Handle, Way::Http, Way::Client];

pub(super) enum Handle<S> {
    Node(Node<S>),
    Group(Group<S>, GroupReader<S, Query, [Books; 2]>),
}

pub(super) struct Member<S> {
    pub(super) handle: Handle<S>,
    pub(super) groups: Groups,
    pub(super) dir: PathBuf,
    address: String,
    process: Process,
}

impl<S: Ledger> Member<S> {
    /// The only member of a new cluster.
    pub(super) async fn bootstrap(groups: Groups, dir: &Path) -> Self {
        let first = Self::init(groups, dir).await;
        if groups == Groups::Many {
            first.ok("group create 1 --copies 1").await;
            first.ok("group move 1 --voters 1").await;
        }
        first
    }

    /// A member that forwards its commands, and in a fleet relays its reads.
    pub(super) async fn add_second(&self) -> Self {
        let peer_addr = self.client::<()>().status(false).await.unwrap().node.peer_addr;
        Self::serve(self.groups, &self.dir.join("second"), &format!("--id 2 --learner --join {peer_addr}"))
            .await
    }

    /// As [`bootstrap`](Self::bootstrap), without a group.
    pub(super) async fn init(groups: Groups, dir: &Path) -> Self {
        Self::start(groups, dir, "--id 1", Some("init")).await
    }

    pub(super) async fn serve(groups: Groups, dir: &Path, options: &str) -> Self {
        Self::start(groups, dir, options, None).await
    }

    /// The handle arrives only once there is a cluster. So a `first_command` runs before the wait for it.
    async fn start(groups: Groups, dir: &Path, options: &str, first_command: Option<&str>) -> Self {
        let (started, mut handles) = mpsc::unbounded_channel();
        let line = format!("serve --data {}/data {ANY_PORTS} {options}", dir.display());
        let mut process = start::<S>(groups, &line, started);
        let address = process.address().await;
        if let Some(command) = first_command {
            let (exit, text) =
                run::<S>(groups, &format!("{command} -s {address} --timeout {}", LONG.as_secs())).await;
            assert_eq!(exit, 0, "{command}: {text}");
        }
        let Some(handle) = within(handles.recv()).await else { panic!("{:?}", process.ended().await) };
        within(async { while curl(&address, "GET /readyz", &[], "").await.0 != 200 {} }).await;
        Self { handle, groups, dir: dir.to_owned(), address, process }
    }

    pub(super) async fn stop(self) {
        self.process.terminate().await;
    }

    /// Runs a command of the operator against this member. Returns the exit code and the output.
    pub(super) async fn run(&self, line: &str) -> (u8, String) {
        run::<S>(self.groups, &format!("{line} -s {} --timeout {}", self.address, LONG.as_secs())).await
    }

    pub(super) async fn ok(&self, line: &str) {
        let (exit, text) = self.run(line).await;
        assert_eq!(exit, 0, "{line}: {text}");
    }

    pub(super) fn client<C: StateMachine>(&self) -> Client<C> {
        let client = Client::new([self.address.clone()], LONG);
        if self.groups == Groups::Many { client.in_group(1) } else { client }
    }

    /// The Rust client takes no `key`, because it has request ids.
    pub(super) async fn propose(
        &self,
        way: Way,
        key: Option<&str>,
        command: Command<S::Row>,
    ) -> Result<Receipt, String> {
        match (way, &self.handle, key.map(|key| IdempotencyKey::new(None, key).unwrap())) {
            (Way::Handle, Handle::Node(node), None) => node.propose(command).await.map_err(text),
            (Way::Handle, Handle::Node(node), Some(key)) => {
                node.propose_with_key(key, command).await.map_err(text)
            }
            (Way::Handle, Handle::Group(group, _), None) => group.propose(command).await.map_err(text),
            (Way::Handle, Handle::Group(group, _), Some(key)) => {
                group.propose_with_key(key, command).await.map_err(text)
            }
            (Way::Client, ..) => {
                let client = self.client::<S>();
                let client = key.map_or(client.clone(), |key| client.with_key(key).unwrap());
                client.propose(&command).await.map_err(text)
            }
            (Way::Http, ..) => {
                let header = key.map(|key| ("idempotency-key", key));
                let response = self.post("command", header, serde_json::to_string(&command).unwrap()).await?;
                Ok(serde_json::from_slice(&response.bytes().await.unwrap()).unwrap())
            }
        }
    }

    /// The answer, and the index of its state.
    pub(super) async fn query(&self, way: Way, query: Query) -> Result<([Books; 2], u64), String> {
        match (way, &self.handle) {
            (Way::Handle, Handle::Node(node)) => {
                node.read_at(|state| state.answer(query)).await.map_err(text)
            }
            (Way::Handle, Handle::Group(group, _)) if group.locate().await.unwrap().is_here => {
                group.read_at(|state| state.answer(query)).await.map_err(text)
            }
            (Way::Handle, Handle::Group(_, reader)) => {
                reader.query_at(1, &query).await.map_err(|error| error.body().error)
            }
            (Way::Client, _) => self.client::<S>().query_at(&query).await.map_err(text),
            (Way::Http, _) => {
                let response = self.post("query", None, serde_json::to_string(&query).unwrap()).await?;
                let index = response.headers()["quorate-index"].to_str().unwrap().parse().unwrap();
                Ok((serde_json::from_slice(&response.bytes().await.unwrap()).unwrap(), index))
            }
        }
    }

    pub(super) async fn books(&self, way: Way) -> Result<Books, String> {
        let ([books, _], _) = self.query(way, Query::Twice { pause_ms: 0 }).await?;
        Ok(books)
    }

    /// An error has the status and the body.
    pub(super) async fn post(
        &self,
        route: &str,
        header: Option<(&str, &str)>,
        json: String,
    ) -> Result<reqwest::Response, String> {
        let base = if self.groups == Groups::Many { "v1/groups/1" } else { "v1" };
        let http = reqwest::Client::builder().no_proxy().build().unwrap();
        let mut request = http.post(format!("http://{}/{base}/{route}", self.address)).body(json);
        for (name, value) in header.into_iter().chain([("content-type", "application/json")]) {
            request = request.header(name, value);
        }
        let response = within(request.send()).await.unwrap();
        match response.status().as_u16() {
            200 => Ok(response),
            status => Err(format!("{status}: {}", response.text().await.unwrap())),
        }
    }
}

/// Runs a command of the operator that needs no server.
pub(super) async fn run<S: Ledger>(groups: Groups, line: &str) -> (u8, String) {
    start::<S>(groups, line, mpsc::unbounded_channel().0).ended().await
}

fn start<S: Ledger>(groups: Groups, line: &str, started: mpsc::UnboundedSender<Handle<S>>) -> Process {
    let limited = |builder: Builder| builder.command_bytes_max(COMMAND_BYTES_MAX);
    let report = move |handle| std::future::ready(_ = started.send(handle));
    match groups {
        Groups::One => {
            let service = S::service().configure(limited).query(S::answer).feed(S::rates);
            Process::start(service.task(move |node| report(Handle::Node(node))), line)
        }
        Groups::Many => {
            let service =
                S::fleet_service().configure(limited).query(S::answer).feed(S::rates).task(move |fleet| {
                    let reader = GroupReader::start(fleet.clone(), 1, |state, query| Ok(state.answer(query)));
                    report(Handle::Group(fleet.group(1), reader))
                });
            Process::start_fleet(service, line)
        }
    }
}

fn text(error: impl ToString) -> String {
    error.to_string()
}
