//! The simulated cluster: nodes, messages in flight, time, and the checks after every step.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::log::next_index;
use quorate_core::work::{Event, InternalEntry};
use quorate_core::{Options, Replica, VoterAttributes};

use crate::core::failover::FailoverModes;
use crate::core::node::{Clock, Node};
use crate::core::wire::{Body, Entry, Envelope, Ids, Members, Payload};
use crate::invariants::Oracle;
use crate::tally::Tally;
use crate::trace::{Trace, TraceLine};
use quorate_check::rng::SeededRng;

/// Maximum messages that wait for a paused node.
const WAITING_MAX: usize = 64;

/// What the requests of leaders say is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Announce {
    Committed,
    /// Only what the leader has applied. All reads are then relaxed.
    Applied,
    /// Also what openraft's leaders send: nothing after a restart, and once they are deposed, what a later leader has committed.
    LikeOpenraft,
}

/// The hints that come with conflicts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hints {
    None,
    True,
    Wrong,
}

#[derive(Clone)]
pub struct Cluster<L: Ids> {
    pub nodes: BTreeMap<u64, Node<L>>,
    pub net: Vec<Envelope<L>>,
    /// Cut links, as (from, to).
    pub cut: BTreeSet<(u64, u64)>,
    /// Links that repeatedly fail and recover, and links with long delays.
    pub flapping: BTreeSet<(u64, u64)>,
    pub slow: BTreeSet<(u64, u64)>,
    pub now_us: u64,
    pub options: Options,
    pub failover: FailoverModes,
    /// The rotation of the order of succession.
    pub rotation: u64,
    /// The nodes that have requested votes, and pre-votes, since the last `expect` of a script.
    pub candidates: BTreeSet<u64>,
    pub pre_candidates: BTreeSet<u64>,
    pub oracle: Oracle<L>,
    pub rng: SeededRng,
    pub trace: Option<Trace>,
    pub requests: u64,
    /// Whether lease reads are safe: no operator forced an election, and all clocks keep their bound.
    pub lease_reads: bool,
    /// Whether the log stores save the commit index; the storage trait allows both.
    pub saves_commit: bool,
    /// Whether a leader sends its present state in place of its last snapshot, as with a state on disk.
    pub sends_state: bool,
    /// Set this before nodes are added.
    pub announce: Announce,
    pub hints: Hints,
    /// Counts of what happened so far.
    pub tally: Tally,
    /// A hash over every step: two runs that differ anywhere have different hashes.
    pub hash: u64,
    pub ops: u64,
}

impl<L: Ids> Cluster<L> {
    pub fn new(options: Options, seed: u64, trace: Option<Trace>) -> Self {
        Self {
            nodes: BTreeMap::new(),
            net: Vec::new(),
            cut: BTreeSet::new(),
            flapping: BTreeSet::new(),
            slow: BTreeSet::new(),
            now_us: 0,
            options,
            failover: FailoverModes::default(),
            rotation: 0,
            candidates: BTreeSet::new(),
            pre_candidates: BTreeSet::new(),
            oracle: Oracle::default(),
            rng: SeededRng(seed),
            trace,
            requests: 0,
            lease_reads: true,
            saves_commit: true,
            sends_state: false,
            announce: Announce::Committed,
            hints: Hints::None,
            tally: Tally::default(),
            hash: 0,
            ops: 0,
        }
    }

    pub fn add_node(&mut self, clock: Clock) -> u64 {
        let id = self.nodes.len() as u64 + 1;
        let rng = self.rng.next_u64();
        self.nodes.insert(id, Node::new(id, self.options.clone(), clock, self.now_us, rng));
        self.configure(id);
        id
    }

    /// Gives a replica that has just started the settings that are no options.
    pub(crate) fn configure(&mut self, id: u64) {
        let is_relaxed = self.announce == Announce::Applied;
        self.replica(id).set_announce_applied(is_relaxed);
        self.send_attributes();
    }

    /// Adds an event of the whole cluster to the trace.
    pub fn say(&self, line: impl FnOnce() -> String) {
        self.note(None, line);
    }

    /// Adds an event of one node to the trace.
    pub fn tell(&self, node: u64, line: impl FnOnce() -> String) {
        self.note(Some(node), line);
    }

    fn note(&self, node: Option<u64>, line: impl FnOnce() -> String) {
        if let Some(trace) = &self.trace {
            let look = node.and_then(|id| self.nodes.get(&id)).map(|node| node.look(self.now_us));
            let line = TraceLine { at_us: self.now_us, node, look, text: line() };
            trace.borrow_mut().push(line);
        }
    }

    pub fn node(&self, id: u64) -> &Node<L> {
        &self.nodes[&id]
    }

    pub fn node_mut(&mut self, id: u64) -> &mut Node<L> {
        self.nodes.get_mut(&id).unwrap()
    }

    /// Sets what is expected of a node that was never a member.
    pub fn set_attributes(&mut self, id: u64, attributes: VoterAttributes) {
        self.node_mut(id).attributes = attributes;
        if attributes.log_only {
            self.oracle.log_only.insert(id);
        }
        self.send_attributes();
    }

