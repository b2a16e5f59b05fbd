//! The process of one node, with its clients. It prints its port, and then answers each line of its input with a list of numbers.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::Range;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use quorate_bench::groups::for_each_group;
use quorate_node::fleet::{Fleet, Limits, Placement};
use quorate_node::{Node, StateMachine};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{sleep, sleep_until};

use crate::engine::Engine;
use crate::range::{Command, Part, Response};

/// Size of a value that is loaded. With its key, it is just below the limit of the example.
pub const LARGE_BYTES: u64 = 16_000;
/// Size of a value that a client writes, and the number of such keys in a group.
const SMALL_BYTES: usize = 100;
const SMALL_KEYS: u64 = 1000;
/// Values that a node loads at a time.
const LOADING_MAX: usize = 128;
/// Maximum time of a request with its retries.
const PATIENCE: Duration = Duration::from_secs(180);

/// Each node creates, leads and writes to every third group.
#[derive(Serialize, Deserialize)]
pub enum Request {
    Create,
    /// Waits until the node leads its groups.
    Settle,
    /// Writes these keys to each group.
    Load(Range<u64>),
    /// A linearizable read of each replica.
    Read,
    /// Starts writes to random groups: one in each interval, and at most `clients` at a time.
    Write {
        clients: usize,
        interval_ms: u64,
    },
    /// Ends the writes, and returns their latencies in microseconds.
    Stop,
    /// Creates a further group on nodes 1 and 2.
    CreateLarge {
        keys: u64,
    },
    /// Moves its second replica to this node.
    TakeLarge,
}

/// The equivalent of a range in memory.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Map(BTreeMap<String, String>);

impl StateMachine for Map {
    type Command = Command;
    type Response = Response;

    fn apply(&mut self, _index: u64, command: Command) -> Response {
        if let Command::Set { key, value: Some(value) } = command {
            self.0.insert(key, value);
        }
        Response::Done
    }
}

struct Clients<S: StateMachine> {
    fleet: Fleet<S>,
    groups: u64,
    own: Vec<u64>,
}

/// The further arguments are `disk|memory ADDRESS [SEED]`.
#[tokio::main]
pub async fn run(id: u64, groups: u64, arguments: &[String]) -> ExitCode {
    let builder = Node::builder(id, id.to_string(), &arguments[1]);
    let builder = match arguments.get(2) {
        Some(seed) => builder.join(seed),
        None => builder.bootstrap(),
    };
    let own = (id - 1..groups).step_by(3).collect();
    if arguments[0] == "disk" {
        let fleet = Fleet::start_on_disk(builder, Limits::default(), Engine::open).await.unwrap();
        Clients { fleet, groups, own }.serve().await;
    } else {
        let fleet = Fleet::start(builder, |_| Map::default()).await.unwrap();
        Clients { fleet, groups, own }.serve().await;
    }
    ExitCode::SUCCESS
}

impl<S: StateMachine<Command = Command, Response = Response>> Clients<S> {
    async fn serve(self) {
        let (id, large, mut writers) = (self.fleet.node().status().id, self.groups, None);
        println!("[{}]", self.fleet.node().member().peer_addr.rsplit_once(':').unwrap().1);
        // This blocks only the main thread, which runs no other task.
        for line in std::io::stdin().lines() {
            let mut reply = Vec::new();
            match serde_json::from_str(&line.unwrap()).unwrap() {
                Request::Create => {
                    stream::iter(&self.own).for_each_concurrent(64, |group| self.create(*group, 3)).await;
                    self.settle().await;
                }
                Request::Settle => self.settle().await,
                Request::Load(keys) => self.load(&self.own, keys).await,
                Request::Read => for_each_group(self.groups, |group| self.read(group)).await,
                Request::Write { clients, interval_ms } => {
                    let (stop, stopped) = oneshot::channel();
                    let writes =
                        Self::write(self.fleet.clone(), self.own.clone(), clients, interval_ms, stopped);
                    writers = Some((stop, tokio::spawn(writes)));
                }
                Request::Stop => {
                    let (stop, task) = writers.take().unwrap();
                    drop(stop);
                    reply = task.await.unwrap();
                }
                Request::CreateLarge { keys } => {
                    self.create(large, 2).await;
                    self.load(&[large], 0..keys).await;
                }
                Request::TakeLarge => {
                    repeat(async || self.fleet.place(large, Placement::voters([1, id]).preferring(1)).await)
                        .await;
                    self.read(large).await;
                }
            }
            println!("{reply:?}");
        }
    }

