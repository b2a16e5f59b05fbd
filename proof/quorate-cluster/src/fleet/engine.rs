//! The storage engine of nodes on disk. It promises no more than [`StorageEngine`] demands.
//!
//! Each slot is a file on the simulated disk, with one line of JSON for each transaction. So a kill keeps all transactions, a power failure
//! keeps an independent prefix of each slot, and a full disk refuses a transaction after its commands have run.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate::rt::nonpoison::Mutex;
use quorate_host::{Host, StoredFile as _, fs};
use quorate_node::disk::RaftMetadataChanges;
use quorate_node::fleet::{GroupId, Slot, StorageEngine};
use quorate_node::{Batch, DiskStateMachine, Failed, Feed, NoSpaceYet, Snapshot, StateMachine, Time};

use crate::fleet::ledger::{Command, Frozen, Ledger};
use crate::fleet::on_disk::{EngineCall, HEAVY, HEAVY_BYTES, INJECTED, begin, engines, is_starved};
use crate::fleet::record::{self, count};
use crate::promise::{Promise, ensure};

/// One transaction in this many makes its slot durable, as a flush in the background does.
const FLUSH_EVERY: u64 = 32;

pub(crate) struct Engine {
    folder: PathBuf,
    /// Stays open, so that a sync needs no file descriptor.
    directory: fs::File,
    slots: Mutex<BTreeMap<Slot, SharedJournal>>,
}

/// Each handle and each view has a clone.
type SharedJournal = Arc<Mutex<Journal>>;

/// The file of a slot, and the result of its transactions.
pub(crate) struct Journal {
    slot: Slot,
    path: PathBuf,
    /// `None` before the first transaction.
    file: Option<fs::File>,
    end: u64,
    synced: u64,
    data: Frozen,
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// A [`Ledger`] in a slot.
pub(crate) struct DiskLedger {
    journal: SharedJournal,
    pub(crate) events: Arc<Feed<u64>>,
}

impl Engine {
    pub(crate) fn open(folder: &Path) -> Result<Self, Failed> {
        let mut slots = BTreeMap::new();
        for (group, slot) in stored_slots(folder)? {
            let mut journal = Journal::new(folder, slot, group);
            journal.load()?;
            slots.insert(slot, Arc::new(Mutex::new(journal)));
        }
        Ok(Self { folder: folder.to_owned(), directory: fs::File::open(folder)?, slots: Mutex::new(slots) })
    }
}

/// The slots that have a file, each with its group.
pub(crate) fn stored_slots(folder: impl AsRef<Path>) -> io::Result<Vec<(GroupId, Slot)>> {
    let parse = |name: String| {
        let (group, slot) = name.split_once('-')?;
        group.parse().ok().zip(slot.parse().ok())
    };
    Ok(fs::list(folder)?.iter().filter_map(|file| parse(file.name())).collect())
}

impl StorageEngine for Engine {
    type State = DiskLedger;

    fn state(&self, slot: Slot, group: GroupId) -> DiskLedger {
        let new = || Arc::new(Mutex::new(Journal::new(&self.folder, slot, group)));
        DiskLedger {
            journal: self.slots.lock().entry(slot).or_insert_with(new).clone(),
            events: Arc::default(),
        }
    }

    fn slots(&self) -> Result<Vec<Slot>, Failed> {
        Ok(self
            .slots
            .lock()
            .iter()
            .filter(|(_, it)| it.lock().file.is_some())
            .map(|(slot, _)| *slot)
            .collect())
    }

    fn bytes(&self, slot: Slot) -> Result<u64, Failed> {
        let bytes = |data: &Frozen| if data.0.group == HEAVY { HEAVY_BYTES } else { Ledger::bytes(data) };
        Ok(self.slots.lock().get(&slot).map_or(0, |journal| bytes(&journal.lock().data)))
    }

