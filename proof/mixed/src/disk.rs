//! A member's log, vote, state and snapshot, as bytes that either library can open.
//!
//! Writes to the log become durable in their order. A kill keeps some of those that are not flushed yet.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::RangeBounds;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::member::{Process, Put};
use crate::settings::Risk;
use crate::world::digest;

/// A process's handle of its disk.
#[derive(Clone)]
pub(crate) struct Disk {
    pub(crate) process: Arc<Process>,
    inner: Arc<Mutex<Inner>>,
    /// Fair, so flushes complete in their order.
    flushing: Arc<tokio::sync::Mutex<()>>,
}

struct Inner {
    image: Image,
    /// The durable log with the unflushed writes.
    log: Log,
    unflushed: VecDeque<Write>,
    flushed: usize,
}

/// What outlives a process.
#[derive(Clone, Default)]
pub(crate) struct Image {
    log: Log,
    state: State,
    /// The metadata, and the state.
    snapshot: Option<(Vec<u8>, State)>,
}

#[derive(Clone, Default)]
struct Log {
    records: BTreeMap<Record, Vec<u8>>,
    entries: BTreeMap<u64, Vec<u8>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Record {
    Vote,
    Committed,
    Purged,
}

pub(crate) enum Write {
    Record(Record, Vec<u8>),
    Entry(u64, Vec<u8>),
    /// The first index that goes.
    Truncate(u64),
    /// The last index that goes, and its log id.
    Purge(u64, Vec<u8>),
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct State {
    pub(crate) next_index: u64,
    pub(crate) applied: Option<Vec<u8>>,
    pub(crate) membership: Option<Vec<u8>>,
    pub(crate) registers: BTreeMap<u64, u64>,
    /// Covers all applied entries.
    digest: u64,
}

/// What an entry does to the state.
pub(crate) enum Effect {
    Nothing,
    Put(Put),
    Membership(Vec<u8>),
}

impl Log {
    fn take(&mut self, write: &Write) {
        match write {
            Write::Record(record, bytes) => drop(self.records.insert(*record, bytes.clone())),
            Write::Entry(index, bytes) => drop(self.entries.insert(*index, bytes.clone())),
            Write::Truncate(index) => drop(self.entries.split_off(index)),
            Write::Purge(index, log_id) => {
                self.entries = self.entries.split_off(&(index + 1));
                self.records.insert(Record::Purged, log_id.clone());
            }
        }
    }
}

impl Inner {
    fn persist(&mut self, writes: usize) {
        for write in self.unflushed.drain(..writes) {
            self.image.log.take(&write);
        }
        self.flushed += writes;
    }
}

impl Disk {
    pub(crate) fn open(process: Arc<Process>, image: Image) -> Self {
        let inner = Inner { log: image.log.clone(), image, unflushed: VecDeque::new(), flushed: 0 };
        Self { process, inner: Arc::new(Mutex::new(inner)), flushing: Arc::default() }
    }

    /// What the next process finds if this one ends now.
    pub(crate) fn crash(&self) -> Image {
        let world = &self.process.world;
        let inner = self.lock();
        let mut image = inner.image.clone();
        let kept = world.below(inner.unflushed.len() as u64 + 1) as usize;
        inner.unflushed.iter().take(kept).for_each(|write| image.log.take(write));
        if inner.unflushed.iter().skip(kept).any(|write| matches!(write, Write::Entry(..))) {
            self.process.count("kills that lost entries");
        }
        if !world.settings.durable_state {
            image.state = image.snapshot.clone().map(|(_, state)| state).unwrap_or_default();
        }
        image
    }

    pub(crate) fn encode(&self, value: &impl Serialize) -> Vec<u8> {
        self.process.world.settings.format.encode(value)
    }

    pub(crate) fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> T {
        self.process.world.settings.format.decode(bytes)
    }

    pub(crate) fn record<T: DeserializeOwned>(&self, record: Record) -> Option<T> {
        self.lock().log.records.get(&record).map(|bytes| self.decode(bytes))
    }

    pub(crate) fn entries<T: DeserializeOwned>(&self, range: impl RangeBounds<u64>) -> Vec<T> {
        let inner = self.lock();
        let found = inner.log.entries.iter().filter(|(index, _)| range.contains(*index));
        found.map(|(_, bytes)| self.decode(bytes)).collect()
    }