    /// Creates a range that serves all keys.
    async fn create(&self, group: u64, copies: u64) {
        let placement = Placement::voters(1..=copies).preferring(self.fleet.node().status().id);
        let created = self.fleet.with_timeout(PATIENCE).create(group, placement).await.unwrap();
        let part =
            Part { to: group, start: String::new(), later: [].into(), pairs: [].into(), is_last: true };
        created.propose(Command::Adopt(part)).await.unwrap();
    }

    async fn settle(&self) {
        repeat(async || match self.fleet.status().await.unwrap() {
            status if status.leading == self.own.len() && status.without_leader == 0 => Ok(()),
            status => Err(format!("the node does not lead its groups: {status:?}")),
        })
        .await;
    }

    /// Loads one group after the other, so that its commands share their batches.
    async fn load(&self, groups: &[u64], keys: Range<u64>) {
        let set = async |(group, key): (u64, u64)| {
            let value = || Some(random_text(group << 32 | key, LARGE_BYTES as usize));
            let command = || Command::Set { key: format!("{key:08}"), value: value() };
            let response = repeat(async || self.fleet.group(group).propose(command()).await).await;
            assert!(matches!(response, Response::Done), "{response:?}");
        };
        let pairs = groups.iter().flat_map(|group| keys.clone().map(move |key| (*group, key)));
        stream::iter(pairs).for_each_concurrent(LOADING_MAX, set).await;
    }

    async fn read(&self, group: u64) {
        repeat(async || self.fleet.group(group).read(|_| ()).await).await;
    }

    async fn write(
        fleet: Fleet<S>,
        groups: Vec<u64>,
        clients: usize,
        interval_ms: u64,
        stopped: oneshot::Receiver<()>,
    ) -> Vec<u64> {
        let first = tokio::time::Instant::now();
        let due = stream::iter(0..).then(|number| async move {
            if interval_ms > 0 {
                sleep_until(first + Duration::from_millis(number * interval_ms)).await;
            }
            mix(number)
        });
        let write = |random: u64| {
            let group = fleet.group(groups[random as usize % groups.len()]);
            let (key, value) =
                (format!("{:08}", (random >> 32) % SMALL_KEYS), random_text(random, SMALL_BYTES));
            async move {
                let begun = Instant::now();
                let response = group.propose(Command::Set { key, value: Some(value) }).await;
                assert!(matches!(response, Ok(Response::Done)), "{response:?}");
                begun.elapsed().as_micros() as u64
            }
        };
        due.take_until(stopped).map(write).buffer_unordered(clients).collect().await
    }
}

async fn repeat<T, E: Display>(attempt: impl AsyncFn() -> Result<T, E>) -> T {
    let begun = Instant::now();
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => assert!(begun.elapsed() < PATIENCE, "{error}"),
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Seven random bits in each byte, because the values of the example are strings.
pub fn random_text(seed: u64, bytes: usize) -> String {
    let (mut text, seed) = (vec![0; bytes.next_multiple_of(8)], mix(seed));
    for (number, word) in (0..).zip(text.chunks_exact_mut(8)) {
        word.copy_from_slice(&(mix(seed ^ number) & 0x7f7f_7f7f_7f7f_7f7f).to_le_bytes());
    }
    text.truncate(bytes);
    String::from_utf8(text).unwrap()
}

fn mix(number: u64) -> u64 {
    let round = |number: u64| (number ^ number >> 29).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32);
    round(round(round(number)))
}
