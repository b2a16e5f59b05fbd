//! One application in two releases, with its state in memory, in tables, and in a storage engine of its own.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_node::fleet::{GroupId, Limits, Slot, StorageEngine};
use quorate_node::{Batch, Disk, DiskStateMachine, Failed, Feed, StateMachine};
use quorate_service::{FleetService, Service};
use quorate_tables::{
    Abort, AnyTable, HasTables, Outcome, Rejection, Table, TableMachine, Tables, Transaction,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The part of the commands that differs between the releases.
pub(super) trait Row: Clone + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// From account 1 to account 2.
    const USUAL: Self;

    fn accounts(&self) -> [u32; 2];
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct OldRow {
    debited_account: u32,
    credited_account: u32,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct NewRow {
    #[serde(default)]
    pub(super) fee: u32,
    pub(super) credited_account: u32,
    pub(super) debited_account: u32,
}

impl Row for OldRow {
    const USUAL: Self = Self { debited_account: 1, credited_account: 2 };

    fn accounts(&self) -> [u32; 2] {
        [self.debited_account, self.credited_account]
    }
}

impl Row for NewRow {
    const USUAL: Self = Self { debited_account: 1, credited_account: 2, fee: 0 };

    fn accounts(&self) -> [u32; 2] {
        [self.debited_account, self.credited_account]
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Command<R> {
    Book(Vec<R>),
    Note(String),
    Rate(Option<f64>),
    /// Responds with a text of this size.
    Report(usize),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Receipt {
    pub(super) count: u64,
    pub(super) index: u64,
    pub(super) report: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Books {
    /// The number of commands, and the index of the last.
    pub(super) count: u64,
    pub(super) index: u64,
    /// The accounts of the last row of each booking.
    pub(super) bookings: Vec<[u32; 2]>,
    pub(super) note: String,
    pub(super) rate: Option<f64>,
}

/// Serde buffers the fields behind a tag, which hides the unknown ones from a plain check.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(tag = "type")]
pub(super) enum Query {
    Twice { pause_ms: u64 },
}

impl Books {
    fn apply(&mut self, index: u64, command: Command<impl Row>, emit: impl FnOnce(Option<f64>)) -> Receipt {
        self.count += 1;
        self.index = index;
        let mut report = String::new();
        match command {
            Command::Book(rows) => self.bookings.extend(rows.last().map(Row::accounts)),
            Command::Note(note) => self.note = note,
            Command::Rate(rate) => {
                self.rate = rate;
                emit(rate);
            }
            Command::Report(bytes) => report = "r".repeat(bytes),
        }
        Receipt { count: self.count, index, report }
    }
}

pub(super) trait Ledger: StateMachine<Command = Command<Self::Row>, Response = Receipt> {
    type Row: Row;
    /// The same kind of state in the second release.
    type Upgraded: Ledger<Row = NewRow>;

    fn service() -> Service<Self>;
    fn fleet_service() -> FleetService<Self>;
    fn books(&self) -> Books;
    fn rates(&self) -> &Feed<Option<f64>>;

    /// Reads the state twice. The pause gives commands a chance to come in between.
    fn answer(&self, Query::Twice { pause_ms }: Query) -> [Books; 2] {
        let first = self.books();
        std::thread::sleep(Duration::from_millis(pause_ms));
        [first, self.books()]
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct InMemory<R> {
    books: Books,
    rates: Feed<Option<f64>>,
    release: PhantomData<R>,
}

impl<R> InMemory<R> {
    fn new() -> Self {
        Self { books: Books::default(), rates: Feed::default(), release: PhantomData }
    }
}

impl<R: Row> StateMachine for InMemory<R> {
    type Command = Command<R>;
    type Response = Receipt;

    fn apply(&mut self, index: u64, command: Command<R>) -> Receipt {
        self.books.apply(index, command, |rate| self.rates.push(index, rate))
    }
}

impl<R: Row> Ledger for InMemory<R> {
    type Row = R;
    type Upgraded = InMemory<NewRow>;

    fn service() -> Service<Self> {
        Service::new("ledger", Self::new)
    }

    fn fleet_service() -> FleetService<Self> {
        Service::in_groups("ledger", Limits::default(), |_| Self::new())
    }

    fn books(&self) -> Books {
        self.books.clone()
    }

    fn rates(&self) -> &Feed<Option<f64>> {
        &self.rates
    }
}

pub(super) struct InTables<R>(PhantomData<R>);

const BOOKS: Table<(), Books> = Table::new("books").listed();

impl<R: Row> InTables<R> {
    /// By log index. Its rows change their type with the release.
    const BOOKINGS: Table<u64, R> = Table::new("bookings").listed();
}

impl<R: Row> HasTables for InTables<R> {
    const TABLES: &'static [&'static dyn AnyTable] = &[&BOOKS, &Self::BOOKINGS];
}

impl Outcome for Receipt {
    type Reply = Self;
    type Refusal = Self;

    fn of(result: Result<Self, Self>) -> Self {
        result.unwrap_or_else(|refusal| refusal)
    }
}

impl<R: Row> TableMachine for InTables<R> {
    type Command = Command<R>;
    type Response = Receipt;
    type Event = Option<f64>;

    fn apply(tx: &mut Transaction<Self>, mut command: Command<R>) -> Result<Receipt, Abort<Receipt>> {
        if let Command::Book(rows) = &mut command
            && let Some(last) = std::mem::take(rows).pop()
        {
            tx.put(Self::BOOKINGS, tx.index(), last)?;
        }
        let mut books = tx.get(BOOKS, &())?.unwrap_or_default();
        let receipt = books.apply(tx.index(), command, |rate| tx.emit(rate));
        tx.put(BOOKS, (), books)?;
        Ok(receipt)
    }

    fn rejected(cause: Rejection) -> Receipt {
        panic!("{cause}")
    }

    fn frees_space(_: &Command<R>) -> bool {
        false
    }
}

impl<R: Row> Ledger for Disk<Tables<InTables<R>>> {
    type Row = R;
    type Upgraded = Disk<Tables<InTables<NewRow>>>;

    fn service() -> Service<Self> {
        Service::on_disk("ledger", Tables::open)
    }

    fn fleet_service() -> FleetService<Self> {
        Service::in_groups_on_disk("ledger", Limits::default(), Tables::<InTables<R>>::open)
    }

    fn books(&self) -> Books {
        let view = self.view();
        let bookings = view.range(InTables::<R>::BOOKINGS, ..).map(|row| row.unwrap().1.accounts()).collect();
        Books { bookings, ..view.get(BOOKS, &()).unwrap().unwrap_or_default() }
    }

    fn rates(&self) -> &Feed<Option<f64>> {
        self.feed()
    }
}

/// All slots in one file.
#[derive(Clone)]
struct Engine<R> {
    file: PathBuf,
    slots: Arc<Mutex<BTreeMap<Slot, SlotContent>>>,
    release: PhantomData<R>,
}

#[derive(Default, Serialize, Deserialize)]
struct SlotContent {
    books: Books,
    metadata: BTreeMap<Vec<u8>, Vec<u8>>,
}

pub(super) struct OnDisk<R> {
    engine: Engine<R>,
    slot: Slot,
    rates: Feed<Option<f64>>,
}

impl<R> Engine<R> {
    fn open(folder: &Path) -> Result<Self, Failed> {
        let file = folder.join("slots");
        let slots = std::fs::read(&file).map_or(Ok(BTreeMap::new()), |bytes| postcard::from_bytes(&bytes))?;
        Ok(Self { file, slots: Arc::new(Mutex::new(slots)), release: PhantomData })
    }
}

impl<R: Row> StorageEngine for Engine<R> {
    type State = OnDisk<R>;

    fn state(&self, slot: Slot, _: GroupId) -> OnDisk<R> {
        OnDisk { engine: self.clone(), slot, rates: Feed::default() }
    }

    fn slots(&self) -> Result<Vec<Slot>, Failed> {
        Ok(self.slots.lock().unwrap().keys().copied().collect())
    }

    fn bytes(&self, slot: Slot) -> Result<u64, Failed> {
        Ok(self.slots.lock().unwrap().get(&slot).map_or(0, |content| content.books.note.len() as u64))
    }

    fn destroy(&self, slot: Slot) -> Result<(), Failed> {
        self.slots.lock().unwrap().remove(&slot);
        Ok(())
    }

    fn sync(&self) -> Result<(), Failed> {
        Ok(std::fs::write(&self.file, postcard::to_stdvec(&*self.slots.lock().unwrap())?)?)
    }
}

impl<R> OnDisk<R> {
    fn read<T: Default>(&self, read: impl FnOnce(&SlotContent) -> T) -> T {
        self.engine.slots.lock().unwrap().get(&self.slot).map(read).unwrap_or_default()
    }
}

impl<R: Row> DiskStateMachine for OnDisk<R> {
    type Command = Command<R>;
    type Response = Receipt;
    type View = Books;

    fn apply(&self, batch: Batch<'_, Self>) -> Result<(), Failed> {
        let mut slots = self.engine.slots.lock().unwrap();
        let SlotContent { books, metadata } = slots.entry(self.slot).or_default();
        for (key, value) in batch
            .run(|index, command| Ok(books.apply(index, command, |rate| self.rates.push(index, rate))))?
        {
            match value {
                Some(value) => metadata.insert(key, value),
                None => metadata.remove(&key),
            };
        }
        Ok(())
    }

    fn notes(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Failed> {
        Ok(self.read(|content| content.metadata.clone().into_iter().collect()))
    }

    fn sync(&self) -> Result<(), Failed> {
        self.engine.sync()
    }

    fn view(&self) -> Result<Books, Failed> {
        Ok(self.read(|content| content.books.clone()))
    }

    fn write_snapshot(books: &Books, out: &mut dyn Write) -> Result<(), Failed> {
        Ok(out.write_all(&postcard::to_stdvec(books)?)?)
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> Result<(), Failed> {
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes)?;
        self.engine.slots.lock().unwrap().entry(self.slot).or_default().books = postcard::from_bytes(&bytes)?;
        Ok(())
    }
}

impl<R: Row> Ledger for Disk<OnDisk<R>> {
    type Row = R;
    type Upgraded = Disk<OnDisk<NewRow>>;

    fn service() -> Service<Self> {
        Service::on_disk("ledger", |folder| Ok(Engine::open(folder)?.state(0, 0)))
    }

    fn fleet_service() -> FleetService<Self> {
        Service::in_groups_on_disk("ledger", Limits::default(), Engine::open)
    }

    fn books(&self) -> Books {
        self.view().unwrap()
    }

    fn rates(&self) -> &Feed<Option<f64>> {
        &self.rates
    }
}
