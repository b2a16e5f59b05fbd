//! Reads of tables, in a query or in a transaction.

use std::fmt;
use std::ops::RangeBounds;

use quorate_node::fleet::GroupId;

use crate::database::{Row, Section, SlotRows, SlotView};
use crate::engine::Direction;
use crate::key::{NameRange, row_name, table_prefix};
use crate::read_errors::FirstError;
use crate::row::{RowContent, TypedRow};
use crate::table::Schema;
use crate::{Cursor, Error, HasPrefix, Key, Page, Table, Value};

/// All tables at one log index. Later commands do not change it. Reads may wait for the disk.
///
/// Deleted rows keep their disk space while a view shows them, so drop it after its query.
pub struct View {
    pub(crate) stored: SlotView,
    pub(crate) schema: Schema,
    pub(crate) group: GroupId,
    pub(crate) page_bytes_max: usize,
    pub(crate) first_error: FirstError,
}

/// The keys and values of a range, in order. There are no rows after an error.
///
/// These are the rows as they were when the range was opened. So a transaction may change them in its loop.
#[must_use = "rows are read only when they are iterated"]
pub struct Rows<K, V> {
    table: Table<K, V>,
    /// `None` after an error was returned.
    stored: Option<Result<SlotRows, Error>>,
    direction: Direction,
    page_bytes_max: usize,
    first_error: FirstError,
}

impl View {
    /// The value of a key.
    ///
    /// # Errors
    ///
    /// If the row cannot be read.
    pub fn get<K: Key, V: Value>(&self, table: Table<K, V>, key: &K) -> Result<Option<V>, Error> {
        self.first_error.note(self.find(table, key))
    }

    /// The row with the least key.
    ///
    /// # Errors
    ///
    /// If the row cannot be read.
    pub fn first<K: Key + Ord, V: Value>(&self, table: Table<K, V>) -> Result<Option<(K, V)>, Error> {
        self.all(table).next().transpose()
    }

    /// All rows of a table.
    pub fn all<K: Key, V: Value>(&self, table: Table<K, V>) -> Rows<K, V> {
        self.rows(table, Ok(NameRange::of_table(table.declaration.name)))
    }

    /// The rows with these keys, such as `10..20`. A range that ends before its start is empty.
    pub fn range<K: Key + Ord, V: Value>(&self, table: Table<K, V>, keys: impl RangeBounds<K>) -> Rows<K, V> {
        self.rows(table, NameRange::of_keys(table.declaration.name, &keys))
    }

    /// The rows whose key is a tuple that begins with these elements.
    ///
    /// ```
    /// # use quorate_tables::{Error, Table, View};
    /// # struct Mail;
    /// # quorate_tables::tables! { for Mail; const LETTERS: Table<(u64, u32), String> = Table::new("letters"); }
    /// fn newest_ten(view: &View, tenant: u64) -> Result<Vec<((u64, u32), String)>, Error> {
    ///     view.with_prefix(LETTERS, &(tenant,)).rev().take(10).collect()
    /// }
    /// ```
    pub fn with_prefix<K: Key + HasPrefix<P>, V: Value, P: Key + Ord>(
        &self,
        table: Table<K, V>,
        prefix: &P,
    ) -> Rows<K, V> {
        self.rows(table, NameRange::of_keys::<P>(table.declaration.name, &(prefix..=prefix)))
    }

    /// The group of these tables in a fleet. On a node with one group, this is 0.
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// The rows of all tables.
    pub(crate) fn all_rows(&self) -> SlotRows {
        self.stored.range(Section::Data, &[], None)
    }

    /// `None` if no row can have this key.
    pub(crate) fn name_of<K: Key, V>(&self, table: Table<K, V>, key: &K) -> Result<Option<Vec<u8>>, Error> {
        self.schema.check_listed(&table.declaration).map_err(Error::local)?;
        row_name(table.declaration.name, key)
    }

    fn find<K: Key, V: Value>(&self, table: Table<K, V>, key: &K) -> Result<Option<V>, Error> {
        let Some(name) = self.name_of(table, key)? else { return Ok(None) };
        let Some(bytes) = self.stored.get(Section::Data, &name).map_err(Error::local)? else {
            return Ok(None);
        };
        let row = TypedRow::<K, V>::decode(&table.declaration, &name, &bytes).map_err(Error::local)?;
        Ok(Some(row.content.value))
    }