    fn destroy(&self, slot: Slot) -> Result<(), Failed> {
        let mut slots = self.slots.lock();
        let Some(journal) = slots.get(&slot) else { return Ok(()) };
        let is_unused = Arc::strong_count(journal) == 1;
        record::check(|_| {
            ensure(is_unused, Promise::Intact, || {
                format!("slot {slot} is destroyed under a handle or a view")
            })
        });
        journal.lock().destroy()?;
        slots.remove(&slot);
        Ok(())
    }

    fn sync(&self) -> Result<(), Failed> {
        if is_starved(EngineCall::Sync) {
            return Err(NoSpaceYet.into());
        }
        let fails = begin(EngineCall::Sync);
        for journal in self.slots.lock().values() {
            if fails { journal.lock().lose_unsynced() } else { journal.lock().sync() }?;
        }
        if fails { Err(INJECTED.into()) } else { Ok(self.directory.sync_all()?) }
    }
}

impl Journal {
    fn new(folder: &Path, slot: Slot, group: GroupId) -> Self {
        let (path, data) = (folder.join(format!("{group}-{slot}")), Ledger::new(group).freeze());
        Self { slot, path, file: None, end: 0, synced: 0, data, rows: BTreeMap::new() }
    }

    fn load(&mut self) -> io::Result<()> {
        let (file, bytes) = (fs::OpenOptions::new().write(true).open(&self.path)?, fs::read(&self.path)?);
        for line in bytes.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n")) {
            // A sector that was not written has zeroes, which are no JSON.
            let Ok((data, rows)) = serde_json::from_slice(line) else { break };
            self.advance(data, rows, line.len());
        }
        count("slots that a power failure tore", (self.end < bytes.len() as u64).into());
        self.file.insert(file).set_len(self.end)
    }

    fn commit(&mut self, data: Frozen, rows: RaftMetadataChanges) -> Result<(), Failed> {
        // The padding lets the ballast take space on the disk.
        let padding = " ".repeat(Ledger::bytes(&data).saturating_sub(Ledger::bytes(&self.data)) as usize);
        let line = format!("{}{padding}\n", serde_json::to_string(&(&data, &rows))?);
        let file = match &self.file {
            Some(file) => file,
            None => self.file.insert(fs::File::create(&self.path)?),
        };
        if let Err(error) = file.write_at(line.as_bytes(), self.end) {
            let is_full = error.kind() == io::ErrorKind::StorageFull;
            count("transactions without space", is_full.into());
            return Err(if is_full && self.slot.is_multiple_of(2) {
                NoSpaceYet.into()
            } else {
                error.into()
            });
        }
        self.advance(data, rows, line.len());
        if Host::default().random().is_multiple_of(FLUSH_EVERY) { Ok(self.sync()?) } else { Ok(()) }
    }

    fn advance(&mut self, data: Frozen, rows: RaftMetadataChanges, bytes: usize) {
        (self.data, self.end) = (data, self.end + bytes as u64);
        for (key, value) in rows {
            match value {
                Some(value) => self.rows.insert(key, value),
                None => self.rows.remove(&key),
            };
        }
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file.iter().filter(|_| self.synced < self.end).try_for_each(fs::File::sync_all)?;
        self.synced = self.end;
        Ok(())
    }

    /// As after a failed `fsync`: the transactions stay in memory, and no later sync stores them.
    fn lose_unsynced(&self) -> io::Result<()> {
        // Before the first sync of a process, it is unknown what is durable.
        self.file.iter().filter(|_| self.synced > 0).try_for_each(|file| file.set_len(self.synced))
    }

    /// Deletes the data first, and durably. A crash may so leave a slot whose Raft metadata looks whole.
    fn destroy(&mut self) -> io::Result<()> {
        if self.file.is_none() {
            return Ok(());
        }
        begin(EngineCall::Destroy);
        // This takes as long as the drop of a state in memory.
        let group = Ledger::thaw(self.data.clone(), Arc::default()).view.group;
        if self.commit(Ledger::new(group).freeze(), Vec::new()).is_ok() {
            self.sync()?;
        }
        fs::remove_file(&self.path)
    }

