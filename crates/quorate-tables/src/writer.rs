//! Writes rows with their [upkeep](crate::upkeep), for a command, a step of a migration, or a snapshot.

use std::sync::{Arc, OnceLock};

use quorate_codec::Ambiguity;

use crate::database::{Section, SlotView};
use crate::key::{position_of, row_at};
use crate::row::{AnyRow, EncodedRow};
use crate::upkeep::in_force::{InForce, Phase};
use crate::upkeep::{Function, Kind, Upkeep, entry_names};
use crate::{Error, Rejection, View};

/// What each change counts beyond its name and its content. Like [the limit](crate::TRANSACTION_BYTES_MAX), this decides the effect of
/// commands, and must be the same in all versions.
const CHANGE_BYTES: usize = 64;

/// A write that is rejected has changed nothing.
pub(crate) struct Writer {
    pub(crate) view: View,
    /// The same as in the view.
    in_force: Arc<InForce>,
    /// What may still be changed.
    pub(crate) bytes_left: usize,
}

pub(crate) struct Savepoint {
    stored: SlotView,
    in_force: Arc<InForce>,
}

/// The entries of indexes that a write of one row changes.
#[derive(Default)]
struct EntryChanges {
    removed: Vec<Vec<u8>>,
    added: Vec<Vec<u8>>,
}

impl Writer {
    pub(crate) fn new(view: View) -> Result<Self, Error> {
        let in_force = view.in_force()?.clone();
        let is_empty = view.stored.data_bytes() == 0;
        let mut writer = Self { view, in_force, bytes_left: usize::MAX };
        // Only a state without rows may leave its first indexes implicit.
        if is_empty && !writer.in_force.is_marked {
            writer.in_force.write(&mut writer.view.stored).map_err(Error::local)?;
        }
        Ok(writer)
    }

    pub(crate) fn in_force(&self) -> Arc<InForce> {
        self.in_force.clone()
    }

    pub(crate) fn set_in_force(&mut self, in_force: InForce) -> Result<(), Error> {
        in_force.write(&mut self.view.stored).map_err(Error::local)?;
        self.remember(Arc::new(in_force));
        Ok(())
    }

    pub(crate) fn savepoint(&self) -> Savepoint {
        Savepoint { stored: self.view.stored.clone(), in_force: self.in_force() }
    }

    pub(crate) fn roll_back(&mut self, savepoint: Savepoint) {
        self.view.stored = savepoint.stored;
        self.remember(savepoint.in_force);
    }

    /// Passes a row through the rewrites that have reached it, and stores it.
    ///
    /// A later row keeps its form until its step. If its new form is rejected, that fails the migration, and not each write of the row.
    pub(crate) fn put(&mut self, row: &mut dyn AnyRow) -> Result<(), Error> {
        self.put_with(row, None)
    }

    /// As [`put`](Self::put), for the row that a rewrite has just reached.
    pub(crate) fn rewrite(&mut self, rewrite: &Upkeep, row: &mut dyn AnyRow) -> Result<(), Error> {
        self.put_with(row, Some(rewrite.name))
    }

    /// Adds a row as it is, or replaces its value. Returns its name.
    pub(crate) fn store(&mut self, row: &dyn AnyRow, ambiguity: Ambiguity) -> Result<Vec<u8>, Error> {
        let EncodedRow { name, content } = row.encode(ambiguity)?;
        // During an upgrade, only some members write a new field with its default. They must not reach the limit before the others.
        self.count(CHANGE_BYTES + name.len() + content.len_without_defaults())?;
        self.update_indexes(row.table(), &name, Some(&content.bytes))?;

        self.view.stored.set(Section::Data, &name, Some(content.bytes)).map_err(Error::local)?;
        Ok(name)
    }

    pub(crate) fn delete(&mut self, table: &str, name: &[u8]) -> Result<(), Error> {
        self.count(CHANGE_BYTES + name.len())?;
        self.update_indexes(table, name, None)?;
        self.view.stored.set(Section::Data, name, None).map_err(Error::local)?;
        self.resume_after(name)
    }

    /// Replaces the entries of the row `old` by those of `new`, in one index.
    pub(crate) fn update_index(
        &mut self,
        index: &Upkeep,
        name: &[u8],
        old: Option<&dyn AnyRow>,
        new: Option<&dyn AnyRow>,
    ) -> Result<(), Error> {
        let mut changes = EntryChanges::default();
        self.find_changes(index, name, old, new, &mut changes)?;
        self.change_entries(name, changes)
    }

