//! The act `clients`: many clients of the client library, whose requests overlap each other and the following acts.
//!
//! Unlike the other clients of a sequence, they retry, change between nodes and follow redirects. Their histories are checked at the
//! end, when each node has read their keys once more.

mod registers;
mod transactions;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use quorate::rt::nonpoison::Mutex;
use quorate_check::rng::SeededRng;
use quorate_check::{linearizability, revisions};
use quorate_server::client::Client;
use quorate_server::machine::Value;
use quorate_server::secret::Secret;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::check::Late;
use super::model::ClusterId;
use super::network::Network;
use super::notebook::{Notebook, REGISTERS};
use super::world::{ANSWER_MAX, World};
use crate::acts::Workload;
use crate::promise::{Promise, Trouble, Violation, broken};
use crate::simulation::{OPERATOR, address, events};

/// Clients that use any node. Beside them, one stays with each node and mostly reads, so that outdated nodes are asked too.
const ROAMING: usize = 4;

/// Clients with transactions and leases. Another one watches their keys.
const TRANSACTORS: usize = 2;

/// Turns of each client for each act, and the longest pause between two: in a simulation, and with processes. Without such a budget,
/// acts that wait for minutes would make the histories too long to check.
const PACES: [(u64, Duration); 2] = [(8, Duration::from_millis(200)), (60, Duration::from_millis(25))];

/// Time before an act in which requests begin.
const HEAD_START: Duration = Duration::from_millis(30);

/// The clients of one act.
pub(crate) struct Concurrent {
    cluster: ClusterId,
    history: Arc<SharedHistory>,
    /// The number of turns that each client may have taken. The clients end when it is dropped.
    budget: Option<watch::Sender<u64>>,
    tasks: Vec<JoinHandle<()>>,
}

struct SharedHistory {
    /// The beginning of all keys.
    prefix: String,
    begun: Instant,
    /// The nodes and the headers for writes with an idempotency key.
    keyed: (Vec<SocketAddr>, String),
    history: Mutex<History>,
}

#[derive(Default)]
struct History {
    /// The last time that was noted, in microseconds.
    time: u64,
    last_value: u64,
    registers: Vec<linearizability::Operation<String, u64>>,
    transactions: Vec<revisions::Operation>,
    /// The revision of each value.
    revisions: BTreeMap<u64, u64>,
    /// The first violation that needs no search.
    violation: Option<Violation>,
}

/// A client of the sequence's workload.
pub(super) enum AnyClient {
    Server(Client),
    Service(quorate_service::Client<Notebook>),
}

/// One client.
struct Worker {
    number: u64,
    shared: Arc<SharedHistory>,
    rng: SeededRng,
    budget: watch::Receiver<u64>,
    turns: u64,
    pause_max: Duration,
}

impl World {
    /// Starts the clients, unless nodes of several clusters run. The clients could not tell which one has responded.
    pub(crate) fn start_clients(&mut self) -> Result<bool, Trouble> {
        self.check_clients()?;
        let Some((number, _, cluster)) = self.some_server() else { return Ok(false) };
        if self.numbers().into_iter().any(|it| self.machine(it).runs() && self.may_be_foreign(it, &cluster)) {
            return Ok(false);
        }
        self.tally.add(
            "restored or recovered clusters with concurrent clients",
            (self.model.clusters() > 1).into(),
        );
        let (network, prefix) = (self.backend.network(), format!("c{}/", self.next()));
        let begun = network.block_on(async { Instant::now() });
        let (budget, mut rng, mut tasks) = (watch::Sender::new(0), self.rng(&cluster), Vec::new());
        let servers =
            Vec::from_iter(self.awake().into_iter().map(|number| self.machine(number).addresses[0]));
        let keyed = (servers.clone(), self.token_header(number));
        let history = Arc::new(SharedHistory { prefix, begun, keyed, history: Mutex::default() });
        for place in 0..ROAMING + TRANSACTORS + 1 + servers.len() {
            // Timeouts differ, so that some clients continue soon while a node is halted.
            let timeout = Duration::from_millis(200 + rng.below(3000));
            let own =
                place.checked_sub(ROAMING + TRANSACTORS + 1).and_then(|place| servers.get(place..=place));
            let worker = Worker {
                number: place as u64 + 1,
                shared: history.clone(),
                rng: SeededRng(rng.next_u64()),
                budget: budget.subscribe(),
                turns: 0,
                pause_max: self.pace().1,
            };
            tasks.push(match (place, self.any_client(number, own.unwrap_or(&servers), timeout)?) {
                (0, AnyClient::Server(client)) => network.spawn(worker.watch(client)),
                (1..=TRANSACTORS, AnyClient::Server(client)) => network.spawn(worker.transact(client)),
                (_, client) => network.spawn(worker.use_registers(client, own.is_some())),
            });
        }
        self.concurrent = Some(Concurrent { cluster, history, budget: Some(budget), tasks });
        Ok(true)
    }

