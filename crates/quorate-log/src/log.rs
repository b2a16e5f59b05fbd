//! The log handle: append, truncate, purge and read. Changes take effect in memory at once and are staged for the
//! [`Writer`](crate::Writer), which makes them durable.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, MutexGuard, OnceLock};

use bytes::Bytes;
use quorate::metrics::{Latencies, LatencyHistogram};
use quorate::rt::nonpoison::Mutex;

use crate::batch::EntryBatch;
use crate::error::LogError;
use crate::files::Directory;
use crate::format::RecordKind;
use crate::index::SegmentPosition;
use crate::sectors::{SectorLayout, SegmentFile};
use crate::segment::{SegmentReader, segment_name};
use crate::state::{Completion, DiskOperation, LogBuffer, MARK_MAX, Segment};
use crate::vote::VOTE_MAX;

/// Maximum number of segment files kept open for reading.
const HANDLES_MAX: usize = 16;

/// Limits for memory and disk.
#[derive(Debug, Clone)]
pub struct Options {
    /// Size of a segment file, in bytes; each entry must fit in one. Default 16 MiB, at least 16 KiB, at most 1 GiB.
    ///
    /// Applies to new segments only.
    pub segment_bytes: u64,
    /// Encoded entries kept in memory for recent reads, in bytes. Default 16 MiB.
    ///
    /// Entries that are not yet on the disk are kept in addition; `queue_bytes` limits them.
    pub tail_bytes: u64,
    /// Maximum bytes waiting for the disk; while more are waiting, [`Log::append`] fails. Default 64 MiB.
    pub queue_bytes: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self { segment_bytes: 16 << 20, tail_bytes: 16 << 20, queue_bytes: 64 << 20 }
    }
}

/// A handle on an open log; clones share the log.
///
/// Writes take effect in memory at once and in order: entries can be read when [`Log::append`] returns. The next step
/// of the [`Writer`](crate::Writer) makes them durable and calls the completion. After a failed write or sync every
/// call fails until the log is reopened.
pub struct Log<D: Directory> {
    pub(crate) shared: Arc<LogInner<D>>,
}

impl<D: Directory> Clone for Log<D> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared) }
    }
}

impl<D: Directory> fmt::Debug for Log<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Log").field("directory", &self.shared.directory.location()).finish_non_exhaustive()
    }
}

/// The entries that a log holds, and its purge and commit marks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogBounds {
    /// First and last index; `None` if the log holds no entry.
    pub entries: Option<(u64, u64)>,
    /// Last purged index, and the log id passed to [`Log::purge`] with it.
    pub purged: Option<(u64, Bytes)>,
    /// The log id last passed to [`Log::save_committed`]; `None` if there is none.
    pub committed: Option<Bytes>,
    /// Size of the entries held in memory, in bytes.
    pub tail_bytes: u64,
}

impl<D: Directory> Log<D> {
    /// Appends entries. They can be read at once; `done` is called when they are durable.
    ///
    /// The indexes must be consecutive and continue the log. The first entry of an empty log that was never purged may
    /// have any index. On failure nothing is appended and `done` is dropped.
    ///
    /// # Errors
    /// [`LogError::OutOfOrder`], [`LogError::TooLarge`] and [`LogError::QueueFull`] leave the log unchanged;
    /// [`LogError::Failed`] and [`LogError::Closed`] are permanent.
    pub fn append(&self, entries: &EntryBatch, done: Completion) -> Result<(), LogError> {
        let mut state = self.shared.open_state()?;
        state.admit(entries, self.shared.options.queue_bytes)?;

        // `admit` has found every payload.
        for entry in entries.iter().flatten() {
            state.stage(RecordKind::Entry, entry.index, entry.term, entry.payload, entry.payload_crc);
        }

        state.staged.completions.push(done);
        state.staged.sync = true;
        self.shared.wake(state);
        Ok(())
    }

    /// Deletes all entries from index `from` on; zero deletes all. `done` is called when the truncation is durable.
    ///
    /// # Errors
    /// [`LogError::Failed`] or [`LogError::Closed`].
    pub fn truncate(&self, from: u64, done: Completion) -> Result<(), LogError> {
        let mut state = self.shared.open_state()?;
        state.seal_piece();
        // Stage the record first: it may begin a segment, whose header must describe the log before the truncation.
        state.stage(RecordKind::Truncate, from, 0, &[], 0);
        state.index.truncate(from);
        state.tail.truncate(from);
        state.truncations = state.truncations.wrapping_add(1);
        state.staged.completions.push(done);
        state.staged.sync = true;
        self.shared.wake(state);
        Ok(())
    }

