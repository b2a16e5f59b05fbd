//! The declaration of an index, and its stored entries.
//!
//! The name of an *entry* is the name of its index, a zero, and its [encoded key](crate::key). In an index that is not unique, the
//! [position](position_of) of its row follows. The value of each entry is that position.
//!
//! Entries follow from the rows. So a snapshot leaves them out, and its reader makes them again.

use std::fmt;
use std::marker::PhantomData;

use super::{Function, Upkeep, Versions};
use crate::key::{EncodedKey, KEY_BYTES_MAX, NameRange, position_of};
use crate::row::{AnyRow, RowContent};
use crate::table::{Declaration, Declared};
use crate::{AnyTable, Error, Key, Rejection, Table, Value};

/// Finds the rows of the table `T` by other keys, of the type `I`. Quorate updates it with each `put` and `delete`.
///
/// Declare it in [`tables!`](crate::tables), which fills in `T`. Read it as a table: each read returns the keys and values of `T`, in the
/// order of the index. Rows with the same key of the index have the order of the table.
///
/// ```
/// # use quorate_tables::{Error, Index, Table, Unique, View, tables};
/// # struct Shop;
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Product { sku: String, tags: Vec<String> }
///
/// tables! {
///     for Shop;
///     const PRODUCTS: Table<u64, Product> = Table::new("products");
///     const BY_SKU: Unique<String> = PRODUCTS.unique("by_sku", |_, product| [product.sku.clone()]);
///     const BY_TAG: Index<String> = PRODUCTS.index("by_tag", |_, product| product.tags.clone());
/// }
///
/// fn with_tag_of(view: &View, sku: &String) -> Result<Vec<(u64, Product)>, Error> {
///     let Some((_id, product)) = view.get(BY_SKU, sku)? else { return Ok(Vec::new()) };
///     let Some(tag) = product.tags.first() else { return Ok(Vec::new()) };
///     view.with_key(BY_TAG, tag).collect()
/// }
/// ```
pub struct Index<I, T, const IS_UNIQUE: bool = false> {
    pub(crate) upkeep: Upkeep,
    types: PhantomData<fn() -> (I, T)>,
}

/// An [`Index`] in which each key has at most one row. A command that puts a second one is [rejected](Rejection::Duplicate).
pub type Unique<I, T> = Index<I, T, true>;

/// An [`Index`] before [`tables!`](crate::tables) has listed it. If the compiler finds this in place of an index, move the declaration there.
pub struct UnlistedIndex<K, V, R, const IS_UNIQUE: bool> {
    name: &'static str,
    table: Declaration,
    versions: Versions,
    keys: fn(&K, &V) -> R,
}

/// The function of an index of any types.
pub(crate) trait KeyFunction: Sync {
    /// The name of the index and the encoded key, for each key of a row of its table.
    fn keys(&self, row: &dyn AnyRow) -> Result<Vec<Vec<u8>>, Error>;
}

impl<K: Key, V: Value> Table<K, V> {
    /// Declares an [`Index`]. `keys` returns the keys of a row: an array for one key, an `Option` to leave rows out, or a `Vec`.
    ///
    /// The function must depend only on the row, and must not panic. Its result is stored, so a changed function needs a new index, with
    /// another name.
    pub const fn index<R>(self, name: &'static str, keys: fn(&K, &V) -> R) -> UnlistedIndex<K, V, R, false> {
        UnlistedIndex { name, table: self.declaration, versions: Versions::ALL, keys }
    }

    /// As [`index`](Self::index), for a [`Unique`] one.
    pub const fn unique<R>(self, name: &'static str, keys: fn(&K, &V) -> R) -> UnlistedIndex<K, V, R, true> {
        UnlistedIndex { name, table: self.declaration, versions: Versions::ALL, keys }
    }
}

