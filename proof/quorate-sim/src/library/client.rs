//! The clients: their requests over the network, the answers of a node, and the recorded history.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate::errors::{ClientWriteError, LinearizableReadError, RaftError};
use quorate::raft::linearizable_read::Linearizer;
use quorate::rt::nonpoison::Mutex;
use quorate::sessions::RequestId;
use quorate::{RaftState, ReadPolicy};
use quorate_node::testing::{ApplyReply, CallerRequest as Once, LogCommand, decode, encode};
use quorate_rt::AsyncRuntime;
use quorate_server::machine::{self, Expect, Response};
use serde::{Deserialize, Serialize};

use crate::invariants::quorum;
use crate::library::added::rules_of;
use crate::library::frames::Kind;
use crate::library::net::{ADDRESSES, Broken, Net};
use crate::library::observer::hash_of_command;
use crate::library::once::{Calls, Ids};
use crate::library::runtime::SimRuntime;
use crate::library::server::Server;
use crate::library::types::{LogId, Types};
use crate::library::{frames, world};
use quorate_check::linearizability::{Operation, What};

/// How often a client follows a redirect before it gives up.
const HOPS_MAX: u64 = 6;
/// Maximum time that a read waits on a node until its entries are applied.
const READY_MAX: Duration = Duration::from_secs(2);

/// A request of a client.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(bound = "")]
pub(super) enum Request<C: Types> {
    /// A write, and its id if it may come again.
    Write(machine::Command, Option<RequestId>),
    Read {
        key: String,
        lease: bool,
    },
    /// Returns the log id that a read on another node must see.
    Linearizer {
        lease: bool,
    },
    ReadAt {
        key: String,
        log_id: LogId<C>,
    },
}

/// The answer to a client.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(bound = "")]
pub(super) enum Answer<C: Types> {
    Written(Response),
    /// The write was not made now. The id of another attempt must name this log index.
    Expired(u64),
    Value(Option<Bytes>),
    MustSee(LogId<C>),
    /// Nothing was done here. The leader may be this node.
    Elsewhere(Option<u64>),
    /// The outcome of the write is unknown.
    Unknown,
}

/// Answers a client's request at a node.
pub async fn answer<C: Types>(server: &Server<C>, message: &[u8]) -> Result<Bytes, Broken> {
    let request: Request<C> = decode(message).map_err(|_| Broken::Reset)?;
    let answer: Answer<C> = match request {
        Request::Write(command, id) => write(server, &command, id).await,
        Request::Read { key, lease } => {
            let floor = server.watch.floor();
            match server.raft.ensure_linearizable(policy(lease)).await {
                Ok(_) => Answer::Value(value(server, &key, floor)),
                Err(error) => refused(&error),
            }
        }
        Request::Linearizer { lease } => {
            let floor = server.watch.floor();
            match server.raft.get_read_linearizer(policy(lease)).await {
                Ok(linearizer) => {
                    let log_id = linearizer.read_log_id().log_id().clone();
                    server.watch.awaits(server.id, floor, log_id.index + 1);
                    Answer::MustSee(log_id)
                }
                Err(error) => refused(&error),
            }
        }
        Request::ReadAt { .. } if server.is_log_only => Answer::Elsewhere(None),
        Request::ReadAt { key, log_id } => {
            let floor = log_id.index + 1;
            let linearizer = Linearizer::new(server.id, log_id, None, None);
            match linearizer.try_await_ready(&server.raft, Some(READY_MAX)).await {
                Ok(Ok(_)) => Answer::Value(value(server, &key, floor)),
                _ => Answer::Elsewhere(None),
            }
        }
    };
    encode(&answer).map_err(|_| Broken::Reset)
}

fn policy(lease: bool) -> ReadPolicy {
    if lease { ReadPolicy::LeaseRead } else { ReadPolicy::ReadIndex }
}

/// The value of a key. The state must contain all entries below `floor`.
fn value<C: Types>(server: &Server<C>, key: &str, floor: u64) -> Option<Bytes> {
    let seen = server.shared.applied().map_or(0, |last| last + 1);
    server.watch.read(server.id, floor, seen);
    server.watch.holds_state(server.id, server.state.as_ref());
    (server.read)(key)
}