    /// Stops the clients if this machine is about to start a node of another cluster than theirs.
    pub(crate) fn stop_clients_before_start(&mut self, number: u8) -> Result<bool, Trouble> {
        let cluster = self.concurrent.as_ref().map(|clients| clients.cluster.clone());
        Ok(cluster.is_some_and(|cluster| self.may_be_foreign(number, &cluster)) && self.stop_clients()?)
    }

    fn may_be_foreign(&mut self, number: u8, cluster: &ClusterId) -> bool {
        let uid = self.uid(number);
        let is_member = self.model.directory(&uid).cluster.as_ref() == Some(cluster);
        self.model.clusters() > 1 && self.machine(number).has_data() && !is_member
    }

    /// Holds up the responses of a machine for a time. Its node goes on with the requests, while their clients repeat them elsewhere.
    pub(crate) fn delay_responses(&self, number: u8, time: Duration) -> bool {
        let Network::Simulated(world) = self.backend.network() else { return false };
        world.cut(address(number), OPERATOR);
        self.backend.sleep(time);
        world.mend(address(number), OPERATOR);
        self.has_clients()
    }

    pub(crate) fn has_clients(&self) -> bool {
        self.concurrent.as_ref().is_some_and(|clients| clients.budget.is_some())
    }

    /// Lets the clients send requests during the next act.
    pub(crate) fn release_clients(&self) {
        if let Some(budget) = self.concurrent.as_ref().and_then(|clients| clients.budget.as_ref()) {
            budget.send_modify(|budget| *budget += self.pace().0);
            self.backend.sleep(HEAD_START);
        }
    }

    /// Waits until each client has ended its request. Returns whether there were any.
    pub(crate) fn stop_clients(&mut self) -> Result<bool, Trouble> {
        let Some(clients) = &mut self.concurrent else { return Ok(false) };
        let did_run = clients.budget.take().is_some();
        for task in clients.tasks.drain(..) {
            let ended = self.backend.network().block_on(task);
            ended.map_err(|error| Violation(Promise::Runs, format!("a client has failed: {error}")))?;
        }
        Ok(did_run)
    }

    /// Stops the clients, reads their keys on each node that must serve, and checks the histories.
    pub(crate) fn check_clients(&mut self) -> Result<(), Trouble> {
        self.stop_clients()?;
        if self.concurrent.is_some() {
            self.eventually(&[Self::late_final_read])?;
        }
        let Some(Concurrent { cluster, history: shared, .. }) = self.concurrent.take() else { return Ok(()) };
        let History { registers, transactions, violation, .. } = std::mem::take(&mut *shared.lock());
        events::hash(format!("{registers:?}{transactions:?}"));
        if self.model.is_given_up(&cluster) {
            return Ok(());
        }
        violation.map_or(Ok(()), Err)?;
        let open = registers.iter().filter(|operation| operation.ended.is_none()).count();
        self.tally.add("concurrent writes with an unknown outcome", open as u64);
        match linearizability::check(&registers) {
            linearizability::Verdict::Linearizable => {
                self.tally
                    .add("concurrent operations checked", (registers.len() + transactions.len()) as u64);
            }
            linearizability::Verdict::Violation(found) => return broken(Promise::Linearizable, found),
            linearizability::Verdict::Undecided { .. } => {
                self.tally.add("histories that were too hard to check", 1)
            }
        }
        self.judge_history(&transactions, self.slack().max(transactions::SLACK)).map(drop)
    }

    /// A machine that must serve, and fails to read the keys of the clients. Only these reads show the loss of a last write.
    fn late_final_read(&mut self) -> Result<Late, Trouble> {
        if self.registers_lack_quorum() {
            return Ok(None);
        }
        let Some(Concurrent { cluster, history, .. }) = &self.concurrent else { return Ok(None) };
        let (cluster, shared, serving) = (cluster.clone(), history.clone(), self.serving());
        for number in self.awake() {
            if !self.is_among(number, &serving)
                || self.disk(number).is_log_only
                || self.may_be_foreign(number, &cluster)
            {
                continue;
            }
            let server = self.machine(number).addresses[0];
            let client = self.any_client(number, &[server], ANSWER_MAX)?;
            let read = self.backend.network().block_on(async {
                if let AnyClient::Server(client) = &client {
                    transactions::read_all(client, &shared).await?;
                }
                registers::read_all(&client, &shared).await
            });
            if read.is_none() {
                return Ok(Some((
                    Promise::Serves,
                    number,
                    "does not read the keys of the clients".to_owned(),
                )));
            }
        }
        Ok(None)
    }

