//! Garbage collection of a shared log, between the steps of its writer. The head of [`super`] gives the rules.
//!
//! The collector copies what the oldest segment still holds to the end, a part with each step. Then it purges that segment from the
//! underlying log. The purge follows the copies, so the file goes only once they are durable.
//!
//! **Why copy.** The records of all groups are interleaved. An idle group may have one entry in the oldest segment, and never purge it.
//! Without copies, that entry would keep its segment and all later ones, while the busy groups fill the disk.
//!
//! **Why oldest first**, even if a later segment has more garbage. A truncation, a purge or a removal is a record that cancels earlier
//! records. Suppose that segment 1 has the description and the entries of a group, and segment 2 has its removal. If segment 2 went
//! first, the next start would replay segment 1 and bring the group back. In log order, a record is never deleted before those that it
//! cancels, so it need not be tracked or copied.
//!
//! **Why the purge follows the copies.** The index points to a copy as soon as it is staged, so the oldest segment looks unused while
//! its copies are in memory only. If the file were deleted then, a power failure would lose acknowledged entries and votes. The purge
//! is a later record of the same log, so recovery never sees it without the copies.

use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};

use super::record::{LogChange, PREFIX, RecordPosition, stage};
use super::snapshots::ShrinkHook;
use super::{GroupTable, Position, SharedLog, Snapshots, read};
use crate::error::LogError;
use crate::files::Directory;
use crate::format::{FILE_HEADER, record_size};
use crate::log::LogInner;
use crate::sectors::capacity;
use crate::state::LogBuffer;
use crate::writer::Layer;

/// Minimum size limit, in segments.
pub(super) const SEGMENTS_MIN: u64 = 8;
/// Segments of the limit that are set aside: the newest, the spare, the copies of the oldest, and one for rounding.
const SEGMENTS_ASIDE: u64 = 4;
/// Number of steps over which the copying of a full segment is spread. The writes of the groups wait for each.
const STEPS: u64 = 16;
/// Maximum number of groups that surveys visit for each purge, truncation or removal.
const GROUPS_PER_DELETION: usize = 64;
/// Snapshots are deferred only while the free space is this multiple of the log. Their states may have grown by all of it.
const DEFERRAL_FREE_FACTOR: u64 = 4;
/// Maximum segments while snapshots are deferred. A survey visits the share of each group in each segment.
const DEFERRAL_SEGMENTS_MAX: usize = 2048;

pub(super) struct Collector<D: Directory> {
    log: SharedLog<D>,
    /// Set with [`Options::defers_snapshots`](super::Options::defers_snapshots).
    snapshots: Option<Snapshots<D>>,
    /// The size limit, in bytes of records.
    limit: u64,
    /// Size of the records that fill a stamped segment.
    segment_bytes: u64,
    /// The oldest segment that is not purged.
    oldest: u64,
    /// What is left to copy from that segment, the next one last.
    plan: Vec<Item>,
    /// A group with an entry in that segment that cannot be read. A purge of the group gets rid of it.
    unreadable: Option<u64>,
    /// The newest segment at the last survey, and whether the disk was nearly full. `None` if another survey is due.
    surveyed: Option<(u64, bool)>,
    /// Whether the writer was idle before this step.
    was_idle: bool,
    /// Whether the file of the next segment exists.
    has_spare: bool,
    /// The end of the log after the last step.
    end: u64,
    /// What the hook was last called for: the durable position, and whether there was space.
    notified: (Position, bool),
}

/// A record to copy.
#[derive(Clone, Copy)]
struct Item {
    key: u64,
    /// The index of an entry; `None` for the description of the group.
    index: Option<u64>,
    place: RecordPosition,
    /// Size of the copy, in bytes.
    size: u64,
}

/// The segments that are not purged, with their log offsets, and the end of the log.
struct Layout {
    starts: Vec<(u64, u64)>,
    newest: u64,
    end: u64,
}

/// The records that are still needed, in bytes.
struct Survey {
    /// By segment, as in the layout.
    live: Vec<u64>,
    /// The entries of each group, up to the size of its snapshot. A group that is named still counts, or its entries would be copied
    /// while its snapshot is written.
    deferred: u64,
    pinning: BTreeSet<u64>,
}

