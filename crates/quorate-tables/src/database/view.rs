//! One slot at one moment: the changes of a transaction, below them the recent changes, and below them the files.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::{io, iter};

use quorate_node::fleet::Slot;
use quorate_rt::nonpoison::Mutex;

use super::buffer::{Changes, Commit, Key, SharedGaps, SlotSnapshot};
use super::directory::{self, Sizes};
use super::{Database, Section, Slice, SlotRows};
use crate::engine::{ROW_BYTES, cut_bound, invalid, is_damage, is_device_error};

/// Maximum sizes of a name and of a value, in bytes. The tree panics at 64 KiB and at 4 GiB.
const NAME_BYTES_MAX: usize = 60_000;
const VALUE_BYTES_MAX: usize = 1024 * 1024 * 1024;

/// The rows of a slot, with changes that only this view has until it is committed. A clone is cheap, and serves as a savepoint.
#[derive(Clone)]
pub(crate) struct SlotView {
    base: Arc<Base>,
    own: Changes,
    sizes: Sizes,
    pub(super) gaps: SharedGaps,
}

/// What the changes of a view leave as it is.
struct Base {
    slot: Slot,
    /// Dropped before the database: it may delete files, whose names the next opening may use again.
    snapshot: Option<SlotSnapshot>,
    database: Database,
}

impl SlotView {
    pub(super) fn new(database: Database, slot: Slot, snapshot: Option<SlotSnapshot>) -> Self {
        let buffer = snapshot.as_ref().map(|snapshot| &snapshot.buffer);
        Self {
            own: Changes::default(),
            sizes: buffer.map(|buffer| buffer.record.sizes).unwrap_or_default(),
            gaps: buffer.map(|buffer| buffer.gaps.clone()).unwrap_or_default(),
            base: Arc::new(Base { slot, snapshot, database }),
        }
    }

    pub(crate) fn get(&self, section: Section, name: &[u8]) -> io::Result<Option<Slice>> {
        self.find(&key(section, name))
    }

    /// Puts or deletes a row. After an error, nothing has changed.
    pub(crate) fn set(&mut self, section: Section, name: &[u8], value: Option<Vec<u8>>) -> io::Result<()> {
        if name.len() > NAME_BYTES_MAX || value.as_ref().is_some_and(|value| value.len() > VALUE_BYTES_MAX) {
            let cause = format!(
                "a row is too large: the limits are {NAME_BYTES_MAX} bytes for its name, and {VALUE_BYTES_MAX} for its value"
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, cause));
        }
        let key = key(section, name);
        let previous = self.find(&key)?;
        if previous.is_none() && value.is_none() {
            return Ok(());
        }

        let resized = |total: u64, fixed: usize| {
            let size = |value: Option<&[u8]>| value.map_or(0, |value| (fixed + value.len()) as u64);
            total.saturating_sub(size(previous.as_deref())).saturating_add(size(value.as_deref()))
        };
        self.sizes.stored = resized(self.sizes.stored, key.len() + ROW_BYTES);
        if matches!(section, Section::Data | Section::Indexes) {
            self.sizes.data = resized(self.sizes.data, name.len());
        }

        // From here on, this view has other keys than its clones, so the gaps that they find do not hold for each other.
        if previous.is_some() != value.is_some() {
            let mut gaps = self.gaps.lock().clone();
            if value.is_some() {
                gaps.fill(&key);
            }
            self.gaps = Arc::new(Mutex::new(gaps));
        }
        self.own.insert(key, value.map(Slice::from));
        Ok(())
    }

    /// The rows from `start` on and before `end`. Later changes of this view do not affect them.
    pub(crate) fn range(&self, section: Section, start: &[u8], end: Option<&[u8]>) -> SlotRows {
        let end = end.map_or_else(|| Key::from([section as u8 + 1]), |end| bound(section, end));
        SlotRows::new(self.clone(), bound(section, start)..end)
    }

    /// As [`Database::bytes`], with its own changes.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.sizes.data
    }

    /// Size of its own changes in memory, in bytes.
    pub(crate) fn changed_bytes(&self) -> usize {
        self.own.bytes
    }

    /// Releases the recent changes, so that the commit need not copy them.
    pub(super) fn into_commit(self) -> Commit {
        let version = self.snapshot().map(|snapshot| snapshot.buffer.version);
        Commit { slot: self.base.slot, version, changes: self.own, sizes: self.sizes, gaps: self.gaps }
    }

    pub(super) fn snapshot(&self) -> Option<&SlotSnapshot> {
        self.base.snapshot.as_ref()
    }

    /// The changes in memory, the newest first.
    pub(super) fn changes(&self) -> impl Iterator<Item = &Changes> {
        let recent = self.snapshot().map(|SlotSnapshot { buffer, .. }| [&buffer.waiting, &buffer.writing]);
        iter::once(&self.own).chain(recent.into_iter().flatten())
    }

    /// Records an error of a read, if it says that the files are damaged. Returns the error for the reader.
    pub(super) fn note(&self, error: io::Error) -> io::Error {
        let Some(snapshot) = self.snapshot() else { return error };
        let health = &snapshot.buffer.record.health;
        if (is_device_error(&error) || is_damage(&error)) && health.damage().is_none() {
            self.base.database.0.backend.is_suspect.store(true, Relaxed);
        }

        // An outage may pass, so only the search for damage marks the slot, if it gets the same error.
        if is_device_error(&error) {
            return invalid(directory::UNREADABLE);
        }
        if is_damage(&error) {
            health.set_damage(error.to_string());
        }
        error
    }

    fn find(&self, key: &[u8]) -> io::Result<Option<Slice>> {
        if let Some(value) = self.changes().find_map(|changes| changes.rows.get(key)) {
            return Ok(value.clone());
        }
        let Some(SlotSnapshot { buffer, layers, .. }) = self.snapshot() else { return Ok(None) };
        let name = directory::name(buffer.record.number, key);
        let value = layers.value(&name).map_err(|error| self.note(error))?;
        buffer.record.health.check(|| name.clone()..[&*name, &[0]].concat())?;
        Ok(value)
    }
}

pub(super) fn bound(section: Section, name: &[u8]) -> Key {
    key(section, cut_bound(name))
}

fn key(section: Section, name: &[u8]) -> Key {
    iter::once(section as u8).chain(name.iter().copied()).collect()
}