    /// A client with the token for the cluster of a machine. That of one server stays with it.
    pub(super) fn any_client(
        &mut self,
        number: u8,
        servers: &[SocketAddr],
        timeout: Duration,
    ) -> Result<AnyClient, Trouble> {
        let names = Vec::from_iter(servers.iter().map(SocketAddr::to_string));
        let (mut server, mut service) =
            (Client::new(names.clone(), timeout), quorate_service::Client::new(names.clone(), timeout));
        if let [only] = &names[..] {
            (server, service) = (server.pinned(only), service.pinned(only));
        }
        if let Some((_, token)) = self.token_of(number) {
            let secret = Secret::parse(&token).map_err(|error| Trouble::Cannot(error.to_string()))?;
            (server, service) = (server.with_token(&secret), service.with_token(&secret));
        }
        Ok(match self.terms.workload {
            Workload::Service => AnyClient::Service(service),
            Workload::ServiceFleet => AnyClient::Service(service.in_group(REGISTERS)),
            _ => AnyClient::Server(server),
        })
    }

    fn pace(&self) -> (u64, Duration) {
        if self.backend.is_virtual() { PACES[0] } else { PACES[1] }
    }
}

impl Worker {
    /// Waits for the time of the next turn. Returns false if there is none.
    async fn proceed(&mut self) -> bool {
        sleep(self.pause_max.mul_f64(self.rng.below(1000) as f64 / 1000.0)).await;
        self.turns += 1;
        self.budget.wait_for(|budget| self.turns <= *budget).await.is_ok()
            && self.budget.has_changed().is_ok()
    }
}

impl SharedHistory {
    fn lock(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    /// The present time. Virtual time may stand still between two requests, which would let them overlap.
    fn now(&self) -> u64 {
        let mut history = self.lock();
        history.time = (self.begun.elapsed().as_micros() as u64).max(history.time + 1);
        history.time
    }

    /// The number of a value that no other write has.
    fn fresh_value(&self) -> u64 {
        let mut history = self.lock();
        history.last_value += 1;
        history.last_value
    }

    /// Notes the revision of a value. A second revision shows a command that was applied twice.
    fn note_revision(&self, value: u64, revision: u64) {
        let known = *self.lock().revisions.entry(value).or_insert(revision);
        if known != revision {
            self.fail(
                Promise::Once,
                format!("value {value} was written at revision {known}, and at {revision}"),
            );
        }
    }

    /// The number of a value that was read. Any other bytes than those of a client are a violation.
    fn number(&self, key: &str, Value { bytes, revision }: &Value) -> u64 {
        let text = String::from_utf8_lossy(bytes);
        let number = text.split(' ').next().and_then(|number| number.parse().ok()).unwrap_or(0);
        if body(number) != *bytes {
            self.fail(Promise::Kept, format!("no client has written the value of {key}: {text:.60}"));
        }
        self.note_revision(number, *revision);
        number
    }

    fn fail(&self, promise: Promise, what: String) {
        self.lock().violation.get_or_insert(Violation(promise, what));
    }
}

/// The bytes of a value. Some are large enough for a file of their own in a state on disk, and a few for several packets.
fn body(number: u64) -> Bytes {
    let count = match number % 64 {
        0 => 20_000,
        1..8 => 500,
        _ => 1,
    };
    format!("{number} ").repeat(count).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_must_be_whole_and_have_one_revision() {
        let broken = |values: &[(&[u8], u64)]| {
            let shared = SharedHistory {
                prefix: String::new(),
                keyed: Default::default(),
                begun: Instant::now(),
                history: Mutex::default(),
            };
            for (bytes, revision) in values {
                shared.number("k", &Value { bytes: Bytes::copy_from_slice(bytes), revision: *revision });
            }
            shared.lock().violation.take().map(|Violation(promise, _)| promise)
        };
        assert_eq!(broken(&[(&body(3), 10), (&body(3), 10), (&body(9), 11)]), None);
        assert_eq!(broken(&[(&body(3), 10), (&body(3), 11)]), Some(Promise::Once));
        assert_eq!(broken(&[(&body(3)[..99], 10)]), Some(Promise::Kept));
    }
}
