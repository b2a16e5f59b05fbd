//! Random schedules for many groups in one shared log, with crashes at any write.
//!
//! After a crash, the log must hold a [prefix of all writes](crate::storage::ledger) with all durable ones. While it runs, a full disk
//! must hold up no vote, and a group that is never purged must not make the files grow beyond the limit and its own entries.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use quorate_log::shared::{self, Opened, Options, Owner, Position, SharedLog, Snapshots};
use quorate_log::sim_disk::{Fault, Left, PowerCut, SimDisk};
use quorate_log::{Directory, LogError, Writer};

use crate::plan::Plan;
use crate::run::Outcome;
use crate::storage::ledger::{Ledger, Write};
use crate::storage::reuse;
use crate::tally::Tally;
use crate::trace::{Trace, TraceLine};
use quorate_check::rng::SeededRng;

const SEGMENT_BYTES: u64 = 16 * 1024;
/// Maximum steps in which the writer has work, without a new write.
const STEPS_MAX: usize = 2000;
/// Maximum number of groups at a time.
const GROUPS_MAX: usize = 12;

/// The disk faults of a seed, beside power cuts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Class {
    Sound,
    /// Writes and syncs fail.
    Failing,
    /// The disk is full at times.
    Full,
}

struct Groups {
    rng: SeededRng,
    tally: Tally,
    class: Class,
    disk: SimDisk,
    seed: u64,
    options: Options,
    owner: Owner,
    open: Option<Open>,
    ledger: Ledger,
    /// The last key; keys are never reused.
    key: u64,
    /// The group that is not purged, and gets many of the entries.
    lagging: Option<u64>,
    /// Whether some entries are larger than a segment.
    has_large: bool,
    trace: Option<Trace>,
}

struct Open {
    log: SharedLog<SimDisk>,
    snapshots: Snapshots<SimDisk>,
    writer: Writer<SimDisk>,
    /// Whether the hook was called since the caller looked.
    is_notified: Arc<AtomicBool>,
    /// What the caller saw then: the durable position, and whether there was space.
    seen: (Position, bool),
}

/// Runs one seed to its end. Panics if an invariant is broken.
pub fn run_seed(seed: u64, plan: &Plan, trace: Option<Trace>) -> Outcome {
    let mut rng = SeededRng::of(seed, 0, 2);
    let steps = plan.steps(50 + rng.below(350));
    let mut groups = Groups::new(seed, rng, trace);
    for step in 0..steps {
        plan.begin_step();
        groups.rng = SeededRng::of(seed, step + 1, 2);
        if plan.does(step) {
            groups.step();
        }
    }
    groups.finish();
    Outcome { hash: groups.rng.0 ^ groups.disk.changes(), tally: groups.tally, steps, acts: steps }
}

impl Groups {
    fn new(seed: u64, mut rng: SeededRng, trace: Option<Trace>) -> Self {
        let mut options = Options::with_limit(SEGMENT_BYTES * (8 + rng.below(5)));
        (options.segment_bytes, options.cache_bytes) = (SEGMENT_BYTES, rng.below(8 * 1024));
        let class = [Class::Sound, Class::Sound, Class::Failing, Class::Full][rng.below(4) as usize];
        let mut groups = Self {
            has_large: class != Class::Full && rng.chance(1, 4),
            lagging: rng.chance(2, 3).then_some(u64::MAX - 1),
            rng,
            tally: Tally::default(),
            class,
            disk: SimDisk::new(seed),
            seed,
            options,
            owner: Owner { id: seed.into(), openings: 0 },
            open: None,
            ledger: Ledger::default(),
            key: u64::MAX,
            trace,
        };
        groups.say(|| format!("seed {seed}, many groups, class {class:?}"));
        groups.start();
        if reuse::begins_aged(seed) {
            groups.age().expect("the disk has no faults yet");
        }
        groups
    }

    /// Fills and collects several segments.
    fn age(&mut self) -> Result<(), LogError> {
        // The first group may be the lagging one, which stays.
        self.create()?;
        for _ in 0..2 {
            self.create()?;
            (0..40).try_for_each(|_| self.append(self.key))?;
            self.write(Write::Remove(self.key))?;
            self.settle()?;
        }
        Ok(())
    }

