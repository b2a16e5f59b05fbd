//! Which files to merge, so that reads stay fast and outdated data leaves the disk.
//!
//! A merge writes all of its result before its inputs are deleted. So with little space, outdated data is removed in steps that each
//! need only a few files: the upper levels [move down](Merger::push_down), and then the files of the last level are
//! [written again](Merger::sweep), one by one.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, MutexGuard};

use lsm_tree::compaction::{CompactionStrategy, Leveled, MoveDown, PullDown};
use lsm_tree::{AbstractTree as _, AnyTree, Error, SeqNo, Slice, Table};
use quorate_rt::nonpoison::Mutex;

use crate::engine::files::{Adding, Files, is_lack_of_space};
use crate::engine::filter::{Control, Keys, Orders};
use crate::engine::tree::guard;
use crate::engine::{FREED_MIN, Garbage, Layout};

const MIB: u64 = 1024 * 1024;

/// Size of the files for keys and small values, in bytes. In between, it is a 128th of the state. Syncs of the log wait while a file is
/// deleted, so they are small.
const FILE_BYTES: [u64; 2] = [2 * MIB, 16 * MIB];

/// Size of the files for large values, in bytes. One is written again when a quarter of it is out of date.
pub(super) const LARGE_VALUES_FILE_BYTES: u64 = 8 * MIB;

/// The part of such files that one merge writes again. What is current in them is then an eighth of all large values at most.
pub(super) const LARGE_VALUES_PART: f32 = 1.0 / 6.0;

/// Number of new files that are merged together. A read may look into each; with fewer, merges write more. In between, it grows by one
/// for each [`OVERLAPPING_STEP_BYTES`] of the state or of the free space, so that their merge fits.
const OVERLAPPING: [u64; 2] = [2, 8];
const OVERLAPPING_STEP_BYTES: u64 = 256 * MIB;

/// Space that is kept free beside an eighth of the state, and outdated data that may stay beside as much as is current, in bytes.
const SPARE_BYTES: u64 = 32 * MIB;

/// Free space that each merge leaves to the log and to new files, in bytes.
const FREE_MIN: u64 = MIB;

/// Minimum size of outdated data that is worth removing on a full disk, in bytes. For a larger state, it is a 64th.
const OUTDATED_MIN: u64 = MIB / 4;

/// Free space beside the needs of merges at which a fleet may already refuse writes, in bytes. It keeps three segments of
/// 16 MiB for its log, cannot use a part of a fourth, and needs space for the snapshots of states in memory.
const LOG_RESERVE_BYTES: u64 = 128 * MIB;

/// The last level of the tree, and the one that has all rows above it during a [sweep](Merger::sweep).
const LAST: u8 = 6;
const GATHERED: u8 = 4;

/// The merges of a tree.
pub(super) struct Merges {
    control: Arc<Control>,
    /// See [`needs`](Self::needs).
    needs: AtomicU64,
    /// By how many bytes the files exceed the estimate of the current data when nothing in them is outdated. Locked during merges.
    excess_min: Mutex<i128>,
    garbage: Mutex<Garbage>,
    /// Whether a file has damage that its merge removes.
    is_demanded: AtomicBool,
}

/// Merges files. There is one at a time.
pub(super) struct Merger<'a> {
    merges: &'a Merges,
    files: &'a Files,
    excess_min: MutexGuard<'a, i128>,
    /// Lets readers go on with the newest files, so that those before can be deleted.
    move_readers: &'a dyn Fn(),
}

impl Merges {
    pub(super) fn new(control: Arc<Control>, tree: &AnyTree) -> Self {
        // It is unknown how much is outdated. If the disk is full, it is worth finding out.
        let excess_min = Mutex::new(-i128::from(tree.disk_space() / 32));
        Self {
            control,
            needs: AtomicU64::new(needs(tree)),
            excess_min,
            garbage: Mutex::default(),
            is_demanded: AtomicBool::new(false),
        }
    }

    /// Records that the opened files are smaller than the estimate of their data, because names share prefixes. That would otherwise
    /// hide the rows that were deleted before the start.
    pub(super) fn allow_for_compression(&self, saved_bytes: u64) {
        *self.excess_min.lock() -= i128::from(saved_bytes);
    }

