//! Reads of tables, in a query or in a transaction.

use std::fmt;
use std::marker::PhantomData;
use std::ops::RangeBounds;
use std::sync::{Arc, OnceLock};

use quorate_node::fleet::GroupId;

use crate::database::{Row, Section, SlotRows, SlotView};
use crate::engine::Direction;
use crate::error::wrong_program;
use crate::key::{EncodedKey, NAME_BYTES_MAX, NameRange, row_at, row_name, table_prefix};
use crate::read_errors::FirstError;
use crate::readable::RowOrder;
use crate::row::{RowContent, TypedRow};
use crate::table::{Declaration, Schema};
use crate::upkeep::in_force::{InForce, Phase};
use crate::{Cursor, Error, HasPrefix, Key, Keyed, Page, Readable, Rejection, Table, Upkeep, Value};

/// All tables at one log index. Later commands do not change it. Reads may wait for the disk.
///
/// Deleted rows keep their disk space while a view shows them, so drop it after its query.
pub struct View {
    pub(crate) stored: SlotView,
    pub(crate) schema: Schema,
    /// Read at its first use.
    pub(crate) in_force: OnceLock<Arc<InForce>>,
    pub(crate) group: GroupId,
    pub(crate) page_bytes_max: usize,
    pub(crate) first_error: FirstError,
}

/// The keys and values of a range, in order. There are no rows after an error.
///
/// These are the rows as they were when the range was opened. So a transaction may change them in its loop. In an index, a row comes once
/// for each of its keys in the range.
#[must_use = "rows are read only when they are iterated"]
pub struct Rows<K, V> {
    order: RowOrder,
    types: PhantomData<fn() -> (K, V)>,
    /// `None` after an error was returned.
    stored: Option<Result<SlotRows, Error>>,
    direction: Direction,
    page_bytes_max: usize,
    first_error: FirstError,
}

impl View {
    /// The value of a key in a table. In a [`Unique`](crate::Unique) index, the key and the value of the row.
    ///
    /// # Errors
    ///
    /// If the row cannot be read.
    pub fn get<T: Keyed>(&self, table: T, key: &T::By) -> Result<Option<T::Found>, Error> {
        self.first_error.note(table.find(self, key))
    }

    /// The row with the least key.
    ///
    /// # Errors
    ///
    /// If the row cannot be read.
    pub fn first<T: Readable<By: Ord>>(&self, table: T) -> Result<Option<(T::Key, T::Value)>, Error> {
        self.all(table).next().transpose()
    }

    /// All rows of a table or an index.
    pub fn all<T: Readable>(&self, table: T) -> Rows<T::Key, T::Value> {
        self.rows(table.order(), Ok(NameRange::of_table(table.order().name())))
    }

    /// The rows with these keys, such as `10..20`. A range that ends before its start is empty.
    pub fn range<T: Readable<By: Ord>>(
        &self,
        table: T,
        keys: impl RangeBounds<T::By>,
    ) -> Rows<T::Key, T::Value> {
        self.rows(table.order(), NameRange::of_keys(table.order().name(), &keys))
    }

