//! A small mail store: in memory, and on tables in two releases.

use std::collections::BTreeMap;
use std::io::Read;
use std::marker::PhantomData;
use std::time::Duration;

use quorate_node::{Disk, Failed, Snapshot as _, StateMachine, Time};
use quorate_tables::{
    Abort, AnyTable, Error, HasTables, Loader, Rejection, Table, TableMachine, Tables, Transaction, Value,
    View,
};
use serde::{Deserialize, Serialize};

/// A tenant and a subject.
pub(crate) type LetterId = (u64, String);
pub(crate) type Response = Result<(), Rejection>;

pub(crate) const TIMERS: Table<(Time, LetterId), ()> = Table::new("timers").listed();

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Command {
    /// With the size of each text. It ignores all errors, as a careless program would.
    Send(Vec<(LetterId, usize)>),
    Expire {
        id: LetterId,
        seconds: u64,
    },
    Clear {
        tenant: u64,
    },
}

pub(crate) fn send(tenant: u64, subject: impl ToString, bytes: usize) -> Command {
    Command::Send(vec![((tenant, subject.to_string()), bytes)])
}

pub(crate) trait Letter: Value + Default {
    fn text(&mut self) -> &mut String;
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct OldLetter {
    text: String,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct NewLetter {
    #[serde(default)]
    is_starred: bool,
    text: String,
}

impl Letter for OldLetter {
    fn text(&mut self) -> &mut String {
        &mut self.text
    }
}

impl Letter for NewLetter {
    fn text(&mut self) -> &mut String {
        &mut self.text
    }
}

pub(crate) struct Mail<L = OldLetter>(PhantomData<L>);

impl<L: Letter> Mail<L> {
    pub(crate) const LETTERS: Table<LetterId, L> = Table::new("letters").listed();

    fn letter(bytes: usize) -> L {
        let mut letter = L::default();
        *letter.text() = "x".repeat(bytes);
        letter
    }
}

/// The size of each text.
pub(crate) fn letters<L: Letter>(tables: &Disk<Tables<Mail<L>>>) -> BTreeMap<LetterId, usize> {
    let rows = tables.view().range(Mail::<L>::LETTERS, ..).map(Result::unwrap);
    rows.map(|(id, mut letter)| (id, letter.text().len())).collect()
}

/// `tables!` takes no generic types.
impl<L: Letter> HasTables for Mail<L> {
    const TABLES: &'static [&'static dyn AnyTable] = &[&Self::LETTERS, &TIMERS];
}

impl<L: Letter> TableMachine for Mail<L> {
    type Command = Command;
    type Response = Response;
    /// The tenant of a new letter.
    type Event = u64;
    const USES_TIME: bool = true;

    fn apply(tx: &mut Transaction<Self>, command: Command) -> Result<(), Abort<Rejection>> {
        match command {
            Command::Send(letters) => {
                for (id, bytes) in letters {
                    tx.emit(id.0);
                    drop(tx.put(Self::LETTERS, id, Self::letter(bytes)));
                }
            }
            Command::Expire { id, seconds } => {
                tx.put(TIMERS, (tx.now() + Duration::from_secs(seconds), id), ())?
            }
            Command::Clear { tenant } => {
                for row in tx.with_prefix(Self::LETTERS, &(tenant,)) {
                    tx.delete(Self::LETTERS, &row?.0)?;
                }
            }
        }
        Ok(())
    }

    fn rejected(cause: Rejection) -> Response {
        Err(cause)
    }

    fn frees_space(command: &Command) -> bool {
        matches!(command, Command::Clear { .. })
    }

    fn next_wake(view: &View) -> Result<Option<Time>, Error> {
        Ok(view.first(TIMERS)?.map(|((due, _), ())| due))
    }

    fn wake(tx: &mut Transaction<Self>) -> Result<(), Error> {
        while let Some((timer, ())) = tx.first(TIMERS)?
            && timer.0 <= tx.now()
        {
            tx.delete(TIMERS, &timer)?;
            tx.delete(Self::LETTERS, &timer.1)?;
            if timer.1.1 == "rejected" {
                tx.put(Self::LETTERS, (0, "k".repeat(1 << 16)), L::default())?;
            }
        }
        Ok(())
    }

    fn convert(snapshot: &mut dyn Read, tables: &mut Loader<'_>) -> Result<(), Failed> {
        for (id, bytes) in InMemory::default().read_snapshot(snapshot)?.letters {
            tables.put(Self::LETTERS, id, Self::letter(bytes))?;
        }
        Ok(())
    }
}

/// Only sends.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct InMemory {
    now: Time,
    letters: BTreeMap<LetterId, usize>,
}

impl StateMachine for InMemory {
    type Command = Command;
    type Response = Response;

    fn apply(&mut self, _: u64, command: Command) -> Response {
        if let Command::Send(letters) = command {
            self.letters.extend(letters);
        }
        Ok(())
    }

    fn clock(&mut self) -> Option<&mut Time> {
        Some(&mut self.now)
    }
}