async fn write<C: Types>(server: &Server<C>, command: &machine::Command, id: Option<RequestId>) -> Answer<C> {
    let Ok(payload) = encode(command) else { return Answer::Elsewhere(None) };
    let command = match id {
        None => LogCommand::new(payload),
        Some(id) if id.after > 0 => LogCommand::new(payload).with_request(Once { id, leader: None }),
        Some(_) => {
            return server
                .shared
                .applied()
                .filter(|applied| *applied > 0)
                .map_or(Answer::Elsewhere(None), Answer::Expired);
        }
    };
    let hash = hash_of_command(&command);
    server.watch.asked(hash);
    let written = server.raft.client_write(command).await;
    match written {
        Ok(written) => {
            server.watch.acknowledged(&written.log_id, hash);
            if let Some(holders) = server.watch.lacks_quorum(&written.log_id) {
                check_quorum(server, &written.log_id, holders).await;
            }
            match written.data {
                ApplyReply::Response(response) => decode(&response).map_or(Answer::Unknown, Answer::Written),
                ApplyReply::Expired(index) => Answer::Expired(index),
                _ => Answer::Unknown,
            }
        }
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
            server.watch.refused(hash);
            Answer::Elsewhere(forward.leader_id)
        }
        Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) | RaftError::Fatal(_)) => {
            Answer::Unknown
        }
        Err(RaftError::APIError(_)) => {
            server.watch.refused(hash);
            Answer::Elsewhere(None)
        }
    }
}

/// I7: `holders`, the nodes with the entry, are a quorum of the membership in force here. That membership may not be in
/// the log yet.
async fn check_quorum<C: Types>(server: &Server<C>, log_id: &LogId<C>, holders: BTreeSet<u64>) {
    let voters = |state: &RaftState<C>| rules_of(state.membership_state.effective().membership());
    let Ok(voters) = server.raft.with_raft_state(voters).await else { return };
    if !quorum::commits(&voters, |id| holders.contains(&id)) {
        let text =
            format!("I7: {log_id} is acknowledged, but only {holders:?} of {voters:?} have it on disk");
        server.watch.violated(text);
    }
}

fn refused<C: Types>(error: &RaftError<C, LinearizableReadError<C>>) -> Answer<C> {
    Answer::Elsewhere(error.forward_to_leader().and_then(|forward| forward.leader_id))
}

pub type Op = Operation<u64, u64>;

/// The operations and responses of all clients.
#[derive(Clone, Default)]
pub struct History(Arc<Mutex<Record>>);

#[derive(Default)]
struct Record {
    /// Operations in progress or with an unknown outcome stay open. Operations that were not done are removed.
    operations: Vec<Option<Op>>,
    values: u64,
    quiet: bool,
    pub tally: ClientTally,
    calls: Calls,
    wrong: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientTally {
    pub writes: u64,
    pub reads: u64,
    pub leased: u64,
    pub refused: u64,
}

impl History {
    fn with<T>(&self, f: impl FnOnce(&mut Record) -> T) -> T {
        f(&mut self.0.lock())
    }

    pub fn operations(&self) -> Vec<Op> {
        self.with(|record| record.operations.iter().flatten().cloned().collect())
    }

    pub fn tally(&self) -> ClientTally {
        self.with(|record| record.tally.clone())
    }

    /// The calls that increment the counter.
    pub fn calls(&self) -> Calls {
        self.with(|record| record.calls)
    }

    pub(super) fn counted(&self, change: impl FnOnce(&mut Calls)) {
        self.with(|record| change(&mut record.calls));
    }

    /// Lets clients begin no more operations.
    pub fn end(&self) {
        self.with(|record| record.quiet = true);
    }

    /// I16: the first value read that no client wrote.
    pub fn wrong(&self) -> Option<String> {
        self.with(|record| record.wrong.clone())
    }

