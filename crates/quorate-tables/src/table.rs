//! The declaration of a table, with its types and without them.

use std::any::TypeId;
use std::marker::PhantomData;
use std::{fmt, io};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::error::wrong_program;
use crate::key::{NameRange, SelectKeys, table_of};
use crate::row::{AnyRow, TypedRow};
use crate::upkeep::{Upkeep, Versions};
use crate::{Key, TableMachine, Value};

/// Maximum size of the name of a table, in bytes.
pub(crate) const TABLE_NAME_BYTES_MAX: usize = 64;

/// Declares the tables, [indexes](crate::Index) and [rewrites](crate::Rewrite) of a [`TableMachine`] as constants, and lists them in its
/// [`TABLES`](HasTables::TABLES).
///
/// ```
/// # use quorate_tables::{Table, tables};
/// struct Mail;
///
/// tables! {
///     for Mail;
///     /// The text of each letter, by tenant and number.
///     pub const LETTERS: Table<(u64, u32), String> = Table::new("letters");
///     #[cfg(feature = "drafts")]
///     const DRAFTS: Table<u64, String> = Table::new("drafts");
/// }
/// ```
///
/// The rows of a table that the list lacks could be neither compared nor copied to another member. So a state machine has one such block,
/// and a table outside of it does not compile:
///
/// ```compile_fail,E0308
/// # use quorate_tables::Table;
/// const FORGOTTEN: Table<u64, String> = Table::new("forgotten");
/// ```
///
/// A table may leave the block once it has no rows.
pub use quorate_tables_derive::tables;

/// A map from [keys](Key) to [values](Value), sorted by key. Declare it in [`tables!`](crate::tables).
pub struct Table<K, V> {
    pub(crate) declaration: Declaration,
    types: PhantomData<fn() -> (K, V)>,
}

/// A [`Table`] before [`tables!`](crate::tables) has listed it. If the compiler finds this in place of a table, move the declaration there.
#[derive(Debug)]
pub struct UnlistedTable<K, V>(Table<K, V>);

/// The tables of a state machine. [`tables!`](crate::tables) implements this.
#[diagnostic::on_unimplemented(
    message = "`{Self}` has no tables",
    note = "declare them in `quorate_tables::tables! {{ for {Self}; … }}`"
)]
pub trait HasTables {
    /// All tables, indexes and rewrites. A second state machine with the same tables can repeat the list of the first.
    const TABLES: &'static [&'static dyn AnyTable];
}

/// A [`Table`], an [`Index`](crate::Index) or a [`Rewrite`](crate::Rewrite) of any types.
pub trait AnyTable: Sync {
    #[doc(hidden)]
    fn declared(&self) -> Declared<'_>;
}

#[derive(Debug, Clone, Copy)]
pub enum Declared<'a> {
    Table(&'a Declaration),
    Upkeep(&'a Upkeep),
}

#[derive(Debug, Clone, Copy)]
pub struct Declaration {
    pub(crate) name: &'static str,
    pub(crate) dropped: &'static [&'static str],
    pub(crate) select: SelectKeys,
    type_id: fn() -> TypeId,
    decode: fn(&Self, &[u8], &[u8]) -> io::Result<Box<dyn AnyRow>>,
}

/// The tables of a program.
#[derive(Clone, Copy)]
pub(crate) struct Schema(&'static [&'static dyn AnyTable]);

impl<K: Key, V: Value> Table<K, V> {
    /// The name is stored with the rows, so it cannot change. It has 1 to 64 bytes, and no control characters.
    #[expect(clippy::new_ret_no_self, reason = "only `tables!` completes a table")]
    pub const fn new(name: &'static str) -> UnlistedTable<K, V> {
        let declaration = Declaration {
            name,
            dropped: &[],
            select: NameRange::selected::<K>,
            type_id: TypeId::of::<Self>,
            decode: |table, name, bytes| Ok(Box::new(TypedRow::<K, V>::decode(table, name, bytes)?)),
        };
        UnlistedTable(Self { declaration, types: PhantomData })
    }
}

impl<K, V> UnlistedTable<K, V> {
    /// Lets this program drop fields of stored rows on purpose. The paths are those of its refusal, such as `&["value.labels"]`. In a
    /// path, `[]` matches any element of a list, and any value of a map.
    ///
    /// A row keeps such a field until it is put again, or copied to another member. So keep the path listed, and never give its name to a
    /// new field.
    ///
    /// During the upgrade, only the old members count the field for [`TRANSACTION_BYTES_MAX`](crate::TRANSACTION_BYTES_MAX). If commands come
    /// near that limit, empty the field with commands first, or the members will differ.
    #[must_use]
    pub const fn dropping(mut self, paths: &'static [&'static str]) -> Self {
        self.0.declaration.dropped = paths;
        self
    }

    /// Completes the table, as `tables!` does. Call this only for a table with generic types, which that macro does not take, and add the
    /// table to [`HasTables::TABLES`] yourself. The use of a table that is missing there stops the node.
    pub const fn listed(self) -> Table<K, V> {
        self.0
    }
}