    /// Deletes all entries up to and including `upto`, and stores `id` as the last purged log id. `upto` may lie
    /// beyond the last entry. Segments without entries are removed once the purge is durable. Purging what is
    /// already purged does nothing.
    ///
    /// # Errors
    /// [`LogError::TooLarge`], [`LogError::Failed`] or [`LogError::Closed`].
    pub fn purge(&self, upto: u64, id: &[u8], done: Completion) -> Result<(), LogError> {
        let mut state = self.shared.open_state()?;
        limit(id.len(), MARK_MAX)?;
        if state.index.purged().is_none_or(|purged| purged < upto) {
            state.seal_piece();
            state.stage(RecordKind::Purge, upto, 0, id, crc32c::crc32c(id));
            state.index.purge(upto);
            state.purged = Some((upto, Bytes::copy_from_slice(id)));
            let written = state.written;
            state.tail.evict(Some(upto), written, self.shared.options.tail_bytes);
            state.staged.purge = true;
        }
        state.staged.completions.push(done);
        state.staged.sync = true;
        self.shared.wake(state);
        Ok(())
    }

    /// Stores a committed log id. It is written with the next batch, or when the log is idle, and never synced on its
    /// own. After a power failure, the log may hold an older one.
    ///
    /// # Errors
    /// [`LogError::TooLarge`], [`LogError::Failed`] or [`LogError::Closed`].
    pub fn save_committed(&self, id: Option<&[u8]>) -> Result<(), LogError> {
        let mut state = self.shared.open_state()?;
        limit(id.map_or(0, <[u8]>::len), MARK_MAX)?;
        state.committed = id.map(Bytes::copy_from_slice);
        state.committed_is_new = true;
        if std::mem::replace(&mut state.quiet, false) {
            // Wake an idle writer, so that it writes the id after its idle time.
            self.shared.wake(state);
        }
        Ok(())
    }

    /// Saves the vote; `done` is called when both copies are durable.
    ///
    /// # Errors
    /// [`LogError::TooLarge`], [`LogError::Failed`] or [`LogError::Closed`].
    pub fn save_vote(&self, vote: &[u8], done: Completion) -> Result<(), LogError> {
        let mut state = self.shared.open_state()?;
        limit(vote.len(), VOTE_MAX)?;
        state.vote = Some(Bytes::copy_from_slice(vote));
        state.seal_piece();
        let vote = vote.to_vec();
        state.staged.operations.push_back(DiskOperation::Vote(vote));
        state.staged.completions.push(done);
        self.shared.wake(state);
        Ok(())
    }

    /// The last saved vote.
    ///
    /// # Errors
    /// [`LogError::Failed`].
    pub fn vote(&self) -> Result<Option<Bytes>, LogError> {
        Ok(self.shared.state()?.vote.clone())
    }

    /// First and last entry, and the purge and commit marks.
    ///
    /// # Errors
    /// [`LogError::Failed`].
    pub fn bounds(&self) -> Result<LogBounds, LogError> {
        let state = self.shared.state()?;
        Ok(LogBounds {
            entries: state.index.bounds(),
            purged: state.purged.clone(),
            committed: state.committed.clone(),
            tail_bytes: state.tail.bytes(),
        })
    }

