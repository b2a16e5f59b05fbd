//! The declaration of a table, with its types and without them.

use std::any::TypeId;
use std::marker::PhantomData;
use std::{fmt, io};

use crate::error::wrong_program;
use crate::key::table_of;
use crate::row::{AnyRow, TypedRow};
use crate::{Key, Value};

/// Maximum size of the name of a table, in bytes.
pub(crate) const TABLE_NAME_BYTES_MAX: usize = 64;

/// Declares the tables of a [`TableMachine`](crate::TableMachine) as constants, and lists them in its [`TABLES`](HasTables::TABLES).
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
    /// All tables. A second state machine with the same tables can repeat the list of the first.
    const TABLES: &'static [&'static dyn AnyTable];
}

/// A [`Table`] of any types.
pub trait AnyTable: Sync {
    #[doc(hidden)]
    fn declaration(&self) -> &Declaration;
}

#[derive(Debug, Clone, Copy)]
pub struct Declaration {
    pub(crate) name: &'static str,
    pub(crate) dropped: &'static [&'static str],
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
    pub(crate) fn new(tables: &'static [&'static dyn AnyTable]) -> io::Result<Self> {
        let schema = Self(tables);
        for Declaration { name, .. } in schema.tables() {
            if !(1..=TABLE_NAME_BYTES_MAX).contains(&name.len()) || name.contains(char::is_control) {
                return Err(wrong_program(format!(
                    "the table {name:?} needs a name of 1 to {TABLE_NAME_BYTES_MAX} bytes, without control characters"
                )));
            }
            if schema.tables().filter(|other| other.name == *name).count() > 1 {
                return Err(wrong_program(format!("two tables have the name `{name}`; rename the new one")));
            }
        }
        Ok(schema)
    }

    pub(crate) fn tables(self) -> impl Iterator<Item = &'static Declaration> {
        self.0.iter().map(|table| table.declaration())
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

impl<K, V> AnyTable for Table<K, V> {
    fn declaration(&self) -> &Declaration {
        &self.declaration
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