    pub(super) fn set_garbage(&self, garbage: Garbage) {
        *self.garbage.lock() = garbage;
    }

    /// Lets the next merge remove outdated data, which writes all files again if there is space.
    pub(super) fn demand_removal(&self) {
        self.is_demanded.store(true, Relaxed);
    }

    /// Fails after [`stop`](Self::stop).
    pub(super) fn check(&self) -> io::Result<()> {
        self.control.check()
    }

    fn garbage(&self) -> Garbage {
        self.garbage.lock().clone()
    }

    /// Free space that merges need, in bytes, beside what the running one has taken.
    pub(super) fn needs(&self) -> u64 {
        self.needs.load(Relaxed).saturating_sub(self.control.taken())
    }

    /// Counts a new file. Many may arrive during one merge, and the node must keep the space for their own merge from now on.
    pub(super) fn count_added(&self, tree: &AnyTree, bytes: u64) {
        self.control.count_added(bytes);
        self.needs.store(needs(tree), Relaxed);
    }

    /// Whether the new files must be merged before one of this size is added. The tree can only merge all of them at once. If they
    /// outgrew the free space, no deletion would reach the files below them again.
    pub(super) fn is_behind(&self, files: &Files, bytes: u64) -> io::Result<bool> {
        if files.folder.layout == Layout::Single || files.tree.l0_run_count() < 2 {
            return Ok(false);
        }
        let new_bytes = levels_bytes(&files.tree).first().map_or(bytes, |old| old.saturating_add(bytes));
        Ok(new_bytes > files.folder.free()?.saturating_add(self.control.taken()) / 3)
    }

    /// Ends merges, before the files are closed.
    pub(super) fn stop(&self) {
        self.control.stop();
    }

    /// Waits until no files are being merged.
    pub(super) fn merger<'a>(&'a self, files: &'a Files, move_readers: &'a dyn Fn()) -> Merger<'a> {
        Merger { merges: self, files, excess_min: self.excess_min.lock(), move_readers }
    }
}