    /// Reads the payloads of the entries in `range`, from the lowest index up, until `bytes_max` is reached; at least
    /// one if there is any. Also returns the index of the first.
    ///
    /// Recent entries come from memory; older ones are read from the disk by the calling thread.
    ///
    /// # Errors
    /// [`LogError::Faulty`] if an entry exists but its payload is damaged. [`LogError::Corrupt`], [`LogError::Io`]
    /// or [`LogError::Failed`].
    pub fn read(&self, range: Range<u64>, bytes_max: u64) -> Result<(u64, Vec<Bytes>), LogError> {
        let mut out = Vec::new();
        let mut bytes_left = bytes_max;
        let mut first = None;
        let mut truncations = None;
        loop {
            let mut state = self.shared.state()?;
            let Some((low, high)) = state.index.bounds() else { break };
            let was_truncated = *truncations.get_or_insert(state.truncations) != state.truncations;
            let was_purged = first.is_some_and(|first| first < low);
            if was_truncated || was_purged {
                // The log changed during this call: start over, to return a consistent view.
                out.clear();
                bytes_left = bytes_max;
                first = None;
                truncations = None;
                continue;
            }

            let start = *first.get_or_insert(range.start.max(low));
            let from = start.saturating_add(out.len() as u64);
            let to = range.end.min(high.saturating_add(1));
            if from >= to || (bytes_left == 0 && !out.is_empty()) {
                break;
            }

            state.seal_piece();
            let in_memory = state.tail.first().unwrap_or(u64::MAX);
            if from >= in_memory {
                state.tail.read(from, to, &mut bytes_left, &mut out);
                break;
            }

            // An entry within the bounds must never pass for absent.
            let unplaced = || LogError::broken("B4: each entry lies in a segment");
            let place = state.index.locate(from).ok_or_else(unplaced)?;
            let segment = state.segment(place.segment).ok_or_else(unplaced)?;
            drop(state);

            let to = to.min(in_memory).min(place.last.saturating_add(1));
            match self.read_disk(place, segment, from..to, &mut bytes_left, &mut out) {
                // Purged during the read, and the file perhaps reused: look up the bounds again.
                Err(_) if self.purged_since(from)? => {}
                other => other.map_err(|error| segment.layout.locate(error))?,
            }
        }
        Ok((first.unwrap_or(range.start), out))
    }

    /// Same as [`Log::read`], but reads from memory only; returns `None` if the disk is needed.
    ///
    /// # Errors
    /// [`LogError::Failed`].
    pub fn read_memory(
        &self,
        range: Range<u64>,
        bytes_max: u64,
    ) -> Result<Option<(u64, Vec<Bytes>)>, LogError> {
        let mut state = self.shared.state()?;
        let Some((low, high)) = state.index.bounds() else { return Ok(Some((range.start, Vec::new()))) };
        let from = range.start.max(low);
        let to = range.end.min(high.saturating_add(1));
        let mut out = Vec::new();
        if from < to {
            state.seal_piece();
            if state.tail.first().is_none_or(|first| from < first) {
                return Ok(None);
            }
            let mut bytes_left = bytes_max;
            state.tail.read(from, to, &mut bytes_left, &mut out);
        }
        Ok(Some((from, out)))
    }

    /// Whether [`Log::append`] accepts entries: fewer than `queue_bytes` are waiting for the disk.
    ///
    /// # Errors
    /// [`LogError::Failed`] or [`LogError::Closed`].
    pub fn is_ready(&self) -> Result<bool, LogError> {
        Ok(self.shared.open_state()?.queued < self.shared.options.queue_bytes)
    }

    /// Calls `ready` when fewer than `queue_bytes` are waiting for the disk; immediately if that is already so.
    pub fn when_ready(&self, ready: Completion) {
        let outcome = match self.shared.open_state() {
            Ok(mut state) if state.queued >= self.shared.options.queue_bytes => {
                state.waiting.push(ready);
                return;
            }
            Ok(_) => Ok(()),
            Err(error) => Err(error),
        };
        ready(outcome);
    }

    /// Bytes of entries that are certain to fit on the disk, as last measured by the writer.
    ///
    /// Appends beyond this are accepted, but wait in memory until there is space. Everything staged after them waits
    /// too: votes, truncations, and even the purge that would free space. So compare this with the size of the
    /// entries before appending.
    pub fn available_bytes(&self) -> u64 {
        self.shared.available_bytes.load(Ordering::Relaxed)
    }

    /// Like [`Log::available_bytes`], but counts the space that [`Log::leave_free`] reserves.
    pub fn available_bytes_max(&self) -> u64 {
        self.shared.available_bytes_max.load(Ordering::Relaxed)
    }

    /// Reserves disk space for other uses, such as the next snapshot. No segment is created in advance if that would
    /// leave fewer free bytes than `needed` returns, and [`Log::available_bytes`] does not count the reserve. Can be set only
    /// once; returns whether this call set it.
    pub fn leave_free(&self, needed: impl Fn() -> u64 + Send + Sync + 'static) -> bool {
        self.shared.reserve.set(Box::new(needed)).is_ok()
    }