impl<K: Key, V: Value, R, const IS_UNIQUE: bool> UnlistedIndex<K, V, R, IS_UNIQUE>
where
    R: IntoIterator<Item: Key> + 'static,
{
    /// Adds the index to a program that has run without it. Pass the new [`SCHEMA_VERSION`](crate::TableMachine::SCHEMA_VERSION).
    ///
    /// Once all members run that version, the leader fills the index from the old rows, in steps between the commands. Until the index
    /// [is ready](crate::View::is_ready), reading it is an [error](Rejection::IndexNotReady), and a duplicate may be accepted.
    #[must_use]
    pub const fn since(mut self, schema_version: u32) -> Self {
        self.versions.since = schema_version;
        self
    }

    /// Removes the index. Pass the new [`SCHEMA_VERSION`](crate::TableMachine::SCHEMA_VERSION).
    ///
    /// Once all members run that version, the index is no longer ready, and the leader deletes its entries. The declaration then costs
    /// nothing. Keep it for as long as a backup or a log from before the removal may be used.
    #[must_use]
    pub const fn until(mut self, schema_version: u32) -> Self {
        self.versions.until = Some(schema_version);
        self
    }

    /// As [`UnlistedTable::listed`](crate::UnlistedTable::listed).
    pub const fn listed(&'static self) -> Index<R::Item, Table<K, V>, IS_UNIQUE> {
        let function =
            Function::Index { keys: self, select: NameRange::selected::<R::Item>, is_unique: IS_UNIQUE };
        let upkeep = Upkeep { name: self.name, table: self.table, versions: self.versions, function };
        Index { upkeep, types: PhantomData }
    }
}

impl<K: Key, V: Value, R, const IS_UNIQUE: bool> KeyFunction for UnlistedIndex<K, V, R, IS_UNIQUE>
where
    R: IntoIterator<Item: Key>,
{
    fn keys(&self, row: &dyn AnyRow) -> Result<Vec<Vec<u8>>, Error> {
        let Some(RowContent { key, value }) = row.content().downcast_ref() else {
            unreachable!("the schema lists the table of each index, with its types")
        };
        let keys = (self.keys)(key, value).into_iter();
        keys.map(|key| EncodedKey::of(self.name, &key).map(EncodedKey::into_prefix)).collect()
    }
}

/// The names of the entries of a row, sorted and each once. A rewrite has none.
pub(crate) fn entry_names(upkeep: &Upkeep, row_name: &[u8], row: &dyn AnyRow) -> Result<Vec<Vec<u8>>, Error> {
    let Function::Index { keys, is_unique, .. } = upkeep.function else { return Ok(Vec::new()) };
    let mut names = keys.keys(row)?;
    for name in &mut names {
        if !is_unique {
            name.extend(position_of(row_name));
        }
        if position_of(name).len() > KEY_BYTES_MAX {
            return Err(Error::rejected(Rejection::KeyTooLong { table: upkeep.name.to_owned() }));
        }
    }
    names.sort_unstable();
    names.dedup();
    Ok(names)
}

impl<I, T, const IS_UNIQUE: bool> AnyTable for Index<I, T, IS_UNIQUE> {
    fn declared(&self) -> Declared<'_> {
        Declared::Upkeep(&self.upkeep)
    }
}

impl<I, T, const IS_UNIQUE: bool> From<Index<I, T, IS_UNIQUE>> for Upkeep {
    fn from(index: Index<I, T, IS_UNIQUE>) -> Self {
        index.upkeep
    }
}

impl<I, T, const IS_UNIQUE: bool> Clone for Index<I, T, IS_UNIQUE> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<I, T, const IS_UNIQUE: bool> Copy for Index<I, T, IS_UNIQUE> {}

impl<I, T, const IS_UNIQUE: bool> fmt::Debug for Index<I, T, IS_UNIQUE> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Index").field(&self.upkeep.name).finish()
    }
}

impl<K, V, R, const IS_UNIQUE: bool> fmt::Debug for UnlistedIndex<K, V, R, IS_UNIQUE> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("UnlistedIndex").field(&self.name).finish()
    }
}
