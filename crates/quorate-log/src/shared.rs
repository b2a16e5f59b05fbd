//! One log for many Raft groups: one write and one sync serve all of them.
//!
//! ```
//! # let dir = tempfile::tempdir()?;
//! use quorate_log::DiskDirectory;
//! use quorate_log::shared::{self, Opened, Options, Owner};
//!
//! let directory = DiskDirectory::open(dir.path())?;
//! let Opened { log, mut writer, .. } = shared::open(directory, Owner::default(), Options::with_limit(1 << 20))?;
//! log.create(7, b"orders")?;
//! log.save_vote(7, b"a vote")?;
//! let position = log.append(7, 0, &["an entry".into()])?;
//! writer.step()?;
//! assert!(log.durable()? >= position);
//! assert_eq!(log.read(7, 0..1, u64::MAX)?, ["an entry"]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Records
//!
//! Each change of a group is one entry of an ordinary [`Log`]: an appended entry, a vote, a truncation, a purge. So the files, the
//! [`Writer`], the guarantees and the recovery are [those of that log](crate). Its vote files hold the version of this format, and
//! the [`Owner`].
//!
//! A group begins with a record that describes all of it but its entries. That record is written again only when its segment is
//! collected. So a segment repeats nothing, and no second file has to agree with the log. Each group has a key that its caller
//! chooses. A removal follows all records of its key, and segments go oldest first, so a removed group never comes back.
//!
//! # Space
//!
//! The oldest segment is removed when nothing in it is needed. What is still needed is copied to the end of the log:
//!
//! - if seven eighths of the log are garbage;
//! - if the log exceeds [`Options::bytes_max`], and the garbage is at least three eighths of that limit;
//! - if the disk is nearly full, and copying frees some of it.
//!
//! Busy groups should not be copied again and again. So [`SharedLog::pinning`] names the groups that hold more than a small
//! remainder in the older half of the limit, and the caller purges them. A group that cannot be purged blocks no other: the files
//! then take about the limit plus the entries of that group. For a large state, copying its entries is cheaper than a snapshot; see
//! [`Options::defers_snapshots`].
//!
//! [`SharedLog::has_space`] turns false while three segments and the largest snapshot still fit on the disk. The log then keeps the
//! file of one more segment, which other programs cannot take. Votes, purges and removals use that rest, and the files of collected
//! segments. If that runs out too, they wait in memory until the disk has space.
//!
//! # Damage
//!
//! [`open`] refuses a damaged log. [`open_or_salvage`] keeps what is still readable, and marks the groups that may have lost a record.
//!
//! # Memory
//!
//! A group takes about 300 bytes, and 12 more for each entry. Recent records of all groups share [`Options::cache_bytes`].

mod collect;
mod group;
mod read;
mod record;
mod replay;
mod salvage;
mod snapshots;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard, OnceLock};

use bytes::Bytes;
use quorate::metrics::Latencies;
use quorate::rt::nonpoison::Mutex;

use self::collect::Collector;
use self::group::GroupIndex;
pub use self::record::FORMAT_VERSION;
use self::record::{ENTRY_MAX, LogChange, RecordPosition, stage};
use self::replay::RecordReplay;
pub use self::salvage::{Salvage, create_incomplete, open_or_salvage};
pub use self::snapshots::Snapshots;
use crate::error::LogError;
use crate::files::Directory;
use crate::log::{Log, limit};
use crate::recover::{OpenReport, open_with};
use crate::state::{LogBuffer, MARK_MAX};
use crate::writer::Writer;

/// Segments that entries leave free on the disk: for votes, and for the copies that let a full log shrink again.
const SEGMENTS_RESERVED: u64 = 3;
/// The part of a segment that no entry may use, as a divisor.
const RESERVE_KEPT_DIVISOR: u64 = 4;
/// Maximum number of committed indexes in one record.
const COMMITS_MAX: usize = 256;

/// The place of a write among all writes. It grows with each staged write; 0 is always durable.
pub type Position = u64;