    /// Lets new segments overwrite the files of purged ones, so that each byte is written once. Without this, each file is filled
    /// with zeroes first. Call it after each opening.
    ///
    /// Up to 64 files wait for reuse. They take at most an eighth of the space that is free beyond [`Log::leave_free`], and each is
    /// removed after a minute. See also [`Log::release_reusable_files`].
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// use quorate_log::{DiskDirectory, Options};
    ///
    /// let opened = quorate_log::open(DiskDirectory::open(dir.path())?, Options::default())?;
    /// opened.log.reuse_segments();
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn reuse_segments(&self) {
        self.shared.lock().reuses = true;
    }

    /// Lets the writer remove the files that wait for [reuse](Self::reuse_segments). Call it when a snapshot lacks space: the free space does
    /// not show a disk quota, and without the snapshot the log would fill these files and never be purged.
    pub fn release_reusable_files(&self) {
        self.shared.must_empty_pool.store(true, Ordering::Relaxed);
    }

    /// Passes each vote to `copy` before the log stores it, on the thread that steps the writer. So the last copy is never
    /// older than a vote that was reported as durable. An error of `copy` stops the log. Can be set only once; returns
    /// whether this call set it.
    pub fn copy_votes(&self, copy: impl Fn(&[u8]) -> io::Result<()> + Send + Sync + 'static) -> bool {
        self.shared.vote_copy.set(Box::new(copy)).is_ok()
    }

    /// Latencies of the syncs that made entries and other changes durable. Each covers everything that was waiting.
    pub fn syncs(&self) -> Latencies {
        self.shared.syncs.latencies()
    }

    /// Index up to which to purge so that the log keeps about `bytes`, in whole segments; `None` if it has no more.
    ///
    /// # Errors
    /// [`LogError::Failed`].
    pub fn last_before(&self, bytes: u64) -> Result<Option<u64>, LogError> {
        Ok(self.shared.state()?.last_before(bytes))
    }

    /// Stops accepting writes; the writer finishes those already staged.
    pub fn close(&self) {
        let mut state = self.shared.lock();
        state.closed = true;
        state.quiet = false;
        self.shared.wake(state);
    }

    fn purged_since(&self, index: u64) -> Result<bool, LogError> {
        Ok(self.shared.state()?.index.bounds().is_none_or(|(low, _)| index < low))
    }

    fn read_disk(
        &self,
        place: SegmentPosition,
        segment: Segment,
        range: Range<u64>,
        bytes_left: &mut u64,
        out: &mut Vec<Bytes>,
    ) -> Result<(), LogError> {
        let name = segment_name(place.segment);
        let file = self.shared.handle(place.segment, &name, segment.layout)?;
        let mut reader = SegmentReader::new(&*file, &name, self.shared.seed, segment.start);
        let mut position = place.position;
        let mut index = place.index;
        while index < range.end {
            let Some(record) = reader.record(position)? else {
                let what = format!("no record where entry {index} was written");
                return Err(LogError::corrupt(name, position, what));
            };
            let here = position;
            position = position.saturating_add(record.size());
            if record.kind != RecordKind::Entry {
                continue;
            }
            if record.index != index {
                let what = format!("found entry {} in place of entry {index}", record.index);
                return Err(LogError::corrupt(name, here, what));
            }
            index = index.saturating_add(1);

            if record.index < range.start {
                continue;
            }
            let len = u64::from(record.payload_len);
            if *bytes_left < len && !out.is_empty() {
                *bytes_left = 0;
                return Ok(());
            }
            *bytes_left = bytes_left.saturating_sub(len);

            let Some(payload) = reader.payload(here, &record)? else {
                return Err(LogError::Faulty {
                    index: record.index,
                    term: record.term,
                    file: name,
                    offset: here,
                });
            };
            out.push(Bytes::copy_from_slice(payload));
        }
        Ok(())
    }
}

type VoteCopy = Box<dyn Fn(&[u8]) -> io::Result<()> + Send + Sync>;