    /// Tells all nodes what is expected of each, and how they replace a leader.
    pub(crate) fn send_attributes(&mut self) {
        let attributes: Vec<_> = self.nodes.values().map(|node| (node.id, node.attributes)).collect();
        for node in self.nodes.values_mut() {
            node.replica.set_voter_attributes(attributes.clone());
            node.replica.set_failover(self.failover.of(node.id));
            node.replica.set_succession_rotation(self.rotation);
        }
    }

    pub fn replica(&mut self, id: u64) -> &mut Replica<L> {
        &mut self.node_mut(id).replica
    }

    /// Whether a node is up and not paused.
    pub fn is_awake(&self, id: u64) -> bool {
        let node = self.node(id);
        node.up && self.now_us >= node.paused_until
    }

    /// All nodes that are up and not paused.
    pub fn awake(&self) -> Vec<u64> {
        self.nodes.keys().copied().filter(|id| self.is_awake(*id)).collect()
    }

    pub fn ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    /// Time until a node's deadline, converted from its own clock.
    pub(crate) fn due_in_us(&self, id: u64) -> Option<u64> {
        let node = self.node(id);
        let missing = node.replica.deadline()?.since(node.clock.at(self.now_us)).as_micros() as u64;
        Some(missing * 1_000_000 / 1_000_000_u64.saturating_add_signed(node.clock.drift_ppm))
    }

    /// The leader with the greatest term.
    pub fn leader(&self) -> Option<u64> {
        let leading = self.nodes.values().filter(|node| node.up && node.replica.leading().is_some());
        leading.max_by_key(|node| node.replica.vote().leader_id.term()).map(|node| node.id)
    }

    /// Finishes a step of a node: queues its new entries, sends responses that are now allowed, and checks all
    /// invariants.
    pub fn settle(&mut self, id: u64) {
        if !self.node(id).up {
            return;
        }
        self.tally.events += 1;
        self.mix(id);
        let has_ended_joint = self.take_internal_entries(id);
        for event in self.replica(id).take_events() {
            self.note_event(id, event);
        }
        self.release_replies(id);
        self.note_commit(id, has_ended_joint);
        self.check_node(id);
        self.finish_reads(id);
        if let Err(broken) = self.node(id).replica.check() {
            panic!("{id}: {broken}");
        }
    }

    /// Mixes this step of the node into the hash of the run.
    fn mix(&mut self, id: u64) {
        let replica = &self.node(id).replica;
        let vote = replica.vote();
        let words = [
            id,
            self.now_us,
            replica.flushed_seq(),
            replica.log().next_index(),
            next_index(replica.committed()),
            vote.leader_id.term() << 1 | u64::from(vote.committed),
            self.net.len() as u64,
            self.rng.0,
        ];
        self.hash = words
            .iter()
            .fold(self.hash, |hash, word| (hash.rotate_left(5) ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15));
    }

    /// Returns whether one of them is a membership.
    fn take_internal_entries(&mut self, id: u64) -> bool {
        let mut has_membership = false;
        for internal in self.replica(id).take_internal_entries() {
            let entry = match internal {
                InternalEntry::Blank(log_id) => Entry { id: log_id, payload: Payload::Blank },
                InternalEntry::Membership(log_id, membership) => {
                    self.tell(id, || format!("{id} proposes {}", Members(&membership)));
                    self.check_proposed_membership(id, &log_id);
                    self.check_goal(id, &membership);
                    Entry { id: log_id, payload: Payload::Config((*membership).clone()) }
                }
            };
            has_membership |= entry.config().is_some();
            self.note_proposal(id, entry);
        }
        has_membership
    }

    /// Queues an entry that a node proposed, to be written.
    pub(crate) fn note_proposal(&mut self, id: u64, entry: Entry<L>) {
        self.oracle.bytes.proposed(&entry.id, entry.payload.print());
        let node = self.node_mut(id);
        node.config_moved |= entry.config().is_some();
        node.pending.push_back(entry);
    }