/// A handle on an open shared log; clones share the log.
///
/// Writes take effect in memory at once, and never wait for the disk. They are durable once [`durable`](Self::durable) has reached
/// their position. A crash keeps a prefix of all writes, which may end between the entries of one append. A write that changes
/// nothing returns the position of the write before it.
///
/// Writes fail with [`LogError::NoGroup`] for an unknown key, and with [`LogError::TooLarge`] for an entry above 512 MiB or any other
/// value above 2 KiB. Such a write changes nothing. [`LogError::Failed`] and [`LogError::Closed`] are permanent.
pub struct SharedLog<D: Directory> {
    log: Log<D>,
    inner: Arc<SharedLogInner>,
}

struct SharedLogInner {
    /// Locked before the state of the log.
    table: Mutex<GroupTable>,
    hook: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// Whether a caller has seen no space, and may wait for the hook. The space can be back before the writer looks.
    has_lacked_space: AtomicBool,
    /// Size of the files for future segments, in bytes; written by the writer.
    spare_bytes: AtomicU64,
    /// Size of the largest snapshot, in bytes. Entries leave that much free too.
    snapshot_bytes: Arc<AtomicU64>,
    /// See [`SharedLog::leave_free`].
    left_free: Arc<AtomicU64>,
}

/// What the records of the log amount to.
#[derive(Default)]
struct GroupTable {
    groups: BTreeMap<u64, GroupIndex>,
    note: Option<(Bytes, RecordPosition)>,
    /// The groups whose committed index is not staged yet.
    commits: BTreeSet<u64>,
    pinning: BTreeSet<u64>,
    /// Key, index and place of the last entry that the collector found damaged.
    damaged: Option<(u64, u64, RecordPosition)>,
    /// Number of purges, truncations, removals and shrunken snapshots since the collector looked.
    deletions: usize,
    /// The position of the last write.
    position: Position,
}

/// Limits for memory and disk.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Options {
    /// Size of all files of the log, in bytes, that garbage collection aims to stay below. Counts as at least eight segments.
    pub bytes_max: u64,
    /// Size of a new segment, in bytes; at least 16 KiB. A larger entry gets a larger segment.
    pub segment_bytes: u64,
    /// Recent records kept in memory, in bytes. Records that are not yet written are kept in addition.
    pub cache_bytes: u64,
    /// Whether a group whose entries are smaller than its snapshot is left out of [`SharedLog::pinning`] while the disk has ample space.
    /// The files may then exceed `bytes_max` by twice the size of all snapshots. Off by default.
    pub defers_snapshots: bool,
}

impl Options {
    /// Options for a log of this size: at least 16 segments of at most 16 MiB, and a cache of 16 MiB.
    pub fn with_limit(bytes_max: u64) -> Self {
        Self {
            bytes_max,
            segment_bytes: (bytes_max / 16).min(16 << 20),
            cache_bytes: 16 << 20,
            defers_snapshots: false,
        }
    }
}

/// The owner of a shared log. Tells the log from that of another owner, and from an older copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Owner {
    /// Any number that no other owner has.
    pub id: u128,
    /// How often the log is known to have been opened. Only with zero, a missing log is created.
    pub openings: u64,
}

/// An open shared log.
#[derive(Debug)]
#[non_exhaustive]
pub struct Opened<D: Directory> {
    /// Handle for writing and reading.
    pub log: SharedLog<D>,
    /// The snapshots of the groups, in the same directory.
    pub snapshots: Snapshots<D>,
    /// The owner of the files, which the caller must step or spawn. It also collects the garbage.
    pub writer: Writer<D>,
    /// The owner, with this opening counted. Store it outside of the directory, and pass it to the next opening.
    pub owner: Owner,
    /// What opening found and repaired.
    pub report: OpenReport,
}

/// A group in a shared log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredGroup {
    /// The key with which it was created.
    pub key: u64,
    /// The label with which it was created.
    pub label: Bytes,
    /// The last saved vote.
    pub vote: Option<Bytes>,
    /// The last purged index, and the id that was passed with it.
    pub purged: Option<(u64, Bytes)>,
    /// The last saved committed index. After a crash, it may be an older one.
    pub committed: Option<u64>,
    /// Index of the first entry; `end` if there is none.
    pub first: u64,
    /// Index of the next entry; 0 in a new group.
    pub end: u64,
}

