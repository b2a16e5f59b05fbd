//! A simulated node: a replica with its disk, its state machine and its pending work.

use std::collections::{BTreeMap, VecDeque};

use quorate_core::log::next_index;
use quorate_core::message::Transfer;
use quorate_core::work::{Apply, SendAppend};
use quorate_core::{Options, Placed, Read, Replica, ServerState, Stored, Time, VoterAttributes};

use crate::core::wire::{Config, Context, Disk, DiskOp, Entry, Envelope, Id, Ids, Image, Payload};
use crate::trace::Look;

/// A clock with its own rate and origin.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    pub drift_ppm: i64,
    pub offset_us: u64,
}

impl Clock {
    pub fn at(&self, now_us: u64) -> Time {
        let drift = now_us as i64 * self.drift_ppm / 1_000_000;
        Time(std::time::Duration::from_micros(self.offset_us + (now_us as i64 + drift) as u64))
    }
}

/// A client's read. It must see at least the entries below `floor`, which somebody saw before the read began.
#[derive(Clone, Debug)]
pub struct Reading<L: Ids> {
    pub read: Read<L>,
    pub floor: u64,
    pub leased: bool,
}

/// Append requests to one peer, in the order in which the leader counts their responses.
#[derive(Clone, Debug)]
pub struct Stream<L: Ids> {
    pub session: u64,
    pub requests: VecDeque<(u64, Option<quorate_core::message::AppendReply<L>>)>,
}

#[derive(Clone, Debug)]
pub struct Node<L: Ids> {
    pub id: u64,
    pub up: bool,
    /// The node lost its disk and never comes back.
    pub gone: bool,
    /// Writes do not become durable.
    pub disk_hangs: bool,
    /// Writes do not become durable until this simulated time.
    pub disk_hangs_until: u64,
    /// The node is paused until this time; its work and its messages wait.
    pub paused_until: u64,
    /// The timers do not run until this time.
    pub starved_until: u64,
    pub replica: Replica<L>,
    /// What memberships say about this node.
    pub attributes: VoterAttributes,
    pub clock: Clock,
    /// The log store as readers see it, and as a crash would leave it.
    pub view: Disk<L>,
    pub durable: Disk<L>,
    /// Writes that readers see but that are not durable yet.
    pub behind: VecDeque<(Option<u64>, DiskOp<L>)>,
    /// Entries whose append was not pulled yet, in order.
    pub pending: VecDeque<Entry<L>>,
    pub sm: Image<L>,
    pub snapshot: Option<Image<L>>,
    pub applying: Option<Apply<L::Committed>>,
    pub building: Option<Image<L>>,
    /// An accepted snapshot. Unless it was fetched: with the sender and number of the request to answer after installation.
    pub offered: Option<(Image<L>, Option<(u64, u64)>)>,
    pub installing: bool,
    /// Responses that wait for a write to become durable.
    pub replies: Vec<(u64, Envelope<L>)>,
    /// Appends whose entries are being read.
    pub sends: Vec<(u64, SendAppend<L>)>,
    /// Entries that were read for a fetcher, and are not sent yet.
    pub supplies: VecDeque<(u64, Vec<Entry<L>>)>,
    /// For each truncation that is not durable yet: the author of the fetched log that caused it, if any.
    pub truncations: VecDeque<Option<L::Committed>>,
    pub contexts: BTreeMap<u64, (u64, Context<L>)>,
    pub streams: BTreeMap<u64, Stream<L>>,
    /// Peers that did not respond, and until when to leave them alone.
    pub backoff: BTreeMap<u64, u64>,
    pub reads: Vec<Reading<L>>,
    pub takeovers: Vec<Transfer<L>>,
    /// How often one candidate has restarted the election timer, since it first lost with this node's vote.
    pub timer_restarts: u32,
    /// A candidate with a smaller log or a log-only leader has asked this node since its start, or an operator has told it to campaign as a voter.
    pub was_needed: bool,
    /// The last joint configuration that it proposed with a goal since its start, and that goal until it is proposed.
    pub goal: Option<Config<L>>,
    /// Clients of this node that wait for their entries.
    pub clients: Vec<Id<L>>,
    /// The observer has checked all entries below this index as committed.
    pub seen_committed: u64,
    /// I12: a membership was added to or removed from the log since the last check.
    pub config_moved: bool,
    /// When the node was last elected, and when it last handled a timeout.
    pub elected: Time,
    pub timed_out: Time,
    /// The end of its last pause for a membership change.
    pub commit_paused_until: Option<Time>,
    /// When it last handed over to a preferred voter, and how often it had done so shortly before.
    pub last_transfer: Option<(Time, u32)>,
}