    pub(crate) fn last_entry<T: DeserializeOwned>(&self) -> Option<T> {
        self.lock().log.entries.values().next_back().map(|bytes| self.decode(bytes))
    }

    pub(crate) fn encoded_entries(&self) -> BTreeMap<u64, Vec<u8>> {
        self.lock().log.entries.clone()
    }

    pub(crate) fn unflushed_entries(&self) -> Vec<Vec<u8>> {
        let bytes =
            |write: &Write| if let Write::Entry(_, bytes) = write { Some(bytes.clone()) } else { None };
        self.lock().unflushed.iter().filter_map(bytes).collect()
    }

    pub(crate) fn write(&self, write: Write) {
        let mut inner = self.lock();
        if matches!(write, Write::Truncate(index) if inner.log.entries.contains_key(&index)) {
            self.process.count("truncations");
        }
        inner.log.take(&write);
        inner.unflushed.push_back(write);
    }

    pub(crate) fn save_committed(&self, committed: &impl Serialize) {
        if self.process.world.settings.saves_committed {
            self.write(Write::Record(Record::Committed, self.encode(committed)));
        }
    }

    pub(crate) async fn write_durably(&self, write: Write) {
        self.write(write);
        self.flush().await;
    }

    /// Calls `done` when all writes so far are durable.
    pub(crate) fn flush_then(&self, done: impl FnOnce(io::Result<()>) + Send + 'static) {
        if self.process.world.settings.takes(Risk::EarlyFlush) {
            return done(Ok(()));
        }
        let flush = self.flush();
        let process = self.process.clone();
        tokio::spawn(async move {
            flush.await;
            done(process.hook("flush").await);
        });
    }

    pub(crate) fn state(&self) -> State {
        self.lock().image.state.clone()
    }

    /// Applies an entry, and checks it against what other members applied. Returns the register's previous value.
    pub(crate) fn apply(&self, index: u64, log_id: Vec<u8>, entry: Vec<u8>, effect: Effect) -> Option<u64> {
        let state = &mut self.lock().image.state;
        let in_order = index == state.next_index;
        state.next_index = index + 1;
        state.applied = Some(log_id);
        state.digest = digest((state.digest, &entry));
        if self.process.is_alive() {
            let ours = (entry, state.digest);
            let same = *self.process.world.lock().applied.entry(index).or_insert(ours.clone()) == ours;
            if !in_order || !same {
                let Process { id, library, world, .. } = &*self.process;
                world.problem(format!("states differ: {library:?} {id} applied another entry at {index}"));
            }
        }
        match effect {
            Effect::Nothing => {}
            Effect::Put(Put { key, value }) => return state.registers.insert(key, value),
            Effect::Membership(membership) => state.membership = Some(membership),
        }
        None
    }

    /// The metadata and the data of the current snapshot.
    pub(crate) fn snapshot<T: DeserializeOwned>(&self) -> Option<(T, Vec<u8>)> {
        let inner = self.lock();
        inner.image.snapshot.as_ref().map(|(meta, state)| (self.decode(meta), self.encode(state)))
    }

    /// Keeps a snapshot, unless a later one was installed while it was built.
    pub(crate) async fn save_snapshot(&self, meta: Vec<u8>, state: State) {
        self.delay().await;
        let snapshot = &mut self.lock().image.snapshot;
        if snapshot.as_ref().is_none_or(|(_, current)| current.next_index <= state.next_index) {
            *snapshot = Some((meta, state));
        }
    }

    pub(crate) async fn install_snapshot(&self, meta: Vec<u8>, data: &[u8]) {
        let state: State = self.decode(data);
        // openraft 0.9 purges its log during the installation. After a kill in between, it cannot start.
        if !self.process.is_openraft_09() {
            self.delay().await;
        }
        self.process.count("snapshots installed");
        let image = &mut self.lock().image;
        image.state = state.clone();
        image.snapshot = Some((meta, state));
    }

    fn flush(&self) -> impl Future<Output = ()> + use<> {
        let inner = self.lock();
        let (disk, end) = (self.clone(), inner.flushed + inner.unflushed.len());
        async move {
            let _turn = disk.flushing.lock().await;
            if disk.lock().flushed < end {
                let writes = disk.lock().unflushed.len();
                disk.delay().await;
                disk.lock().persist(writes);
            }
        }
    }

    async fn delay(&self) {
        self.process.world.pause(0, self.process.world.settings.flush_ms_max).await;
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