/// Opens the shared log in `directory`, or creates it. Reads every record.
///
/// # Errors
/// [`LogError::WrongLog`], and those of [`open`](crate::open). Acknowledged data is unchanged.
pub fn open<D: Directory>(directory: D, owner: Owner, options: Options) -> Result<Opened<D>, LogError> {
    let Options { bytes_max, segment_bytes, cache_bytes, defers_snapshots } = options;
    let options = crate::Options { segment_bytes, tail_bytes: cache_bytes, ..crate::Options::default() };
    let mut replay = RecordReplay::new(directory.location(), owner);
    let crate::Opened { log, mut writer, report } = open_with(directory.clone(), options, Some(&mut replay))?;
    let (table, owner) = replay.finish()?;

    let mut snapshots = Snapshots::open(directory, owner.id)?;
    let left_free = Arc::new(AtomicU64::new(0));
    reserve_space(&log, snapshots.largest(), Arc::clone(&left_free));

    let owner = Owner { openings: owner.openings.saturating_add(1), ..owner };
    log.save_vote(&record::encode_head(owner), Box::new(drop))?;
    writer.step()?;

    let inner = SharedLogInner {
        table: Mutex::new(table),
        hook: OnceLock::new(),
        has_lacked_space: AtomicBool::new(false),
        spare_bytes: AtomicU64::new(0),
        snapshot_bytes: snapshots.largest(),
        left_free,
    };
    let log = SharedLog { log, inner: Arc::new(inner) };

    snapshots.on_shrink = defers_snapshots.then(|| collect::survey_hook(&log));
    let deferred = defers_snapshots.then(|| snapshots.clone());
    let collector = Collector::new(log.clone(), bytes_max, deferred);
    let bytes_min = collect::SEGMENTS_MIN * log.log.shared.options.segment_bytes;
    writer.set_layer(Box::new(collector), bytes_max.max(bytes_min));
    Ok(Opened { log, snapshots, writer, owner, report })
}

/// Sets the free space below which the writer takes a spare and watches the disk. It lies above the point at which
/// entries stop.
fn reserve_space<D: Directory>(log: &Log<D>, snapshot_bytes: Arc<AtomicU64>, left_free: Arc<AtomicU64>) {
    let reserved = log.shared.options.segment_bytes.saturating_mul(SEGMENTS_RESERVED);
    log.leave_free(move || {
        let kept = snapshot_bytes.load(Ordering::Relaxed).saturating_add(left_free.load(Ordering::Relaxed));
        reserved.saturating_add(kept.saturating_mul(2))
    });
}

impl<D: Directory> SharedLog<D> {
    /// All groups, by key.
    pub fn groups(&self) -> Vec<StoredGroup> {
        self.table().groups.iter().map(|(key, group)| group.stored(*key)).collect()
    }

    /// One group, if it exists.
    pub fn group(&self, key: u64) -> Option<StoredGroup> {
        self.table().groups.get(&key).map(|group| group.stored(key))
    }

    /// The value last passed to [`set_note`](Self::set_note).
    pub fn note(&self) -> Option<Bytes> {
        self.table().note.as_ref().map(|(note, _)| note.clone())
    }

    /// Stores one small value for the whole log.
    pub fn set_note(&self, note: &[u8]) -> Result<Position, LogError> {
        limit(note.len(), MARK_MAX)?;
        self.write(|table, state| {
            table.note = Some((Bytes::copy_from_slice(note), stage(state, 0, LogChange::Note(note))));
            Ok(())
        })
    }

    /// Creates a group without entries.
    ///
    /// # Errors
    /// Also [`LogError::GroupExists`].
    pub fn create(&self, key: u64, label: &[u8]) -> Result<Position, LogError> {
        limit(label.len(), MARK_MAX)?;
        self.write(|table, state| {
            if table.groups.contains_key(&key) {
                return Err(LogError::GroupExists { key });
            }
            let mut group = GroupIndex::default();
            group.marks.label = label.to_vec();
            group.describe(state, key);
            table.groups.insert(key, group);
            Ok(())
        })
    }