    /// The rows that have this key in an [`Index`](crate::Index).
    pub fn with_key<T: Readable>(&self, index: T, key: &T::By) -> Rows<T::Key, T::Value> {
        self.rows(index.order(), NameRange::of_keys::<T::By>(index.order().name(), &(key..=key)))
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
    pub fn with_prefix<T: Readable<By: HasPrefix<P>>, P: Key + Ord>(
        &self,
        table: T,
        prefix: &P,
    ) -> Rows<T::Key, T::Value> {
        self.rows(table.order(), NameRange::of_keys::<P>(table.order().name(), &(prefix..=prefix)))
    }

    /// Whether a [new](crate::UnlistedIndex::since) index covers all rows, or a [`Rewrite`](crate::Rewrite) has changed all rows.
    ///
    /// A command gets the same answer on each member. So an old command may switch from an index of your own to a declared one.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn is_ready(&self, index: impl Into<Upkeep>) -> Result<bool, Error> {
        self.first_error.note(self.is_complete(&index.into()))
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

    pub(crate) fn in_force(&self) -> Result<&Arc<InForce>, Error> {
        if let Some(known) = self.in_force.get() {
            return Ok(known);
        }
        let read = InForce::read(&self.stored, self.schema).map_err(Error::local)?;
        Ok(self.in_force.get_or_init(|| Arc::new(read)))
    }

    pub(crate) fn find_in_table<K: Key, V: Value>(
        &self,
        table: Table<K, V>,
        key: &K,
    ) -> Result<Option<V>, Error> {
        let Some(name) = self.name_of(table, key)? else { return Ok(None) };
        let Some(bytes) = self.stored.get(Section::Data, &name).map_err(Error::local)? else {
            return Ok(None);
        };
        let row = TypedRow::<K, V>::decode(&table.declaration, &name, &bytes).map_err(Error::local)?;
        Ok(Some(row.content.value))
    }

    pub(crate) fn find_in_index<K: Key, V: Value>(
        &self,
        index: &Upkeep,
        key: &impl Key,
    ) -> Result<Option<(K, V)>, Error> {
        self.check_readable(index)?;
        let entry = EncodedKey::of(index.name, key)?.into_prefix();
        if entry.len() > NAME_BYTES_MAX {
            return Ok(None);
        }
        let Some(position) = self.stored.get(Section::Indexes, &entry).map_err(Error::local)? else {
            return Ok(None);
        };
        decode(&index.table, &row_of_entry(&self.stored, index, &position)?).map(Some)
    }

    fn is_complete(&self, upkeep: &Upkeep) -> Result<bool, Error> {
        self.schema.check_upkeep_listed(upkeep).map_err(Error::local)?;
        let in_force = self.in_force()?;
        Ok(match in_force.phase_of(upkeep) {
            Some(phase) => *phase == Phase::Ready,
            None => !upkeep.is_index() && upkeep.versions.has_ended(in_force.version),
        })
    }

    pub(crate) fn check_readable(&self, index: &Upkeep) -> Result<(), Error> {
        if self.is_complete(index)? {
            return Ok(());
        }
        // A new group gets its later indexes only with its first entry, and may be read before that.
        let table = NameRange::of_table(index.table.name);
        match self.stored.range(Section::Data, &table.start, table.end.as_deref()).next() {
            None => Ok(()),
            Some(Ok(_)) => Err(Error::rejected(Rejection::IndexNotReady { index: index.name.to_owned() })),
            Some(Err(error)) => Err(Error::local(error)),
        }
    }

    fn rows<K, V>(&self, order: RowOrder, names: Result<NameRange, Error>) -> Rows<K, V> {
        let checked = match &order.index {
            Some(index) => self.check_readable(index),
            None => self.schema.check_listed(&order.table).map_err(Error::local),
        };
        let stored = checked
            .and(names)
            .map(|names| self.stored.range(order.section(), &names.start, names.end.as_deref()));
        Rows {
            order,
            types: PhantomData,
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
        let table = table_prefix(self.order.name());
        if let (Some(cursor), Some(Ok(stored))) = (cursor, &mut self.stored) {
            stored.skip_to(self.order.section(), &[&table[..], &cursor.position].concat(), self.direction);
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
            let stored = self.row_of(&row)?;
            rows.push(self.decode(&stored)?);
            bytes += stored.value.len();
            last = Some(row);
        }
        Ok(Page { rows, next: None })
    }

    fn advance(&mut self, direction: Direction) -> Option<Result<(K, V), Error>> {
        let row = self.next_stored(direction).transpose()?;
        Some(row.and_then(|row| self.row_of(&row)).and_then(|row| self.decode(&row)))
    }

    fn next_stored(&mut self, direction: Direction) -> Result<Option<Row>, Error> {
        let row = match &mut self.stored {
            None => Ok(None),
            Some(Ok(stored)) => direction.next(stored).transpose().map_err(Error::local),
            Some(Err(error)) => Err(error.clone()),
        };
        self.end_at_error(row)
    }

    /// The row of the table for what the range has found.
    fn row_of(&mut self, found: &Row) -> Result<Row, Error> {
        let row = match (&self.order.index, &self.stored) {
            (Some(index), Some(Ok(entries))) => row_of_entry(entries.view(), index, &found.value),
            _ => Ok(Row { key: found.key.clone(), value: found.value.clone() }),
        };
        self.end_at_error(row)
    }

    fn decode(&mut self, row: &Row) -> Result<(K, V), Error> {
        let decoded = decode(&self.order.table, row);
        self.end_at_error(decoded)
    }

    fn end_at_error<T>(&mut self, result: Result<T, Error>) -> Result<T, Error> {
        if result.is_err() {
            self.stored = None;
        }
        self.first_error.note(result)
    }
}

pub(crate) fn row_of_entry(rows: &SlotView, index: &Upkeep, position: &[u8]) -> Result<Row, Error> {
    let name = row_at(index.table.name, position);
    let Some(value) = rows.get(Section::Data, &name).map_err(Error::local)? else {
        return Err(Error::local(wrong_program(format!(
            "{index} names a row that is deleted, so its function has changed. Add an index with a new name, and remove this one"
        ))));
    };
    Ok(Row { key: name.into(), value })
}

fn decode<K: Key, V: Value>(table: &Declaration, row: &Row) -> Result<(K, V), Error> {
    let RowContent { key, value } =
        TypedRow::decode(table, &row.key, &row.value).map_err(Error::local)?.content;
    Ok((key, value))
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
        f.debug_struct("Rows").field("table", &self.order.name()).finish_non_exhaustive()
    }
}
