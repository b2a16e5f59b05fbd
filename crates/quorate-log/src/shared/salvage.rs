//! Salvage of a damaged shared log: writes what is still readable to a new log, which replaces the damaged one.
//!
//! The new log is written to the same directory, with a prefix before the name of each file. The damaged log is unchanged until the
//! new one is durable. The file [`DECIDED`] then commits the replacement, and each opening completes it, in steps that can be
//! repeated and need no disk space:
//!
//! 1. Remove the files of the damaged log, and rename [`DECIDED`] to [`MOVING`]. With [`KEEPING`] in place of [`DECIDED`], its segments
//!    are renamed instead.
//! 2. Remove the prefix from the names of the new files, and remove [`MOVING`].
//!
//! The vote files go first and come last. So [`open`], which knows nothing of these steps, refuses a log that is partly replaced.

mod groups;
mod scan;

use std::io;

use self::groups::{SalvagedGroup, SalvagedGroups, SalvagedLog};
use self::scan::DamagedLog;
use super::record::{LogChange, encode_head, stage};
use super::{Opened, Options, Owner, open};
use crate::end;
use crate::error::LogError;
use crate::files::{Directory, LockFailure, StoredFile as _};
use crate::log::Log;
use crate::recover::lock;
use crate::segment::{parse_segment_name, spare_name};
use crate::vote;
use crate::writer::Writer;

/// Begins the name of each file of the new log.
const NEW: &str = "new.";
/// Exists while the files of the damaged log are removed.
const DECIDED: &str = "salvage.decided";
/// Same as [`DECIDED`], if the damaged segments are kept.
const KEEPING: &str = "salvage.keeping";
/// Ends the name of each damaged segment that is kept.
const KEPT: &str = ".damaged";
/// Exists while the files of the new log are renamed.
const MOVING: &str = "salvage.moving";
/// Size of the records from which a batch of the new log is written, in bytes.
const BATCH_BYTES: u64 = 4 << 20;

/// The result of a salvage.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Salvage {
    /// Why the log could not be opened.
    pub cause: LogError,
    /// The keys of the groups that it has marked as damaged.
    pub damaged: Vec<u64>,
    /// Whether it has emptied the note, because the note or whole groups may be lost.
    pub is_incomplete: bool,
    /// Whether the damaged segments are kept as `*.seg.damaged`, because they hold intact entries that the new log lacks. Nothing reads
    /// these files. The next salvage that keeps its segments removes them.
    pub has_kept_segments: bool,
}

/// Same as [`open`], but replaces a damaged log by one with what is still readable. Snapshots stay as they are.
///
/// **A group that may have lost a record gets the empty vote**, and must never vote or acknowledge entries again. If a damaged record
/// has an intact header, that is the group of this record. If a record is lost with its header, or both vote files are, that is
/// every group. Other groups are unchanged, except that their committed index may be an older one.
///
/// **A lost entry becomes the empty entry**, also in a group that is not marked: if the indexes of a group skip exactly one, that lost
/// record was no vote and no truncation, and marks no group. It may have been a purge up to that index, which is then undone.
///
/// A marked group keeps its label, its last readable purge mark and committed index, and its intact entries, except those that a lost
/// truncation may have deleted, or that follow a very large hole. If that truncation was the only lost record, and no entry of its
/// group follows it, the entries that it has deleted return. For this, the caller must never truncate a committed entry, or use a
/// key again.
///
/// **The note becomes empty** if it may be lost, or if a whole group may be missing.
/// A group without a readable label is marked, and gets the empty label; if it has no entry and no vote either, it is missing.
///
/// After a crash or an error, call this function again: [`open`] does not complete a salvage.
///
/// # Errors
/// Those of [`open`] that are not damage. [`LogError::NoSpace`] unless the disk has space for the entries that are not purged.
/// [`LogError::Io`] if a read fails: a later attempt may read these bytes, so they are not treated as lost.
pub fn open_or_salvage<D: Directory>(
    directory: D,
    owner: Owner,
    options: Options,
) -> Result<(Opened<D>, Option<Salvage>), LogError> {
    lock(&directory).and_then(|_lock| complete(&directory))?;
    let cause = match open(directory.clone(), owner, options.clone()) {
        // A damaged version number looks like a newer format. The scan tells them apart.
        Err(cause @ (LogError::VoteLost { .. } | LogError::FormatTooNew { .. })) => cause,
        Err(cause) if cause.is_damage() && !matches!(cause, LogError::Io { .. }) => cause,
        opened => return Ok((opened?, None)),
    };
    let salvage = salvage(&directory, owner, &options, cause)?;
    Ok((open(directory, owner, options)?, Some(salvage)))
}