    /// Removes a group, if it exists. Its snapshot stays.
    pub fn remove(&self, key: u64) -> Result<Position, LogError> {
        self.write(|table, state| {
            if table.groups.remove(&key).is_some() {
                stage(state, key, LogChange::Remove);
                table.commits.remove(&key);
                table.shrunk(key);
            }
            Ok(())
        })
    }

    /// Appends entries, which can be read at once. Limit them by [`queued_bytes`](Self::queued_bytes) and
    /// [`has_space`](Self::has_space).
    ///
    /// # Errors
    /// Also [`LogError::OutOfOrder`] unless `first` is the end of the group.
    pub fn append(&self, key: u64, first: u64, entries: &[Bytes]) -> Result<Position, LogError> {
        entries.iter().try_for_each(|entry| limit(entry.len(), ENTRY_MAX))?;
        self.write(|table, state| {
            let group = table.group(key)?;
            if first != group.end() || first.checked_add(entries.len() as u64).is_none() {
                return Err(LogError::OutOfOrder { index: first, expected: group.end() });
            }
            for entry in entries {
                let place = stage(state, key, LogChange::Entry(group.end(), entry));
                group.push(place);
            }
            Ok(())
        })
    }

    /// Replaces the bytes of an entry, if the group has it. This gets rid of a [damaged](Self::damaged) entry, and keeps those after it.
    pub fn overwrite(&self, key: u64, index: u64, entry: &[u8]) -> Result<Position, LogError> {
        limit(entry.len(), ENTRY_MAX)?;
        self.write(|table, state| {
            let group = table.group(key)?;
            if group.place(index).is_some() {
                group.relocate(index, stage(state, key, LogChange::Copy(index, entry)));
                table.shrunk(key);
            }
            Ok(())
        })
    }

    /// Deletes the entries of a group from index `from` on.
    pub fn truncate(&self, key: u64, from: u64) -> Result<Position, LogError> {
        self.write(|table, state| {
            let group = table.group(key)?;
            let from = from.max(group.first);
            if from < group.end() {
                stage(state, key, LogChange::Truncate(from));
                group.truncate(from);
                table.shrunk(key);
            }
            Ok(())
        })
    }

    /// Deletes the entries of a group up to and including `upto`, which may lie beyond the last one, and stores `id` with it.
    ///
    /// # Errors
    /// Also [`LogError::OutOfOrder`] for `u64::MAX`.
    pub fn purge(&self, key: u64, upto: u64, id: &[u8]) -> Result<Position, LogError> {
        limit(id.len(), MARK_MAX)?;
        self.write(|table, state| {
            let group = table.group(key)?;
            if upto == u64::MAX {
                return Err(LogError::OutOfOrder { index: upto, expected: group.end() });
            }
            if upto >= group.first {
                stage(state, key, LogChange::Purge(upto, id));
                group.purge(upto, id);
                table.shrunk(key);
            }
            Ok(())
        })
    }

    /// Saves the vote of a group.
    pub fn save_vote(&self, key: u64, vote: &[u8]) -> Result<Position, LogError> {
        limit(vote.len(), MARK_MAX)?;
        self.write(|table, state| {
            table.group(key)?.marks.vote = Some(vote.to_vec());
            stage(state, key, LogChange::Vote(vote));
            Ok(())
        })
    }

    /// Stores the committed index of a group. It causes no sync: it is written with a later batch, or when the log is closed.
    pub fn save_committed(&self, key: u64, index: u64) -> Result<(), LogError> {
        let saved = self.write(|table, _| {
            table.group(key)?.marks.committed = Some(index);
            table.commits.insert(key);
            Ok(())
        });
        saved.map(drop)
    }

    /// Wakes the writer if anything is staged. Staging alone does not.
    pub fn flush(&self) {
        let mut table = self.table();
        let mut state = self.log.shared.lock();
        if state.has_work() {
            self.stage_commits(&mut table, &mut state);
            drop(table);
            self.log.shared.wake(state);
        }
    }

