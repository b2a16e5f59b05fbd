//! Switches upkeep on and off when the schema version rises, and passes the old rows to it in steps.
//!
//! The node proposes the steps (`state/application/migration.rs` of `quorate-node`). All that a step does follows from the state and from its
//! number of rows, so each member does the same.

use std::io;

use quorate_node::disk::{Migration, MigrationStep};

use super::Upkeep;
use super::in_force::{ActiveUpkeep, Failure, InForce, Phase, Progress};
use crate::database::{Row, Section, SlotRows};
use crate::key::NameRange;
use crate::writer::Writer;
use crate::{Error, View};

/// Maximum rows of a step, and the size of the stored rows at which it ends early, in bytes. Commands wait for a step.
const STEP_ROWS_MAX: u32 = 1000;
const STEP_BYTES: usize = 1024 * 1024;

/// Maximum length of a key in a report, in characters.
const SHOWN_KEY_CHARS: usize = 200;

/// Applies the mark of an entry. Returns whether any upkeep has begun or ended.
pub(crate) fn raise(writer: &mut Writer, version: u32) -> Result<bool, Error> {
    let old = writer.in_force();
    let mut new = InForce { is_marked: true, version: version.max(old.version), upkeep: old.upkeep.clone() };
    let view = &writer.view;

    let mut has_changed = false;
    for declared in view.schema.upkeep_by_version() {
        let versions = declared.versions;
        let is_removed = declared.is_index() && versions.has_ended(new.version);
        // A rewrite whose versions have passed runs all the same: the program relies on the form that it gives the rows.
        if old.version < versions.since && versions.since <= new.version && !is_removed {
            let phase = first_position(view, declared)?.map_or(Phase::Ready, Phase::Filling);
            new.upkeep.push(ActiveUpkeep { declared, phase });
            has_changed = true;
        }
    }

    for active in std::mem::take(&mut new.upkeep) {
        let declared = active.declared;
        if !declared.is_index()
            || !declared.versions.has_ended(new.version)
            || matches!(active.phase, Phase::Clearing(_))
        {
            new.upkeep.push(active);
            continue;
        }
        new.upkeep.extend(
            first_position(view, declared)?
                .map(|first| ActiveUpkeep { declared, phase: Phase::Clearing(first) }),
        );
        has_changed = true;
    }

    // The unique index at which a rewrite has failed may be gone now.
    new.upkeep.iter_mut().for_each(ActiveUpkeep::resume);
    end_rewrites(&mut new);
    writer.set_in_force(new)?;
    Ok(has_changed)
}

/// Passes this many rows to the upkeep whose turn it is.
pub(crate) fn step(writer: &mut Writer, count: u32) -> Result<(), Error> {
    let in_force = writer.in_force();
    let Some((ActiveUpkeep { declared, phase }, progress)) = running(&in_force) else { return Ok(()) };
    let is_clearing = matches!(phase, Phase::Clearing(_));

    let mut next_phase = if is_clearing { None } else { Some(Phase::Ready) };
    for (done, stored) in (0..).zip(rows_from(&writer.view, declared, progress)) {
        let stored = stored.map_err(Error::local)?;
        let here = || Progress { next: stored.key.to_vec(), rows: progress.rows.saturating_add(done) };
        if done == u64::from(count) {
            next_phase = Some(if is_clearing { Phase::Clearing(here()) } else { Phase::Filling(here()) });
            break;
        }

        if let Err(error) = migrate_row(writer, declared, is_clearing, &stored) {
            let other_row = error.other_row().map(<[u8]>::to_vec);
            let cause = error.into_rejection().map_err(Error::local)?;
            next_phase = Some(Phase::Failed(here(), Failure { cause, other_row }));
            break;
        }
    }

    // A rewrite may have let other upkeep go on, so `in_force` is outdated.
    let mut new = InForce::clone(&writer.in_force());
    new.upkeep.retain_mut(|active| {
        if active.declared.name != declared.name {
            return true;
        }
        next_phase.take().map(|phase| active.phase = phase).is_some()
    });
    end_rewrites(&mut new);
    writer.set_in_force(new)
}

/// The step that a leader proposes for this state. Without running upkeep, the step only carries a new version.
pub(crate) fn next_step(view: &View) -> Result<MigrationStep, Error> {
    let Some((active, progress)) = running(view.in_force()?) else {
        return Ok(MigrationStep { rows: 0, frees_space: true });
    };

    // Near the end of the table, the step must also cover the rows that commands in flight append. Otherwise it would never catch up.
    let mut rows = STEP_ROWS_MAX;
    let mut bytes = 0;
    for (count, stored) in (1..STEP_ROWS_MAX).zip(rows_from(view, active.declared, progress)) {
        bytes += stored.map_err(Error::local)?.value.len();
        if bytes >= STEP_BYTES {
            rows = count;
            break;
        }
    }
    Ok(MigrationStep { rows, frees_space: matches!(active.phase, Phase::Clearing(_)) })
}