    fn new_value(&self) -> u64 {
        self.with(|record| {
            record.values += 1;
            record.values
        })
    }
}

/// The behaviour of clients in one run.
#[derive(Clone, Debug)]
pub struct Habits {
    pub clients: u64,
    pub keys: u64,
    /// How many in 10 operations are writes.
    pub writes: u64,
    /// Whether to read by the lease too. Only if lease reads are safe in this run.
    pub lease_reads: bool,
    pub follower_reads: bool,
    /// Maximum pause between two operations.
    pub pause_ns_max: u64,
    pub timeout: Duration,
    pub value_bytes_max: u64,
    /// Whether clients repeat writes until they are answered.
    pub repeats: bool,
}

/// One client.
pub struct Client<C: Types> {
    pub number: u64,
    pub net: Net<C>,
    pub history: History,
    pub habits: Habits,
    /// The nodes that the client knows.
    pub nodes: Vec<u64>,
    /// The node that the client believes to lead.
    leader: Option<u64>,
    /// The ids for its writes. A write in progress has taken them.
    pub(super) ids: Option<Ids>,
}

/// The result of an operation.
pub(super) enum Ended<C: Types> {
    With(Answer<C>),
    /// It was not done and will not be.
    NotDone,
    /// The outcome is unknown.
    Open,
}

impl<C: Types> Client<C> {
    pub fn new(number: u64, net: Net<C>, history: History, habits: Habits, nodes: Vec<u64>) -> Self {
        Self { number, net, history, habits, nodes, leader: None, ids: Some(Ids::new(number)) }
    }

    /// Sends requests until the history ends.
    pub async fn run(mut self) {
        while !self.history.with(|record| record.quiet) {
            SimRuntime::sleep(Duration::from_nanos(world::below(self.habits.pause_ns_max))).await;
            self.one().await;
        }
    }

    async fn one(&mut self) {
        let key = world::below(self.habits.keys);
        if self.habits.repeats && world::chance(1, 4) {
            self.count().await;
        } else if world::chance(self.habits.writes, 10) {
            self.write(key).await;
        } else {
            self.read(key).await;
        }
    }

    /// Makes one write. If its outcome is unknown, it stays open. Returns whether it was done.
    pub async fn write(&mut self, key: u64) -> bool {
        let new = self.history.new_value();
        let name = name_of(key);
        let value = bytes_of(new, self.habits.value_bytes_max);
        let known = self.history.with(|record| {
            let last = record.operations.iter().rev().flatten().find(|op| op.key == key);
            last.and_then(|op| match op.what {
                What::Put(value) => Some(value),
                What::Cas { new, met: true, .. } => Some(new),
                What::Get(value) => value,
                _ => None,
            })
        });
        let (what, command): (What<u64>, machine::Command) = match world::below(10) {
            0 => (What::Delete, machine::Command::Delete { key: name }),
            1..4 => {
                let expect = known.filter(|_| world::chance(9, 10));
                let expected = match expect {
                    Some(expect) => Expect::Value(bytes_of(expect, self.habits.value_bytes_max)),
                    None => Expect::Absent,
                };
                let command = machine::Command::Cas { key: name, expect: expected, value };
                (What::Cas { expect, new, met: false }, command)
            }
            _ => (What::Put(new), machine::Command::Put { key: name, value }),
        };
        let open = Operation { client: self.number, key, began: world::now_ns(), ended: None, what };
        let place = self.history.with(|record| {
            record.operations.push(Some(open));
            record.operations.len() - 1
        });
        let ended = self.ask_write(command).await;
        self.history.with(|record| match ended {
            Ended::With(Answer::Written(response)) => {
                record.tally.writes += 1;
                if let Some(Some(op)) = record.operations.get_mut(place) {
                    op.ended = Some(world::now_ns());
                    if let What::Cas { met, .. } = &mut op.what {
                        *met = matches!(response, Response::Written { .. });
                    }
                }
                true
            }
            Ended::NotDone => {
                record.tally.refused += 1;
                record.operations[place] = None;
                false
            }
            _ => false,
        })
    }

