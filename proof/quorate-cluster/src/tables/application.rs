//! The application of the workload [`tables`](crate::tables), in three releases. Each replica reports its commands to the model.

use std::cell::RefCell;
use std::time::Duration;

use quorate_node::Time;
use quorate_tables::{
    Abort, Error, Index, Rejection, Retention, Rewrite, Table, TableMachine, Transaction, Unique, View,
    tables,
};
use serde::{Deserialize, Serialize};

use super::model::{self, Applied};

/// Number of events that each member must keep.
pub(super) const EVENTS_KEPT: u64 = 150;

/// Time after the last accepted command at which the timer of a group fires.
pub(super) const TIMER_DELAY: Duration = Duration::from_secs(30);

/// The part of a row that the model has.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Item {
    pub(super) tags: Vec<u32>,
    pub(super) serial: Option<u32>,
    pub(super) codes: Vec<u32>,
    pub(super) count: u32,
    pub(super) text_bytes: usize,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) item: Item,
    /// Only the rewrite sets it.
    pub(super) label: Option<u32>,
    /// With long texts, a migration needs several steps for few rows.
    pub(super) text: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Command {
    pub(super) id: u64,
    pub(super) changes: Vec<Change>,
    /// Has no effect. A node purges its log only in whole segments, so without large commands no member would need a snapshot.
    pub(super) padding: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Change {
    Put(u64, Item),
    Delete(u64),
    /// Lowers the count of an item. Refuses the command if there is none left.
    Take(u64),
    /// Deletes the first item with this tag.
    DeleteTagged(u32),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Refusal {
    OutOfStock,
    Rejected(Rejection),
}

pub(super) type Response = Result<(), Refusal>;

/// The id of a command, and the position of one of its changes.
pub(super) type Event = (u64, usize);

/// The number of a release is its schema version.
pub(super) trait Release: TableMachine<Command = Command, Response = Response, Event = Event> {}

thread_local! {
    /// The command that has just failed in `apply`. Only the following call of `rejected` learns the cause.
    static FAILED: RefCell<Option<Applied>> = const { RefCell::new(None) };
}

macro_rules! release {
    ($module:ident, $version:literal, { $($declared:tt)* }) => {
        pub(super) mod $module {
            use super::*;

            pub(in crate::tables) struct Stock;

            tables! {
                for Stock;
                pub(in crate::tables) const ITEMS: Table<u64, Row> = Table::new("items");
                /// The log index of the last accepted command. It tells which rows of the model a view must have.
                pub(in crate::tables) const LAST: Table<u8, u64> = Table::new("last");
                pub(in crate::tables) const BY_SERIAL: Unique<u32> = ITEMS.unique("by_serial", |_, row| row.item.serial);
                /// Has one row, from an accepted command until its timer fires.
                pub(in crate::tables) const TIMERS: Table<u8, Time> = Table::new("timers");
                const BY_DUE: Index<Time> = TIMERS.index("by_due", |_, due| [*due]);
                $($declared)*
            }

            impl TableMachine for Stock {
                type Command = Command;
                type Response = Response;
                type Event = Event;
                const SCHEMA_VERSION: u32 = $version;
                const KEEP_EVENTS: Retention = Retention::Count(EVENTS_KEPT);
                const USES_TIME: bool = true;

                fn apply(tx: &mut Transaction<Self>, command: Command) -> Result<(), Abort<Refusal>> {
                    apply(tx, command)
                }

                fn rejected(cause: Rejection) -> Response {
                    rejected(cause)
                }

                fn frees_space(command: &Command) -> bool {
                    command.changes.iter().all(|change| matches!(change, Change::Delete(_)))
                }

                fn next_wake(view: &View) -> Result<Option<Time>, Error> {
                    Ok(view.first(BY_DUE)?.map(|(_, due)| due))
                }

                fn wake(tx: &mut Transaction<Self>) -> Result<(), Error> {
                    for timer in tx.range(BY_DUE, ..=tx.now()) {
                        tx.delete(TIMERS, &timer?.0)?;
                        model::report_wake(tx.group());
                    }
                    Ok(())
                }
            }

            impl Release for Stock {}
        }
    };
}

release!(v0, 0, {
    const BY_TAG: Index<u32> = ITEMS.index("by_tag", |_, row| row.item.tags.clone());
});

release!(v1, 1, {
    const BY_TAG: Index<u32> = ITEMS.index("by_tag", |_, row| row.item.tags.clone());
    const BY_CODE: Unique<u32> = ITEMS.unique("by_code", |_, row| row.item.codes.clone()).since(1);
    const LABELS: Rewrite = ITEMS.rewrite("labels", add_label).since(1);
});

release!(v2, 2, {
    pub(in crate::tables) const BY_TAG: Index<u32> =
        ITEMS.index("by_tag", |_, row| row.item.tags.clone()).until(2);
    pub(in crate::tables) const BY_CODE: Unique<u32> =
        ITEMS.unique("by_code", |_, row| row.item.codes.clone()).since(1);
    pub(in crate::tables) const LABELS: Rewrite = ITEMS.rewrite("labels", add_label).since(1);
    pub(in crate::tables) const BY_LABEL: Index<u32> = ITEMS.index("by_label", |_, row| row.label).since(2);
});

pub(super) fn label_of(id: u64, item: &Item) -> u32 {
    (id % 5) as u32 + item.tags.len() as u32
}

fn add_label(id: &u64, row: &mut Row) {
    row.label = Some(label_of(*id, &row.item));
}

fn apply<R: Release>(tx: &mut Transaction<R>, command: Command) -> Result<(), Abort<Refusal>> {
    let mut applied = Applied {
        group: tx.group(),
        index: tx.index(),
        command: Command { padding: String::new(), ..command.clone() },
        are_codes_unique: R::SCHEMA_VERSION > 0 && tx.is_ready(v2::BY_CODE)?,
        changes_done: 0,
        response: Ok(()),
    };

    tx.put(v2::LAST, 0, tx.index())?;
    tx.put(v2::TIMERS, 0, tx.now() + TIMER_DELAY)?;
    for (position, change) in command.changes.into_iter().enumerate() {
        tx.emit((command.id, position));
        let Err(abort) = apply_change(tx, change) else {
            applied.changes_done += 1;
            continue;
        };
        match &abort {
            Abort::Refused(refusal) => model::report(Applied { response: Err(refusal.clone()), ..applied }),
            _ => FAILED.set(Some(applied)),
        }
        return Err(abort);
    }
    model::report(applied);
    Ok(())
}

fn rejected(cause: Rejection) -> Response {
    let response = Err(Refusal::Rejected(cause));
    if let Some(applied) = FAILED.take() {
        model::report(Applied { response: response.clone(), ..applied });
    }
    response
}

fn apply_change<R: Release>(tx: &mut Transaction<R>, change: Change) -> Result<(), Abort<Refusal>> {
    match change {
        Change::Put(id, item) => {
            let text = "x".repeat(item.text_bytes);
            tx.put(v2::ITEMS, id, Row { item, label: None, text })?;
        }
        Change::Delete(id) => tx.delete(v2::ITEMS, &id)?,
        Change::Take(id) => {
            let mut row =
                tx.get(v2::ITEMS, &id)?.filter(|row| row.item.count > 0).ok_or(Refusal::OutOfStock)?;
            row.item.count -= 1;
            tx.put(v2::ITEMS, id, row)?;
        }
        Change::DeleteTagged(tag) => {
            // The command keeps its effect after the removal of the index.
            let mut rows =
                if tx.is_ready(v2::BY_TAG)? { tx.with_key(v2::BY_TAG, &tag) } else { tx.all(v2::ITEMS) };
            let first = rows.find(|row| row.as_ref().map_or(true, |(_, row)| row.item.tags.contains(&tag)));
            if let Some((id, _)) = first.transpose()? {
                tx.delete(v2::ITEMS, &id)?;
            }
        }
    }
    Ok(())
}