/// What this program has left to do in a state.
pub(crate) fn unfinished(view: &View) -> Result<Option<Migration>, Error> {
    let in_force = view.in_force()?;
    let mut phrases = Vec::new();
    let mut step_versions = Vec::from_iter(running(in_force).map(|_| 0));
    let mut has_failed = false;

    for upkeep in view.schema.upkeep() {
        match in_force.phase_of(upkeep) {
            Some(Phase::Filling(Progress { rows, .. })) => {
                phrases.push(format!("{upkeep} has passed {rows} rows so far"))
            }
            Some(Phase::Clearing(Progress { rows, .. })) => {
                phrases.push(format!("the removal of {upkeep} has passed {rows} rows so far"));
            }
            Some(Phase::Failed(progress, failure)) => {
                phrases.push(describe_failure(view, upkeep, progress, failure).map_err(Error::local)?);
                has_failed = true;
            }
            Some(Phase::Ready) | None => {}
        }

        let mut changes = [upkeep.versions.since].into_iter().chain(upkeep.versions.until);
        if let Some(version) = changes.find(|version| *version > in_force.version) {
            let change = if version == upkeep.versions.since { "" } else { "the removal of " };
            phrases.push(format!("{change}{upkeep} waits until all members have schema version {version}"));
            step_versions.push(version);
        }
    }

    if phrases.is_empty() {
        return Ok(None);
    }
    Ok(Some(Migration {
        text: phrases.join("; "),
        step_version: step_versions.into_iter().min(),
        has_failed,
    }))
}

/// The upkeep that the next step serves. Removals come first, because they also run on a full disk.
fn running(in_force: &InForce) -> Option<(&ActiveUpkeep, &Progress)> {
    let unfinished = in_force.upkeep.iter().filter_map(|active| match &active.phase {
        Phase::Filling(progress) | Phase::Clearing(progress) => Some((active, progress)),
        Phase::Failed(..) | Phase::Ready => None,
    });
    unfinished.min_by_key(|(active, _)| !matches!(active.phase, Phase::Clearing(_)))
}

fn migrate_row(writer: &mut Writer, upkeep: &Upkeep, is_clearing: bool, stored: &Row) -> Result<(), Error> {
    let mut row = writer.view.schema.decode(&stored.key, &stored.value).map_err(Error::local)?;
    if is_clearing {
        writer.update_index(upkeep, &stored.key, Some(&*row), None)
    } else if upkeep.is_index() {
        writer.update_index(upkeep, &stored.key, None, Some(&*row))
    } else {
        writer.rewrite(upkeep, &mut *row)
    }
}

fn end_rewrites(in_force: &mut InForce) {
    let version = in_force.version;
    in_force
        .upkeep
        .retain(|active| active.phase != Phase::Ready || !active.declared.versions.has_ended(version));
}

/// `None` if the table has no rows. So a new table, and each table of a new group, needs no step.
fn first_position(view: &View, upkeep: &Upkeep) -> Result<Option<Progress>, Error> {
    let start = Progress { next: NameRange::of_table(upkeep.table.name).start, rows: 0 };
    let first = rows_from(view, upkeep, &start).next().transpose().map_err(Error::local)?;
    Ok(first.map(|_| start))
}

fn rows_from(view: &View, upkeep: &Upkeep, progress: &Progress) -> SlotRows {
    let table = NameRange::of_table(upkeep.table.name);
    view.stored.range(Section::Data, progress.next.as_slice().max(&table.start), table.end.as_deref())
}

fn describe_failure(
    view: &View,
    upkeep: &Upkeep,
    progress: &Progress,
    failure: &Failure,
) -> io::Result<String> {
    let table = upkeep.table.name;
    let row = shown_key(view, &progress.next)?;
    let cause = &failure.cause;
    Ok(match &failure.other_row {
        Some(other) => format!(
            "{upkeep} has stopped at the rows {} and {row} of the table `{table}`: {cause}. Change or delete one of the two rows with \
             a command, and it goes on",
            shown_key(view, other)?
        ),
        None => format!(
            "{upkeep} has stopped at the row {row} of the table `{table}`: {cause}. Change or delete that row with a command, and it \
             goes on"
        ),
    })
}

/// The key of a row, in JSON.
fn shown_key(view: &View, name: &[u8]) -> io::Result<String> {
    let Some(bytes) = view.stored.get(Section::Data, name)? else { return Ok("(deleted)".to_owned()) };
    let key = view.schema.decode(name, &bytes)?.key_as_json().unwrap_or_else(|error| format!("({error})"));
    Ok(match key.char_indices().nth(SHOWN_KEY_CHARS) {
        Some((end, _)) => format!("{}…", key.split_at(end).0),
        None => key,
    })
}