    /// The position up to which all writes are durable.
    ///
    /// # Errors
    /// [`LogError::Failed`].
    pub fn durable(&self) -> Result<Position, LogError> {
        Ok(self.log.shared.state()?.durable)
    }

    /// Calls `hook` after each sync, a failure, and a change of [`pinning`](Self::pinning) or [`has_space`](Self::has_space). It runs on
    /// the writer's thread, while no lock is held. Only the first hook is set.
    pub fn on_durable(&self, hook: impl Fn() + Send + Sync + 'static) {
        let _ = self.inner.hook.set(Box::new(hook));
    }

    /// Same as [`read`](Self::read), but reads from memory only. Ends before an entry that needs the disk; `None` if the first one does.
    ///
    /// # Errors
    /// [`LogError::Failed`].
    pub fn read_memory(
        &self,
        key: u64,
        range: Range<u64>,
        bytes_max: u64,
    ) -> Result<Option<Vec<Bytes>>, LogError> {
        let table = self.table();
        let mut state = self.log.shared.state()?;
        let mut places = table.places(key, range, bytes_max).peekable();
        let is_absent = places.peek().is_none();
        let entries: Vec<_> = places.map_while(|place| read::cached(&mut state, place)).collect();
        Ok((is_absent || !entries.is_empty()).then_some(entries))
    }

    /// Reads the entries of a group from `range.start` on, until they reach `bytes_max`; at least one. Returns none if the first one is
    /// purged or absent, or the group is removed. Blocks if an entry needs the disk.
    ///
    /// # Errors
    /// [`LogError::Corrupt`] for a damaged entry. [`LogError::Io`], [`LogError::Shortage`] or [`LogError::Failed`].
    pub fn read(&self, key: u64, range: Range<u64>, bytes_max: u64) -> Result<Vec<Bytes>, LogError> {
        let locate = || self.table().places(key, range.clone(), bytes_max).collect::<Vec<_>>();
        let mut places = locate();
        loop {
            let error = match read::entries(&self.log.shared, &places) {
                Ok(entries) => return Ok(entries),
                Err((_, error)) => error,
            };
            // The segment may have been collected during the read.
            let now = locate();
            if now.starts_with(&places) {
                return Err(error);
            }
            places = now;
        }
    }

    /// Bytes that are staged and not yet written.
    pub fn queued_bytes(&self) -> u64 {
        self.log.shared.lock().queued
    }

    /// Whether the disk has space for more entries. Append none while it has not: votes and purges would wait behind them.
    ///
    /// After `false`, the hook of [`on_durable`](Self::on_durable) is called when space returns. This call may run the hook of
    /// [`Writer::on_work`].
    pub fn has_space(&self) -> bool {
        let state = self.log.shared.lock();
        let has_space = self.free_for_entries(&state) > state.queued;
        // The free space is the writer's last measurement. A reserve can grow while the writer sleeps, and then callers append nothing
        // that would wake it. So wake it here: it polls the disk while the flag is set.
        if !has_space && !self.inner.has_lacked_space.swap(true, Ordering::Relaxed) {
            self.log.shared.wake(state);
        }
        has_space
    }

    /// Lets [`has_space`](Self::has_space) keep this many more bytes free, for states that are stored on the same disk.
    pub fn leave_free(&self, bytes: u64) {
        self.inner.left_free.store(bytes, Ordering::Relaxed);
    }

    /// Same as [`Log::reuse_segments`]. The files that wait for reuse count towards [`Options::bytes_max`].
    pub fn reuse_segments(&self) {
        self.log.reuse_segments();
    }

    /// Same as [`Log::release_reusable_files`].
    pub fn release_reusable_files(&self) {
        self.log.release_reusable_files();
    }

    /// Bytes that the disk has for further entries, without the space that [`has_space`](Self::has_space) keeps free.
    pub fn bytes_for_entries(&self) -> u64 {
        self.free_for_entries(&self.log.shared.lock())
    }

