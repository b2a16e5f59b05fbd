//! Random schedules for the storage of one node: calls of the library, crashes and restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use futures_util::{FutureExt, stream};
use quorate::storage::{IOFlushed, RaftLogStorage, RaftStateMachine};
use quorate::{Membership, RaftLogReader, RaftSnapshotBuilder, SnapshotMeta};
use quorate_log::sim_disk::{Fault, Left, PowerCut, SimDisk};
use quorate_log::{Codec, LogError, Options, Postcard};
use quorate_node::membership::{Member, Uid};
use quorate_node::testing::{LogCommand, encode};
use quorate_rt::Oneshot;
use quorate_rt_tokio::TokioOneshot;

use crate::library::world;
use crate::storage::faults::{Class, draw_cut};
use crate::storage::machine::{
    Chain, Entry, LogId, Machine, Payload, Shared, Snapshots, State, Types, Vote, linked, log_id,
};
use crate::storage::model::{Contents, Model, Op};
use crate::storage::node::{Node, Refused, drive, finish, unless_dropped};
use crate::storage::reuse::{self, draw_segment_bytes};
use crate::tally::Tally;
use crate::trace::{Trace, TraceLine};
use quorate_check::rng::SeededRng;

/// Maximum attempts to start after temporary failures.
const STARTS_MAX: usize = 20;

/// Upper bound for the bytes of a commit mark. It is written with the next batch, or without a sync after the last one.
const MARK_BYTES: u64 = 100;

type Builder = <Machine as RaftStateMachine<Types>>::SnapshotBuilder;
type Flushed = <TokioOneshot as Oneshot>::Receiver<io::Result<()>>;

/// The expected state after an entry is applied.
#[derive(Clone, Debug, PartialEq)]
struct Applied {
    id: LogId,
    hash: u64,
    membership: Option<LogId>,
}

pub struct Chaos {
    pub rng: SeededRng,
    pub tally: Tally,
    pub disk: SimDisk,
    pub class: Class,
    /// Operations and starts may fail temporarily.
    pub ailing: bool,
    /// A start may be refused.
    pub damaged: bool,
    /// The last power cut left garbage where the disk was writing, which the log may mistake for damage.
    garbage: bool,
    /// A power cut has torn writes since the last start.
    torn: bool,
    /// Acknowledged data may be missing if its loss cannot be detected.
    pub lenient: bool,
    seed: u64,
    options: Options,
    node: Option<Node>,
    model: Model,
    waiting: Vec<(u64, Flushed)>,
    term: u64,
    has_voted: bool,
    /// The next index to commit, and to apply.
    commit: u64,
    applied: u64,
    history: BTreeMap<u64, Applied>,
    /// The entries covered by snapshots whose installation began, beyond the own commit index.
    ahead: BTreeMap<LogId, BTreeMap<u64, Applied>>,
    /// The newest acknowledged snapshot.
    snapshot: Option<LogId>,
    /// All snapshots ever begun.
    begun: BTreeSet<LogId>,
    slow: Option<Builder>,
    /// Upper bounds for the bytes staged since the last write, and for the bytes of that write.
    staged: u64,
    written: u64,
    /// How many more failures the process survives; `None` before the first.
    failures_left: Option<u64>,
    /// The newest segment at the last start.
    pub sealed: String,
    /// Copies of the vote for which the disk lost or misdirected writes.
    vote_lies: Vec<String>,
    over: bool,
    trace: Option<Trace>,
}

impl Chaos {
    pub fn new(seed: u64, mut rng: SeededRng, trace: Option<Trace>) -> Self {
        let options = Options {
            segment_bytes: draw_segment_bytes(&mut rng),
            tail_bytes: rng.below(8 * 1024),
            queue_bytes: 2_000 + rng.below(60_000),
        };
        let class = Class::draw(&mut rng);
        let mut chaos = Self {
            class,
            rng,
            tally: Tally::default(),
            disk: SimDisk::new(seed),
            ailing: false,
            damaged: false,
            garbage: false,
            torn: false,
            lenient: false,
            seed,
            options,
            node: None,
            model: Model::new(),
            waiting: Vec::new(),
            term: 1,
            has_voted: false,
            commit: 0,
            applied: 0,
            history: BTreeMap::new(),
            ahead: BTreeMap::new(),
            snapshot: None,
            begun: BTreeSet::new(),
            slow: None,
            staged: 0,
            written: 0,
            failures_left: None,
            sealed: String::new(),
            vote_lies: Vec::new(),
            over: false,
            trace,
        };
        chaos.say(|| format!("seed {seed}, class {class:?}"));
        chaos.start();
        // A node saves a vote before it writes any entries.
        while !chaos.has_voted {
            if let Err(error) = chaos.vote() {
                chaos.failed(&error);
            }
            chaos.disk.cut_power_at(None);
        }
        for _ in 0..reuse::aging_compactions(seed) {
            if !chaos.over {
                let done = chaos.append(30).and_then(|()| chaos.compact());
                chaos.conclude(done);
            }
        }
        chaos
    }

