//! A model of the log's contents, and a random workload from a seed.
#![allow(dead_code, unreachable_pub)]

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
pub use quorate_check::rng::SeededRng;
use quorate_log::sim_disk::SimDisk;
use quorate_log::{Completion, EntryBatch, Log, LogError, Opened, Options, Writer};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Command(pub Vec<u8>);

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

quorate::declare_raft_types!(
    pub Types:
        D = Command,
        R = (),
);

/// Small segments and little memory, so that tests soon take every path.
pub fn small() -> Options {
    Options { segment_bytes: 64 * 1024, tail_bytes: 8 * 1024, ..Options::default() }
}

pub fn open(disk: &SimDisk) -> Result<Opened<SimDisk>, LogError> {
    quorate_log::open(disk.clone(), small())
}

pub fn open_reusing(disk: &SimDisk) -> Result<Opened<SimDisk>, LogError> {
    let mut opened = open(disk)?;
    opened.log.reuse_segments();
    opened.writer.step()?;
    Ok(opened)
}

/// A closed log with one entry. Its segment and its spare are full of the records of earlier segments.
pub fn reused(seed: u64) -> (SimDisk, Contents) {
    let disk = SimDisk::new(seed);
    let Opened { log, mut writer, .. } = open_reusing(&disk).unwrap();
    // Nine entries fill a segment.
    for index in 1..=37 {
        let mut batch = EntryBatch::new();
        batch.push(index, 1, &[7; 6400]);
        log.append(&batch, ignore()).unwrap();
        log.purge(index - 1, format!("id {}", index - 1).as_bytes(), ignore()).unwrap();
        writer.step().unwrap();
    }
    writer.finish().unwrap();
    (disk, Contents { purged: Some(36), first: 37, entries: vec![vec![7; 6400].into()] })
}

pub fn ignore() -> Completion {
    Box::new(|_| {})
}

/// A payload that identifies its index and write.
pub fn payload(index: u64, write: u64, len: usize) -> Vec<u8> {
    let mut bytes = format!("entry {index} of write {write} ").into_bytes();
    let mut rng = SeededRng(index ^ (write << 32));
    let noise: Vec<u8> = (0..64).map(|_| rng.below(256) as u8).collect();
    while bytes.len() < len {
        bytes.extend_from_slice(&noise);
    }
    bytes.truncate(len.max(30));
    bytes
}

/// Contents of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    pub purged: Option<u64>,
    pub first: u64,
    pub entries: Vec<Bytes>,
}

impl Contents {
    pub fn next(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    pub fn of(log: &Log<SimDisk>) -> Result<Self, LogError> {
        let bounds = log.bounds()?;
        let purged = bounds.purged.map(|(index, id)| {
            assert_eq!(id, format!("id {index}"));
            index
        });
        let Some((low, high)) = bounds.entries else {
            return Ok(Self { purged, first: purged.map_or(0, |purged| purged + 1), entries: Vec::new() });
        };
        let (first, entries) = log.read(0..u64::MAX, u64::MAX)?;
        assert_eq!((first, first + entries.len() as u64 - 1), (low, high));
        Ok(Self { purged, first, entries })
    }
}

/// Applies random writes to a log and to a model, and records each state that a crash may leave.
pub struct Workload {
    pub rng: SeededRng,
    pub states: Vec<Contents>,
    pub votes: Vec<Option<Vec<u8>>>,
    pub acknowledged: Arc<AtomicUsize>,
    pub acknowledged_vote: Arc<AtomicUsize>,
    writes: u64,
}

impl Workload {
    pub fn new(seed: u64) -> Self {
        Self {
            rng: SeededRng(seed),
            states: vec![Contents::default()],
            votes: vec![None],
            acknowledged: Arc::default(),
            acknowledged_vote: Arc::default(),
            writes: 0,
        }
    }

    pub fn now(&self) -> &Contents {
        self.states.last().unwrap()
    }

    fn done(&self) -> Completion {
        acknowledge(&self.acknowledged, self.states.len() - 1)
    }

    /// Performs one write or one step of the writer.
    pub fn act(&mut self, log: &Log<SimDisk>, writer: &mut Writer<SimDisk>) -> Result<(), LogError> {
        self.writes += 1;
        match self.rng.below(16) {
            0..=5 => self.append(log)?,
            6 => {
                let from = self.now().next().saturating_sub(self.rng.below(4));
                let mut after = self.now().clone();
                let from = from.max(after.first);
                after.entries.truncate((from - after.first) as usize);
                self.states.push(after);
                log.truncate(from, self.done())?;
            }
            7 => {
                let upto = self.now().first + self.rng.below(self.now().entries.len() as u64 + 2);
                let mut after = self.now().clone();
                after.purged = Some(upto);
                let gone = ((upto + 1 - after.first) as usize).min(after.entries.len());
                after.entries.drain(..gone);
                after.first = upto + 1;
                self.states.push(after);
                log.purge(upto, format!("id {upto}").as_bytes(), self.done())?;
            }
            8 => {
                let vote = format!("vote {}", self.votes.len()).into_bytes();
                self.votes.push(Some(vote.clone()));
                log.save_vote(&vote, acknowledge(&self.acknowledged_vote, self.votes.len() - 1))?;
            }
            9 => log.save_committed(Some(format!("committed {}", self.writes).as_bytes()))?,
            10 => writer.idle()?,
            _ => {
                writer.step()?;
            }
        }
        Ok(())
    }

    pub fn append(&mut self, log: &Log<SimDisk>) -> Result<(), LogError> {
        let mut batch = EntryBatch::new();
        for _ in 0..=self.rng.below(6) {
            let index = self.now().next();
            let len = self.rng.below(3000) as usize;
            let bytes = payload(index, self.writes, len);
            batch.push(index, 7, &bytes);
            let mut after = self.now().clone();
            after.entries.push(bytes.into());
            self.states.push(after);
        }
        log.append(&batch, self.done())
    }
}

fn acknowledge(cell: &Arc<AtomicUsize>, value: usize) -> Completion {
    let cell = Arc::clone(cell);
    Box::new(move |outcome| {
        if outcome.is_ok() {
            cell.fetch_max(value, Ordering::SeqCst);
        }
    })
}
