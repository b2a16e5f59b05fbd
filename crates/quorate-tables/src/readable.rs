//! What a [`View`] can read: a table, or an index.

use crate::database::Section;
use crate::table::Declaration;
use crate::upkeep::Upkeep;
use crate::{Error, Index, Key, Table, Unique, Value, View};

/// A [`Table`] or an [`Index`]. Both give the keys and values of the table.
pub trait Readable: Copy {
    /// The key by which the rows are sorted and selected.
    type By: Key;
    /// The key of the table.
    type Key: Key;
    /// The value of the table.
    type Value: Value;

    #[doc(hidden)]
    fn order(self) -> RowOrder;
}

/// A [`Table`] or a [`Unique`] index: each key has at most one row.
#[diagnostic::on_unimplemented(
    message = "`get` needs a table or a unique index",
    note = "read the rows of a key in another index with `with_key`"
)]
pub trait Keyed: Readable {
    /// What [`View::get`] finds: the value in a table, and the key and the value of the row in an index.
    type Found;

    #[doc(hidden)]
    fn find(self, view: &View, key: &Self::By) -> Result<Option<Self::Found>, Error>;
}

/// The rows of a table, in their own order or in that of an index.
#[derive(Debug, Clone, Copy)]
pub struct RowOrder {
    pub(crate) table: Declaration,
    pub(crate) index: Option<Upkeep>,
}

impl RowOrder {
    /// That with which the stored names begin.
    pub(crate) fn name(&self) -> &'static str {
        self.index.map_or(self.table.name, |index| index.name)
    }

    pub(crate) fn section(&self) -> Section {
        if self.index.is_some() { Section::Indexes } else { Section::Data }
    }
}

impl<K: Key, V: Value> Readable for Table<K, V> {
    type By = K;
    type Key = K;
    type Value = V;

    fn order(self) -> RowOrder {
        RowOrder { table: self.declaration, index: None }
    }
}

impl<I: Key, K: Key, V: Value, const IS_UNIQUE: bool> Readable for Index<I, Table<K, V>, IS_UNIQUE> {
    type By = I;
    type Key = K;
    type Value = V;

    fn order(self) -> RowOrder {
        RowOrder { table: self.upkeep.table, index: Some(self.upkeep) }
    }
}

impl<K: Key, V: Value> Keyed for Table<K, V> {
    type Found = V;

    fn find(self, view: &View, key: &K) -> Result<Option<V>, Error> {
        view.find_in_table(self, key)
    }
}

impl<I: Key, K: Key, V: Value> Keyed for Unique<I, Table<K, V>> {
    type Found = (K, V);

    fn find(self, view: &View, key: &I) -> Result<Option<(K, V)>, Error> {
        view.find_in_index(&self.upkeep, key)
    }
}