impl Merger<'_> {
    /// Merges some files, if that is due. Returns whether more may be due.
    ///
    /// # Errors
    ///
    /// A [lack of space](is_lack_of_space), `Interrupted` after [`Merges::stop`], and errors of the files.
    pub(super) fn merge(&mut self) -> io::Result<bool> {
        // While somebody reads old files, removing outdated data would only take more space.
        let is_released = self.release()?;
        self.drop_garbage()?;
        let usual = self.merge_levels();
        let has_space = match &usual {
            Ok(false) => true,
            Err(error) if is_lack_of_space(error) => false,
            _ => return usual,
        };
        let (current, excess) = self.excess();
        let outdated = u64::try_from(excess - *self.excess_min).unwrap_or(u64::MAX);
        let is_demanded = self.merges.is_demanded.load(Relaxed);
        let is_due = !has_space || is_demanded || outdated >= self.outdated_max(current)?;
        if !is_released || !is_due {
            return usual;
        }

        // The rows of a slot are adjacent, so a small deletion leaves most files as they are.
        let is_little = self.files.folder.layout == Layout::Slots && outdated < current / 4;
        if is_little && has_space && !is_demanded {
            self.remove_in_steps()?;
        } else {
            self.remove_outdated(current)?;
        }
        self.merges.is_demanded.fetch_and(!is_demanded, Relaxed);

        // What was deleted in the meantime may still be there.
        let (current_now, excess) = self.excess();
        *self.excess_min = excess - i128::from(current.saturating_sub(current_now));
        usual.map(|_| true)
    }

    /// Merges the level that is too large, if there is one. Returns whether there was.
    pub(super) fn merge_levels(&self) -> io::Result<bool> {
        let [least, most] = OVERLAPPING;
        let available = self.files.tree.disk_space().max(self.files.folder.free()?);
        let overlapping = (least + available / OVERLAPPING_STEP_BYTES).min(most);
        self.close_gaps()?;
        let has_merged = self.step(self.leveled(overlapping as u8), Keys::new())?;
        #[cfg(test)]
        MergeCounts::add(|counts| counts.of_levels += usize::from(has_merged));
        Ok(has_merged)
    }

    /// Moves levels down while the next one is empty, which costs nothing. In a debug build, the tree would panic instead.
    fn close_gaps(&self) -> io::Result<()> {
        let gap = || {
            let levels = levels_bytes(&self.files.tree);
            (1..LAST).rfind(|level| matches!(levels.get(usize::from(*level)..), Some([(1..), 0, ..])))
        };
        while let Some(level) = gap() {
            self.step(MoveDown(level, level + 1), Keys::new())?;
        }
        Ok(())
    }

    /// The estimated size of the current data, and by how much the files exceed it, in bytes.
    fn excess(&mut self) -> (u64, i128) {
        let current = self.files.adding();
        let excess = i128::from(self.files.tree.disk_space()) - i128::from(*current);
        *self.excess_min = excess.min(*self.excess_min);
        (*current, excess)
    }

    /// Size of outdated data at which it is removed, in bytes: half of the space that is left, within limits. Deleted keys stay in the
    /// files below until their tombstones get there. Those are small, so that may take long.
    ///
    /// A removal may write all files again. The lower limit keeps that work in proportion to the space that it frees.
    fn outdated_max(&self, current: u64) -> io::Result<u64> {
        let size = self.files.tree.disk_space();
        let left = self.files.folder.free()?.saturating_sub(self.merges.needs());
        Ok(match self.files.folder.layout {
            Layout::Single => {
                (left / 2).max(size / 64).max(OUTDATED_MIN).min(current.saturating_add(SPARE_BYTES))
            }
            Layout::Slots => {
                let left = left.saturating_sub(LOG_RESERVE_BYTES);
                (left / 2).max(size / 128).min(current / 2).max(FREED_MIN)
            }
        })
    }

    /// Deletes the files that have only garbage. That writes nothing but the list of files.
    fn drop_garbage(&self) -> io::Result<()> {
        let garbage = self.merges.garbage();
        let span_around = |file: &Table| {
            let range = &file.metadata.key_range;
            garbage.around(range.min()).filter(|span| **range.max() < *span.end).cloned()
        };
        let mut spans: Vec<_> =
            self.files.tree.current_version().iter_tables().filter_map(span_around).collect();
        spans.sort_by(|one, other| one.start.cmp(&other.start));
        spans.dedup();
        #[cfg(test)]
        MergeCounts::add(|counts| counts.dropped_spans += spans.len());
        spans.into_iter().try_for_each(|span| self.run(Keys::new(), |_| self.files.tree.drop_range(span)))
    }

    /// Interrupts a removal whose inputs stay for their readers, before it has filled the disk instead of freeing it.
    fn check_pinned(&self) -> io::Result<()> {
        let folder = &self.files.folder;
        if folder.layout == Layout::Slots && self.files.pinned_bytes() > folder.free()? {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn remove_outdated(&self, current: u64) -> io::Result<()> {
        let result = current.min(levels_bytes(&self.files.tree).iter().sum());
        let free = self.files.folder.free()?;
        if result.saturating_add(self.free_min(free)) < free && fits(self.merge_all())? {
            return Ok(());
        }
        self.remove_in_steps()
    }

    fn remove_in_steps(&self) -> io::Result<()> {
        fits(self.push_down())?;
        self.sweep()
    }

    /// Merges all files until they are as small as possible: each merge finds large values outdated that the next ones remove.
    fn merge_all(&self) -> io::Result<()> {
        let tree = &self.files.tree;
        loop {
            let before = tree.disk_space();
            self.run(Keys::new(), |oldest| tree.major_compact(self.file_bytes(), oldest))?;
            #[cfg(test)]
            MergeCounts::add(|counts| counts.of_all_files += 1);
            self.remove_unused_large_values()?;
            if tree.disk_space() >= before || tree.stale_blob_bytes() < LARGE_VALUES_FILE_BYTES {
                return Ok(());
            }
        }
    }

    /// Merges the upper levels into the last one, the smallest step first. A few files stay: those that span too many below them, or
    /// reach beyond them.
    fn push_down(&self) -> io::Result<()> {
        loop {
            self.check_pinned()?;
            self.close_gaps()?;
            // Each upper level may hold one file, and the last one everything.
            let first = first_level(&levels_bytes(&self.files.tree));
            let mut ratios = vec![1.0; usize::from(LAST - 1).saturating_sub(first)];
            ratios.push(1e9);
            if !self.step(self.leveled(1).with_level_ratio_policy(ratios), Keys::new())? {
                return Ok(());
            }
        }
    }

    /// Writes each file of the last level again, without garbage and the keys that a level above has too.
    fn sweep(&self) -> io::Result<()> {
        let (mut after, mut result) = (None, Ok(()));
        loop {
            self.merges.check()?;
            self.check_pinned()?;
            let adding = self.files.adding();
            self.gather()?;
            let next = self
                .level(LAST)
                .into_iter()
                .find(|file| Some(file.metadata.key_range.min()) > after.as_ref());
            let Some(file) = next else { break };
            after = Some(file.metadata.key_range.max().clone());
            let mut outdated = guard(|| self.outdated_in(&file))?;
            outdated.extend(guard(|| Ok(self.garbage_in(&file)))?);
            drop(file);
            if !fits(self.write_again(adding, outdated))? {
                result = Err(io::ErrorKind::StorageFull.into());
            }
        }
        result
    }

    /// Merges all upper levels into one, the oldest rows first.
    fn gather(&self) -> io::Result<()> {
        for level in (0..LAST).rev().filter(|level| *level != GATHERED) {
            if !self.level(level).is_empty() {
                self.step(PullDown(level, GATHERED), Keys::new())?;
            }
        }
        Ok(())
    }

    /// The keys in a file of the last level that have newer rows above.
    fn outdated_in(&self, file: &Table) -> Result<Keys, Error> {
        let (range, mut newer) = (&file.metadata.key_range, Keys::new());
        for above in self.level(GATHERED) {
            for row in above.range(range.min().clone()..=range.max().clone()) {
                newer.insert((*row?.key.user_key).into());
            }
        }
        let mut outdated = Keys::new();
        if !newer.is_empty() {
            for row in file.scan()? {
                outdated.extend(newer.take(&*row?.key.user_key));
            }
        }
        Ok(outdated)
    }

    /// A key of garbage within the range of a file, if the file may have garbage. Each merge drops all of it.
    fn garbage_in(&self, file: &Table) -> Option<Box<[u8]>> {
        let range = &file.metadata.key_range;
        let garbage = self.merges.garbage();
        let mut spans = garbage.after(range.min()).take_while(|span| *span.start <= **range.max());
        // An error counts as a row: a merge does not need the index, which may be what is damaged.
        let span = spans
            .find(|span| file.range(Slice::from(&*span.start)..Slice::from(&*span.end)).next().is_some())?;
        Some(span.start.as_slice().max(range.min()).into())
    }

    /// Writes the file of the last level that has these keys again, without them.
    ///
    /// The tree has no call for that. But it merges a level that is too large with as few files below as possible. So the level above
    /// the last one gets a single row, a copy of the newest one for one of the keys, and may hold nothing.
    fn write_again(&self, adding: Adding<'_>, outdated: Keys) -> io::Result<()> {
        let Some(key) = outdated.iter().min() else { return Ok(()) };
        let value = match self.merges.garbage().around(key) {
            Some(_) => None,
            None => guard(|| self.files.tree.get(key, SeqNo::MAX))?,
        };
        self.files.add(&adding, [(key.to_vec(), value.map(|value| value.to_vec()))].into_iter())?;
        self.step(MoveDown(0, LAST - 1), Keys::new())?;
        self.step(self.leveled(0), outdated)?;
        #[cfg(test)]
        MergeCounts::add(|counts| counts.swept_files += 1);
        self.remove_unused_large_values()
    }

    /// Deletes the files whose large values are all outdated. Only a later merge than the one that finds that out does it, so this
    /// merges a level that is empty with itself.
    fn remove_unused_large_values(&self) -> io::Result<()> {
        if self.files.tree.stale_blob_bytes() > 0 && self.level(1).is_empty() {
            self.step(PullDown(1, 1), Keys::new())?;
        }
        Ok(())
    }

    /// Runs the merge that a strategy chooses. Returns whether the files have changed.
    fn step(&self, strategy: impl CompactionStrategy + 'static, outdated: Keys) -> io::Result<bool> {
        let tree = &self.files.tree;
        let before = tree.current_version().id();
        self.run(outdated, |oldest| tree.compact(Arc::new(strategy), oldest))?;
        Ok(tree.current_version().id() != before)
    }

    /// Runs a merge, which gets the oldest moment that somebody may read. Then deletes its inputs.
    fn run(&self, outdated: Keys, merge: impl FnOnce(SeqNo) -> Result<(), Error>) -> io::Result<()> {
        let free = self.files.folder.free()?;
        let orders = Orders {
            free,
            free_min: self.free_min(free),
            outdated,
            garbage: self.merges.garbage(),
            syncs: Some(self.files.syncs()),
        };
        self.merges.control.run(orders, || {
            self.files.merge(merge)?;
            self.release().map(drop)
        })
    }

    /// Deletes the files that were merged, unless somebody reads them. Returns whether none is left.
    fn release(&self) -> io::Result<bool> {
        (self.move_readers)();
        self.merges.needs.store(needs(&self.files.tree), Relaxed);
        self.files.release()
    }

    /// A merge may take the space that is kept for it, and half of the rest.
    fn free_min(&self, free: u64) -> u64 {
        (free.saturating_sub(self.merges.needs()) / 2).max(FREE_MIN)
    }

    /// The strategy that merges this many new files, and allows as many in the level below.
    fn leveled(&self, files: u8) -> Leveled {
        Leveled::default().with_table_target_size(self.file_bytes()).with_l0_threshold(files)
    }

    fn file_bytes(&self) -> u64 {
        let [least, most] = FILE_BYTES;
        (self.files.tree.disk_space() / 128).clamp(least, most)
    }

    /// The files of a level. Except in the first one, they are in the order of their keys.
    fn level(&self, level: u8) -> Vec<Table> {
        let version = self.files.tree.current_version();
        let runs = version.level(level.into()).into_iter().flat_map(|level| level.iter());
        runs.flat_map(|run| run.iter().cloned()).collect()
    }
}

/// Free space that the merges of a tree need, in bytes.
fn needs(tree: &AnyTree) -> u64 {
    let levels = levels_bytes(tree);
    let small: u64 = levels.iter().sum();
    let large = tree.current_version().blob_files.on_disk_size();
    let size = small + large;

    // Large values are written again only by a merge of all files that refer to them.
    let of_large_values = small.min(large);
    // Each sweep copies all tombstones. A row that is twice as large as its tombstone frees the space for that copy. A row with a long key
    // is smaller than that, because a tombstone takes as much of the index as a row.
    let of_index = size.saturating_sub(tree.disk_space());
    let usual = size / 8 + SPARE_BYTES + of_large_values + of_index;

    let below = levels.get(..usize::from(LAST)).and_then(|upper| upper.get(first_level(&levels)));
    let of_new_files = levels.first().into_iter().chain(below).sum::<u64>() + 2 * FREE_MIN;
    let largest = tree.current_version().iter_tables().map(bytes_on_disk).max();
    usual.max(of_new_files).max(largest.unwrap_or(0)).min(size)
}

/// Size of the files for keys and small values in each level, in bytes.
fn levels_bytes(tree: &AnyTree) -> Vec<u64> {
    let version = tree.current_version();
    let files = version.iter_levels().map(|level| level.iter().flat_map(|run| run.iter()));
    files.map(|files| files.map(bytes_on_disk).sum()).collect()
}

/// Size of a file up to its trailer, in bytes. The sizes that the tree reports leave out the index, which long keys make larger than the rows.
fn bytes_on_disk(file: &Table) -> u64 {
    *file.regions.metadata.offset()
}

/// The first level below the new files that is not empty, or else the last one.
fn first_level(levels_bytes: &[u64]) -> usize {
    let mut below = levels_bytes.iter().enumerate().skip(1);
    below.find(|(_, bytes)| **bytes > 0).map_or(LAST.into(), |(level, _)| level)
}

/// Whether there was enough space for something.
pub(super) fn fits(result: io::Result<()>) -> io::Result<bool> {
    match result {
        Err(error) if is_lack_of_space(&error) => Ok(false),
        result => result.map(|()| true),
    }
}

/// The merges of each kind that a thread has completed. Without these counts, a drawn test could pass because it reaches none.
#[cfg(test)]
#[derive(Debug, Default)]
pub(crate) struct MergeCounts {
    pub(crate) of_levels: usize,
    pub(crate) of_all_files: usize,
    pub(crate) swept_files: usize,
    pub(crate) dropped_spans: usize,
}

#[cfg(test)]
impl MergeCounts {
    thread_local!(static OF_THREAD: std::cell::RefCell<MergeCounts> = Default::default());

    pub(crate) fn take() -> Self {
        Self::OF_THREAD.take()
    }

    fn add(count: impl FnOnce(&mut Self)) {
        Self::OF_THREAD.with_borrow_mut(count);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::StdRng;
    use rand::seq::SliceRandom as _;
    use rand::{RngExt as _, SeedableRng as _};
    use tempfile::TempDir;

    use super::*;
    use crate::engine::tree::Tree;
    use crate::engine::{Names, Store as _};

    fn open(dir: &TempDir) -> Tree {
        Tree::open(dir.path(), Layout::Single, MIB as usize).unwrap()
    }

    fn all() -> Names {
        vec![0]..vec![u8::MAX]
    }

    /// Files, and the revision and the size of the value that each key must have in them.
    struct State {
        tree: Tree,
        model: BTreeMap<u64, (u64, usize)>,
        revision: u64,
        dir: TempDir,
    }

    impl State {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            Self { tree: open(&dir), model: BTreeMap::new(), revision: 0, dir }
        }

        /// Sets keys to values of this size, or deletes them.
        fn write(&mut self, keys: impl IntoIterator<Item = u64>, size: Option<usize>) {
            self.revision += 1;
            let value = size.map(|size| [&self.revision.to_le_bytes()[..], &vec![1; size]].concat());
            let mut changes = BTreeMap::new();
            for key in keys {
                match size {
                    Some(size) => self.model.insert(key, (self.revision, size)),
                    None => self.model.remove(&key),
                };
                changes.insert(key.to_be_bytes().to_vec(), value.clone());
            }
            // Like the summary of a state, this row makes all new files overlap.
            changes.insert(vec![u8::MAX], Some(Vec::new()));
            let bytes = changes.len() * (40 + size.unwrap_or(0));
            self.tree.add(&mut changes.into_iter(), bytes as u64, self.size()).unwrap();
        }

        fn size(&self) -> u64 {
            self.model.values().map(|(_, size)| 40 + *size as u64).sum()
        }

        fn merge(&self) -> io::Result<()> {
            while self.tree.merge(&|| ())? {}
            Ok(())
        }

        fn used(&self) -> u64 {
            self.tree.files.folder.used()
        }

        /// Fills the disk, except for this many bytes.
        fn leave(&self, free: u64) {
            self.tree.files.folder.set_capacity(self.used() + free);
        }

        /// Compares ranges and single reads with the model: they find the newest row in different ways.
        fn check(&self, keys: u64) {
            let rows = self.tree.rows();
            let decode = |value: Slice| (u64::from_le_bytes(value[..8].try_into().unwrap()), value.len() - 8);
            let found = rows.range(all()).map(Result::unwrap);
            let found =
                found.map(|row| (u64::from_be_bytes(row.key[..].try_into().unwrap()), decode(row.value)));
            assert!(found.eq(self.model.clone()));
            for key in (0..keys).step_by(7) {
                assert_eq!(
                    rows.get(&key.to_be_bytes()).unwrap().map(decode),
                    self.model.get(&key).copied(),
                    "{key}"
                );
            }
        }

        fn reopen(self) -> Self {
            drop(self.tree);
            let state = Self { tree: open(&self.dir), ..self };
            state.tree.set_size(state.size());
            state
        }
    }

    /// A state of about this size in bytes, whose keys were written in order or not. Returns their number too.
    fn filled(bytes: u64, size: usize, is_shuffled: bool) -> (State, u64) {
        let (mut state, count) = (State::new(), bytes / size as u64);
        state.leave(200 * MIB);
        let mut keys: Vec<_> = (0..count).collect();
        if is_shuffled {
            keys.shuffle(&mut StdRng::seed_from_u64(1));
        }
        for keys in keys.chunks(8 * MIB as usize / size) {
            state.write(keys.iter().copied(), Some(size));
            state.merge().unwrap();
        }
        (state, count)
    }

    #[test]
    fn deleted_data_leaves_the_disk() {
        let (mut state, keys) = filled(50 * MIB, 100_000, false);
        state.write(10..keys, None);
        state.merge().unwrap();
        // One file has the rest.
        assert!(state.used() < 9 * MIB, "{}", state.used());
        state.check(keys);
    }

    #[test]
    fn deletions_free_space_on_a_disk_that_has_only_what_is_kept_free() {
        // The sizes of the state and of its values, whether they were written in any order, and each how many keys one is deleted.
        for (bytes, size, is_shuffled, each) in [(64 * MIB, 1000, false, 10), (64 * MIB, 50_000, true, 2)] {
            let (mut state, keys) = filled(bytes, size, is_shuffled);
            let (before, needs) = (state.used(), state.tree.needs());
            assert!(needs <= before / 8 + SPARE_BYTES + MIB, "{needs} for {before}");
            state.leave(needs);
            state.write((0..keys).step_by(each), None);
            state.merge().unwrap();
            let (freed, deleted) = (before.saturating_sub(state.used()), bytes / each as u64);
            assert!(freed > deleted / 3, "{freed} of {deleted} with values of {size}");
            state.reopen().check(keys);
        }
    }

    #[test]
    fn a_merge_that_does_not_fit_leaves_nothing_behind_and_old_files_stay_for_their_readers() {
        let (mut state, keys) = filled(16 * MIB, 1000, true);
        let (old, count) = (state.tree.rows(), state.model.len());
        state.write(0..keys / 2, Some(999));
        state.write(keys / 4..keys, Some(998));
        state.merge().unwrap();
        state.write(0..keys / 2, Some(997));
        state.write(keys / 4..keys, Some(996));
        let before = state.used();
        state.leave(5 * MIB);
        assert_eq!(state.merge().unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(state.used(), before);
        assert_eq!(old.range(all()).map(Result::unwrap).count(), count);
        drop(old);
        state.leave(100 * MIB);
        state.merge().unwrap();
        assert!(state.used() < before / 2);
        state.reopen().check(keys);
    }

    #[test]
    fn merged_files_are_deleted_by_the_next_merge_and_not_by_their_last_reader_or_a_write() {
        let mut state = State::new();
        state.leave(200 * MIB);
        (0..4).for_each(|_| state.write(0..100, Some(500)));
        let reader = state.tree.rows();
        state.merge().unwrap();
        let before = state.used();
        drop(reader);
        state.write(0..1, None);
        assert!(state.used() > before);
        state.merge().unwrap();
        assert!(state.used() < before);
        state.check(100);
    }

    #[test]
    fn a_new_file_needs_space_before_the_next_merge_begins() {
        let mut state = State::new();
        state.write(0..100, Some(500));
        assert!(state.tree.needs() > 50_000);
    }

    #[test]
    fn new_files_do_not_outgrow_the_space_for_their_merge() {
        let dir = tempfile::tempdir().unwrap();
        let tree = Tree::open(dir.path(), Layout::Slots, MIB as usize).unwrap();
        let mut state = State { tree, model: BTreeMap::new(), revision: 0, dir };
        state.leave(12 * MIB);
        (0..8).for_each(|_| state.write(0..20, Some(100_000)));
        state.merge().unwrap();
    }

    /// Some steps find no space, so that what they leave meets later changes.
    #[test]
    fn steps_with_little_space_change_no_pair() {
        let ((mut state, keys), mut rng) = (filled(12 * MIB, 900, true), StdRng::seed_from_u64(2));
        for round in 0..12 {
            state.leave(100 * MIB);
            for size in [None, Some(rng.random_range(0..1500))] {
                let first = rng.random_range(0..keys);
                state.write((first..keys).step_by(rng.random_range(3..40)), size);
            }
            state.leave(rng.random_range(MIB..7 * MIB));
            fits(state.merge()).unwrap();
            state.check(keys);
            if round % 4 == 3 {
                state = state.reopen();
            }
        }
    }
}