/// A new replica. For every other one, all commits count as quick, so that it defers peers as a leader.
fn replica<L: Ids>(id: u64, options: Options, stored: Stored<L>, now: Time, rng: u64) -> Replica<L> {
    let quick_commit_max = (rng % 2 == 1).then_some(std::time::Duration::MAX);
    Replica::new(id, Options { quick_commit_max, ..options }, stored, now, rng)
}

impl<L: Ids> Node<L> {
    pub fn new(id: u64, options: Options, clock: Clock, now_us: u64, rng: u64) -> Self {
        Self {
            id,
            up: true,
            gone: false,
            disk_hangs: false,
            disk_hangs_until: 0,
            paused_until: 0,
            starved_until: 0,
            replica: replica(id, options, Stored::default(), clock.at(now_us), rng),
            attributes: VoterAttributes::default(),
            clock,
            view: Disk::empty(),
            durable: Disk::empty(),
            behind: VecDeque::new(),
            pending: VecDeque::new(),
            sm: Image::empty(),
            snapshot: None,
            applying: None,
            building: None,
            offered: None,
            installing: false,
            replies: Vec::new(),
            sends: Vec::new(),
            supplies: VecDeque::new(),
            truncations: VecDeque::new(),
            contexts: BTreeMap::new(),
            streams: BTreeMap::new(),
            backoff: BTreeMap::new(),
            reads: Vec::new(),
            takeovers: Vec::new(),
            timer_restarts: 0,
            was_needed: false,
            goal: None,
            clients: Vec::new(),
            seen_committed: 0,
            config_moved: false,
            elected: Time::ZERO,
            timed_out: Time::ZERO,
            commit_paused_until: None,
            last_transfer: None,
        }
    }

    /// Keeps the received entries from the index `first` on, until the replica has them written.
    pub fn queue_entries(&mut self, entries: Vec<Entry<L>>, first: u64) {
        self.config_moved |= entries.iter().any(|entry| entry.config().is_some());
        self.pending.extend(entries.into_iter().filter(|entry| entry.id.index >= first));
    }

    /// Loses everything that is not durable, except for the first `keep` writes on their way to the disk.
    pub fn crash(&mut self, keep: usize, keep_state: bool) {
        self.up = false;
        (self.disk_hangs_until, self.paused_until, self.starved_until) = (0, 0, 0);
        for (_, op) in self.behind.drain(..).take(keep) {
            self.durable.apply(&op);
        }
        if !keep_state {
            self.sm = Image::empty();
        }
        self.pending.clear();
        self.applying = None;
        self.building = None;
        self.offered = None;
        self.installing = false;
        self.replies.clear();
        self.sends.clear();
        self.supplies.clear();
        self.truncations.clear();
        self.contexts.clear();
        self.streams.clear();
        self.backoff.clear();
        self.reads.clear();
        self.takeovers.clear();
        self.clients.clear();
        (self.last_transfer, self.was_needed, self.goal) = (None, false, None);
    }

