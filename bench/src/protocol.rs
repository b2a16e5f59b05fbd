//! The protocols alone: three nodes on one thread, with logs in memory and messages passed by function calls.

use std::collections::VecDeque;
use std::mem::take;

use omnipaxos::macros::Entry;
use omnipaxos::messages::Message as PaxosMessage;
use omnipaxos::util::LogEntry;
use omnipaxos::{ClusterConfig, OmniPaxos, ServerConfig};
use omnipaxos_storage::memory_storage::MemoryStorage;
use quorate_core::ids::leader_id_std::LeaderId;
use quorate_core::ids::{LogId, RaftLeaderId, Vote};
use quorate_core::log::{Log, next_index};
use quorate_core::message::{Append, AppendReply, EntryIds, Ticket, VoteReply, VoteRequest};
use quorate_core::work::{Ask, Write};
use quorate_core::{Membership, Options, Placed, Replica, Stored, Time};
use raft::prelude::{Entry as RaftEntry, Message as RaftMessage};
use raft::storage::MemStorage;
use raft::{Config, RawNode};

use crate::load::{Load, Outcome};

/// A node with its log and its state machine, which adds up the values of the committed entries.
trait Node {
    type Message;

    fn propose(&mut self, value: u64);

    fn receive(&mut self, message: Self::Message);

    /// Does all work that the node has. Returns messages, each with the id of its receiver.
    fn work(&mut self) -> Vec<(u64, Self::Message)>;

    /// The sum of the applied values.
    fn sum(&self) -> u64;
}

/// Proposes `size` entries one by one to the first node, then exchanges messages until there are none left.
fn run<N: Node>(load: Load, mut nodes: [N; 3]) -> Outcome {
    let mut sum = nodes[0].sum();
    load.repeat(|| {
        for value in 0..load.size {
            nodes[0].propose(value);
            sum += value;
        }
        exchange(&mut nodes);
        assert_eq!(nodes[0].sum(), sum, "the first node applied all entries");
    })
}

fn exchange<N: Node>(nodes: &mut [N; 3]) {
    loop {
        let messages: Vec<_> = nodes.iter_mut().flat_map(N::work).collect();
        if messages.is_empty() {
            return;
        }
        for (to, message) in messages {
            nodes[to as usize - 1].receive(message);
        }
    }
}

const IDS: [u64; 3] = [1, 2, 3];

type L = LeaderId<u64, u64>;
type Id = LogId<<L as RaftLeaderId>::Committed>;

struct Quorate {
    replica: Replica<L>,
    /// Values of entries that are not in the log yet.
    waiting: VecDeque<u64>,
    log: Vec<(Id, u64)>,
    sum: u64,
    replies: Vec<(u64, (u64, QuorateMessage))>,
}

enum QuorateMessage {
    Vote(VoteRequest<L>),
    VoteReply(Vote<L>, VoteReply<L>),
    Append { ticket: Ticket, vote: Vote<L>, prev: Option<Id>, entries: Vec<(Id, u64)>, commit: Option<Id> },
    AppendReply { ticket: Ticket, prev: Option<Id>, reply: AppendReply<L> },
}

pub fn quorate(load: Load) -> Outcome {
    let first = LogId::new(L::new(0, 1).to_committed(), 0);
    let members = Membership::new(vec![IDS.into()], []);
    let mut nodes = IDS.map(|id| {
        let stored = Stored {
            log: Log::new(None, [first]),
            applied: Some(first),
            committed: Placed::new(Some(first), members.clone()),
            ..Stored::default()
        };
        Quorate {
            replica: Replica::new(id, Options::default(), stored, Time::ZERO, id),
            waiting: VecDeque::new(),
            log: vec![(first, 0)],
            sum: 0,
            replies: Vec::new(),
        }
    });
    nodes[0].replica.elect(Time::ZERO, 7, false);
    exchange(&mut nodes);
    run(load, nodes)
}

impl Quorate {
    fn write(&mut self) {
        self.waiting.extend(self.replica.take_internal_entries().iter().map(|_| 0));
        while let Some(write) = self.replica.next_write() {
            let seq = match write {
                Write::Append { seq, first, last } => {
                    let values = self.waiting.drain(..(last.index + 1 - first) as usize);
                    self.log.extend((first..).map(|index| LogId::new(last.leader_id, index)).zip(values));
                    seq
                }
                Write::Vote { seq, .. } => seq,
                Write::Committed { commit } => {
                    self.replica.commit_saved(commit);
                    continue;
                }
                write => unreachable!("{write:?}"),
            };
            self.replica.written(seq);
            self.replica.flushed(Time::ZERO, seq);
        }
    }
}

impl Node for Quorate {
    /// With the id of the sender.
    type Message = (u64, QuorateMessage);

    fn propose(&mut self, value: u64) {
        self.replica.propose(Time::ZERO, 1).unwrap();
        self.waiting.push_back(value);
    }

    fn receive(&mut self, (from, message): Self::Message) {
        let reply = match message {
            QuorateMessage::Vote(request) => {
                let reply = self.replica.vote_request(Time::ZERO, &request);
                QuorateMessage::VoteReply(request.vote, reply.message)
            }
            QuorateMessage::VoteReply(asked, reply) => {
                return self.replica.vote_answer(Time::ZERO, &from, &asked, &reply);
            }
            QuorateMessage::Append { ticket, vote, prev, entries, commit } => {
                let mut ids = EntryIds::empty(next_index(prev.as_ref()));
                for (id, _) in &entries {
                    ids.push(*id).unwrap();
                }
                let request = Append { vote, prev, entries: ids, memberships: Vec::new(), commit };
                let appended = self.replica.append(Time::ZERO, &request);
                if let Some(new_from) = appended.new_from {
                    let new = entries.into_iter().filter(|(id, _)| id.index >= new_from);
                    self.waiting.extend(new.map(|(_, value)| value));
                }
                QuorateMessage::AppendReply { ticket, prev, reply: appended.reply.message }
            }
            QuorateMessage::AppendReply { ticket, prev, reply } => {
                return self.replica.append_answer(Time::ZERO, &from, &ticket, prev.as_ref(), &reply);
            }
        };
        // They leave after the writes that they depend on.
        self.replies.push((from, (*self.replica.id(), reply)));
    }

