//! The declaration of a rewrite.

use std::fmt;

use super::{Function, Upkeep, Versions};
use crate::row::{AnyRow, RowContent};
use crate::table::{Declaration, Declared};
use crate::{AnyTable, Key, Table, Value};

/// Brings all rows of a table into a new form, while commands go on. Declare it in [`tables!`](crate::tables).
///
/// Once all members run its schema version, the leader passes the old rows to its function in steps. From then on, the function also
/// changes each such row that a command puts. So when the rewrite [is ready](crate::View::is_ready), all rows have the new form, also those of old commands.
///
/// ```
/// # use quorate_tables::{Rewrite, Table, tables};
/// # struct Shop;
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Product {
///     name: String,
///     #[serde(default)]
///     slug: Option<String>,
/// }
///
/// tables! {
///     for Shop;
///     const PRODUCTS: Table<u64, Product> = Table::new("products");
///     const SLUGS: Rewrite = PRODUCTS.rewrite("slugs", add_slug).since(1);
/// }
///
/// fn add_slug(_id: &u64, product: &mut Product) {
///     product.slug.get_or_insert_with(|| product.name.to_ascii_lowercase().replace(' ', "-"));
/// }
/// ```
#[derive(Debug, Clone, Copy)]
pub struct Rewrite(Upkeep);

/// A [`Rewrite`] before [`tables!`](crate::tables) has listed it.
pub struct UnlistedRewrite<K, V> {
    name: &'static str,
    table: Declaration,
    versions: Versions,
    change: fn(&K, &mut V),
}

/// The function of a rewrite of any types.
pub(crate) trait RewriteFunction: Sync {
    fn change(&self, row: &mut dyn AnyRow);
}

impl<K: Key, V: Value> Table<K, V> {
    /// Declares a [`Rewrite`], which also needs [`since`](UnlistedRewrite::since).
    ///
    /// A row may pass through `change` many times, so the function must leave a row alone that has the new form. It must depend only on the
    /// row, and must not panic.
    pub const fn rewrite(self, name: &'static str, change: fn(&K, &mut V)) -> UnlistedRewrite<K, V> {
        UnlistedRewrite { name, table: self.declaration, versions: Versions::ALL, change }
    }
}

impl<K: Key, V: Value> UnlistedRewrite<K, V> {
    /// Begins the rewrite once all members run this [`SCHEMA_VERSION`](crate::TableMachine::SCHEMA_VERSION).
    #[must_use]
    pub const fn since(mut self, schema_version: u32) -> Self {
        self.versions.since = schema_version;
        self
    }

    /// Ends the rewrite once all members run this [`SCHEMA_VERSION`](crate::TableMachine::SCHEMA_VERSION), and all old rows are rewritten.
    ///
    /// The declaration then costs nothing. Keep it for as long as a backup or a log from before the end may be used.
    #[must_use]
    pub const fn until(mut self, schema_version: u32) -> Self {
        self.versions.until = Some(schema_version);
        self
    }

    /// As [`UnlistedTable::listed`](crate::UnlistedTable::listed).
    pub const fn listed(&'static self) -> Rewrite {
        let function = Function::Rewrite(self);
        Rewrite(Upkeep { name: self.name, table: self.table, versions: self.versions, function })
    }
}

impl<K: Key, V: Value> RewriteFunction for UnlistedRewrite<K, V> {
    fn change(&self, row: &mut dyn AnyRow) {
        let Some(RowContent { key, value }) = row.content_mut().downcast_mut() else {
            unreachable!("the schema lists the table of each rewrite, with its types")
        };
        (self.change)(key, value);
    }
}

impl AnyTable for Rewrite {
    fn declared(&self) -> Declared<'_> {
        Declared::Upkeep(&self.0)
    }
}

impl From<Rewrite> for Upkeep {
    fn from(rewrite: Rewrite) -> Self {
        rewrite.0
    }
}

impl<K, V> fmt::Debug for UnlistedRewrite<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("UnlistedRewrite").field(&self.name).finish()
    }
}