    fn step(&mut self) {
        self.tally.events += 1;
        if self.rng.chance(1, 40) {
            self.disk.cut_power_at(Some(self.disk.changes() + self.rng.below(25)));
        }
        let keys: Vec<u64> = self.ledger.now.groups.keys().copied().collect();
        let done = match (self.rng.pick(&keys).copied(), self.rng.below(100)) {
            (None, _) | (_, 0..=4) => self.create(),
            (Some(key), 5..=31) => self.append(key),
            (Some(key), 32..=41) => self.append(self.lagging.filter(|key| keys.contains(key)).unwrap_or(key)),
            (Some(key), 42..=48) => self.truncate(key),
            (Some(key), 49..=52) => self.purge(key),
            (Some(key), 53..=56) => self.vote(key),
            (Some(key), 57..=60) => self.commit(key),
            (Some(key), 61..=62) if Some(key) != self.lagging => self.remove(key),
            (Some(key), 63..=67) => self.read(key),
            (_, 68) => self.note(),
            (_, 69..=70) => self.flush().and_then(|_| self.open().writer.idle()),
            (_, 71..=74) => self.settle(),
            (_, 75..=76) => self.trouble(),
            (_, 77) => self.close(),
            (_, 78) => {
                self.restart();
                Ok(())
            }
            (Some(key), _) => self.flush().and_then(|_| self.disturb(key)),
        };
        if let Err(error) = &done {
            self.say(|| format!("failed: {error}"));
            let is_excused = self.disk.is_gone() || self.class == Class::Failing;
            assert!(is_excused, "I18: {error}, on a disk of class {:?}", self.class);
        }
        if done.is_err() || self.disk.is_gone() {
            self.tally.power_cuts += u64::from(self.disk.is_gone());
            self.restart();
        }
    }

    /// Ends the schedule with a crash, and checks the disk once more.
    fn finish(&mut self) {
        self.disk.heal();
        self.restart();
    }

    fn open(&mut self) -> &mut Open {
        self.open.as_mut().expect("the log is open between steps")
    }

    fn say(&self, text: impl FnOnce() -> String) {
        if let Some(trace) = &self.trace {
            trace.borrow_mut().push(TraceLine { at_us: 0, node: None, look: None, text: text() });
        }
    }

    /// Random bytes that differ from all others of a run, unless they are very few.
    fn bytes(&mut self, len: u64) -> Bytes {
        let mut bytes = self.rng.next_u64().to_le_bytes().repeat(len.div_ceil(8) as usize);
        bytes.truncate(len as usize);
        bytes.into()
    }

    /// Stages a write, and tells the ledger.
    fn write(&mut self, write: Write) -> Result<(), LogError> {
        self.say(|| write.to_string());
        let log = &self.open().log;
        let position = match &write {
            Write::Create(key, label) => log.create(*key, label),
            Write::Remove(key) => log.remove(*key),
            Write::Append(key, first, entries) => log.append(*key, *first, entries),
            Write::Truncate(key, from) => log.truncate(*key, *from),
            Write::Purge(key, upto, id) => log.purge(*key, *upto, id),
            Write::Vote(key, vote) => log.save_vote(*key, vote),
            Write::Note(note) => log.set_note(note),
        }?;
        self.ledger.staged(write, position);
        Ok(())
    }

    fn create(&mut self) -> Result<(), LogError> {
        if self.ledger.now.groups.len() >= GROUPS_MAX {
            return Ok(());
        }
        self.key -= 1;
        let label = self.bytes(8);
        self.write(Write::Create(self.key, label))
    }

    /// Removes a group, and often creates it again under a new key.
    fn remove(&mut self, key: u64) -> Result<(), LogError> {
        let label = self.ledger.now.groups[&key].stored.label.clone();
        self.write(Write::Remove(key))?;
        if self.rng.chance(1, 2) {
            self.key -= 1;
            self.write(Write::Create(self.key, label))?;
        }
        Ok(())
    }

    fn append(&mut self, key: u64) -> Result<(), LogError> {
        if !self.open().log.has_space() {
            return Ok(());
        }
        let mut entries = Vec::new();
        for _ in 0..1 + self.rng.below(4) {
            let len = match self.rng.below(60) {
                0 if self.has_large => SEGMENT_BYTES / 2 + self.rng.below(SEGMENT_BYTES),
                0..=19 => self.rng.below(20),
                _ => self.rng.below(if self.class == Class::Full { 900 } else { 1500 }),
            };
            entries.push(self.bytes(len));
        }
        self.write(Write::Append(key, self.ledger.now.groups[&key].stored.end, entries))
    }

    /// Any index from a little before the first entry of a group to a little after its last.
    fn index(&mut self, key: u64) -> u64 {
        let stored = &self.ledger.now.groups[&key].stored;
        (stored.first + self.rng.below(stored.end - stored.first + 4)).saturating_sub(2)
    }

