//! Refuses at its start a program whose upkeep differs from that of the stored states.

use std::collections::BTreeSet;
use std::io;

use super::in_force::{InForce, Phase};
use super::{Upkeep, entry_names};
use crate::database::{Database, Section, SlotView};
use crate::error::wrong_program;
use crate::key::NameRange;
use crate::table::Schema;
use crate::view::row_of_entry;

/// Compares the declarations with what each state has in force. Of each index, it also computes one stored entry again. That finds another
/// type of key, but not each change of the function.
pub(crate) fn check_program(database: &Database, schema: Schema) -> io::Result<()> {
    let mut sampled = BTreeSet::new();
    for slot in database.slots()? {
        match check_state(&database.view(slot), schema, &mut sampled) {
            // The node replaces this state once it runs. The damage must not keep the other groups from starting.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {}
            checked => checked?,
        }
    }
    Ok(())
}

fn check_state(rows: &SlotView, schema: Schema, sampled: &mut BTreeSet<&str>) -> io::Result<()> {
    for active in InForce::read(rows, schema)?.upkeep {
        let index = active.declared;
        if index.is_index()
            && !matches!(active.phase, Phase::Clearing(_))
            && !sampled.contains(index.name)
            && check_first_entry(rows, schema, index)?
        {
            sampled.insert(index.name);
        }
    }
    Ok(())
}

/// Returns false if the index is empty.
fn check_first_entry(rows: &SlotView, schema: Schema, index: &Upkeep) -> io::Result<bool> {
    let names = NameRange::of_table(index.name);
    let Some(entry) = rows.range(Section::Indexes, &names.start, names.end.as_deref()).next().transpose()?
    else {
        return Ok(false);
    };

    let stored = row_of_entry(rows, index, &entry.value)?;
    let computed = entry_names(index, &stored.key, &*schema.decode(&stored.key, &stored.value)?);
    if computed.is_ok_and(|names| names.iter().any(|name| *name == *entry.key)) {
        return Ok(true);
    }
    Err(wrong_program(format!(
        "this program gives {index} other keys than the stored ones. Keep its function and its type of key. For other keys, add an index \
         with a new name"
    )))
}