    fn rows<K, V>(&self, table: Table<K, V>, names: Result<NameRange, Error>) -> Rows<K, V> {
        let names = self.schema.check_listed(&table.declaration).map_err(Error::local).and(names);
        let stored = names.map(|names| self.stored.range(Section::Data, &names.start, names.end.as_deref()));
        Rows {
            table,
            stored: Some(stored),
            direction: Direction::Forward,
            page_bytes_max: self.page_bytes_max,
            first_error: self.first_error.clone(),
        }
    }
}

impl<K: Key, V: Value> Rows<K, V> {
    /// The same rows in the opposite order.
    pub fn rev(self) -> Self {
        Self { direction: self.direction.opposite(), ..self }
    }

    /// The number of rows. Reads all of them.
    ///
    /// # Errors
    ///
    /// If a row cannot be read.
    pub fn count(mut self) -> Result<u64, Error> {
        let mut count = 0;
        while self.next_stored(self.direction)?.is_some() {
            count += 1;
        }
        Ok(count)
    }

    /// The first rows after `cursor`: at most `limit`, and at least one if there is any. Pass `None` for the first page, and
    /// [`Page::next`] for the following one.
    ///
    /// Outside of a transaction, a page also ends at [`PAGE_BYTES_MAX`](crate::PAGE_BYTES_MAX). Each page shows the rows of its own view, so
    /// a row that stays in the range throughout is on exactly one page.
    ///
    /// ```
    /// # use quorate_tables::{Cursor, Error, Page, Table, View};
    /// # struct Mail;
    /// # quorate_tables::tables! { for Mail; const LETTERS: Table<(u64, u32), String> = Table::new("letters"); }
    /// fn newest_first(view: &View, tenant: u64, cursor: Option<Cursor>) -> Result<Page<(u64, u32), String>, Error> {
    ///     view.with_prefix(LETTERS, &(tenant,)).rev().page(cursor, 20)
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// If a row cannot be read.
    pub fn page(mut self, cursor: Option<Cursor>, limit: usize) -> Result<Page<K, V>, Error> {
        let table = table_prefix(self.table.declaration.name);
        if let (Some(cursor), Some(Ok(stored))) = (cursor, &mut self.stored) {
            stored.skip_to(Section::Data, &[&table[..], &cursor.position].concat(), self.direction);
        }

        let mut rows = Vec::new();
        let mut bytes = 0;
        let mut last: Option<Row> = None;
        while let Some(row) = self.next_stored(self.direction)? {
            if let Some(last) = last.filter(|_| rows.len() >= limit || bytes >= self.page_bytes_max) {
                let mut position = last.key.to_vec().split_off(table.len());
                if self.direction == Direction::Forward {
                    position.push(0);
                }
                return Ok(Page { rows, next: Some(Cursor { position }) });
            }
            rows.push(self.decode(&row)?);
            bytes += row.value.len();
            last = Some(row);
        }
        Ok(Page { rows, next: None })
    }

    fn advance(&mut self, direction: Direction) -> Option<Result<(K, V), Error>> {
        let row = self.next_stored(direction).transpose()?;
        Some(row.and_then(|row| self.decode(&row)))
    }

    fn next_stored(&mut self, direction: Direction) -> Result<Option<Row>, Error> {
        let row = match &mut self.stored {
            None => Ok(None),
            Some(Ok(stored)) => direction.next(stored).transpose().map_err(Error::local),
            Some(Err(error)) => Err(error.clone()),
        };
        self.end_at_error(row)
    }

    fn decode(&mut self, row: &Row) -> Result<(K, V), Error> {
        let row = TypedRow::decode(&self.table.declaration, &row.key, &row.value).map_err(Error::local);
        let RowContent { key, value } = self.end_at_error(row)?.content;
        Ok((key, value))
    }

    fn end_at_error<T>(&mut self, result: Result<T, Error>) -> Result<T, Error> {
        if result.is_err() {
            self.stored = None;
        }
        self.first_error.note(result)
    }
}

impl<K: Key, V: Value> Iterator for Rows<K, V> {
    type Item = Result<(K, V), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance(self.direction)
    }

    fn last(mut self) -> Option<Self::Item> {
        self.next_back()
    }
}

impl<K: Key, V: Value> DoubleEndedIterator for Rows<K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.advance(self.direction.opposite())
    }
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View").field("group", &self.group).finish_non_exhaustive()
    }
}

impl<K, V> fmt::Debug for Rows<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rows").field("table", &self.table).finish_non_exhaustive()
    }
}