/// Creates a log in place of one that is lost entirely: it has no groups, and the empty note of a [salvage](open_or_salvage).
///
/// A crash may leave a log without the note. So pass a new directory, and give it its final name afterwards.
///
/// # Errors
/// [`LogError::WrongLog`] if the directory holds a log, and those of [`open`].
pub fn create_incomplete<D: Directory>(directory: D, owner: Owner, options: Options) -> Result<(), LogError> {
    let mut new = NewLog::create(directory, &options)?;
    new.push(0, LogChange::Note(&[]));
    new.finish(owner)
}

fn salvage<D: Directory>(
    directory: &D,
    owner: Owner,
    options: &Options,
    cause: LogError,
) -> Result<Salvage, LogError> {
    let _lock = lock(directory)?;
    let mut old = DamagedLog::open(directory, owner)?;
    let mut groups = SalvagedGroups::default();
    old.replay(&mut groups)?;
    let SalvagedLog { groups, note, is_incomplete, omits_entries } = groups.finish();

    // The new log may need the space of the spare, and of the pool.
    crate::pool::remove_files(directory);
    let _ = directory.remove(&spare_name());
    if let Err(error) = write(directory, &mut old, &groups, note.as_deref(), options) {
        tracing::error!(%cause, %error, "cannot salvage a damaged shared log; its records are unchanged");
        // If this fails too, the next opening removes the new files.
        let _ = complete(directory);
        return Err(error);
    }
    // This closes its last file, so that the removal frees the space.
    drop(old);
    let marker = if omits_entries { KEEPING } else { DECIDED };
    let decide = || {
        let mut replaced = directory.list()?.into_iter().filter(|name| omits_entries && name.ends_with(KEPT));
        replaced.try_for_each(|name| directory.remove(&name))?;
        directory.sync()?;
        directory.create(marker)?.sync_data()
    };
    decide().map_err(|error| LogError::io_or_full("creating", marker, directory, &error))?;
    complete(directory)?;
    let damaged = groups.iter().filter(|group| group.is_damaged).map(|group| group.key).collect();
    Ok(Salvage { cause, damaged, is_incomplete, has_kept_segments: omits_entries })
}

/// Writes the new log durably, beside the old one.
fn write<D: Directory>(
    directory: &D,
    old: &mut DamagedLog<D>,
    groups: &[SalvagedGroup],
    note: Option<&[u8]>,
    options: &Options,
) -> Result<(), LogError> {
    let mut new = NewLog::create(Prefixed(directory.clone()), options)?;
    if let Some(note) = note {
        new.push(0, LogChange::Note(note));
    }
    for SalvagedGroup { key, marks, first, entries, .. } in groups {
        new.push(*key, LogChange::Group(*first, marks.clone()));
        new = new.write_if_full()?;
        for (index, place) in (*first..u64::MAX).zip(entries) {
            let entry = place.map(|place| old.entry(place)).transpose()?;
            new.push(*key, LogChange::Entry(index, &entry.unwrap_or_default()));
            new = new.write_if_full()?;
        }
    }
    new.finish(old.owner)
}