impl<D: Directory> Layer for Collector<D> {
    fn stepped(&mut self, spares: u64) -> bool {
        self.has_spare = spares > 0;
        let shared = &self.log.log.shared;
        let spare_bytes = spares.saturating_mul(shared.options.segment_bytes);
        self.log.inner.spare_bytes.store(spare_bytes, Ordering::Relaxed);
        let (durable, end) = {
            let state = shared.lock();
            (state.durable, state.end())
        };
        let has_space = self.log.has_space();
        let has_returned = has_space && self.log.inner.has_lacked_space.swap(false, Ordering::Relaxed);
        let now = (durable, has_space);
        if std::mem::replace(&mut self.notified, now) != now || has_returned {
            self.log.notify();
        }
        // Copy faster than the groups write. It is an error only if the log is closed.
        let written = end.saturating_sub(self.end);
        let has_staged =
            self.collect((self.segment_bytes / STEPS).max(written.saturating_mul(2))) == Ok(true);
        let shared = &self.log.log.shared;
        let state = shared.lock();
        self.end = state.end();
        if has_staged {
            shared.wake(state);
        }
        has_staged
    }

    fn idle(&mut self) {
        let mut table = self.log.table();
        self.was_idle = true;
        if let Ok(mut state) = self.log.log.shared.state() {
            self.log.stage_commits(&mut table, &mut state);
        }
    }

    fn needs_polling(&self) -> bool {
        self.log.inner.has_lacked_space.load(Ordering::Relaxed)
    }

    fn failed(&self) {
        self.log.notify();
    }
}

impl<D: Directory> Collector<D> {
    pub(super) fn new(log: SharedLog<D>, bytes_max: u64, snapshots: Option<Snapshots<D>>) -> Self {
        let has_space = log.has_space();
        let state = log.log.shared.lock();
        let segments = bytes_max.checked_div(state.segment_bytes).unwrap_or(0).max(SEGMENTS_MIN);
        let segment_bytes = capacity(state.segment_bytes, true).saturating_sub(FILE_HEADER as u64);
        let limit = (segments - SEGMENTS_ASIDE).saturating_mul(segment_bytes);
        let oldest = state.segments.front().map_or(0, |segment| segment.sequence);
        let (end, notified) = (state.end(), (state.durable, has_space));
        drop(state);
        Self {
            log,
            snapshots,
            limit,
            segment_bytes,
            oldest,
            plan: Vec::new(),
            unreadable: None,
            surveyed: None,
            was_idle: false,
            has_spare: false,
            end,
            notified,
        }
    }

    /// Purges what it can, and copies about `budget` bytes. Returns whether it staged anything.
    fn collect(&mut self, mut budget: u64) -> Result<bool, LogError> {
        let (oldest, mut has_copied) = (self.oldest, false);
        loop {
            self.review()?;
            if budget == 0 || self.plan.is_empty() {
                break;
            }
            budget = budget.min(self.copy_budget());
            if budget == 0 {
                // Purges may leave less to copy, so plan again in the next step.
                (self.plan, self.surveyed) = (Vec::new(), None);
                break;
            }
            let copied = self.copy(budget)?;
            has_copied |= copied > 0;
            budget = budget.saturating_sub(copied);
        }
        Ok(has_copied || self.oldest != oldest)
    }