    fn work(&mut self) -> Vec<(u64, Self::Message)> {
        if self.replica.leading().is_none() {
            self.replica.pass_commit_on();
        }
        self.write();
        while let Some(apply) = self.replica.next_apply() {
            let entries = &self.log[apply.first as usize..=apply.last.index as usize];
            self.sum += entries.iter().map(|(_, value)| value).sum::<u64>();
            self.replica.applied_to(apply.last);
        }
        let own = *self.replica.id();
        let mut messages = take(&mut self.replies);
        for peer in IDS.into_iter().filter(|peer| *peer != own) {
            if let Some(Ask::Vote(request)) = self.replica.next_ask(&peer) {
                messages.push((peer, (own, QuorateMessage::Vote(request))));
            }
            while let Some(send) = self.replica.next_append(Time::ZERO, &peer) {
                let entries = self.log[send.first as usize..send.end as usize].to_vec();
                assert!(self.replica.sent(&peer, &send.ticket, send.end, 8 * entries.len() as u64));
                let (ticket, vote, prev, commit) = (send.ticket, send.vote, send.prev, send.commit);
                messages.push((peer, (own, QuorateMessage::Append { ticket, vote, prev, entries, commit })));
            }
        }
        messages
    }

    fn sum(&self) -> u64 {
        self.sum
    }
}

struct RaftRs {
    node: RawNode<MemStorage>,
    sum: u64,
}

pub fn raft_rs(load: Load) -> Outcome {
    let mut nodes = IDS.map(|id| {
        let config = Config {
            id,
            election_tick: 10,
            heartbeat_tick: 1,
            max_size_per_msg: 1 << 20,
            max_inflight_msgs: 256,
            batch_append: true,
            skip_bcast_commit: true,
            ..Config::default()
        };
        let store = MemStorage::new_with_conf_state((IDS.to_vec(), Vec::new()));
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        RaftRs { node: RawNode::new(&config, store, &logger).unwrap(), sum: 0 }
    });
    nodes[0].node.campaign().unwrap();
    exchange(&mut nodes);
    run(load, nodes)
}

impl RaftRs {
    fn apply(&mut self, entries: Vec<RaftEntry>) {
        let values = entries.iter().filter_map(|entry| Some(u64::from_le_bytes(*entry.data.first_chunk()?)));
        self.sum += values.sum::<u64>();
    }
}

impl Node for RaftRs {
    type Message = RaftMessage;

    fn propose(&mut self, value: u64) {
        self.node.propose(Vec::new(), value.to_le_bytes().to_vec()).unwrap();
    }

    fn receive(&mut self, message: RaftMessage) {
        self.node.step(message).unwrap();
    }

    fn work(&mut self) -> Vec<(u64, RaftMessage)> {
        let mut messages = Vec::new();
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            messages.append(&mut ready.take_messages());
            self.apply(ready.take_committed_entries());
            {
                let mut store = self.node.store().wl();
                store.append(ready.entries()).unwrap();
                if let Some(state) = ready.hs() {
                    store.set_hardstate(state.clone());
                }
            }
            messages.append(&mut ready.take_persisted_messages());
            let mut rest = self.node.advance(ready);
            messages.append(&mut rest.take_messages());
            self.apply(rest.take_committed_entries());
            self.node.advance_apply();
        }
        messages.into_iter().map(|message| (message.to, message)).collect()
    }

    fn sum(&self) -> u64 {
        self.sum
    }
}

#[derive(Clone, Debug, Entry)]
struct Value(u64);

struct Paxos {
    node: OmniPaxos<Value, MemoryStorage<Value>>,
    read: u64,
    sum: u64,
}

pub fn omnipaxos(load: Load) -> Outcome {
    let mut nodes = IDS.map(|id| {
        let cluster = ClusterConfig { configuration_id: 1, nodes: IDS.to_vec(), flexible_quorum: None };
        let server = ServerConfig {
            pid: id,
            election_tick_timeout: 1,
            leader_priority: u32::from(id == 1),
            ..ServerConfig::default()
        };
        Paxos { node: cluster.build_for_server(server, MemoryStorage::default()).unwrap(), read: 0, sum: 0 }
    });
    while nodes.iter().any(|paxos| paxos.node.get_current_leader() != Some(1)) {
        nodes.iter_mut().for_each(|paxos| paxos.node.tick());
        exchange(&mut nodes);
    }
    run(load, nodes)
}

impl Node for Paxos {
    type Message = PaxosMessage<Value>;

    fn propose(&mut self, value: u64) {
        self.node.append(Value(value)).unwrap();
    }

    fn receive(&mut self, message: PaxosMessage<Value>) {
        self.node.handle_incoming(message);
    }

    fn work(&mut self) -> Vec<(u64, PaxosMessage<Value>)> {
        if self.node.get_decided_idx() > self.read {
            for entry in self.node.read_decided_suffix(self.read).unwrap() {
                let LogEntry::Decided(Value(value)) = entry else { unreachable!("{entry:?}") };
                self.sum += value;
                self.read += 1;
            }
        }
        self.node.outgoing_messages().into_iter().map(|message| (message.get_receiver(), message)).collect()
    }

    fn sum(&self) -> u64 {
        self.sum
    }
}
