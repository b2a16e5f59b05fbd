//! A program with one table of any types, which is filled without a node.

use std::marker::PhantomData;
use std::path::Path;

use quorate_node::{DiskStateMachine, Failed};
use quorate_tables::{
    Abort, AnyTable, HasTables, Key, Rejection, Table, TableMachine, Tables, Transaction, Value,
};

/// The same table under another name, and with the field `note` dropped.
pub(crate) const RENAMED: u8 = 1;
pub(crate) const DROPPING: u8 = 2;

pub(crate) struct OneTable<K, V, const VARIANT: u8 = 0>(PhantomData<(K, V)>);

impl<K: Key, V: Value, const VARIANT: u8> OneTable<K, V, VARIANT> {
    pub(crate) const TABLE: Table<K, V> = match VARIANT {
        RENAMED => Table::new("others"),
        DROPPING => Table::new("rows").dropping(&["value.note", "value.members[].note"]),
        _ => Table::new("rows"),
    }
    .listed();

    pub(crate) fn fill(
        folder: &Path,
        rows: impl IntoIterator<Item = (K, V)>,
    ) -> Result<Tables<Self>, Failed> {
        let tables = Tables::open(folder)?;
        tables.load_slot(0, Vec::new(), |loader| {
            for (key, value) in rows {
                loader.put(Self::TABLE, key, value)?;
            }
            Ok(())
        })?;
        tables.sync()?;
        Ok(tables)
    }
}

impl<K: Key, V: Value, const VARIANT: u8> HasTables for OneTable<K, V, VARIANT> {
    const TABLES: &'static [&'static dyn AnyTable] = &[&Self::TABLE];
}

impl<K: Key, V: Value, const VARIANT: u8> TableMachine for OneTable<K, V, VARIANT> {
    type Command = ();
    type Response = Result<(), Rejection>;
    type Event = ();

    fn apply(_: &mut Transaction<Self>, (): ()) -> Result<(), Abort<Rejection>> {
        Ok(())
    }

    fn rejected(cause: Rejection) -> Self::Response {
        Err(cause)
    }

    fn frees_space((): &()) -> bool {
        false
    }
}

pub(crate) fn snapshot_of<M: TableMachine>(tables: &Tables<M>) -> Vec<u8> {
    let mut snapshot = Vec::new();
    Tables::<M>::write_snapshot(&tables.view(), &mut snapshot).unwrap();
    snapshot
}