    /// Truncates a group, and often appends other entries in their place.
    fn truncate(&mut self, key: u64) -> Result<(), LogError> {
        let mut from = self.index(key);
        if Some(key) == self.lagging && self.rng.chance(4, 5) {
            from = from.max(self.ledger.now.groups[&key].stored.end.saturating_sub(3));
        }
        self.write(Write::Truncate(key, from))?;
        if self.rng.chance(1, 2) { self.append(key) } else { Ok(()) }
    }

    /// If the collector is copying, sometimes replaces the entries that it is about to copy.
    fn disturb(&mut self, key: u64) -> Result<(), LogError> {
        if self.open().log.queued_bytes() == 0 || self.rng.chance(1, 2) {
            return Ok(());
        }
        self.write(Write::Truncate(key, 0))?;
        (0..3).try_for_each(|_| self.append(key))
    }

    fn purge(&mut self, key: u64) -> Result<(), LogError> {
        let (upto, id) = (self.index(key), self.bytes(8));
        if Some(key) == self.lagging {
            return Ok(());
        }
        if self.rng.chance(1, 2) {
            let len = self.rng.below(600);
            let snapshot = self.bytes(8 + len);
            let saved = self.open().snapshots.save(key, &snapshot);
            self.ledger.saved(key, snapshot, saved.is_ok());
            match saved {
                Ok(()) => self.tally.built += 1,
                Err(LogError::NoSpace { .. }) if self.class == Class::Full => {}
                Err(error) => return Err(error),
            }
        }
        self.write(Write::Purge(key, upto, id))
    }

    fn vote(&mut self, key: u64) -> Result<(), LogError> {
        let vote = self.bytes(8);
        self.write(Write::Vote(key, vote))
    }

    fn note(&mut self) -> Result<(), LogError> {
        let note = self.bytes(8);
        self.write(Write::Note(note))
    }

    fn commit(&mut self, key: u64) -> Result<(), LogError> {
        let index = self.rng.next_u64();
        self.open().log.save_committed(key, index)?;
        self.ledger.committed(key, index);
        Ok(())
    }

    fn read(&mut self, key: u64) -> Result<(), LogError> {
        self.tally.log_reads += 1;
        let (from, bytes_max) = (self.index(key), self.rng.below(8000));
        let range = from..from + self.rng.below(12);
        let expected = self.ledger.now.read(key, range.clone(), bytes_max);
        let log = &self.open().log;
        if let Some(cached) = log.read_memory(key, range.clone(), bytes_max)? {
            let is_right = expected.starts_with(&cached) && cached.is_empty() == expected.is_empty();
            assert!(is_right, "I16: group {key} has other entries {range:?} in memory");
        }
        assert!(
            log.read(key, range.clone(), bytes_max)? == expected,
            "I16: group {key} has other entries {range:?}"
        );
        Ok(())
    }

    /// Steps the writer once. Returns whether it had work.
    fn flush(&mut self) -> Result<bool, LogError> {
        let Open { log, writer, is_notified, seen, .. } = self.open();
        log.flush();
        let (pinning, stepped) = (log.pinning(), writer.step());
        let now = log.durable().map(|durable| (durable, log.has_space()));
        assert_eq!(now.is_err(), stepped.is_err(), "I13: a failure of the writer is not final");
        // Staging and copying use up space too. Only its return needs a call.
        let is_news = |(durable, has_space): &(Position, bool)| *durable != seen.0 || *has_space && !seen.1;
        let is_due = now.as_ref().map_or(true, is_news) || log.pinning() != pinning;
        assert!(is_notified.swap(false, Ordering::Relaxed) || !is_due, "I18: the hook is not called");
        *seen = now?;
        let durable = seen.0;
        self.say(|| format!("step: {stepped:?}, durable up to {durable}"));
        self.tally.writes += self.ledger.durable(durable);
        stepped
    }