    /// Whether entries of this size fit if they use the space that [`has_space`](Self::has_space) keeps free. Some is still left for
    /// votes and purges. Use this only for entries that stand before those that free space.
    pub fn has_reserve_for(&self, bytes: u64) -> bool {
        let state = self.log.shared.lock();
        let needed =
            state.queued.saturating_add(bytes).saturating_add(state.record_max() / RESERVE_KEPT_DIVISOR);
        self.log.available_bytes_max() >= needed
    }

    /// Whether there is still space for entries after a snapshot of `bytes` bytes has replaced one of `replaced` bytes.
    pub fn has_space_for_snapshot(&self, bytes: u64, replaced: u64) -> bool {
        self.fits_snapshot(&self.log.shared.lock(), self.log.available_bytes_max(), bytes, replaced)
    }

    /// The same for a snapshot of unknown size that is about to reach `bytes` bytes, of which `written` are on the disk. Blocks.
    pub fn has_space_for_stream(&self, bytes: u64, written: u64, replaced: u64) -> bool {
        // The writer's last measurement may include any share of the written bytes, so ask the disk.
        let free = self.log.shared.directory.free().unwrap_or(u64::MAX).saturating_add(written);
        let state = self.log.shared.lock();
        let usable = free.saturating_add(self.inner.spare_bytes.load(Ordering::Relaxed));
        let segments = usable.checked_div(state.segment_bytes).unwrap_or(0);
        let available = segments.saturating_mul(state.record_max()).saturating_add(state.left());
        // The replaced snapshot frees its space only at the end. Until then, the log must be able to store votes.
        let kept = state.segment_bytes.min(free / 2);
        free >= bytes.saturating_add(kept) && self.fits_snapshot(&state, available, bytes, replaced)
    }

    /// Key and index of an entry that cannot be copied because it is damaged. No segment from its own on is removed until the entry is
    /// purged or [overwritten](Self::overwrite).
    pub fn damaged(&self) -> Option<(u64, u64)> {
        let table = self.table();
        let (key, index, place) = table.damaged?;
        (table.groups.get(&key)?.place(index)? == place).then_some((key, index))
    }

    /// Size of the records that hold the entries of a group, in bytes.
    pub fn bytes_of(&self, key: u64) -> u64 {
        self.table().groups.get(&key).map_or(0, GroupIndex::bytes)
    }

    /// Size of all segment files, in bytes.
    pub fn bytes(&self) -> u64 {
        let segments = self.log.shared.lock().file_bytes();
        segments.saturating_add(self.inner.spare_bytes.load(Ordering::Relaxed))
    }

    /// The keys of the groups that hold more of the old segments than is cheap to copy. Take their snapshots, and purge them.
    pub fn pinning(&self) -> Vec<u64> {
        self.table().pinning.iter().copied().collect()
    }

    /// Asks to keep the entries of a group from index `from` on, for a member that lacks them. Returns false, and changes nothing, unless
    /// they take less than `bytes_max` and the disk has ample space.
    ///
    /// With [`Options::defers_snapshots`], the group then counts as having a snapshot of `bytes_max` bytes, until it is
    /// [released](Self::release) or the log is closed. So [`pinning`](Self::pinning) names it again when either condition ends.
    pub fn retain(&self, key: u64, from: u64, bytes_max: u64) -> bool {
        let mut table = self.table();
        let Some(group) = table.groups.get_mut(&key) else { return false };
        let has_space = {
            let state = self.log.shared.lock();
            collect::has_space_to_defer(
                state.file_bytes(),
                state.segments.len(),
                self.free_for_entries(&state),
            )
        };
        if !has_space || group.bytes_from(from) >= bytes_max {
            return false;
        }

        group.retained_bytes_max = bytes_max;
        table.pinning.remove(&key);
        collect::request_survey(table, &self.log.shared);
        true
    }

    /// Ends the effect of [`retain`](Self::retain).
    pub fn release(&self, key: u64) {
        let mut table = self.table();
        if let Some(group) = table.groups.get_mut(&key) {
            group.retained_bytes_max = 0;
            collect::request_survey(table, &self.log.shared);
        }
    }

