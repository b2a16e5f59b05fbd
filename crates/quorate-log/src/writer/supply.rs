//! The files for future segments, the removal of purged ones, and the free disk space.
//!
//! A file goes round: it is the *spare*, then a segment, and after its purge the spare again. If there is a spare
//! already, the file waits in the [pool](crate::pool), or is removed.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use crate::error::LogError;
use crate::files::{Directory, StoredFile};
use crate::format::SegmentHeader;
use crate::log::LogInner;
use crate::pool::{self, SegmentPool};
use crate::segment::{Fill, if_reusable, make_spare, segment_name, spare_name};

/// Free space in bytes, beyond what must be left free, from which one answer of the disk serves several writes.
const FREE_AMPLE: u64 = 64 * 1024 * 1024;
/// Maximum age of such an answer. Other programs may fill the disk at any time.
const FREE_AGE_MAX: Duration = Duration::from_millis(100);
/// Maximum bytes that the log writes on the strength of such an answer.
const FREE_WRITTEN_MAX: u64 = 128 * 1024;
/// Mean size of batches from which [`Fill::Allocate`] is faster than [`Fill::Write`], in bytes.
const BATCH_LARGE: u64 = 256 * 1024;

/// Owns the segment files that hold no part of the log. It never writes a record.
///
/// # Invariants
///
/// They hold after [`maintain`](Self::maintain), which is part of each step of the writer.
///
/// | | rule |
/// |---|---|
/// | S1 | No thread runs unless the writer has its own, so a simulation is deterministic. |
/// | S2 | Purged files wait only while a removal runs. Otherwise the writer would sleep and keep their space. |
/// | S3 | The pool has at most [`pool::FILES_MAX`] files, and none unless the log reuses segments. |
/// | S4 | After a failure to create a spare, the supply counts as short, whatever free space the disk reports. |
pub(super) struct SegmentSupply<D: Directory> {
    shared: Arc<LogInner<D>>,
    spare: Spare<D::File>,
    pool: SegmentPool,
    /// The pool shrinks if the log would be larger than this, with its segments and the spare.
    pub(super) bytes_max: u64,
    /// Whether the log needs a new segment to free an old one, as a shared log does for its copies.
    pub(super) needs_spare_to_shrink: bool,
    /// Whether spares are created and segments removed on separate threads.
    pub(super) uses_threads: bool,

    /// Why the last attempt to create a spare failed. The writer retries when it needs the segment, or when the log is
    /// idle.
    failure: Option<LogError>,
    /// Bytes by which the latest batches together exceed as many of [`BATCH_LARGE`]; at most a segment.
    excess: u64,
    /// Whether less disk space is free than a segment needs.
    is_short: bool,
    /// The last answer of the disk. `None` after the log has taken space itself.
    last_reading: Option<FreeSpaceReading>,

    /// Thread that removes purged segments.
    removal: Option<JoinHandle<()>>,
    /// Files of purged segments that wait for the end of that thread.
    purged: Vec<String>,
}

/// The file that becomes the next segment.
enum Spare<F> {
    None,
    /// The file of a purged segment. Making it a spare needs no more disk space.
    Used,
    /// The same, if a stamped segment of the usual size can overwrite it without zeroes. It stays open, in case descriptors run out.
    Reusable(F),
    /// Zeroed and durable.
    Ready(F),
    /// A thread zeroes the file.
    Making(JoinHandle<Result<F, LogError>>),
}

/// Whether to create a spare although the last attempt has failed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Retry {
    Now,
    Later,
}

/// Free space in bytes, with the time and the position in the active segment at which the disk was asked.
#[derive(Clone, Copy)]
struct FreeSpaceReading {
    free: u64,
    at: Duration,
    position: u64,
}

/// Free disk space, in bytes.
struct FreeSpace {
    total: u64,
    /// Without what [`Log::leave_free`](crate::Log::leave_free) reserves for others.
    unreserved: u64,
}

impl<D: Directory> SegmentSupply<D> {
    /// Keeps the spare that an earlier writer has left, and removes its pool. The records of the active segment end at
    /// `position`.
    pub(super) fn new(shared: Arc<LogInner<D>>, active: &SegmentHeader, position: u64) -> Self {
        pool::remove_files(&shared.directory);
        let spare = match shared.directory.open(&spare_name()).and_then(|file| file.size()) {
            Ok(size) if size >= active.file_len.min(shared.options.segment_bytes) => Spare::Used,
            Ok(_) => {
                // A crash has cut it short, or segments have grown. It would take space that the log does not count.
                let _ = shared.directory.remove(&spare_name());
                Spare::None
            }
            Err(_) => Spare::None,
        };

        let mut supply = Self {
            shared,
            spare,
            pool: SegmentPool::default(),
            bytes_max: u64::MAX,
            needs_spare_to_shrink: false,
            uses_threads: false,
            failure: None,
            excess: 0,
            is_short: false,
            last_reading: None,
            removal: None,
            purged: Vec::new(),
        };
        supply.measure(position);
        supply
    }