    fn put_with(&mut self, row: &mut dyn AnyRow, running: Option<&str>) -> Result<(), Error> {
        for active in self.in_force.of_table(row.table()) {
            if let Function::Rewrite(rewrite) = active.declared.function
                && (active.phase == Phase::Ready
                    || running == Some(active.declared.name)
                    || active.phase.covers(&row.name()?))
            {
                rewrite.change(row);
            }
        }
        let ambiguity = if self.in_force.is_marked { Ambiguity::Refused } else { Ambiguity::Accepted };
        let name = self.store(row, ambiguity)?;
        self.resume_after(&name)
    }

    /// Updates the indexes of a table before one of its rows is replaced by `new`, or deleted.
    fn update_indexes(&mut self, table: &str, name: &[u8], new: Option<&[u8]>) -> Result<(), Error> {
        let of_table = self.in_force.of_table(table);
        let mut indexes = of_table
            .filter(|active| active.declared.is_index() && active.phase.may_have_entries(name))
            .peekable();
        if indexes.peek().is_none() {
            return Ok(());
        }

        // The keys must be those of the stored value, which may differ from the one that was put: serde may round a time, or skip a field.
        let decode = |bytes: Option<&[u8]>| {
            bytes.map(|bytes| self.view.schema.decode(name, bytes)).transpose().map_err(Error::local)
        };
        let old = decode(self.view.stored.get(Section::Data, name).map_err(Error::local)?.as_deref())?;
        let new = decode(new)?;

        let mut changes = EntryChanges::default();
        for index in indexes {
            let new = if index.phase.covers(name) { new.as_deref() } else { None };
            self.find_changes(index.declared, name, old.as_deref(), new, &mut changes)?;
        }
        self.change_entries(name, changes)
    }

    /// Lets the migrations go on that have failed at a row which was just changed.
    fn resume_after(&mut self, name: &[u8]) -> Result<(), Error> {
        if !self.in_force.upkeep.iter().any(|active| active.phase.waits_for(name)) {
            return Ok(());
        }
        let mut resumed = InForce::clone(&self.in_force);
        for active in resumed.upkeep.iter_mut().filter(|active| active.phase.waits_for(name)) {
            active.resume();
        }
        self.set_in_force(resumed)
    }

    /// Fails if `new` has a key that belongs to another row of a unique index.
    fn find_changes(
        &self,
        index: &Upkeep,
        name: &[u8],
        old: Option<&dyn AnyRow>,
        new: Option<&dyn AnyRow>,
        changes: &mut EntryChanges,
    ) -> Result<(), Error> {
        // The keys of a stored row are rejected only if the index was removed before it had reached that row. The row has no entries then.
        let old = old.and_then(|old| entry_names(index, name, old).ok()).unwrap_or_default();
        let new = new.map(|new| entry_names(index, name, new)).transpose()?.unwrap_or_default();

        for entry in new.iter().filter(|entry| old.binary_search(entry).is_err()) {
            if index.kind() == Kind::Unique
                && let Some(position) = self.view.stored.get(Section::Indexes, entry).map_err(Error::local)?
            {
                return Err(Error::duplicate(index.name, row_at(index.table.name, &position)));
            }
            changes.added.push(entry.clone());
        }
        changes.removed.extend(old.into_iter().filter(|entry| new.binary_search(entry).is_err()));
        Ok(())
    }

    fn change_entries(
        &mut self,
        row: &[u8],
        EntryChanges { removed, added }: EntryChanges,
    ) -> Result<(), Error> {
        let position = position_of(row);
        let names = removed.iter().chain(&added).map(|entry| CHANGE_BYTES + entry.len());
        self.count(names.sum::<usize>() + added.len() * position.len())?;

        for entry in removed {
            self.view.stored.set(Section::Indexes, &entry, None).map_err(Error::local)?;
        }
        for entry in added {
            self.view.stored.set(Section::Indexes, &entry, Some(position.to_vec())).map_err(Error::local)?;
        }
        Ok(())
    }

    fn count(&mut self, bytes: usize) -> Result<(), Error> {
        if bytes > self.bytes_left {
            return Err(Error::rejected(Rejection::TransactionTooLarge));
        }
        self.bytes_left -= bytes;
        Ok(())
    }

    fn remember(&mut self, in_force: Arc<InForce>) {
        self.view.in_force = OnceLock::from(in_force.clone());
        self.in_force = in_force;
    }
}