    /// Latencies of the syncs. Each covers everything that was staged.
    pub fn syncs(&self) -> Latencies {
        self.log.syncs()
    }

    fn table(&self) -> MutexGuard<'_, GroupTable> {
        self.inner.table.lock()
    }

    fn fits_snapshot(&self, state: &LogBuffer, available: u64, bytes: u64, replaced: u64) -> bool {
        // A snapshot that becomes the largest one also raises the space that is kept free for the next.
        let raised = bytes.saturating_sub(self.inner.snapshot_bytes.load(Ordering::Relaxed));
        let grown = bytes.saturating_sub(replaced);
        grown == 0
            || self.without_reserve(state, available)
                > state.queued.saturating_add(grown).saturating_add(raised)
    }

    /// Bytes that the disk has for entries, as last measured by the writer.
    fn free_for_entries(&self, state: &LogBuffer) -> u64 {
        self.without_reserve(state, self.log.available_bytes_max())
    }

    /// The share of the `available` bytes that entries may use.
    fn without_reserve(&self, state: &LogBuffer, available: u64) -> u64 {
        let reserved = state.record_max().saturating_mul(SEGMENTS_RESERVED);
        let reserved = reserved.saturating_add(self.inner.left_free.load(Ordering::Relaxed));
        available.saturating_sub(reserved).saturating_sub(self.inner.snapshot_bytes.load(Ordering::Relaxed))
    }

    /// Changes the table and stages the records for it under one lock. So the order of the records is that of the changes.
    fn write(
        &self,
        change: impl FnOnce(&mut GroupTable, &mut LogBuffer) -> Result<(), LogError>,
    ) -> Result<Position, LogError> {
        let mut table = self.table();
        let mut state = self.log.shared.open_state()?;
        let before = state.end();
        change(&mut table, &mut state)?;
        if state.end() != before {
            state.staged.sync = true;
            table.position = state.end();
        }

        if cfg!(debug_assertions) {
            state.check();
        }
        Ok(table.position)
    }

    /// Stages the new committed indexes, unless votes may need the space.
    fn stage_commits(&self, table: &mut GroupTable, state: &mut LogBuffer) {
        if table.commits.is_empty()
            || self.log.available_bytes_max().saturating_sub(state.queued) < state.record_max()
        {
            return;
        }
        let keys = std::mem::take(&mut table.commits);
        let committed = |key| Some((key, table.groups.get(&key)?.marks.committed?));
        let commits: Vec<_> = keys.into_iter().filter_map(committed).collect();
        for commits in commits.chunks(COMMITS_MAX) {
            stage(state, 0, LogChange::Commits(commits.to_vec()));
        }
    }

    fn notify(&self) {
        if let Some(hook) = self.inner.hook.get() {
            hook();
        }
    }
}

impl GroupTable {
    fn group(&mut self, key: u64) -> Result<&mut GroupIndex, LogError> {
        self.groups.get_mut(&key).ok_or(LogError::NoGroup { key })
    }

    /// Records that a group has lost entries. The collector names the group again if it still holds too many.
    fn shrunk(&mut self, key: u64) {
        self.pinning.remove(&key);
        self.deletions = self.deletions.saturating_add(1);
    }

    /// The places of the entries that a read returns.
    fn places(&self, key: u64, range: Range<u64>, bytes_max: u64) -> impl Iterator<Item = RecordPosition> {
        let group = self.groups.get(&key);
        let start = range.start;
        let mut bytes = 0u64;
        range.map_while(move |index| {
            let place = group?.place(index)?;
            bytes = bytes.saturating_add(u64::from(place.len));
            (bytes <= bytes_max || index == start).then_some(place)
        })
    }
}

impl<D: Directory> Clone for SharedLog<D> {
    fn clone(&self) -> Self {
        Self { log: self.log.clone(), inner: Arc::clone(&self.inner) }
    }
}

impl<D: Directory> fmt::Debug for SharedLog<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let directory = self.log.shared.directory.location();
        f.debug_struct("SharedLog").field("directory", &directory).finish_non_exhaustive()
    }
}
