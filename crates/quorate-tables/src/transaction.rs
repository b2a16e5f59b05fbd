//! One log entry on the tables: its writes and its events, which take effect together or not at all.

use std::ops::Deref;
use std::{fmt, io};

use quorate_node::disk::{AppliedEntry, Mark};
use quorate_node::{Feed, Time};

use crate::database::SlotView;
use crate::error::wrong_program;
use crate::events::{EventLog, EventRow};
use crate::row::TypedRow;
use crate::upkeep::migration;
use crate::writer::{Savepoint, Writer};
use crate::{Abort, Error, Key, Outcome as _, Rejection, Table, TableMachine, Value, View};

/// Maximum size of the changes of one command, in bytes: 32 MiB.
///
/// Each put and each deletion counts 64 bytes, the name of its table, and its key. A put also counts its key and its value as they are
/// stored, with the names of their fields. Each key that a row gains or loses in an index counts as a further change.
///
/// The events of a command may have this size too, as they are stored.
pub const TRANSACTION_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The tables while a command is applied. It has all reads of a [`View`], and these see its own changes.
pub struct Transaction<M: TableMachine> {
    /// Also has the changes of the earlier commands of the batch.
    writer: Writer,
    index: u64,
    now: Time,
    /// Those of the present command.
    events: Vec<M::Event>,
    /// Those of the earlier commands of the batch.
    event_rows: Vec<EventRow>,
}

impl<M: TableMachine> Transaction<M> {
    /// Adds a row, or replaces its value. The indexes of the table follow.
    ///
    /// # Errors
    ///
    /// A [`Rejection`], or the disk has failed.
    pub fn put<K: Key, V: Value>(&mut self, table: Table<K, V>, key: K, value: V) -> Result<(), Error> {
        let listed = self.schema.check_listed(&table.declaration).map_err(Error::local);
        let result =
            listed.and_then(|()| self.writer.put(&mut TypedRow::new(&table.declaration, key, value)));
        self.first_error.note(result)
    }

    /// Deletes the row with this key, if there is one.
    ///
    /// # Errors
    ///
    /// A [`Rejection`], or the disk has failed.
    pub fn delete<K: Key, V: Value>(&mut self, table: Table<K, V>, key: &K) -> Result<(), Error> {
        let Some(name) = self.first_error.note(self.name_of(table, key))? else { return Ok(()) };
        let result = self.writer.delete(table.declaration.name, &name);
        self.first_error.note(result)
    }

    /// Adds an event to the [feed](crate::Tables::feed). It is stored with the changes of the command, and subscribers get it afterwards.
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
}

/// After an `io::Error` of any of these methods, the whole batch must be discarded.
impl<M: TableMachine> Transaction<M> {
    pub(crate) fn new(view: View) -> io::Result<Self> {
        // The size of a stored row depends on the program that wrote it, so members would get different pages.
        let writer = Writer::new(View { page_bytes_max: usize::MAX, ..view })?;
        Ok(Self { writer, index: 0, now: Time::default(), events: Vec::new(), event_rows: Vec::new() })
    }

    /// Applies a command, a timer or a step. `has_history` says whether earlier entries may have had events.
    pub(crate) fn apply(
        &mut self,
        entry: AppliedEntry,
        command: Option<M::Command>,
        feed: &Feed<M::Event>,
        has_history: bool,
    ) -> io::Result<Option<M::Response>> {
        self.index = entry.index;
        self.now = entry.time;
        let has_changed_upkeep = self.apply_mark(entry.mark, has_history)?;

        match (command, entry.migration_step) {
            (Some(command), _) => return self.run_command(command, feed).map(Some),
            (None, None) => self.run_timers(feed)?,
            // The leader has chosen the number of rows for the upkeep before this entry.
            (None, Some(_)) if has_changed_upkeep => {}
            (None, Some(step)) => {
                self.writer.bytes_left = usize::MAX;
                migration::step(&mut self.writer, step.rows)?;
            }
        }
        Ok(None)
    }

