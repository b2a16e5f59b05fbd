//! Checks that a changed program reads all stored rows without a loss, and computes the stored entries of their indexes.
//!
//! The check runs in steps, so that the node can vote and report progress between them. No slot changes until all slots have passed: a
//! program that lacks a field may pass one group, and would lose that field in the group's next command.
//!
//! The file [`FILE`] names the last program that has passed. That program has written each row since, so it needs no further check.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use quorate_host::fs;
use quorate_node::disk::CheckProgress;
use quorate_node::fleet::Slot;
use quorate_rt::nonpoison::Mutex;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::database::{Database, Row, Section, SlotRows};
use crate::error::wrong_program;
use crate::key::{position_of, table_of};
use crate::table::Schema;
use crate::upkeep::in_force::{InForce, Phase};
use crate::upkeep::{Upkeep, entry_names};

/// Release 0.1.5 keeps examples of its rows under this name. They are outdated once another program writes, so they must be replaced.
const FILE: &str = "types";

/// Size of the rows at which a step ends, and the least that a row or a slot counts, in bytes.
const STEP_BYTES: u64 = 256 * 1024;
const ITEM_BYTES_MIN: u64 = 128;

/// The check of all slots in a folder.
pub(crate) struct RowCheck {
    /// `None` once the program has passed.
    pending: Mutex<Option<PendingCheck>>,
}

struct PendingCheck {
    /// The slots that have not passed. The last one is being checked.
    slots: Vec<Slot>,
    current: Option<SlotCheck>,
    progress: CheckProgress,
    /// Whether a slot was left out. It may be readable at the next start, so the check is then repeated.
    has_met_damage: bool,
    database: Database,
    schema: Schema,
    folder: PathBuf,
    program: u64,
}

/// Reads the rows of one slot, and then the entries of its indexes.
struct SlotCheck {
    rows: SlotRows,
    entries: SlotRows,
    in_force: InForce,
    /// For each index by its name: the hashes of the computed entries minus those of the stored ones. Unlike a lookup of each entry, this
    /// reads the files in their order.
    differences: BTreeMap<&'static [u8], (&'static Upkeep, u64)>,
}

impl RowCheck {
    /// `program` is equal only for programs whose tables have the same types.
    pub(crate) fn new(folder: &Path, database: &Database, schema: Schema, program: u64) -> io::Result<Self> {
        if fs::read(folder.join(FILE)).is_ok_and(|stored| stored == program.to_le_bytes()) {
            return Ok(Self { pending: Mutex::default() });
        }

        let slots = database.slots()?;
        let total_bytes = slots.iter().map(|slot| database.bytes(*slot)).sum::<io::Result<_>>()?;
        let pending = PendingCheck {
            slots,
            current: None,
            progress: CheckProgress { checked_bytes: 0, total_bytes },
            has_met_damage: false,
            database: database.clone(),
            schema,
            folder: folder.to_owned(),
            program,
        };
        Ok(Self { pending: Mutex::new(Some(pending)) })
    }

    /// Checks some rows. Returns `None` once the program has passed. A refusal changes nothing, and a further call repeats it.
    pub(crate) fn step(&self) -> io::Result<Option<CheckProgress>> {
        let mut pending = self.pending.lock();
        let Some(check) = &mut *pending else { return Ok(None) };
        check.advance()?;
        if !check.slots.is_empty() {
            return Ok(Some(check.progress));
        }

        check.record()?;
        *pending = None;
        Ok(None)
    }

    /// Does all steps that are left. Call this before each write.
    pub(crate) fn finish(&self) -> io::Result<()> {
        while self.step()?.is_some() {}
        Ok(())
    }
}