/// Completes a replacement that is decided, or removes the files of one that is not. The caller holds the lock.
fn complete<D: Directory>(directory: &D) -> Result<(), LogError> {
    let completed = || {
        let names = directory.list()?;
        let exists = |marker: &&str| names.iter().any(|name| name == marker);
        let decided = [DECIDED, KEEPING].into_iter().find(exists);
        let mut new = names.iter().filter_map(|name| Some((name, name.strip_prefix(NEW)?)));
        if decided.is_none() && !exists(&MOVING) {
            return new.try_for_each(|(name, _)| directory.remove(name));
        }
        // A killed process may have created or renamed the marker without a sync.
        directory.sync()?;
        let is_vote = |name: &str| vote::NAMES.contains(&name);
        if let Some(marker) = decided {
            let is_record = |name: &str| name == end::NAME || parse_segment_name(name).is_some();
            let discard = |name: &String| match parse_segment_name(name) {
                Some(_) if marker == KEEPING => directory.rename(name, &format!("{name}{KEPT}")),
                _ => directory.remove(name),
            };
            for is_old in [is_vote, is_record] {
                names.iter().filter(|name| is_old(name)).try_for_each(discard)?;
                directory.sync()?;
            }
            directory.rename(marker, MOVING)?;
            directory.sync()?;
        }
        for are_votes in [false, true] {
            let mut files = new.clone().filter(|(_, name)| is_vote(name) == are_votes);
            files.try_for_each(|(from, to)| directory.rename(from, to))?;
            directory.sync()?;
        }
        directory.remove(MOVING)?;
        directory.sync()
    };
    completed().map_err(|error| LogError::io_or_full("salvaging", &directory.location(), directory, &error))
}

/// A shared log that is being filled. It has no index of its groups, and no garbage collection.
struct NewLog<D: Directory> {
    log: Log<D>,
    writer: Writer<D>,
}

impl<D: Directory> NewLog<D> {
    fn create(directory: D, options: &Options) -> Result<Self, LogError> {
        let options =
            crate::Options { segment_bytes: options.segment_bytes, tail_bytes: 0, ..Default::default() };
        let location = directory.location();
        let crate::Opened { log, writer, report } = crate::open(directory, options)?;
        if !report.created {
            return Err(LogError::WrongLog { directory: location, what: "holds a log already".into() });
        }
        Ok(Self { log, writer })
    }

    fn push(&mut self, key: u64, change: LogChange<'_>) {
        let mut state = self.log.shared.lock();
        stage(&mut state, key, change);
        state.staged.sync = true;
    }

    fn write_if_full(self) -> Result<Self, LogError> {
        if self.log.shared.lock().queued < BATCH_BYTES { Ok(self) } else { self.write() }
    }

    /// Writes all records. Unlike an open log, it does not wait for disk space or file descriptors.
    fn write(mut self) -> Result<Self, LogError> {
        self.writer.step().map_err(cause_of)?;
        self.writer.deferred_by().map_or(Ok(self), Err)
    }

    fn finish(self, owner: Owner) -> Result<(), LogError> {
        self.log.save_vote(&encode_head(owner), Box::new(drop))?;
        self.write()?.writer.finish().map_err(cause_of)
    }
}

fn cause_of(error: LogError) -> LogError {
    match error {
        LogError::Failed { cause } => *cause,
        error => error,
    }
}

/// The files of a locked directory whose names begin with [`NEW`], as a directory of their own.
#[derive(Clone)]
struct Prefixed<D>(D);

impl<D: Directory> Directory for Prefixed<D> {
    type File = D::File;
    type Lock = ();

    fn create(&self, name: &str) -> io::Result<D::File> {
        self.0.create(&format!("{NEW}{name}"))
    }

    fn open(&self, name: &str) -> io::Result<D::File> {
        self.0.open(&format!("{NEW}{name}"))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(&format!("{NEW}{from}"), &format!("{NEW}{to}"))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(&format!("{NEW}{name}"))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.0.list()?.iter().filter_map(|name| name.strip_prefix(NEW)).map(str::to_owned).collect())
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }

    fn free(&self) -> io::Result<u64> {
        self.0.free()
    }

    fn lock(&self) -> Result<(), LockFailure> {
        Ok(())
    }

    fn new_id(&self) -> u128 {
        self.0.new_id()
    }

    fn location(&self) -> String {
        self.0.location()
    }
}