    /// Rebuilds the replica from durable data, as the library does. The state machine starts from its own state or the
    /// snapshot, whichever is newer. A log that the state machine contradicts is dropped. Saved commits are replayed.
    pub fn restart(&mut self, options: Options, now_us: u64, rng: u64) {
        self.up = true;
        self.timer_restarts = 0;
        if let Some(snapshot) = &self.snapshot
            && snapshot.next() > self.sm.next()
        {
            self.sm = snapshot.clone();
        }
        if let Some(last) = self.sm.last.clone()
            && (self.durable.end() <= last.index || !self.durable.holds(&last))
        {
            self.durable.entries.clear();
            self.durable.purged = Some(last);
        }
        if self.durable.first() > self.snapshot.as_ref().map_or(0, Image::next) {
            self.snapshot = Some(self.sm.clone());
        }
        let end = next_index(self.durable.committed.as_ref()).min(self.durable.end());
        for index in self.sm.next()..end {
            let entry = self.durable.get(index);
            let entry = entry.expect("I13: what is not in the state is in the log").clone();
            self.sm.apply(&entry);
        }
        self.view = self.durable.clone();
        let (committed, effective) = self.memberships();
        let stored = Stored {
            vote: self.durable.vote.clone(),
            log: self.durable.shape(),
            applied: self.sm.last.clone(),
            committed,
            effective,
            snapshot: self.snapshot.as_ref().and_then(|snapshot| snapshot.last.clone()),
        };
        self.config_moved = true;
        self.seen_committed = self.sm.next();
        self.replica = replica(self.id, options, stored, self.clock.at(now_us), rng);
    }

    /// The last two memberships. There are never more: a leader proposes one only after the previous one is committed.
    fn memberships(&self) -> (Config<L>, Option<Config<L>>) {
        let mut found = vec![self.sm.membership.clone()];
        for index in self.sm.next()..self.view.end() {
            let entry = self.view.get(index).unwrap();
            if let Payload::Config(membership) = &entry.payload {
                found.push(Placed::new(Some(entry.id.clone()), membership.clone()));
            }
        }
        match found.as_slice() {
            [.., committed, effective] => (committed.clone(), Some(effective.clone())),
            [committed] => (committed.clone(), None),
            [] => unreachable!("the state machine always has one"),
        }
    }

    /// The state that a timeline shows.
    pub fn look(&self, now_us: u64) -> Look {
        let role = match self.replica.server_state() {
            _ if !self.up => "down",
            ServerState::Learner => "learner",
            ServerState::Follower => "follower",
            ServerState::Candidate => "candidate",
            ServerState::Leader => "leader",
        };
        Look {
            clock_us: self.clock.at(now_us).0.as_micros() as u64,
            role,
            term: self.replica.vote().leader_id.term(),
            commit: next_index(self.replica.committed()),
        }
    }

    /// Whether the disk has this entry or a snapshot that covers it.
    pub fn keeps(&self, id: &Id<L>) -> bool {
        let covered = self.snapshot.as_ref().map_or(0, Image::next);
        id.index < covered || self.durable.holds(id)
    }

    /// Whether this node could bring another one up to date with this entry. A snapshot of a log-only voter has no state.
    pub fn supplies(&self, id: &Id<L>) -> bool {
        match self.attributes.log_only {
            true => self.durable.get(id.index).is_some_and(|entry| entry.id == *id),
            false => self.keeps(id),
        }
    }

    /// The memberships in the log as the replica sees it, whether written or pending.
    pub fn configs_in_log(&self) -> impl Iterator<Item = &Id<L>> {
        let log = self.replica.log();
        let entries = self.view.entries.iter().chain(&self.pending);
        let configs = entries.filter(|entry| entry.config().is_some()).map(|entry| &entry.id);
        configs.filter(move |id| id.index >= log.first_index() && log.has(id))
    }

    /// The entry with this id, whether written or pending.
    pub fn entry(&self, id: &Id<L>) -> Option<&Entry<L>> {
        let written = self.view.get(id.index).filter(|entry| entry.id == *id);
        written.or_else(|| self.pending.iter().rev().find(|entry| entry.id == *id))
    }
}
