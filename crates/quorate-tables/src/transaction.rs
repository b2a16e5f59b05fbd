//! The writes of one command, their limit, and their rollback.

use std::ops::Deref;
use std::sync::Arc;
use std::{fmt, io};

use quorate_node::{Feed, Time};

use crate::database::Section;
use crate::row::{AnyRow, TypedRow};
use crate::types::RowTypes;
use crate::{Error, Key, Rejection, Table, TableMachine, Value, View};

/// Maximum size of the changes of one command, in bytes: 32 MiB.
///
/// Each put and each deletion counts 64 bytes, the name of its table, and its key. A put also counts its key and its value as they are
/// stored, with the names of their fields.
pub const TRANSACTION_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Like the limit, this decides the effect of commands, and must be the same in all versions.
const CHANGE_BYTES: usize = 64;

/// The tables while a command is applied. It has all reads of a [`View`], and these see its own changes.
pub struct Transaction<M: TableMachine> {
    /// Also has the changes of the earlier commands of the batch.
    pub(crate) view: View,
    types: Arc<RowTypes>,
    pub(crate) index: u64,
    pub(crate) now: Time,
    /// What the present command may still change.
    bytes_left: usize,
    events: Vec<M::Event>,
}

impl<M: TableMachine> Transaction<M> {
    /// Adds a row, or replaces its value.
    ///
    /// # Errors
    ///
    /// A [`Rejection`], or the disk has failed.
    pub fn put<K: Key, V: Value>(&mut self, table: Table<K, V>, key: K, value: V) -> Result<(), Error> {
        let listed = self.schema.check_listed(&table.declaration).map_err(Error::local);
        let result = listed.and_then(|()| self.put_row(&TypedRow::new(&table.declaration, key, value)));
        self.first_error.note(result)
    }

    /// Deletes the row with this key, if there is one.
    ///
    /// # Errors
    ///
    /// A [`Rejection`], or the disk has failed.
    pub fn delete<K: Key, V: Value>(&mut self, table: Table<K, V>, key: &K) -> Result<(), Error> {
        let Some(name) = self.first_error.note(self.name_of(table, key))? else { return Ok(()) };
        let result = self.set(&name, None);
        self.first_error.note(result)
    }

    /// Adds an event to the [feed](crate::Tables::feed). Subscribers get it once the command is applied.
    pub fn emit(&mut self, event: M::Event) {
        self.events.push(event);
    }

    /// The log index of the command. It grows with each command, and can serve as a revision or an id.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// The cluster's time of the command. This compiles only with [`TableMachine::USES_TIME`].
    pub fn now(&self) -> Time {
        const { assert!(M::USES_TIME, "set `TableMachine::USES_TIME` to true") };
        self.now
    }

    pub(crate) fn new(view: View, types: Arc<RowTypes>) -> Self {
        // The size of a stored row depends on the program that wrote it, so members would get different pages.
        let view = View { page_bytes_max: usize::MAX, ..view };
        Self { view, types, index: 0, now: Time::default(), bytes_left: 0, events: Vec::new() }
    }

    /// Runs a command or a timer, and rolls it back if it is rejected. After an `io::Error`, the whole batch must be discarded.
    pub(crate) fn atomically<T>(
        &mut self,
        feed: &Feed<M::Event>,
        bytes_max: usize,
        run: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> io::Result<Result<T, Rejection>> {
        let savepoint = self.view.stored.clone();
        self.bytes_left = bytes_max;
        let returned = run(self);

        match self.first_error.or(returned) {
            Ok(result) => {
                for event in self.events.drain(..) {
                    feed.push(self.index, event);
                }
                Ok(Ok(result))
            }
            Err(error) => {
                self.view.stored = savepoint;
                self.view.first_error.clear();
                self.events.clear();
                error.into_rejection().map(Err)
            }
        }
    }

    fn put_row(&mut self, row: &dyn AnyRow) -> Result<(), Error> {
        let encoded = row.encode()?;
        // During an upgrade, only some members write a new field with its default. They must not reach the limit before the others.
        self.count(encoded.content.len_without_defaults())?;
        self.types.note(row, &encoded.content);
        self.set(&encoded.name, Some(encoded.content.bytes))
    }

    fn set(&mut self, name: &[u8], content: Option<Vec<u8>>) -> Result<(), Error> {
        self.count(CHANGE_BYTES + name.len())?;
        self.view.stored.set(Section::Data, name, content).map_err(Error::local)
    }

    fn count(&mut self, bytes: usize) -> Result<(), Error> {
        if bytes > self.bytes_left {
            return Err(Error::rejected(Rejection::TransactionTooLarge));
        }
        self.bytes_left -= bytes;
        Ok(())
    }
}

impl<M: TableMachine> Deref for Transaction<M> {
    type Target = View;

    fn deref(&self) -> &View {
        &self.view
    }
}

impl<M: TableMachine> fmt::Debug for Transaction<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").field("index", &self.index).finish_non_exhaustive()
    }
}