/// State shared by the writer and all handles of a log.
pub(crate) struct LogInner<D: Directory> {
    pub(crate) directory: D,
    pub(crate) options: Options,
    pub(crate) seed: u32,
    state: Mutex<LogBuffer>,
    /// Signalled when there is work for the writer.
    pub(crate) work: Condvar,
    /// Called when there is work for the writer; see [`Writer::on_work`](crate::Writer::on_work).
    pub(crate) hook: OnceLock<Box<dyn Fn() + Send + Sync>>,
    handles: Mutex<VecDeque<(u64, Arc<SegmentFile<D::File>>)>>,
    /// See [`Log::available_bytes`]; written by the writer.
    pub(crate) available_bytes: AtomicU64,
    /// See [`Log::available_bytes_max`]; written by the writer.
    pub(crate) available_bytes_max: AtomicU64,
    /// See [`Log::leave_free`].
    pub(crate) reserve: OnceLock<Box<dyn Fn() -> u64 + Send + Sync>>,
    /// See [`Log::release_reusable_files`]. A writer with such files wakes up by itself.
    pub(crate) must_empty_pool: AtomicBool,
    /// See [`Log::copy_votes`].
    pub(crate) vote_copy: OnceLock<VoteCopy>,
    /// See [`Log::syncs`]; recorded by the writer.
    pub(crate) syncs: LatencyHistogram,
}

impl<D: Directory> LogInner<D> {
    pub(crate) fn new(directory: D, options: Options, seed: u32, state: LogBuffer) -> Self {
        Self {
            directory,
            options,
            seed,
            state: Mutex::new(state),
            work: Condvar::new(),
            hook: OnceLock::new(),
            handles: Mutex::new(VecDeque::new()),
            available_bytes: AtomicU64::new(0),
            available_bytes_max: AtomicU64::new(0),
            reserve: OnceLock::new(),
            must_empty_pool: AtomicBool::new(false),
            vote_copy: OnceLock::new(),
            syncs: LatencyHistogram::default(),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, LogBuffer> {
        self.state.lock()
    }

    /// The state, unless the log has failed.
    pub(crate) fn state(&self) -> Result<MutexGuard<'_, LogBuffer>, LogError> {
        let state = self.lock();
        match &state.failed {
            Some(error) => Err(error.clone()),
            None => Ok(state),
        }
    }

    /// The state, unless the log has failed or was closed.
    pub(crate) fn open_state(&self) -> Result<MutexGuard<'_, LogBuffer>, LogError> {
        let state = self.state()?;
        if state.closed { Err(LogError::Closed) } else { Ok(state) }
    }

    /// Tells the writer that there is work.
    pub(crate) fn wake(&self, mut state: MutexGuard<'_, LogBuffer>) {
        if cfg!(debug_assertions) {
            state.check();
        }

        let sleeping = std::mem::replace(&mut state.asleep, false);
        drop(state);
        if sleeping {
            self.work.notify_all();
        }
        if let Some(hook) = self.hook.get() {
            hook();
        }
    }

    /// Returns a file handle for reading a segment, from the cache if possible.
    pub(crate) fn handle(
        &self,
        segment: u64,
        name: &str,
        layout: SectorLayout,
    ) -> Result<Arc<SegmentFile<D::File>>, LogError> {
        let mut handles = self.handles.lock();
        if let Some(at) = handles.iter().position(|(sequence, _)| *sequence == segment)
            && let Some(found) = handles.remove(at)
        {
            handles.push_back(found.clone());
            return Ok(found.1);
        }
        let file = loop {
            match self.directory.open(name).map_err(|error| LogError::io("opening", name, &error)) {
                // Out of file descriptors: close a cached handle and retry.
                Err(LogError::Shortage { .. }) if handles.pop_front().is_some() => {}
                opened => break Arc::new(SegmentFile::new(opened?, layout)),
            }
        };
        if handles.len() >= HANDLES_MAX {
            handles.pop_front();
        }
        handles.push_back((segment, Arc::clone(&file)));
        Ok(file)
    }

    /// Closes the cached handles of segments before this one, which are removed.
    pub(crate) fn forget_handles(&self, before: u64) {
        let mut handles = self.handles.lock();
        handles.retain(|(sequence, _)| *sequence >= before);
    }
}

pub(crate) fn limit(bytes: usize, max: usize) -> Result<(), LogError> {
    if bytes > max {
        return Err(LogError::TooLarge { bytes: bytes as u64, max: max as u64 });
    }
    Ok(())
}