    /// If anything has changed: names the groups that pin segments, purges unused segments, and plans to copy the oldest one.
    fn review(&mut self) -> Result<(), LogError> {
        let log = self.log.clone();
        let mut table = log.table();
        let state = log.log.shared.open_state()?;
        let (free_bytes, newest) = (log.free_for_entries(&state), state.header.sequence);
        let is_short = free_bytes < state.record_max().saturating_mul(2);
        let is_same = self.surveyed.replace((newest, is_short)) == Some((newest, is_short));
        // A survey visits every group, so with many groups it waits for several deletions, or until the log is idle.
        let was_idle = std::mem::take(&mut self.was_idle);
        let deletions_max = if was_idle { 0 } else { table.groups.len() / GROUPS_PER_DELETION };
        if is_same && table.deletions <= deletions_max {
            return Ok(());
        }
        table.deletions = 0;
        if self.oldest == newest {
            return Ok(());
        }
        let kept = state.segments.iter().filter(|segment| segment.sequence >= self.oldest);
        let starts = kept.map(|segment| (segment.sequence, segment.start)).collect();
        let mut layout = Layout { starts, newest, end: state.end() };
        drop(state);

        let limit = self.limit.min(layout.bytes().saturating_add(free_bytes));
        let may_defer = !is_short && has_space_to_defer(layout.bytes(), layout.starts.len(), free_bytes);
        let snapshots = self.snapshots.as_ref().filter(|_| may_defer);
        let Survey { mut live, deferred, mut pinning } = survey(&table, &layout, limit, is_short, snapshots);
        let unused = live.iter().take(live.len().saturating_sub(1)).take_while(|bytes| **bytes == 0).count();
        if unused > 0 {
            live.drain(..unused);
            layout.starts.drain(..unused);
            self.purge_before(self.oldest.saturating_add(unused as u64))?;
        }
        if self.plan.is_empty() && self.is_worth_copying(&layout, &live, deferred, is_short) {
            self.plan(&table, newest);
        }
        pinning.extend(self.unreadable.filter(|key| holds(&table, *key, self.oldest, newest)));
        if table.pinning != pinning {
            table.pinning = pinning;
            drop(table);
            log.notify();
        }
        Ok(())
    }

    fn is_worth_copying(&self, layout: &Layout, live: &[u64], deferred: u64, is_short: bool) -> bool {
        let (Some((_, sealed)), Some((_, newest_start))) = (live.split_last(), layout.starts.last()) else {
            return false;
        };
        let (Some(oldest_live), [(_, start), (_, oldest_end), ..]) =
            (sealed.first(), layout.starts.as_slice())
        else {
            return false;
        };
        let garbage = newest_start.saturating_sub(*start).saturating_sub(sealed.iter().sum());
        let live: u64 = live.iter().sum();
        let is_wasteful = garbage > live.saturating_mul(7).saturating_add(self.segment_bytes);
        // A pass over the log copies all entries of the deferred groups. It must free as much, or it would cost more than their snapshots.
        let garbage = garbage.saturating_sub(deferred);
        // Each segment has a little garbage, even a new one. Without the share of `live`, copying might never end.
        let is_over = layout.bytes() > self.limit && garbage > (self.limit / 8 * 3).max(live / 32);
        let is_cheap = *oldest_live <= oldest_end.saturating_sub(*start) / 2;
        is_wasteful || is_over || is_short && (is_cheap || garbage > (self.segment_bytes / 2).max(live / 8))
    }

    /// Lists the records of the oldest segment that are still needed.
    fn plan(&mut self, table: &GroupTable, newest: u64) {
        let is_old = |place: RecordPosition| place.segment(newest) == self.oldest;
        for (&key, group) in &table.groups {
            if is_old(group.home) {
                // A description that cannot be encoded stops the log when it is staged.
                let size = record_size(PREFIX + group.description().value().map_or(0, |value| value.len()));
                self.plan.push(Item { key, index: None, place: group.home, size });
            }
            let share = group.shares(newest).find(|(segment, _)| *segment == self.oldest);
            let (mut left, mut entries) = (share.map_or(0, |(_, bytes)| bytes), group.entries());
            while left > 0
                && let Some((index, place)) = entries.find(|(_, place)| is_old(*place))
            {
                left = left.saturating_sub(place.size());
                self.plan.push(Item { key, index: Some(index), place, size: place.size() });
            }
            debug_assert!(left == 0, "a share counts only the entries of its group");
        }
        if let Some((_, place)) = table.note.as_ref().filter(|(_, place)| is_old(*place)) {
            self.plan.push(Item { key: 0, index: None, place: *place, size: place.size() });
        }
        self.plan.sort_unstable_by_key(|item| std::cmp::Reverse(item.place));
    }

