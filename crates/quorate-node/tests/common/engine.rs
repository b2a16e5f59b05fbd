//! A small storage engine for fleets, with [mistakes and failures](Switch) that a test can switch on. Its states are [`Map`]s.
//!
//! All rows are in memory, and only a sync writes them to a file of the host. So each restart loses what a power failure could.
//! The file uses no other test module, so that the tests of other crates can include it.
#![allow(dead_code, missing_docs, unreachable_pub)]

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use quorate_host::fs;
use quorate_node::fleet::{GroupId, Slot, StorageEngine};
use quorate_node::{Batch, DiskStateMachine, Failed, Feed, NoSpaceYet, Snapshot, StateMachine, Time};
use serde::{Deserialize, Serialize};

/// The state in memory. [`StoredMap`] has the same commands and snapshots.
#[derive(Debug, Clone, Default)]
pub struct Map {
    pub now: Time,
    pub values: BTreeMap<String, String>,
    pub deadlines: BTreeMap<String, Time>,
}

/// The response to each is its index.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// Adds text to the value of a key, so a command that is applied twice shows.
    Append(String, String),
    /// Deletes a key after so many seconds.
    Expire(String, u64),
    Clear,
    Panic,
}

pub fn append(key: impl ToString, text: impl ToString) -> Change {
    Change::Append(key.to_string(), text.to_string())
}

impl StateMachine for Map {
    type Command = Change;
    type Response = u64;

    fn apply(&mut self, index: u64, change: Change) -> u64 {
        match change {
            Change::Append(key, text) => self.values.entry(key).or_default().push_str(&text),
            Change::Expire(key, seconds) => {
                _ = self.deadlines.insert(key, self.now + Duration::from_secs(seconds))
            }
            Change::Clear => self.values.clear(),
            Change::Panic => panic!("asked to panic"),
        }
        index
    }

    fn clock(&mut self) -> Option<&mut Time> {
        Some(&mut self.now)
    }

    fn next_wake(&self) -> Option<Time> {
        self.deadlines.values().min().copied()
    }

    fn wake(&mut self, _index: u64) {
        self.values.retain(|key, _| self.deadlines.get(key).is_none_or(|due| *due > self.now));
        self.deadlines.retain(|_, due| *due > self.now);
    }
}

impl Snapshot for Map {
    type Frozen = Self;

    fn freeze(&self) -> Self {
        self.clone()
    }