    fn ensure_intact(&self) -> io::Result<()> {
        let is_damaged = engines(|all| all.damaged_slots.contains(&self.slot));
        if is_damaged {
            Err(io::Error::new(io::ErrorKind::InvalidData, "the slot has a wrong checksum"))
        } else {
            Ok(())
        }
    }
}

impl DiskLedger {
    /// A copy of the data, which shares the feed.
    pub(crate) fn ledger(&self) -> Ledger {
        Ledger::thaw(self.journal.lock().data.clone(), self.events.clone())
    }
}

impl DiskStateMachine for DiskLedger {
    type Command = Command;
    type Response = <Ledger as StateMachine>::Response;
    type View = (Frozen, SharedJournal);

    const USES_TIME: bool = true;

    fn apply(&self, batch: Batch<'_, Self>) -> Result<(), Failed> {
        self.journal.lock().ensure_intact()?;
        let mut ledger = self.ledger();
        let rows = batch.run_with_time(
            &mut ledger,
            |ledger, index, now, command| {
                ledger.tickets.now = now;
                Ok(ledger.apply(index, command))
            },
            |ledger, index, now| {
                ledger.tickets.now = now;
                ledger.wake(index);
                Ok(())
            },
        )?;
        if is_starved(EngineCall::Apply) {
            Err(NoSpaceYet.into())
        } else if begin(EngineCall::Apply) {
            Err(INJECTED.into())
        } else {
            self.journal.lock().commit(ledger.freeze(), rows)
        }
    }

    fn notes(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Failed> {
        let journal = self.journal.lock();
        journal.ensure_intact()?;
        Ok(Vec::from_iter(journal.rows.clone().into_iter().rev()))
    }

    fn sync(&self) -> Result<(), Failed> {
        Err("a fleet must sync its engine, and not one slot".into())
    }

    fn view(&self) -> Result<Self::View, Failed> {
        Ok((self.journal.lock().data.clone(), self.journal.clone()))
    }

    fn write_snapshot((data, journal): &Self::View, out: &mut dyn Write) -> Result<(), Failed> {
        begin(EngineCall::Read);
        journal.lock().ensure_intact()?;
        Ok(Ledger::write_snapshot(data.clone(), out)?)
    }

    /// Takes two transactions. The first one has a state that no group ever had.
    fn read_snapshot(&self, input: &mut dyn Read) -> Result<(), Failed> {
        begin(EngineCall::Fill);
        let mut ledger = self.ledger();
        let is_new = ledger.view.length == 0 && self.journal.lock().rows.is_empty();
        record::check(|_| {
            ensure(is_new, Promise::Intact, || "a snapshot is read into a used slot".to_owned())
        });
        ledger.view.length = usize::MAX / 2;
        self.journal.lock().commit(ledger.freeze(), Vec::new())?;
        let data = ledger.read_snapshot(input)?.freeze();
        self.journal.lock().commit(data, Vec::new())
    }

    fn restored(&self, index: u64) -> Result<(), Failed> {
        begin(EngineCall::Restored);
        let mut ledger = self.ledger();
        ledger.restored(index);
        self.journal.lock().commit(ledger.freeze(), Vec::new())
    }

    fn damage(&self) -> Option<String> {
        let slot = self.journal.lock().slot;
        engines(|all| all.cold_damage.contains(&slot))
            .then(|| "a scrub has found a wrong checksum".to_owned())
    }

    fn next_wake(&self) -> Result<Option<Time>, Failed> {
        Ok(self.ledger().next_wake())
    }

    fn needs_time(command: &Command) -> bool {
        Ledger::needs_time(command)
    }

    fn frees_space(command: &Command) -> bool {
        Ledger::frees_space(command)
    }

    fn compared_version() -> u64 {
        Ledger::compared_version()
    }
}