    /// Maximum bytes to copy now; zero unless the disk has space for the rest of the plan. Copies must never wait for space, because
    /// the votes would wait behind them.
    ///
    /// Records are written in order, and a segment is freed only after its last copy. Suppose that the disk fills up halfway through
    /// the plan. The next copy waits for a new segment, and all later records wait behind it: the votes, and also the purges that would
    /// free space. The log could then not free space by itself.
    fn copy_budget(&self) -> u64 {
        let sizes = self.plan.iter().map(|item| item.size);
        // A record that does not fit leaves the rest of its segment unused. Votes need some space too.
        let needed = sizes.clone().sum::<u64>() + sizes.max().unwrap_or(0) + self.segment_bytes / STEPS;
        // What is queued may begin a segment, which the writer still counts as free.
        let queued = self.log.queued_bytes();
        let taken = if queued == 0 { 0 } else { queued.saturating_add(self.segment_bytes) };
        let fits = |free_bytes: u64| free_bytes.saturating_sub(taken) >= needed;
        if fits(self.log.log.available_bytes()) {
            return u64::MAX;
        }
        // Snapshots may take the last free space at any time. So copy only what the spare can hold.
        if self.has_spare && taken == 0 && fits(self.log.log.available_bytes_max()) {
            self.segment_bytes / STEPS
        } else {
            0
        }
    }

    /// Copies about `budget` bytes of the plan, and at least one item. Returns the size of what it staged.
    fn copy(&mut self, budget: u64) -> Result<u64, LogError> {
        let (mut items, mut bytes) = (Vec::new(), 0u64);
        while bytes < budget
            && let Some(item) = self.plan.pop()
        {
            bytes = bytes.saturating_add(item.size);
            items.push(item);
        }
        let (entries, others): (Vec<_>, Vec<_>) = items.into_iter().partition(|item| item.index.is_some());
        let places: Vec<_> = entries.iter().map(|item| item.place).collect();
        let values = match read::entries(&self.log.log.shared, &places) {
            Ok(values) => values,
            Err((at, error)) => {
                if let Some(&Item { key, index: Some(index), place, .. }) = entries.get(at)
                    && error.is_damage()
                {
                    self.log.table().damaged = Some((key, index, place));
                    self.log.notify();
                }
                self.give_up(entries.get(at).map(|item| item.key), &error);
                return Ok(0);
            }
        };
        if self.plan.is_empty() {
            (self.plan, self.surveyed) = (Vec::new(), None);
        }
        let mut copied = 0;
        self.log.write(|table, state| {
            let before = state.end();
            others.iter().for_each(|item| copy_description(table, state, item));
            for (Item { key, index, place, .. }, entry) in entries.into_iter().zip(values) {
                // The group may have been truncated, purged or removed since the plan was made. Compare the position, not only the
                // index: the plan names entry 7, a new leader truncates the group and appends another entry 7, and then the copy of the
                // old entry would replace the acknowledged one. The table stays locked from this check until the copy is staged.
                if let (Some(group), Some(index)) = (table.groups.get_mut(&key), index)
                    && group.place(index) == Some(place)
                {
                    group.relocate(index, stage(state, key, LogChange::Copy(index, &entry)));
                }
            }
            copied = state.end().saturating_sub(before);
            Ok(())
        })?;
        Ok(copied)
    }

    /// Ends the plan at an entry that cannot be read, and names its group. The next change of the log plans again.
    fn give_up(&mut self, key: Option<u64>, error: &LogError) {
        self.plan = Vec::new();
        if std::mem::replace(&mut self.unreadable, key) != key {
            tracing::warn!(%error, key, "cannot copy an entry; its segment stays until its group is purged");
        }
        let mut table = self.log.table();
        let newest = self.log.log.shared.lock().header.sequence;
        if key.is_some_and(|key| holds(&table, key, self.oldest, newest) && table.pinning.insert(key)) {
            drop(table);
            self.log.notify();
        }
    }

    /// Purges the segments before this one from the underlying log.
    fn purge_before(&mut self, segment: u64) -> Result<(), LogError> {
        (self.oldest, self.plan, self.unreadable) = (segment, Vec::new(), None);
        let mut state = self.log.log.shared.lock();
        let kept = state.index.first_in(segment).or(state.index.next()).unwrap_or(0);
        // Also if the entries are purged already: a crash may have left their files.
        state.staged.purge = true;
        drop(state);
        kept.checked_sub(1).map_or(Ok(()), |upto| self.log.log.purge(upto, &[], Box::new(drop)))
    }
}

impl Layout {
    /// Size of all records.
    fn bytes(&self) -> u64 {
        self.starts.first().map_or(0, |(_, start)| self.end.saturating_sub(*start))
    }
}