    pub fn say(&self, text: impl FnOnce() -> String) {
        if let Some(trace) = &self.trace {
            let at_us = world::now_ns() / 1000;
            trace.borrow_mut().push(TraceLine { at_us, node: None, look: None, text: text() });
        }
    }

    pub fn is_over(&self) -> bool {
        self.over
    }

    pub fn hash(&self) -> u64 {
        let (polls, hash) = world::progress();
        hash ^ polls.rotate_left(32) ^ self.rng.0 ^ self.disk.changes().rotate_left(16)
    }

    /// An upper bound for the bytes of the latest batch and everything after it.
    pub fn recent_bytes(&self) -> u64 {
        self.written + self.staged
    }

    /// Runs one step of the schedule.
    pub fn step(&mut self) {
        self.tally.events += 1;
        let what = self.rng.below(100);
        if self.rng.chance(1, 30) {
            self.disk.cut_power_at(Some(self.disk.changes() + self.rng.below(25)));
        }
        let done = match what {
            0..=26 => self.append(6),
            27..=29 => self.append(30),
            30..=46 => self.write().map(|_| ()),
            47..=50 => self.idle(),
            51..=52 => self.quiet(),
            53..=58 => self.truncate(),
            59..=64 => self.vote(),
            65..=74 => self.apply(),
            75..=77 => self.build(),
            78..=79 => self.compact(),
            80..=84 => self.purge(),
            85..=86 => self.install(),
            87..=92 => self.read(),
            93..=95 => {
                self.trouble();
                Ok(())
            }
            _ => {
                let cut = draw_cut(&mut self.rng);
                self.restart(cut);
                Ok(())
            }
        };
        self.conclude(done);
    }

    /// Handles the outcome of a step, and a power failure during it.
    fn conclude(&mut self, done: io::Result<()>) {
        if let Err(error) = done {
            self.failed(&error);
        }
        if self.disk.is_gone() {
            self.tally.power_cuts += 1;
            let cut = draw_cut(&mut self.rng);
            self.restart(cut);
        }
        self.collect();
    }

    /// Ends the schedule: cuts the power once more and starts the node from its disk.
    pub fn finish(&mut self) {
        if self.over {
            return;
        }
        self.disk.cut_power_at(None);
        self.disk.heal();
        let cut = draw_cut(&mut self.rng);
        self.restart(cut);
    }

    fn node(&mut self) -> &mut Node {
        self.node.as_mut().expect("the node is up between steps")
    }