    /// Takes the file for the segment with this header, and creates it if necessary. The file still has the name of the
    /// spare. Returns `None` while disk space or file descriptors are short.
    pub(super) fn take(&mut self, header: &SegmentHeader) -> Result<Option<D::File>, LogError> {
        self.take_from_pool();
        if self.is_short && matches!(self.spare, Spare::None) {
            // The new segment may need the space of the purged ones.
            self.finish_removal();
        }

        let made = self.complete_spare(header);
        self.settle_spare(made);
        match std::mem::replace(&mut self.spare, Spare::None) {
            Spare::Ready(file) => Ok(Some(file)),
            _ => self.ensure_failure_is_transient().map(|()| None),
        }
    }

    /// Takes back a file that could not become a segment. Returns `error` unless a later attempt may succeed.
    pub(super) fn put_back(&mut self, file: D::File, error: LogError) -> Result<(), LogError> {
        self.spare = Spare::Ready(file);
        self.failure = Some(error);
        self.ensure_failure_is_transient()
    }

    /// Takes the segments whose purge is durable. If there is no spare yet, keeps the file of one for the next segment, so
    /// that a compacted log can go on even if others fill the disk. Further files go to the pool, or are removed.
    pub(super) fn recycle(&mut self, sequences: Vec<u64>) {
        let Some(last) = sequences.last().copied() else { return };
        self.shared.forget_handles(last.saturating_add(1));
        let mut purged: Vec<_> = sequences.into_iter().map(segment_name).collect();

        let directory = &self.shared.directory;
        if matches!(self.spare, Spare::None) && directory.rename(&segment_name(last), &spare_name()).is_ok() {
            purged.pop();
            if directory.sync().is_ok() {
                self.spare = Spare::Used;
                self.failure = None;
            } else {
                // The file must not be written to: it may have its old name again after a power failure.
                let _ = directory.remove(&spare_name());
            }
        }

        if self.shared.lock().reuses {
            self.pool.add(directory, &mut purged, self.shared.options.segment_bytes);
        }
        self.purged.extend(purged);
        self.start_removal();
    }

    /// Gives up surplus files, prepares the spare, and measures the space. The records of the active segment end at
    /// `position`.
    pub(super) fn maintain(&mut self, position: u64, retry: Retry) {
        self.trim_pool(position);
        self.start_removal();
        self.keep_spare(position, retry);
        self.measure(position);

        if cfg!(debug_assertions) {
            self.check();
        }
    }

    /// Records the size of a batch that was synced, for [`fill`](Self::fill).
    pub(super) fn record_batch(&mut self, bytes: u64) {
        let segment = self.shared.options.segment_bytes;
        let large = BATCH_LARGE.min(segment / 8);
        self.excess = self.excess.saturating_add(bytes).saturating_sub(large).min(segment);
    }

    /// Expects the next segment to get large batches only after a series of them.
    pub(super) fn fill(&self) -> Fill {
        if self.excess >= self.shared.options.segment_bytes / 2 { Fill::Allocate } else { Fill::Write }
    }

    /// Number of files for future segments.
    pub(super) fn available(&self) -> u64 {
        u64::from(self.has_spare()) + self.pool.len()
    }

    /// Why the last attempt to create a spare failed, if it did.
    pub(super) fn failure(&self) -> Option<LogError> {
        self.failure.clone()
    }

    /// Whether the supply must poll the free space. No event reports a change of it.
    pub(super) fn needs_polling(&self) -> bool {
        self.is_short || self.failure.is_some() || self.pool.len() > 0
    }

    pub(super) fn has_threads(&self) -> bool {
        self.removal.is_some() || matches!(self.spare, Spare::Making(_))
    }

    /// Closes the spare, and blocks until all threads have ended.
    pub(super) fn close(&mut self) {
        if let Spare::Making(thread) = std::mem::replace(&mut self.spare, Spare::None) {
            let _ = join(thread);
        }
        self.finish_removal();
    }