/// Whether a log of this size may grow beyond its limit.
pub(super) fn has_space_to_defer(bytes: u64, segments: usize, free_bytes: u64) -> bool {
    bytes <= free_bytes / DEFERRAL_FREE_FACTOR && segments <= DEFERRAL_SEGMENTS_MAX
}

/// With `snapshots`, a group does not count as pinning while its entries are smaller than its snapshot, or are
/// [retained](SharedLog::retain).
fn survey(
    table: &GroupTable,
    layout: &Layout,
    limit: u64,
    is_short: bool,
    snapshots: Option<&Snapshots<impl Directory>>,
) -> Survey {
    let Layout { starts, newest, end } = layout;
    let oldest = starts.first().map_or(*newest, |(segment, _)| *segment);
    // Segments before this one are old: half of the limit was written after them.
    let young = starts.iter().rfind(|(_, start)| is_short || end.saturating_sub(*start) >= limit / 2);
    let young = young.map_or(oldest, |(segment, _)| *segment);
    // Together, the remainders that are copied take at most an eighth of the limit.
    let remainder_max = (limit / 8).checked_div(table.groups.len() as u64).unwrap_or(0);

    let (mut live, mut deferred, mut pinning) = (vec![0u64; starts.len()], 0u64, BTreeSet::new());
    let mut count = |segment: u64, bytes: u64| {
        if let Some(live) = live.get_mut(segment.saturating_sub(oldest) as usize) {
            *live = live.saturating_add(bytes);
        }
    };
    for (key, group) in &table.groups {
        count(group.home.segment(*newest), group.home.size());
        let mut remainder = 0u64;
        for (segment, bytes) in group.shares(*newest) {
            count(segment, bytes);
            remainder = remainder.saturating_add(if segment < young { bytes } else { 0 });
        }
        let bytes = group.bytes();
        let snapshot_bytes = snapshots.map_or(0, |it| it.size(*key).max(group.retained_bytes_max));
        deferred = deferred.saturating_add(bytes.min(snapshot_bytes));
        if bytes < snapshot_bytes {
            continue;
        }
        if remainder > remainder_max {
            pinning.insert(*key);
        }
    }
    if let Some((_, place)) = &table.note {
        count(place.segment(*newest), place.size());
    }
    Survey { live, deferred, pinning }
}

/// Asks for a survey when a snapshot shrinks.
///
/// A group may keep as many bytes of entries as its snapshot has. Suppose that it deletes its data, and takes a small snapshot without a
/// purge. An idle log would otherwise keep all those entries, far above its limit.
pub(super) fn survey_hook<D: Directory>(log: &SharedLog<D>) -> ShrinkHook {
    let inner = AssertUnwindSafe(Arc::downgrade(&log.inner));
    let shared = AssertUnwindSafe(Arc::downgrade(&log.log.shared));
    ShrinkHook(Arc::new(move || {
        let Some(inner) = inner.upgrade() else { return };
        let Some(shared) = shared.upgrade() else { return };
        request_survey(inner.table.lock(), &shared);
    }))
}

/// Lets the collector look at the groups again, although nothing was written.
pub(super) fn request_survey<D: Directory>(mut table: MutexGuard<'_, GroupTable>, log: &LogInner<D>) {
    table.deletions += 1;
    drop(table);

    // With many groups, the survey waits until the writer is idle again.
    let mut state = log.lock();
    state.quiet = false;
    log.wake(state);
}

/// Whether a group has entries in a segment.
fn holds(table: &GroupTable, key: u64, segment: u64, newest: u64) -> bool {
    table.groups.get(&key).is_some_and(|group| group.shares(newest).any(|(held, _)| held == segment))
}

/// Writes the description of a group or the note again, as it is now.
///
/// The old record is not copied, because the copy is replayed after all changes so far. If a group was described in term 3 and has
/// since voted in term 5, the old description would restore the vote of term 3, and the replica could vote twice in term 5.
fn copy_description(table: &mut GroupTable, state: &mut LogBuffer, item: &Item) {
    if let Some(group) = table.groups.get_mut(&item.key).filter(|group| group.home == item.place) {
        group.describe(state, item.key);
    }
    if let Some((note, place)) = table.note.as_mut().filter(|(_, place)| *place == item.place) {
        *place = stage(state, 0, LogChange::Note(note));
    }
}