    /// Returns the changes of the batch.
    pub(crate) fn finish(self) -> io::Result<SlotView> {
        let mut rows = self.writer.view.stored;
        EventLog::append(&mut rows, self.event_rows, M::KEEP_EVENTS)?;
        Ok(rows)
    }

    /// Returns whether any upkeep has begun or ended.
    fn apply_mark(&mut self, mark: Option<Mark>, has_history: bool) -> io::Result<bool> {
        let Some(Mark { schema_version: version, schema_digest }) = mark else { return Ok(false) };
        let in_force = self.writer.in_force();
        if in_force.is_marked && version <= in_force.version {
            return Ok(false);
        }

        // A stored state refuses such a program at its start. But a new member, or one that has lost its newest changes, has only the log.
        if schema_digest.is_some_and(|digest| digest != self.schema.digest(version)) {
            return Err(wrong_program(format!(
                "the program that wrote this entry had other indexes or rewrites at schema version {version}. Give each new one a \
                 new `TableMachine::SCHEMA_VERSION` with `since`, and keep the declaration of each old one"
            )));
        }

        if !in_force.is_marked {
            let complete_after = if has_history { self.index.saturating_sub(1) } else { 0 };
            EventLog::after(complete_after).write(&mut self.writer.view.stored)?;
        }
        Ok(migration::raise(&mut self.writer, version)?)
    }

    fn run_command(&mut self, command: M::Command, feed: &Feed<M::Event>) -> io::Result<M::Response> {
        let savepoint = self.writer.savepoint();
        self.writer.bytes_left = TRANSACTION_BYTES_MAX;
        let returned = match M::apply(self, command) {
            Ok(reply) => Ok(Ok(reply)),
            Err(Abort::Refused(refusal)) => Ok(Err(refusal)),
            Err(Abort::Failed(error)) => Err(error),
        };

        let response = match self.first_error.or(returned) {
            Ok(Err(refusal)) if self.writer.in_force().is_marked => M::Response::of(Err(refusal)),
            // A program of 0.1.5 has kept the changes of a refusal. Its entries must have the same effect here, and in each replay.
            Ok(result) => match self.keep_events(feed, TRANSACTION_BYTES_MAX) {
                Ok(()) => return Ok(M::Response::of(result)),
                Err(error) => M::rejected(error.into_rejection()?),
            },
            Err(error) => M::rejected(error.into_rejection()?),
        };
        self.roll_back(savepoint);
        Ok(response)
    }

    /// No caller would learn of a rejection, and the timer would stay due, and block all later ones. So there is no limit for the size,
    /// and any other rejection is an error of the program.
    fn run_timers(&mut self, feed: &Feed<M::Event>) -> io::Result<()> {
        self.writer.bytes_left = usize::MAX;
        let returned = M::wake(self);
        match self.first_error.or(returned).and_then(|()| self.keep_events(feed, usize::MAX)) {
            Ok(()) => Ok(()),
            Err(error) => Err(error.of_timer()),
        }
    }

    fn keep_events(&mut self, feed: &Feed<M::Event>, bytes_max: usize) -> Result<(), Error> {
        if !self.events.is_empty() && self.writer.in_force().is_marked {
            let encoded = quorate_codec::encode(&self.events).map_err(Error::unstorable_event)?;
            if encoded.len_without_defaults() > bytes_max {
                return Err(Error::rejected(Rejection::TransactionTooLarge));
            }
            self.event_rows.push(EventRow::new(self.index, self.now, self.events.len(), &encoded.bytes));
        }
        for event in self.events.drain(..) {
            feed.push(self.index, event);
        }
        Ok(())
    }

    fn roll_back(&mut self, savepoint: Savepoint) {
        self.writer.roll_back(savepoint);
        self.writer.view.first_error.clear();
        self.events.clear();
    }
}

impl<M: TableMachine> Deref for Transaction<M> {
    type Target = View;

    fn deref(&self) -> &View {
        &self.writer.view
    }
}

impl<M: TableMachine> fmt::Debug for Transaction<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").field("index", &self.index).finish_non_exhaustive()
    }
}