impl Schema {
    pub(crate) fn of<M: TableMachine>() -> io::Result<Self> {
        let schema = Self::unchecked::<M>();
        let names =
            || schema.tables().map(|table| table.name).chain(schema.upkeep().map(|upkeep| upkeep.name));
        for name in names() {
            if !(1..=TABLE_NAME_BYTES_MAX).contains(&name.len()) || name.contains(char::is_control) {
                return Err(wrong_program(format!(
                    "the table or index {name:?} needs a name of 1 to {TABLE_NAME_BYTES_MAX} bytes, without control characters"
                )));
            }
            if names().filter(|other| *other == name).count() > 1 {
                return Err(wrong_program(format!(
                    "two tables or indexes have the name `{name}`; rename the new one"
                )));
            }
        }

        for upkeep in schema.upkeep() {
            schema.check_listed(&upkeep.table)?;
            check_versions(upkeep, M::SCHEMA_VERSION)?;
        }
        Ok(schema)
    }

    pub(crate) fn unchecked<M: TableMachine>() -> Self {
        Self(M::TABLES)
    }

    pub(crate) fn tables(self) -> impl Iterator<Item = &'static Declaration> {
        self.0.iter().filter_map(|listed| match listed.declared() {
            Declared::Table(table) => Some(table),
            Declared::Upkeep(_) => None,
        })
    }

    pub(crate) fn upkeep(self) -> impl Iterator<Item = &'static Upkeep> {
        self.0.iter().filter_map(|listed| match listed.declared() {
            Declared::Table(_) => None,
            Declared::Upkeep(upkeep) => Some(upkeep),
        })
    }

    /// In the order in which it runs, which all programs agree on. The rewrites of a version come before its indexes, which may need their
    /// results.
    pub(crate) fn upkeep_by_version(self) -> Vec<&'static Upkeep> {
        let mut upkeep = Vec::from_iter(self.upkeep());
        upkeep.sort_by_key(|upkeep| (upkeep.versions.since, upkeep.is_index(), upkeep.name));
        upkeep
    }

    /// Identifies the upkeep of a schema version. It is in the log, so it must be the same in all releases.
    pub(crate) fn digest(self, version: u32) -> u32 {
        let digests = self.upkeep().filter(|upkeep| upkeep.versions.contains(version)).map(|upkeep| {
            let of_table = xxh3_64_with_seed(upkeep.table.name.as_bytes(), upkeep.kind() as u64);
            xxh3_64_with_seed(upkeep.name.as_bytes(), of_table) as u32
        });
        digests.fold(0, u32::wrapping_add)
    }

    /// Refuses the table of another state machine.
    pub(crate) fn check_listed(self, table: &Declaration) -> io::Result<()> {
        let name = table.name;
        if self.tables().any(|listed| listed.name == name && (listed.type_id)() == (table.type_id)()) {
            return Ok(());
        }
        Err(wrong_program(format!(
            "the table `{name}` belongs to another state machine; use only those of this one's `tables!`"
        )))
    }

    /// Refuses the index or the rewrite of another state machine.
    pub(crate) fn check_upkeep_listed(self, upkeep: &Upkeep) -> io::Result<()> {
        self.check_listed(&upkeep.table)?;
        if self.upkeep().any(|listed| listed.name == upkeep.name && listed.table.name == upkeep.table.name) {
            return Ok(());
        }
        Err(wrong_program(format!(
            "{upkeep} belongs to another state machine; use only those of this one's `tables!`"
        )))
    }

    /// Decodes a stored row of any table.
    pub(crate) fn decode(self, name: &[u8], bytes: &[u8]) -> io::Result<Box<dyn AnyRow>> {
        let stored = table_of(name);
        let Some(table) = self.tables().find(|table| table.name.as_bytes() == stored) else {
            return Err(wrong_program(format!(
                "this program would lose the table `{}`, which has rows. Use the program that wrote them, or a newer one. To \
                 remove a table, delete its rows with commands first",
                String::from_utf8_lossy(stored).escape_debug()
            )));
        };
        (table.decode)(table, name, bytes)
    }
}

fn check_versions(upkeep: &Upkeep, schema_version: u32) -> io::Result<()> {
    let Versions { since, until } = upkeep.versions;
    let newest = until.unwrap_or(since);
    let cause = if until.is_some_and(|until| until <= since) {
        format!("{upkeep} ends before it begins; pass a greater version to `until` than to `since`")
    } else if newest > schema_version {
        format!("{upkeep} names schema version {newest}; set `TableMachine::SCHEMA_VERSION` to at least that")
    } else if since == 0 && !upkeep.is_index() {
        format!(
            "{upkeep} has no version; raise `TableMachine::SCHEMA_VERSION`, and pass that number to `since`"
        )
    } else {
        return Ok(());
    };
    Err(wrong_program(cause))
}

impl<K, V> AnyTable for Table<K, V> {
    fn declared(&self) -> Declared<'_> {
        Declared::Table(&self.declaration)
    }
}

impl<K, V> Clone for Table<K, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<K, V> Copy for Table<K, V> {}

impl<K, V> fmt::Debug for Table<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Table").field(&self.declaration.name).finish()
    }
}