    /// Handles a failed operation: checks that it had a reason, and restarts the process, immediately or after more
    /// failures. After a permanent failure the log must not continue.
    fn failed(&mut self, error: &io::Error) {
        let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<LogError>());
        let is_full =
            matches!(inner, Some(LogError::NoSpace { .. })) || error.kind() == io::ErrorKind::StorageFull;
        if self.disk.is_gone() || (is_full && self.ailing) {
            return;
        }
        assert!(self.class != Class::Full, "I18: {error}, on a disk that can only be full");
        assert!(self.ailing || self.damaged, "I18: {error} on a sound disk");
        self.say(|| format!("failed: {error}"));
        let drawn = if self.rng.chance(1, 3) { 1 + self.rng.below(5) } else { 0 };
        let left = self.failures_left.unwrap_or(drawn);
        self.failures_left = left.checked_sub(1);
        if self.failures_left.is_some() {
            return;
        }
        let cut = draw_cut(&mut self.rng);
        self.restart(cut);
    }

    /// Passes to the model what became durable.
    fn collect(&mut self) {
        for (number, mut flushed) in std::mem::take(&mut self.waiting) {
            match (&mut flushed).now_or_never() {
                Some(Ok(Ok(()))) => {
                    self.model.acknowledged(number);
                    self.tally.writes += 1;
                }
                Some(outcome) => {
                    let excused = self.ailing || self.damaged || self.disk.is_gone();
                    assert!(excused, "I18: the callback of an append returns {outcome:?} on a sound disk");
                }
                None => self.waiting.push((number, flushed)),
            }
        }
    }

    fn entry(&mut self, index: u64) -> Entry {
        let payload = match self.rng.below(20) {
            0 => Payload::Blank,
            1 => {
                let member = |id| (id, Member::new(Uid(u128::from(id)), format!("host{id}")));
                let count = 1 + self.rng.below(3);
                Payload::Membership(Membership::from((1..=count).map(member).collect::<BTreeMap<_, _>>()))
            }
            _ => {
                let len = match self.rng.below(8) {
                    0..=3 => 8,
                    4..=5 => 100,
                    6 => 600,
                    _ => self.rng.below(3000),
                };
                let mut bytes = vec![0; len as usize];
                let mut noise = SeededRng(self.rng.next_u64());
                bytes
                    .chunks_mut(8)
                    .for_each(|chunk| chunk.copy_from_slice(&noise.next_u64().to_le_bytes()[..chunk.len()]));
                Payload::Normal(LogCommand::new(encode(&bytes).expect("bytes")))
            }
        };
        quorate::entry::RaftEntry::new(log_id(self.term, index), payload)
    }

    fn append(&mut self, most: u64) -> io::Result<()> {
        let first = self.model.now.next();
        let count = 1 + self.rng.below(most);
        let entries: Vec<Entry> = (first..first + count).map(|index| self.entry(index)).collect();
        let (tx, rx) = TokioOneshot::channel();
        let Node { log, writer, .. } = self.node.as_mut().expect("up");
        let appended = drive(writer, log.append(entries.clone(), IOFlushed::signal(tx)));
        self.say(|| format!("append {first}..{}: {appended:?}", first + count));
        appended?;
        let mut number = 0;
        for entry in entries {
            self.staged += 100 + <Postcard as Codec<Types>>::entry_size(&entry);
            number = self.model.did(Op::Append(entry));
        }
        self.waiting.push((number, rx));
        Ok(())
    }

    /// Steps the writer. Returns whether it wrote the staged data.
    fn write(&mut self) -> io::Result<bool> {
        let stepped = self.node().writer.step();
        self.say(|| format!("step: {stepped:?}"));
        let wrote = stepped?;
        // A step that writes only a vote leaves the last batch as it is.
        if wrote && self.staged > 0 {
            self.written = std::mem::take(&mut self.staged) + MARK_BYTES;
        }
        Ok(wrote)
    }

    fn idle(&mut self) -> io::Result<()> {
        self.write()?;
        let noted = self.node().writer.idle();
        self.say(|| format!("idle: {noted:?}"));
        noted.map_err(io::Error::from)
    }

    /// Writes only commit marks and the marks of an idle log, so that much is written and nothing synced when the power
    /// fails.
    fn quiet(&mut self) -> io::Result<()> {
        self.say(|| "only marks".to_owned());
        for _ in 0..1 + self.rng.below(12) {
            self.mark(self.applied)?;
            self.node().writer.idle()?;
        }
        if self.rng.chance(1, 2) {
            let cut = draw_cut(&mut self.rng);
            self.restart(cut);
        }
        Ok(())
    }

    /// Saves the entry before this index as the commit mark, if there is one.
    fn mark(&mut self, before: u64) -> io::Result<()> {
        let Some(last) = before.checked_sub(1) else { return Ok(()) };
        let mark = self.history.get(&last).map(|applied| applied.id);
        self.model.marks.push(mark);
        self.written += MARK_BYTES;
        let Node { log, writer, .. } = self.node.as_mut().expect("up");
        drive(writer, log.save_committed(mark))
    }

    fn id_before(&self, index: u64) -> Option<LogId> {
        let before = index.checked_sub(1)?;
        self.model.now.get(before).map(|entry| entry.log_id).or(self.model.now.purged)
    }

    fn truncate(&mut self) -> io::Result<()> {
        let lowest = self.commit.max(self.model.now.first());
        let from = self.model.now.next().saturating_sub(self.rng.below(6)).max(lowest);
        let patient = !self.rng.chance(1, 4);
        self.truncate_to(from, patient)
    }

    fn truncate_to(&mut self, from: u64, patient: bool) -> io::Result<()> {
        let last = self.id_before(from);
        let number = self.model.did(Op::Truncate(from));
        self.say(|| format!("truncate from {from}"));
        self.term += 1;
        self.staged += 100;
        let Node { log, writer, .. } = self.node.as_mut().expect("up");
        if unless_dropped(patient, writer, log.truncate_after(last))? {
            self.model.acknowledged(number);
        }
        Ok(())
    }

    fn vote(&mut self) -> io::Result<()> {
        self.term += 1;
        let vote = Vote::new(self.term, 1 + self.rng.below(3));
        let number = self.model.votes(vote);
        self.say(|| format!("vote {vote}"));
        let patient = !self.rng.chance(1, 5);
        let Node { log, writer, .. } = self.node.as_mut().expect("up");
        if unless_dropped(patient, writer, log.save_vote(&vote))? {
            self.model.vote_acknowledged(number);
            self.has_voted = true;
        }
        Ok(())
    }

    /// Commits more entries, and applies them as read from the log.
    fn apply(&mut self) -> io::Result<()> {
        let uncommitted = self.model.safe_next().saturating_sub(self.commit);
        let upto = self.commit + self.rng.below(uncommitted + 1);
        self.commit_to(upto);
        if self.rng.chance(2, 3) {
            self.mark(upto)?;
        }
        self.apply_committed()
    }

    fn commit_to(&mut self, upto: u64) {
        while self.commit < upto {
            let entry = self.model.now.get(self.commit).expect("committed entries are in the log").clone();
            self.note(&entry);
        }
    }

    /// Records the expected state after the next entry.
    fn note(&mut self, entry: &Entry) {
        let before = self.commit.checked_sub(1).and_then(|before| self.history.get(&before)).cloned();
        let (mut hash, mut membership) = before.map_or((0, None), |before| (before.hash, before.membership));
        match &entry.payload {
            Payload::Normal(command) => {
                let command: Vec<u8> = command.decode().expect("bytes");
                hash = linked(hash, entry.log_id.index, &command);
            }
            Payload::Membership(_) => membership = Some(entry.log_id),
            Payload::Blank => {}
        }
        self.history.insert(self.commit, Applied { id: entry.log_id, hash, membership });
        self.commit += 1;
        self.tally.commits += 1;
    }

    fn apply_committed(&mut self) -> io::Result<()> {
        let (from, to) = (self.applied, self.commit);
        let Node { log, writer, machine, .. } = self.node.as_mut().expect("up");
        let entries = drive(writer, async {
            let mut reader = log.get_log_reader().await;
            reader.try_get_log_entries(from..to).await
        })?;
        assert_eq!(entries.len() as u64, to - from, "I16: entries {from}..{to} are committed");
        finish(machine.apply(stream::iter(entries.into_iter().map(|entry| Ok((entry, None))))))?;
        self.applied = to;
        self.check_state();
        Ok(())
    }

    /// I10, I17: the state and its position match the committed entries.
    fn check_state(&self) {
        let node = self.node.as_ref().expect("up");
        let (position, state) = (node.shared.position(), node.state.read());
        let membership = *position.members.membership.log_id();
        let found = position.applied.map(|id| Applied { id, hash: state.hash, membership });
        let expected = self.applied.checked_sub(1).and_then(|last| self.history.get(&last)).cloned();
        let same_id = found.as_ref().map(|found| found.id) == expected.as_ref().map(|expected| expected.id);
        assert!(same_id, "I10: the state is at {found:?}, expected {expected:?}");
        assert!(found == expected, "I17: the state is {found:?}, expected {expected:?}");
        assert!(state.is_whole(), "I16: the state machine's text differs from what was written");
    }

    fn build(&mut self) -> io::Result<()> {
        let Some(last) = self.node().shared.position().applied else { return Ok(()) };
        self.begun.insert(last);
        self.cut_soon();
        let fresh = finish(self.node().machine.get_snapshot_builder());
        let mut builder = match self.slow.take() {
            Some(slow) => {
                if self.rng.chance(1, 2) {
                    self.slow = Some(fresh);
                }
                slow
            }
            None if self.rng.chance(1, 3) => {
                self.slow = Some(fresh);
                return Ok(());
            }
            None => fresh,
        };
        let built = finish(builder.build_snapshot())?;
        let position = built.meta.last_log_id;
        assert!(
            position >= self.snapshot,
            "I17: the newest snapshot is {position:?} after {:?}",
            self.snapshot
        );
        self.snapshot = position;
        self.say(|| format!("snapshot of {position:?}"));
        self.tally.built += 1;
        Ok(())
    }

    /// Commits, applies, snapshots and purges as much as possible, then appends more. The purge may then be the last
    /// record in a segment that is no longer needed.
    fn compact(&mut self) -> io::Result<()> {
        self.write()?;
        self.collect();
        self.commit_to(self.model.safe_next());
        self.apply_committed()?;
        self.slow = None;
        self.build()?;
        let Some(snapshot) = self.snapshot.filter(|last| last.index >= self.model.now.first()) else {
            return Ok(());
        };
        self.purge_to(snapshot, false)?;
        self.append(30)
    }

    fn purge(&mut self) -> io::Result<()> {
        let Some(snapshot) = self.snapshot else { return Ok(()) };
        let first = self.model.now.first();
        if snapshot.index < first {
            return Ok(());
        }
        let upto = first + self.rng.below(snapshot.index + 1 - first);
        let id = if upto == snapshot.index {
            Some(snapshot)
        } else {
            self.model.now.get(upto).map(|entry| entry.log_id)
        };
        let Some(id) = id else { return Ok(()) };
        self.cut_soon();
        let patient = self.rng.chance(1, 2);
        self.purge_to(id, patient)?;
        // The next entries may start a segment in the same batch, so that the segment with the purge record is removed.
        if patient { Ok(()) } else { self.append(30) }
    }

    fn purge_to(&mut self, id: LogId, patient: bool) -> io::Result<()> {
        let number = self.model.did(Op::Purge(id));
        self.say(|| format!("purge to {id}"));
        self.staged += 100;
        finish(self.node().log.purge(id))?;
        // The call does not wait. The next step makes the purge durable, unless it still writes data that waited for
        // space.
        let is_next = !self.node().writer.is_waiting();
        if patient && self.write()? && is_next {
            self.model.acknowledged(number);
        }
        Ok(())
    }

    /// Sometimes lets the power fail during the next operation.
    fn cut_soon(&mut self) {
        if self.rng.chance(1, 5) {
            self.disk.cut_power_at(Some(self.disk.changes() + self.rng.below(8)));
        }
    }

    /// Installs a leader's snapshot that covers more than is committed here.
    fn install(&mut self) -> io::Result<()> {
        self.apply_committed()?;
        let leader = Arc::new(Snapshots::open(SimDisk::new(1))?);
        let mut copy = Machine::new(self.node().shared.clone(), leader.clone());
        let mut machine = Machine::new(Shared::new(State::new(Chain::default())), leader);
        if self.applied > 0 {
            let built = finish(async { copy.get_snapshot_builder().await.build_snapshot().await })?;
            finish(machine.install_snapshot(&built.meta, built.snapshot))?;
        }
        let (begin, same) = (self.commit, self.rng.chance(1, 2));
        let mut entries = Vec::new();
        self.term += 1;
        for index in begin..=begin + self.rng.below(8) {
            let ours = self.model.now.get(index).filter(|_| same).cloned();
            entries.push(ours.unwrap_or_else(|| self.entry(index)));
        }
        // If the transfer fails, later entries must not have the ids of these.
        self.term += 1;
        finish(machine.apply(stream::iter(entries.clone().into_iter().map(|entry| Ok((entry, None))))))?;
        let built = finish(async { machine.get_snapshot_builder().await.build_snapshot().await })?;
        for entry in &entries {
            self.note(entry);
        }
        // These entries are committed elsewhere. Here they count once the snapshot is installed.
        self.commit = begin;
        let ahead = self.history.split_off(&begin);
        self.ahead.extend(built.meta.last_log_id.map(|last| (last, ahead)));
        self.cut_soon();
        let received = self.receive(&built.snapshot)?;
        self.take_over(&built.meta, received)
    }

    fn receive(
        &mut self,
        snapshot: &crate::storage::machine::SnapshotFile,
    ) -> io::Result<crate::storage::machine::SnapshotFile> {
        use quorate_grpc::SnapshotFiles;
        use quorate_grpc::{SnapshotSink, SnapshotSource};
        let snapshots = self.node().snapshots.clone();
        let mut source = snapshots.open(snapshot)?;
        let length = source.length();
        let mut sink = snapshots.create("leader", length)?;
        let piece = 100 + self.rng.below(3000);
        let mut at = 0;
        while at < length {
            let mut bytes = vec![0; piece.min(length - at) as usize];
            source.read_at(at, &mut bytes)?;
            sink.write(&bytes)?;
            at += bytes.len() as u64;
        }
        sink.finish()
    }

    fn take_over(
        &mut self,
        meta: &quorate::type_config::alias::SnapshotMetaOf<Types>,
        snapshot: crate::storage::machine::SnapshotFile,
    ) -> io::Result<()> {
        let Some(last) = meta.last_log_id else { return Ok(()) };
        let known = self.model.now.get(last.index).map(|entry| entry.log_id);
        if known.is_some_and(|known| known != last) {
            // The entries from there on belong to another history.
            self.truncate_to(last.index, true)?;
        }
        self.begun.insert(last);
        self.say(|| format!("install a snapshot of {last}"));
        let meta =
            SnapshotMeta { last_log_id: meta.last_log_id, last_membership: meta.last_membership.clone() };
        finish(self.node().machine.install_snapshot(&meta, snapshot))?;
        self.catch_up(last);
        self.snapshot = Some(last);
        self.applied = last.index + 1;
        self.tally.installed += 1;
        self.check_state();
        self.purge_to(last, true)
    }

    /// If this snapshot was being installed, the entries that it covers are committed here too.
    fn catch_up(&mut self, snapshot: LogId) {
        if let Some(ahead) = self.ahead.remove(&snapshot) {
            self.history.extend(ahead);
            self.commit = snapshot.index + 1;
        }
    }

    /// I16: entries are read as they were written.
    fn read(&mut self) -> io::Result<()> {
        let (first, next) = (self.model.now.first(), self.model.now.next());
        let from = first.saturating_sub(1) + self.rng.below(next - first + 2);
        let to = from + self.rng.below(12);
        let Node { log, writer, .. } = self.node.as_mut().expect("up");
        let found = drive(writer, async {
            let mut reader = log.get_log_reader().await;
            reader.try_get_log_entries(from..to).await
        })?;
        let expected: Vec<Entry> =
            (from..to).filter_map(|index| self.model.now.get(index).cloned()).collect();
        assert!(found == expected, "I16: entries {from}..{to} differ from what was written");
        let state = self.node().log.get_log_state().now_or_never().expect("at once")?;
        assert_eq!(state.last_log_id, self.model.now.last(), "I16: the last entry");
        assert_eq!(state.last_purged_log_id, self.model.now.purged, "I16: the last purged entry");
        self.tally.log_reads += 1;
        Ok(())
    }

    /// Restarts the process or the machine.
    fn restart(&mut self, cut: PowerCut) {
        self.collect();
        self.say(|| format!("restart {cut:?}"));
        self.tally.crashes += 1;
        // Cutting the power first makes the writes of destructors void.
        self.disk.cut_power();
        self.slow = None;
        self.node = None;
        self.failures_left = None;
        self.waiting.clear();
        self.disk.restart(cut);
        self.torn |= matches!(cut, PowerCut::Tear { .. });
        self.tally.reused += u64::from(reuse::ends_in_reused_file(&self.disk));
        self.garbage = matches!(cut, PowerCut::Tear { left: Left::Garbage, .. });
        self.trouble_down();
        if self.rng.chance(1, 8) {
            self.options.segment_bytes = draw_segment_bytes(&mut self.rng);
        }
        self.start();
        // After the start, the garbage of the power cut is gone.
        self.garbage = false;
    }

    fn start(&mut self) {
        for _ in 0..STARTS_MAX {
            if self.rng.chance(1, 6) {
                self.disk.cut_power_at(Some(self.disk.changes() + self.rng.below(12)));
            }
            let opened = Node::open(&self.disk, self.options.clone());
            let opened = opened.and_then(|node| {
                if reuse::is_on(self.seed, &self.disk) {
                    node.log.log().reuse_segments();
                }
                self.node = Some(node);
                self.found().map_err(Refused::Snapshots)
            });
            if self.disk.is_gone() {
                self.node = None;
                let mut cut = draw_cut(&mut self.rng);
                if let PowerCut::Tear { left, .. } = &mut cut {
                    *left = Left::Old;
                }
                self.say(|| format!("the power fails during the start: {cut:?}"));
                self.disk.restart(cut);
                self.torn |= matches!(cut, PowerCut::Tear { .. });
                continue;
            }
            self.disk.cut_power_at(None);
            let Err(refused) = opened else {
                // Old records in a reused file would show as a torn tail.
                let cut = self.node().log.report().cut.clone();
                let is_excused = std::mem::take(&mut self.torn) || self.ailing || self.damaged;
                assert!(cut.is_none() || is_excused, "I16: {cut:?}, although no write was torn");
                self.sealed = self.last_segment();
                return;
            };
            self.node = None;
            self.say(|| format!("refuses to start: {refused}"));
            // Garbage can only be in one of the two copies of the vote, because they are never written at the same
            // time.
            let unsure = self.garbage && !matches!(refused, Refused::Log(LogError::VoteLost { .. }));
            assert!(unsure || self.class != Class::Full, "I18: {refused}, on a disk that can only be full");
            if self.ailing && refused.is_passing() {
                self.disk.heal();
                continue;
            }
            assert!(self.damaged || unsure, "I18: {refused}, on a sound disk");
            self.tally.refused += 1;
            self.over = true;
            return;
        }
        panic!("I18: the node does not start");
    }

    /// Whether the disk lost or misdirected writes of the vote so that two copies cannot compensate. They can if one
    /// write of the first copy was lost, because the second is written after it.
    fn is_vote_unsure(&mut self) -> bool {
        let lies = self.disk.take_happened().into_iter();
        let lies = lies.filter(|lie| matches!(lie.fault, Some(Fault::LoseWrite | Fault::Misdirect)));
        self.vote_lies.extend(lies.map(|lie| lie.file).filter(|file| file.starts_with("vote")));
        !self.vote_lies.is_empty() && self.vote_lies != ["vote.0"]
    }

    /// Checks the data found at a start, and restores the state machine as the library does.
    fn found(&mut self) -> io::Result<()> {
        let node = self.node.as_mut().expect("up");
        let mut reader = node.log.get_log_reader().now_or_never().expect("at once");
        let vote = reader.read_vote().now_or_never().expect("at once")?;
        let mark = node.log.read_committed().now_or_never().expect("at once")?;
        let contents = Contents::read(node)?;
        let newest = node.snapshots.newest().map(|stored| stored.position);
        let current = finish(node.machine.get_current_snapshot())?;
        self.say(|| format!("starts with {:?} to {:?}", contents.purged, contents.last()));
        self.model.check_log(contents, self.lenient);
        let lenient = self.is_vote_unsure();
        self.model.check_vote(vote, lenient);
        self.model.check_mark(mark);
        let last = newest.as_ref().and_then(|position| position.applied);
        assert!(
            last >= self.snapshot || self.damaged,
            "I13: the newest snapshot is {last:?}, but {:?} was acknowledged",
            self.snapshot
        );
        assert!(
            last.is_none_or(|last| self.begun.contains(&last)),
            "I17: snapshot {last:?} was never built or received"
        );
        let purged = self.model.now.purged;
        if purged.map(|id| id.index) > last.map(|id| id.index) {
            assert!(self.damaged, "I13: purged up to {purged:?}, but the newest snapshot is {last:?}");
            return Err(io::Error::from(io::ErrorKind::InvalidData));
        }
        let lost = last.map(|last| last.index) < self.snapshot.map(|snapshot| snapshot.index);
        self.snapshot = last;
        self.applied = 0;
        if let Some(last) = last {
            self.catch_up(last);
        }
        self.ahead.clear();
        if let (Some(snapshot), Some(last)) = (current, last) {
            finish(self.node().machine.install_snapshot(&snapshot.meta, snapshot.snapshot))?;
            self.applied = last.index + 1;
            self.check_state();
            let known = self.model.now.get(last.index).map(|entry| entry.log_id);
            let differs = known.is_some_and(|known| known != last);
            if differs {
                self.truncate_to(last.index, true)?;
            }
            if differs || self.model.now.next() <= last.index {
                self.purge_to(last, true)?;
            }
        }
        if self.lenient || lost {
            let kept = |index: &u64| {
                let entry = self.model.now.get(*index).map(|entry| entry.log_id);
                entry.is_some() && entry == self.history.get(index).map(|applied| applied.id)
            };
            let kept = (self.applied..self.commit).take_while(kept).count() as u64;
            self.commit = self.applied + kept;
            self.history.retain(|index, _| *index < self.commit);
        }
        assert!(self.commit <= self.model.now.next(), "I13: committed entries are missing");
        self.term += 1;
        self.apply_committed()
    }
}