    fn check(&self) {
        assert!(self.uses_threads || !self.has_threads(), "S1: a stepped writer starts no thread");
        assert!(self.purged.is_empty() || self.removal.is_some(), "S2: purged files wait only for a removal");
        assert!(self.pool.len() <= pool::FILES_MAX, "S3: the pool is bounded");
        assert!(self.pool.len() == 0 || self.shared.lock().reuses, "S3: only reuse needs a pool");
        assert!(self.failure.is_none() || self.is_short, "S4: a failure counts as a shortage");
    }

    fn has_spare(&self) -> bool {
        matches!(self.spare, Spare::Used | Spare::Reusable(_) | Spare::Ready(_))
    }

    fn ensure_failure_is_transient(&self) -> Result<(), LogError> {
        match &self.failure {
            Some(error) if !error.is_passing() => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Takes the spare in whichever state it is, and does what remains to make it fit for this header.
    fn complete_spare(&mut self, header: &SegmentHeader) -> Result<D::File, LogError> {
        let prepared = match std::mem::replace(&mut self.spare, Spare::None) {
            Spare::Ready(file) => Some(file),
            Spare::Making(thread) => Some(join(thread)?),
            Spare::Reusable(file) => if_reusable(file, header),
            Spare::Used | Spare::None => self.open_reusable(header),
        };
        let make = || make_spare(&self.shared.directory, &spare_name(), header.file_len, self.fill());
        let file = match prepared {
            Some(file) => file,
            None => make()?,
        };

        // A shared log enlarges a segment for a large entry.
        match file.size() {
            Ok(size) if size < header.file_len => make(),
            _ => Ok(file),
        }
    }

    fn open_reusable(&self, next: &SegmentHeader) -> Option<D::File> {
        let file = self.shared.directory.open(&spare_name()).ok()?;
        if_reusable(file, next)
    }

    /// Creates the next segment once a quarter of the current one is used, if there is none yet and enough space is
    /// left for others.
    fn keep_spare(&mut self, position: u64, retry: Retry) {
        if let Spare::Making(thread) = &self.spare {
            if !thread.is_finished() {
                return;
            }
            if let Spare::Making(thread) = std::mem::replace(&mut self.spare, Spare::None) {
                self.settle_spare(join(thread));
            }
        }

        let state = self.shared.lock();
        let is_due = state.position > state.header.file_len / 4;
        let next = state.next_header(0);
        drop(state);

        // A log that needs the spare to free space takes one before others fill the disk.
        let is_urgent = self.needs_spare_to_shrink && self.is_short;
        if !is_due && !is_urgent {
            return;
        }
        let fits = match self.spare {
            Spare::Used => true,
            Spare::None if is_urgent => self.free_space(position).total >= next.file_len,
            Spare::None => self.free_space(position).unreserved >= next.file_len,
            Spare::Reusable(_) | Spare::Ready(_) | Spare::Making(_) => return,
        };
        if !fits || (self.failure.is_some() && retry == Retry::Later) {
            return;
        }

        if let Some(file) = self.open_reusable(&next) {
            self.spare = Spare::Reusable(file);
            self.failure = None;
        } else {
            self.start_making_spare(next.file_len);
        }
    }

    fn start_making_spare(&mut self, bytes: u64) {
        let directory = self.shared.directory.clone();
        let fill = self.fill();
        let must_persist = self.needs_spare_to_shrink;
        let make = move || {
            let file = make_spare(&directory, &spare_name(), bytes, fill)?;
            if must_persist {
                persist_spare(&directory);
            }
            Ok(file)
        };

        if self.uses_threads
            && let Ok(thread) = std::thread::Builder::new().name("quorate-spare".into()).spawn(make.clone())
        {
            self.spare = Spare::Making(thread);
        } else {
            self.settle_spare(make());
        }
    }

    /// Stores the new spare, or the reason why there is none.
    fn settle_spare(&mut self, made: Result<D::File, LogError>) {
        self.last_reading = None;
        match made {
            Ok(file) => {
                self.spare = Spare::Ready(file);
                self.failure = None;
            }
            Err(error) => {
                if self.failure.is_none() {
                    tracing::warn!(%error, "could not create the next log segment; will retry");
                }
                self.spare = match error {
                    // `make_spare` has removed the partial file.
                    LogError::NoSpace { .. } => Spare::None,
                    _ => Spare::Used,
                };
                self.failure = Some(error);
            }
        }
    }

    fn take_from_pool(&mut self) {
        if matches!(self.spare, Spare::None) && self.pool.take(&self.shared.directory) {
            if self.needs_spare_to_shrink {
                persist_spare(&self.shared.directory);
            }
            self.spare = Spare::Used;
            self.failure = None;
        }
    }

    /// Takes a missing spare from the pool, and gives up the files that the pool may not keep.
    fn trim_pool(&mut self, position: u64) {
        // The free space does not show a quota. Check for a failure first, because taking a file resets it.
        let must_empty = self.shared.must_empty_pool.swap(false, Ordering::Relaxed) || self.failure.is_some();
        self.take_from_pool();
        if self.pool.len() == 0 {
            return;
        }

        let segment = self.shared.options.segment_bytes;
        let free = if must_empty { 0 } else { self.free_space(position).unreserved / segment };
        let allowed = self.bytes_max.saturating_sub(self.shared.lock().file_bytes() + segment) / segment;
        self.purged.extend(self.pool.trim(self.shared.directory.now(), free, allowed));
    }

    fn free_space(&mut self, position: u64) -> FreeSpace {
        let reserved = self.shared.reserve.get().map_or(0, |needed| needed());
        let now = self.shared.directory.now();
        let total = match self.last_reading {
            Some(reading) if reading.is_valid(reserved, now, position) => reading.free,
            _ => {
                let free = self.shared.directory.free().unwrap_or(u64::MAX);
                self.last_reading = Some(FreeSpaceReading { free, at: now, position });
                free
            }
        };
        FreeSpace { total, unreserved: total.saturating_sub(reserved) }
    }

    /// Measures the free space; see [`Log::available_bytes`](crate::Log::available_bytes).
    fn measure(&mut self, position: u64) {
        let free = self.free_space(position);
        let state = self.shared.lock();
        let left = state.left();
        let segment_bytes = state.segment_bytes;
        let record_max = state.record_max();
        drop(state);

        let segments_in = |bytes: u64| if self.failure.is_some() { 0 } else { bytes / segment_bytes };
        let new_segments = segments_in(free.unreserved);
        let new_segments_max = segments_in(free.total);
        self.is_short = new_segments == 0;

        let spares = u64::from(self.has_spare());
        let bytes_with = |new: u64| (spares + new).saturating_mul(record_max).saturating_add(left);
        self.shared.available_bytes.store(bytes_with(new_segments), Ordering::Relaxed);
        self.shared.available_bytes_max.store(bytes_with(new_segments_max), Ordering::Relaxed);
    }

    /// Removes the files of purged segments, unless an earlier removal is still running. Uses a thread, because removal
    /// takes much longer than a sync.
    fn start_removal(&mut self) {
        self.removal.take_if(|thread| thread.is_finished());
        if self.removal.is_some() || self.purged.is_empty() {
            return;
        }

        let directory = self.shared.directory.clone();
        let names = std::mem::take(&mut self.purged);
        let remove = move || {
            let removed = names.iter().try_for_each(|name| directory.remove(name));
            // The next opening removes the remaining files, because it sees that they are purged.
            if let Err(error) = removed.and_then(|()| directory.sync()) {
                tracing::warn!(%error, directory = %directory.location(), "could not remove purged segments");
            }
        };

        if self.uses_threads
            && let Ok(thread) = std::thread::Builder::new().name("quorate-purge".into()).spawn(remove.clone())
        {
            self.removal = Some(thread);
        } else {
            remove();
        }
    }

    /// Blocks until all purged segments are removed.
    fn finish_removal(&mut self) {
        while let Some(thread) = self.removal.take() {
            // After a panic in that thread, a later opening removes the files.
            let _ = thread.join();
            self.start_removal();
        }
    }
}

impl FreeSpaceReading {
    /// Whether this reading can stand in for a new one. A directory without a clock is asked each time.
    fn is_valid(&self, reserved: u64, now: Duration, position: u64) -> bool {
        self.free.saturating_sub(reserved) >= FREE_AMPLE
            && !now.is_zero()
            && now.saturating_sub(self.at) < FREE_AGE_MAX
            && position.abs_diff(self.position) < FREE_WRITTEN_MAX
    }
}

/// Makes the name of the spare durable, so that a shared log keeps its space through a power failure.
///
/// On a full disk, a snapshot or another program would otherwise take that space first. The log could then store no vote, and no purge
/// that frees space. The spare is usable even if the sync fails.
fn persist_spare(directory: &impl Directory) {
    if let Err(error) = directory.sync() {
        tracing::warn!(%error, "cannot sync the name of the next log segment");
    }
}

/// Waits for a thread of the log. Its panic becomes an error.
pub(super) fn join<T>(thread: JoinHandle<Result<T, LogError>>) -> Result<T, LogError> {
    thread.join().unwrap_or_else(|_| {
        let error = io::Error::other("a thread of the log panicked");
        Err(LogError::io("running", "the log", &error))
    })
}