    /// Steps the writer until it rests, and purges the groups that it names. Then checks the size of the files.
    fn settle(&mut self) -> Result<(), LogError> {
        for step in 0.. {
            assert!(step < STEPS_MAX, "I18: the writer never rests");
            let mut has_worked = self.flush()?;
            for key in self.open().log.pinning() {
                if Some(key) != self.lagging {
                    let (upto, id) = (self.ledger.now.groups[&key].stored.end - 1, self.bytes(8));
                    self.write(Write::Purge(key, upto, id))?;
                    has_worked = true;
                }
            }
            if !has_worked {
                break;
            }
        }
        if self.class == Class::Failing || self.disk.is_gone() {
            return Ok(());
        }
        let is_written = self.ledger.is_durable() && self.open().log.queued_bytes() == 0;
        assert!(is_written, "I18: writes wait, although no entry was appended without space");
        let names = self.disk.list().unwrap_or_default();
        let is_segment = |name: &&String| name.ends_with(".seg") || name.starts_with("spare");
        let bytes: u64 = names.iter().filter(is_segment).filter_map(|name| self.disk.file_len(name)).sum();
        let lagging = self.lagging.map_or(0, |key| self.ledger.now.bytes_of(key));
        let can_shrink =
            lagging == 0 && self.disk.free().unwrap_or(0) >= (6 * SEGMENT_BYTES).saturating_sub(bytes);
        assert!(self.open().log.has_space() || !can_shrink, "I18: the log frees no space on a full disk");
        if self.has_large {
            return Ok(());
        }
        assert_eq!(self.open().log.bytes(), bytes, "I19: the log is wrong about its size");
        // In such small segments, records take about two thirds of the files.
        let max = self.options.bytes_max + lagging * 3 / 2;
        assert!(
            bytes <= max || self.class == Class::Full,
            "I19: the files take {bytes} bytes, more than {max}"
        );
        Ok(())
    }

    fn trouble(&mut self) -> Result<(), LogError> {
        match self.class {
            Class::Sound => {}
            Class::Failing => {
                self.tally.disk_errors += 1;
                let fault = if self.rng.chance(2, 3) {
                    Fault::FailSync
                } else {
                    Fault::FailWrite(io::ErrorKind::Other)
                };
                self.disk.fault_at(self.disk.changes() + self.rng.below(12), fault);
            }
            Class::Full => {
                self.settle()?;
                self.tally.full_disks += 1;
                // The log needs a spare, or the space for one. A segment of a usual size would hold many more votes.
                let names = self.disk.list().unwrap_or_default();
                let used: u64 = names.iter().filter_map(|name| self.disk.file_len(name)).sum();
                let has_spare = self.disk.file_len("spare.tmp") == Some(SEGMENT_BYTES);
                let free = if has_spare && self.rng.chance(1, 2) {
                    0
                } else {
                    SEGMENT_BYTES + self.rng.below(100_000)
                };
                let capacity = self.rng.chance(5, 6).then_some(used + free);
                self.say(|| format!("the disk has {used} of {capacity:?} bytes"));
                self.disk.set_capacity(capacity);
                self.flush()?;
            }
        }
        Ok(())
    }

    /// Closes the log, which makes everything durable, and fails the power.
    fn close(&mut self) -> Result<(), LogError> {
        self.say(|| "close".to_owned());
        self.open.take().expect("the log is open").writer.finish()?;
        self.ledger.durable(Position::MAX);
        if self.class != Class::Full {
            self.ledger.commits_are_durable();
        }
        self.restart();
        Ok(())
    }

    fn restart(&mut self) {
        self.crash();
        self.start();
    }

    fn crash(&mut self) {
        self.tally.crashes += 1;
        let sector = if self.rng.chance(1, 2) { 512 } else { 4096 };
        let cut = match self.rng.below(4) {
            0 => PowerCut::LoseAll,
            1 => PowerCut::KeepAll,
            _ => PowerCut::Tear { sector, left: Left::Old },
        };
        self.say(|| format!("crash: {cut:?}"));
        self.open = None;
        self.disk.restart(cut);
        self.tally.reused_shared += u64::from(reuse::ends_in_reused_file(&self.disk));
    }

    /// Opens the log, through crashes at its writes, and compares it with the ledger.
    fn start(&mut self) {
        let Opened { log, snapshots, writer, owner, .. } = loop {
            if self.rng.chance(1, 6) {
                self.disk.cut_power_at(Some(self.disk.changes() + self.rng.below(16)));
            }
            match shared::open(self.disk.clone(), self.owner, self.options.clone()) {
                Ok(opened) if !self.disk.is_gone() => break opened,
                Err(error) if !self.disk.is_gone() => {
                    let is_excused = self.class == Class::Failing && !error.is_damage();
                    let is_io = matches!(error, LogError::Io { .. } | LogError::Failed { .. });
                    assert!(is_excused && is_io, "I13: the log is refused after a crash: {error}");
                }
                _ => {}
            }
            self.crash();
        };
        self.disk.cut_power_at(None);
        self.owner = owner;
        if reuse::is_on(self.seed, &self.disk) {
            log.reuse_segments();
        }
        self.ledger.reopened(&log, &snapshots);
        let is_notified = Arc::new(AtomicBool::new(false));
        let hook = is_notified.clone();
        log.on_durable(move || hook.store(true, Ordering::Relaxed));
        let seen = (log.durable().expect("the log is new"), log.has_space());
        self.open = Some(Open { log, snapshots, writer, is_notified, seen });
    }
}