    fn write_snapshot(map: Self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&postcard::to_stdvec(&(map.now, map.values, map.deadlines)).unwrap())
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> io::Result<Self> {
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes)?;
        let (now, values, deadlines) =
            postcard::from_bytes(&bytes).map_err(|_| io::ErrorKind::InvalidData)?;
        Ok(Self { now, values, deadlines })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Switch {
    /// No fault: each transaction is durable, so a slot may be ahead of the last checkpoint after a restart.
    WritesThrough,
    /// No fault: a transaction waits for those of other slots.
    SingleWriter,

    // Failures.
    OpenFails,
    /// `view` and `next_wake` lack file descriptors.
    ReadsFail,
    NoSpaceToWrite,
    NoSpaceToSync,
    SyncFails,
    SyncHangs,
    DestroyFails,
    WriteFails(Slot),
    WriteFindsDamage(Slot),
    ReportsDamage(Slot),

    // Mistakes.
    DecimalPrefix,
    SlotAsU32,
    SlotAsFloat,
    Shares(Table),
    ClearsNeighbour,
    DestroysNext,
    DestroysPrevious,
    DestroyKeeps(Table),
    ListsOnly(Table),
    NoSync,
    LiveView,
    WriteEndsOtherViews,
    DestroyEndsViews,
    NeverOverwritesMetadata,
    NeverDeletesMetadata,
    NoBytes,
    BytesNeverFall,
    BytesOfAllSlots,
    CommitsAllSlots,
    RollsBackAllSlots,
    RefusesSecondWriter,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Table {
    Values,
    Deadlines,
    Clock,
    Metadata,
}

const DATA: [Table; 3] = [Table::Values, Table::Deadlines, Table::Clock];

/// What a test holds of the engine of one node, also across its restarts.
#[derive(Clone, Default)]
pub struct Controls {
    switches: Arc<Mutex<BTreeSet<Switch>>>,
    store: Arc<Mutex<Weak<Store>>>,
}

impl Controls {
    pub fn with(switches: impl IntoIterator<Item = Switch>) -> Self {
        Self { switches: Arc::new(Mutex::new(switches.into_iter().collect())), ..Self::default() }
    }

    pub fn opener(&self) -> impl Fn(&Path) -> Result<Engine, Failed> + Clone + Send + Sync + use<> {
        let controls = self.clone();
        move |folder| {
            controls.fail(Switch::OpenFails, io::ErrorKind::Other)?;
            let file = folder.join("rows");
            let rows = if fs::exists(&file) {
                postcard::from_bytes(&fs::read(&file)?)
                    .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?
            } else {
                Rows::new()
            };
            let store = Arc::new(Store {
                file,
                rows: Mutex::new(Arc::new(rows)),
                controls: controls.clone(),
                ..Store::default()
            });
            *controls.store.lock().unwrap() = Arc::downgrade(&store);
            Ok(Engine(store))
        }
    }

    pub fn switch_on(&self, switch: Switch) {
        self.switches.lock().unwrap().insert(switch);
    }

    pub fn reset(&self) {
        self.switches.lock().unwrap().clear();
    }

    /// `None` once the engine is closed, with all its handles and views.
    pub fn engine(&self) -> Option<Engine> {
        self.store.lock().unwrap().upgrade().map(Engine)
    }

    pub fn slots(&self) -> Vec<Slot> {
        self.engine().unwrap().slots().unwrap()
    }

    fn has(&self, switch: Switch) -> bool {
        self.switches.lock().unwrap().contains(&switch)
    }

    fn fail(&self, switch: Switch, kind: io::ErrorKind) -> io::Result<()> {
        if self.has(switch) { Err(io::Error::new(kind, format!("{switch:?}"))) } else { Ok(()) }
    }
}

/// Each key begins with the prefix of its slot. The value has the slot that wrote it.
type Rows = BTreeMap<(Table, String), (Slot, String)>;

#[derive(Default)]
struct Store {
    file: PathBuf,
    rows: Mutex<Arc<Rows>>,
    controls: Controls,
    writer: Mutex<()>,
    applied: AtomicU64,
    bytes_max: Mutex<BTreeMap<Slot, u64>>,
    /// The slots whose changes have ended the views of all others.
    view_enders: Mutex<Vec<Slot>>,
}

impl Store {
    fn has(&self, switch: Switch) -> bool {
        self.controls.has(switch)
    }

    fn rows(&self) -> Arc<Rows> {
        self.rows.lock().unwrap().clone()
    }

    fn prefix(&self, table: Table, slot: Slot) -> String {
        match () {
            () if self.has(Switch::Shares(table)) => String::new(),
            () if self.has(Switch::DecimalPrefix) => slot.to_string(),
            () if self.has(Switch::SlotAsU32) => format!("{}/", slot as u32),
            () if self.has(Switch::SlotAsFloat) => format!("{}/", slot as f64),
            () => format!("{slot}/"),
        }
    }

    fn scan(&self, rows: &Rows, table: Table, slot: Slot) -> BTreeMap<String, String> {
        let prefix = self.prefix(table, slot);
        let rows = rows.range((table, prefix.clone())..).take_while(|(key, _)| key.0 == table);
        rows.map_while(|(key, value)| Some((key.1.strip_prefix(&prefix)?.to_owned(), value.1.clone())))
            .collect()
    }

    fn replace(
        &self,
        rows: &mut Rows,
        table: Table,
        slot: Slot,
        new: impl IntoIterator<Item = (String, String)>,
    ) {
        let prefix = self.prefix(table, slot);
        for key in self.scan(rows, table, slot).keys() {
            rows.remove(&(table, prefix.clone() + key));
        }
        rows.extend(new.into_iter().map(|(key, value)| ((table, prefix.clone() + &key), (slot, value))));
    }

    fn map(&self, rows: &Rows, slot: Slot) -> Map {
        let time = |text: String| Time::from_millis(text.parse().unwrap());
        let [values, deadlines, clock] = DATA.map(|table| self.scan(rows, table, slot));
        let deadlines = deadlines.into_iter().map(|(key, due)| (key, time(due))).collect();
        Map { now: clock.into_values().next().map(time).unwrap_or_default(), values, deadlines }
    }

    fn set_map(&self, rows: &mut Rows, slot: Slot, map: Map) {
        let row = |(key, time): (String, Time)| (key, time.as_millis().to_string());
        let clock = (map.now != Time::default()).then(|| (String::new(), map.now));
        self.replace(rows, Table::Values, slot, map.values);
        self.replace(rows, Table::Deadlines, slot, map.deadlines.into_iter().map(row));
        self.replace(rows, Table::Clock, slot, clock.map(row));
    }

    fn commit(&self, slot: Slot, change: impl FnOnce(&mut Rows)) -> Result<(), Failed> {
        self.controls.fail(Switch::NoSpaceToWrite, io::ErrorKind::StorageFull)?;
        self.controls.fail(Switch::WriteFails(slot), io::ErrorKind::Other)?;
        self.controls.fail(Switch::WriteFindsDamage(slot), io::ErrorKind::InvalidData)?;
        change(Arc::make_mut(&mut self.rows.lock().unwrap()));
        self.view_enders.lock().unwrap().extend(self.has(Switch::WriteEndsOtherViews).then_some(slot));
        if self.has(Switch::WritesThrough) { self.sync() } else { Ok(()) }
    }

    fn sync(&self) -> Result<(), Failed> {
        (0..6000)
            .take_while(|_| self.has(Switch::SyncHangs))
            .for_each(|_| std::thread::sleep(std::time::Duration::from_millis(10)));
        self.controls.fail(Switch::SyncFails, io::ErrorKind::Other)?;
        if self.has(Switch::NoSpaceToSync) {
            return Err(NoSpaceYet.into());
        }
        let (rows, next) = (self.rows.lock().unwrap(), self.file.with_extension("next"));
        fs::write(&next, postcard::to_stdvec(&**rows)?)?;
        fs::sync(&next)?;
        fs::rename(&next, &self.file)?;
        Ok(fs::sync_parent(&self.file)?)
    }
}

pub struct Engine(Arc<Store>);

impl Engine {
    /// Without any switch.
    pub fn open(folder: &Path) -> Result<Self, Failed> {
        Controls::default().opener()(folder)
    }

    /// Number of commands that it has run since it was opened.
    pub fn applied(&self) -> u64 {
        self.0.applied.load(Ordering::Relaxed)
    }
}

impl StorageEngine for Engine {
    type State = StoredMap;

    fn state(&self, slot: Slot, _group: GroupId) -> StoredMap {
        StoredMap { store: self.0.clone(), slot, sizes: Feed::default() }
    }

    fn slots(&self) -> Result<Vec<Slot>, Failed> {
        let only = [Table::Values, Table::Metadata].into_iter().find(|it| self.0.has(Switch::ListsOnly(*it)));
        let rows = self.0.rows();
        let listed = rows.iter().filter(|(key, _)| only.is_none_or(|table| key.0 == table));
        Ok(Vec::from_iter(listed.map(|(_, value)| value.0).collect::<BTreeSet<_>>()))
    }

    fn bytes(&self, slot: Slot) -> Result<u64, Failed> {
        let (store, rows) = (&self.0, self.0.rows());
        let slots = if store.has(Switch::BytesOfAllSlots) { self.slots()? } else { vec![slot] };
        let values = slots.into_iter().flat_map(|slot| store.scan(&rows, Table::Values, slot));
        let bytes = values.map(|(key, value)| (key.len() + value.len()) as u64).sum();
        if store.has(Switch::BytesNeverFall) {
            let mut all = store.bytes_max.lock().unwrap();
            return Ok(*all.entry(slot).and_modify(|max| *max = u64::max(*max, bytes)).or_insert(bytes));
        }
        Ok(if store.has(Switch::NoBytes) { 0 } else { bytes })
    }

    fn destroy(&self, slot: Slot) -> Result<(), Failed> {
        let store = &self.0;
        store.controls.fail(Switch::DestroyFails, io::ErrorKind::Other)?;
        let first = slot.saturating_sub(store.has(Switch::DestroysPrevious).into());
        let slots = first..=slot + u64::from(store.has(Switch::DestroysNext));
        Arc::make_mut(&mut store.rows.lock().unwrap())
            .retain(|key, value| !slots.contains(&value.0) || store.has(Switch::DestroyKeeps(key.0)));
        store.view_enders.lock().unwrap().extend(store.has(Switch::DestroyEndsViews).then_some(slot));
        Ok(())
    }

    fn sync(&self) -> Result<(), Failed> {
        if self.0.has(Switch::NoSync) { Ok(()) } else { self.0.sync() }
    }
}

/// A [`Map`] in a slot.
pub struct StoredMap {
    store: Arc<Store>,
    pub slot: Slot,
    /// The number of keys after each command and each wake.
    pub sizes: Feed<usize>,
}

impl StoredMap {
    pub fn values(&self) -> BTreeMap<String, String> {
        self.store.scan(&self.store.rows(), Table::Values, self.slot)
    }

    /// Empty if the key does not exist.
    pub fn get(&self, key: &str) -> String {
        self.values().remove(key).unwrap_or_default()
    }

    /// Deletes the values outside of any command.
    pub fn lose_values(&self) {
        self.store.commit(self.slot, |rows| self.store.replace(rows, Table::Values, self.slot, [])).unwrap();
    }
}

impl DiskStateMachine for StoredMap {
    type Command = Change;
    type Response = u64;
    type View = Box<dyn Fn() -> Map + Send>;
    const USES_HOST_FILES: bool = true;

    const USES_TIME: bool = true;

    fn apply(&self, batch: Batch<'_, Self>) -> Result<(), Failed> {
        let (store, slot) = (&self.store, self.slot);
        let _writer = match store.has(Switch::RefusesSecondWriter) {
            true => Some(store.writer.try_lock().map_err(|_| "the database is locked")?),
            false => store.has(Switch::SingleWriter).then(|| store.writer.lock().unwrap()),
        };
        let (before, mut has_cleared) = (store.rows(), false);
        let mut map = store.map(&before, slot);
        let changes = batch.run_with_time(
            &mut map,
            |map, index, now, change| {
                store.applied.fetch_add(1, Ordering::Relaxed);
                has_cleared |= change == Change::Clear;
                map.now = now;
                let response = map.apply(index, change);
                self.sizes.push(index, map.values.len());
                Ok(response)
            },
            |map, index, now| {
                map.now = now;
                map.wake(index);
                self.sizes.push(index, map.values.len());
                Ok(())
            },
        );
        if store.has(if changes.is_ok() { Switch::CommitsAllSlots } else { Switch::RollsBackAllSlots }) {
            *store.rows.lock().unwrap() = before.clone();
        }
        let mut metadata = store.scan(&before, Table::Metadata, slot);
        drop(before);
        let text = |bytes: Vec<u8>| bytes.into_iter().map(char::from).collect::<String>();
        for (key, value) in changes?.into_iter().map(|(key, value)| (text(key), value.map(text))) {
            match value {
                Some(_) if metadata.contains_key(&key) && store.has(Switch::NeverOverwritesMetadata) => {}
                Some(value) => _ = metadata.insert(key, value),
                None if store.has(Switch::NeverDeletesMetadata) => {}
                None => _ = metadata.remove(&key),
            }
        }
        store.commit(slot, |rows| {
            store.set_map(rows, slot, map);
            store.replace(rows, Table::Metadata, slot, metadata);
            if has_cleared && store.has(Switch::ClearsNeighbour) {
                store.replace(rows, Table::Values, slot + 1, []);
            }
        })
    }

    fn next_wake(&self) -> Result<Option<Time>, Failed> {
        if self.store.has(Switch::ReadsFail) {
            return Err(std::io::Error::from_raw_os_error(24).into());
        }
        Ok(self.store.map(&self.store.rows(), self.slot).next_wake())
    }

    fn notes(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Failed> {
        let bytes = |text: String| text.chars().map(|it| it as u8).collect();
        let rows = self.store.scan(&self.store.rows(), Table::Metadata, self.slot);
        // Any order is allowed.
        Ok(rows.into_iter().rev().map(|(key, value)| (bytes(key), bytes(value))).collect())
    }

    fn sync(&self) -> Result<(), Failed> {
        self.store.sync()
    }

    fn view(&self) -> Result<Self::View, Failed> {
        if self.store.has(Switch::ReadsFail) {
            return Err(std::io::Error::from_raw_os_error(24).into());
        }
        let (store, slot, rows) = (self.store.clone(), self.slot, self.store.rows());
        let known = store.view_enders.lock().unwrap().len();
        Ok(Box::new(move || {
            if store.view_enders.lock().unwrap().iter().skip(known).any(|other| *other != slot) {
                return Map::default();
            }
            let rows = if store.has(Switch::LiveView) { store.rows() } else { rows.clone() };
            store.map(&rows, slot)
        }))
    }

    fn write_snapshot(view: &Self::View, out: &mut dyn Write) -> Result<(), Failed> {
        Ok(Map::write_snapshot(view(), out)?)
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> Result<(), Failed> {
        let map = Map::default().read_snapshot(input)?;
        self.store.commit(self.slot, |rows| self.store.set_map(rows, self.slot, map))
    }

    fn damage(&self) -> Option<String> {
        self.store.has(Switch::ReportsDamage(self.slot)).then(|| "a rotten page".to_owned())
    }

    fn frees_space(change: &Change) -> bool {
        *change == Change::Clear
    }
}