    /// Makes one read. A read without an answer is not recorded.
    pub async fn read(&mut self, key: u64) -> bool {
        let lease = self.habits.lease_reads && world::chance(1, 2);
        let began = world::now_ns();
        let by_follower = self.habits.follower_reads && world::chance(1, 3);
        let ended = if by_follower {
            match self.ask(Request::Linearizer { lease }, None).await {
                Ended::With(Answer::MustSee(log_id)) => {
                    let node = self.any_node();
                    self.ask(Request::ReadAt { key: name_of(key), log_id }, Some(node)).await
                }
                other => other,
            }
        } else {
            self.ask(Request::Read { key: name_of(key), lease }, None).await
        };
        let Ended::With(Answer::Value(found)) = ended else { return false };
        let value = match found.map(|bytes| (value_of(&bytes, self.habits.value_bytes_max), bytes)) {
            None => None,
            Some((Some(value), _)) => Some(value),
            Some((None, bytes)) => {
                let text = format!("I16: key {key} holds {bytes:?}, which no client wrote");
                self.history.with(|record| record.wrong.get_or_insert(text).clone());
                return false;
            }
        };
        let ended = Some(world::now_ns());
        self.history.with(|record| {
            if lease {
                record.tally.leased += 1;
            } else {
                record.tally.reads += 1;
            }
            let what = What::Get(value);
            record.operations.push(Some(Operation { client: self.number, key, began, ended, what }));
        });
        true
    }

    fn any_node(&self) -> u64 {
        self.nodes[world::below(self.nodes.len() as u64) as usize]
    }

    /// Sends a request to the leader, wherever it is, or to the node `only`.
    pub(super) async fn ask(&mut self, request: Request<C>, only: Option<u64>) -> Ended<C> {
        let Ok(message) = encode(&request) else { return Ended::NotDone };
        let frame = frames::seal(Kind::Client, &message);
        for _ in 0..HOPS_MAX {
            let to = only.or(self.leader).unwrap_or_else(|| self.any_node());
            let from = ADDRESSES + self.number;
            let answer = self.net.call(from, to, frame.clone(), self.habits.timeout).await;
            let answer = answer.and_then(|frame| {
                let (_, message) = frames::open(&frame).ok_or(Broken::Reset)?;
                decode::<Answer<C>>(&message).map_err(|_| Broken::Reset)
            });
            self.leader = Some(to);
            match answer {
                Ok(Answer::Elsewhere(leader)) => {
                    self.leader = leader.filter(|leader| *leader != to);
                    if only.is_some() {
                        return Ended::NotDone;
                    }
                    let timeout = if self.leader.is_some() { 5_000_000 } else { 300_000_000 };
                    SimRuntime::sleep(Duration::from_nanos(world::below(timeout))).await;
                }
                Ok(Answer::Unknown) => return Ended::Open,
                Ok(answer) => return Ended::With(answer),
                Err(Broken::Refused) => {
                    // No node received the request, so it cannot have been done.
                    self.leader = None;
                    if only.is_some() {
                        return Ended::NotDone;
                    }
                }
                Err(Broken::Reset | Broken::Silent) => {
                    self.leader = None;
                    return Ended::Open;
                }
            }
        }
        Ended::NotDone
    }
}

fn name_of(key: u64) -> String {
    format!("key-{key}")
}

/// A value that contains its number, and padding derived from the number.
fn bytes_of(value: u64, bytes_max: u64) -> Bytes {
    let mut rng = quorate_check::rng::SeededRng(value);
    let length = rng.below(bytes_max.max(1)) as usize;
    let mut bytes = value.to_le_bytes().to_vec();
    bytes.extend((0..length).map(|_| rng.next_u64() as u8));
    bytes.into()
}

/// The number of a value, or `None` if no client wrote these bytes.
fn value_of(bytes: &Bytes, bytes_max: u64) -> Option<u64> {
    let value = u64::from_le_bytes(*bytes.first_chunk::<8>()?);
    (bytes_of(value, bytes_max) == *bytes).then_some(value)
}