impl PendingCheck {
    fn advance(&mut self) -> io::Result<()> {
        let mut bytes_left = STEP_BYTES;
        while bytes_left > 0
            && let Some(&slot) = self.slots.last()
        {
            match self.advance_in(slot, &mut bytes_left) {
                Ok(()) => {}
                // The node replaces this state once it runs. The damage must not keep the other groups from starting.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    tracing::warn!(%error, slot, "the check of the rows leaves out a state; the next start repeats it");
                    self.has_met_damage = true;
                }
                Err(error) => return Err(error),
            }
            if self.current.is_none() {
                self.slots.pop();
                bytes_left = bytes_left.saturating_sub(ITEM_BYTES_MIN);
            }
        }
        Ok(())
    }

    /// Sets `current` only if the slot has more to check. So after an error or a panic, the slot begins again, and no row is skipped.
    fn advance_in(&mut self, slot: Slot, bytes_left: &mut u64) -> io::Result<()> {
        let mut check = match self.current.take() {
            Some(check) => check,
            None => SlotCheck::new(&self.database, slot, self.schema)?,
        };
        while *bytes_left > 0 {
            let Some(stored) = check.next(self.schema)? else { return check.compare_indexes() };
            let bytes = (stored.key.len() + stored.value.len()) as u64;
            self.progress.checked_bytes += bytes;
            *bytes_left = bytes_left.saturating_sub(bytes.max(ITEM_BYTES_MIN));
        }
        self.current = Some(check);
        Ok(())
    }

    /// The name of the former program must be gone before this one writes. The new name only spares a check, so it needs no sync, and a
    /// full disk may refuse it.
    fn record(&self) -> io::Result<()> {
        let file = self.folder.join(FILE);
        match fs::remove_file(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed?,
        }
        fs::sync(&self.folder)?;

        if !self.has_met_damage
            && let Err(error) = fs::write(&file, self.program.to_le_bytes())
        {
            tracing::debug!(%error, "cannot note that this program reads the rows; the next start checks them again");
        }
        Ok(())
    }
}

impl SlotCheck {
    /// Fails if the program declares other upkeep than the slot has in force.
    fn new(database: &Database, slot: Slot, schema: Schema) -> io::Result<Self> {
        let view = database.view(slot);
        let in_force = InForce::read(&view, schema)?;
        // An index that is being cleared may have any of its entries left.
        let indexes = in_force
            .upkeep
            .iter()
            .filter(|active| active.declared.is_index() && !matches!(active.phase, Phase::Clearing(_)));
        Ok(Self {
            rows: view.range(Section::Data, &[], None),
            entries: view.range(Section::Indexes, &[], None),
            differences: indexes.map(|index| (index.declared.name.as_bytes(), (index.declared, 0))).collect(),
            in_force,
        })
    }

    /// Checks one row or entry, and returns it.
    fn next(&mut self, schema: Schema) -> io::Result<Option<Row>> {
        if let Some(row) = self.rows.next().transpose()? {
            self.add_row(&row, schema)?;
            return Ok(Some(row));
        }

        let Some(entry) = self.entries.next().transpose()? else { return Ok(None) };
        if let Some((_, difference)) = self.differences.get_mut(table_of(&entry.key)) {
            *difference = difference.wrapping_sub(entry_hash(&entry.key, &entry.value));
        }
        Ok(Some(entry))
    }

    fn add_row(&mut self, stored: &Row, schema: Schema) -> io::Result<()> {
        let row = schema.decode(&stored.key, &stored.value)?;
        for active in self.in_force.of_table(row.table()).filter(|active| active.phase.covers(&stored.key)) {
            let Some((index, difference)) = self.differences.get_mut(active.declared.name.as_bytes()) else {
                continue;
            };
            for name in entry_names(index, &stored.key, &*row).map_err(|_| changed_index(index))? {
                *difference = difference.wrapping_add(entry_hash(&name, position_of(&stored.key)));
            }
        }
        Ok(())
    }

    fn compare_indexes(&self) -> io::Result<()> {
        match self.differences.values().find(|(_, difference)| *difference != 0) {
            Some((index, _)) => Err(changed_index(index)),
            None => Ok(()),
        }
    }
}

fn entry_hash(name: &[u8], position: &[u8]) -> u64 {
    xxh3_64_with_seed(name, xxh3_64(position))
}

fn changed_index(index: &Upkeep) -> io::Error {
    wrong_program(format!(
        "this program gives {index} other keys than the stored ones. Keep its function and its type of key. For other keys, add an index \
         with a new name"
    ))
}