    fn note_event(&mut self, id: u64, event: Event<L>) {
        match event {
            Event::Campaign { vote, pre } => {
                let candidates = if pre { &mut self.pre_candidates } else { &mut self.candidates };
                candidates.insert(id);
                self.check_campaigns(id);
                let word = if pre { "asks for pre-votes" } else { "campaigns" };
                self.tell(id, || format!("{id} {word} {}", vote.leader_id));
            }
            Event::Leading(vote) => {
                self.tell(id, || format!("{id} leads {}", vote.leader_id));
                self.node_mut(id).elected = self.node(id).clock.at(self.now_us);
                let Self { oracle, nodes, .. } = self;
                oracle.leads(id, &vote, |entry| nodes[&id].replica.log().has(entry));
                let node = self.node(id);
                let own = node.durable.vote.as_ref().is_some_and(|own| own.leader_id == vote.leader_id);
                let membership = &node.replica.effective_membership().membership.clone();
                self.tally.last_resorts += u64::from(membership.is_voter(&id) && !membership.campaigns(&id));
                self.oracle.votes.elected(&vote, own, membership);
            }
            Event::SteppedDown(vote) => self.tell(id, || format!("{id} steps down for {vote}")),
            Event::Truncated(index) => {
                self.tell(id, || format!("{id} truncates from {index}"));
                let node = self.node_mut(id);
                node.config_moved = true;
                node.truncations.push_back(None);
                node.clients.retain(|client| client.index < index);
            }
            Event::Installed(last) => {
                self.tally.installed += 1;
                self.tell(id, || format!("{id} installed {last}"));
                let node = self.node_mut(id);
                node.seen_committed = node.seen_committed.max(last.index + 1);
                node.config_moved = true;
                node.clients.retain(|client| client.index > last.index);
                self.check_committed_membership(id);
            }
            Event::Reverted { peer, .. } => panic!("I13: {id}: {peer} lost entries that no crash took"),
            Event::Contradiction(index) => panic!("I5: {id}: a leader contradicts the commit at {index}"),
            Event::TransferAbandoned(to) => self.tell(id, || format!("{id} gives up the transfer to {to}")),
        }
    }

    /// Sends responses whose writes are durable. I1 counts votes when they leave.
    pub fn release_replies(&mut self, id: u64) {
        let flushed = self.node(id).replica.flushed_seq();
        let (free, wait) =
            self.node_mut(id).replies.drain(..).partition(|(after, _): &(u64, _)| *after <= flushed);
        self.node_mut(id).replies = wait;
        let free: Vec<(u64, Envelope<L>)> = free;
        for (_, envelope) in free {
            if let Body::VoteReply(reply) = &envelope.body
                && reply.granted
            {
                self.oracle.votes.vote_leaves(id, &reply.vote);
            }
            self.post(envelope);
        }
    }

    /// Sends a message. It is lost if the link is cut, or if too many messages wait for a paused receiver.
    pub fn post(&mut self, envelope: Envelope<L>) {
        let to = envelope.to;
        let waits = |envelope: &&Envelope<L>| envelope.to == to && !matches!(envelope.body, Body::Lost);
        let full = !self.is_awake(to) && self.net.iter().filter(waits).count() >= WAITING_MAX;
        if full || self.cut.contains(&(envelope.from, to)) {
            self.lose(envelope);
        } else {
            self.net.push(envelope);
        }
    }

    /// Loses a message. If the sender waits for a response, it will learn of the loss.
    pub fn lose(&mut self, envelope: Envelope<L>) {
        let Envelope { from, to, req, body } = envelope;
        if req == 0 {
            return;
        }
        let lost = match body {
            Body::Lost => Envelope { from, to, req, body },
            body if body.is_request() => Envelope { from: to, to: from, req, body: Body::Lost },
            _ => Envelope { from, to, req, body: Body::Lost },
        };
        self.net.push(lost);
    }

    fn note_commit(&mut self, id: u64, has_ended_joint: bool) {
        let node = self.node(id);
        let (from, end) = (node.seen_committed, next_index(node.replica.committed()));
        if end == from {
            return;
        }
        let leads = node.replica.leading().is_some();
        if leads {
            self.check_counted(id, has_ended_joint);
        }
        let by = self.node(id).replica.vote().leader_id.to_committed();
        let changes = self.oracle.changes;
        for index in from..end {
            let node = self.node(id);
            let log_id = node.replica.log().get(index);
            let entry = log_id.and_then(|log_id| node.entry(&log_id)).cloned();
            let Some(entry) = entry else { panic!("I5: {id}: committed {index} is not held") };
            self.oracle.committed(&entry.view(), &by);
        }
        self.oracle.monotonic.commits_to(id, end, self.oracle.committed_log.end());
        for other in self.ids().into_iter().filter(|other| self.node(*other).up) {
            self.check_lease(other);
        }
        if self.oracle.changes > changes {
            self.check_all_acks();
        }
        self.node_mut(id).seen_committed = end;
        self.check_committed_membership(id);
        let node = self.node(id);
        let commit = node.replica.committed().cloned();
        self.tell(id, || format!("{id} commits {}", commit.unwrap()));
    }

    /// I14: a completed read has seen everything that anyone saw before it began.
    fn finish_reads(&mut self, id: u64) {
        let reads = std::mem::take(&mut self.node_mut(id).reads);
        for reading in reads {
            let node = self.node(id);
            let answer = if reading.leased { Some(true) } else { node.replica.read_confirmed(&reading.read) };
            let (confirmed, lost) = (answer == Some(true), answer.is_none());
            let seen = node.sm.next();
            if confirmed && seen > reading.read.log_id.index {
                if reading.leased {
                    self.oracle.lease.reads(id, reading.floor, seen);
                }
                self.oracle.reads.completes(reading.floor, seen);
                *(if reading.leased { &mut self.tally.leased } else { &mut self.tally.reads }) += 1;
                self.tell(id, || format!("{id} reads up to {}", seen - 1));
            } else if lost {
                self.tell(id, || format!("{id} fails a read"));
            } else {
                self.node_mut(id).reads.push(reading);
            }
        }
    }
}
