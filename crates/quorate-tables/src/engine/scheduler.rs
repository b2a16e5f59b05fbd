//! Decides when recent changes move from the memory to the files, and when files are merged.
//!
//! A thread waits for the changes of many batches, and writes them in one transaction. So commands do not wait for the disk, unless too
//! much waits. What a crash takes from the memory is still in the log. While the disk is full, changes stay in memory, and the thread
//! tries again. Another thread merges the files.
//!
//! A simulated machine has no threads. There, the caller that would wake one does its work.

use std::ops::{Deref, DerefMut};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Condvar, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{io, mem};

use quorate_host::Host;
use quorate_rt::nonpoison::Mutex;

use crate::engine::merges::fits;
use crate::engine::{FREED_MIN, Store, is_damage, is_lack_of_space};

/// The writer waits until changes take one part in this many of their maximum size. After a crash, the node applies again what was not
/// written.
const WRITTEN_PARTS: usize = 4;

/// Pause after a write that found no space.
const WRITE_PAUSE: Duration = Duration::from_millis(200);

/// Time after which deletions are written, although they take little memory. Until then, their rows keep their space.
const DELETION_DELAY: Duration = Duration::from_secs(1);

/// Interval at which merges are considered without new files: the free space changes, and readers leave old files.
const MERGE_INTERVAL: Duration = Duration::from_secs(1);

/// Pause after a merge that found no space: a multiple of the time that it took, up to a maximum.
const MERGE_PAUSE_TIMES: u32 = 10;
const MERGE_PAUSE_MAX: Duration = Duration::from_secs(30);

/// Tombstones may take one part in this many of the free space before they are merged. Their merge needs as much again, and also a
/// copy of some files below them.
const TOMBSTONE_PARTS: u64 = 4;

/// Size of the tombstones that never wait for a merge, in bytes. Otherwise each deletion would wait on a disk without any free space.
const TOMBSTONE_BYTES_MIN: u64 = 1024 * 1024;

/// What the changes are, and how they become rows. Functions that get the [`Memory`](Self::Memory) run under the lock.
pub trait Backend: Send + Sync + 'static {
    /// The changes that wait, those that are being written, and the files below them.
    type Memory: Send;
    /// The changes of one write.
    type Changes;

    fn store(&self) -> &dyn Store;

    /// Takes what waits, to write it. Readers must still find it.
    fn take(memory: &mut Self::Memory) -> Self::Changes;

    /// Stores changes durably. After a lack of space, they are [put back](Self::put_back). All other errors are final.
    fn write(&self, changes: &Self::Changes) -> io::Result<()>;

    /// Forgets the changes that were written.
    fn forget(memory: &mut Self::Memory);

    /// Lets the changes wait again that found no space. Those of keys that are deleted in the meantime then need none.
    fn put_back(memory: &mut Self::Memory);

    /// The size of the changes that wait, in bytes, if the backend counts them. Otherwise it is the sum of their batches.
    fn waiting_bytes(_memory: &Self::Memory) -> Option<usize> {
        None
    }

    /// Asserts the invariants of the memory. Debug builds call it before and after each write.
    fn check(_memory: &Self::Memory) {}

    /// Lets readers go on with the newest files.
    fn move_readers(&self, memory: &mut Self::Memory);

    /// As [`Store::merge`].
    fn merge(&self, move_readers: &dyn Fn()) -> io::Result<bool> {
        self.store().merge(move_readers)
    }

    /// Whether writes go on after a merge has failed with this error, which is no lack of space.
    fn survives(error: &io::Error) -> bool {
        is_damage(error)
    }

    /// Records an error of a write or a merge.
    fn note(&self, error: &io::Error);
}

/// Owns the threads. Dropping it writes what waits.
pub struct Scheduler<B: Backend> {
    shared: Arc<Shared<B>>,
    threads: Vec<JoinHandle<()>>,
}

/// What callers and threads share.
pub struct Shared<B: Backend> {
    state: Mutex<BufferState<B::Memory>>,
    /// Signalled when there is something to write, and when it is written.
    changed: Condvar,
    /// Size of the tombstones that were admitted since a batch last waited for the merges, in bytes.
    tombstone_bytes: AtomicU64,
    pub backend: B,
    pub has_threads: bool,
}

/// The memory of a backend, and the progress of its changes.
///
/// # Invariants
///
/// They hold whenever the lock is free. Debug builds check Q1 to Q3 after each batch, and all of them before and after each write.
///
/// | | rule |
/// |---|---|
/// | Q1 | `merged <= written <= added`, and `wanted <= added`. Otherwise a sync would return early, or the writer would never rest. |
/// | Q2 | Once all batches are written, no change is counted in memory. |
/// | Q3 | While the disk is full, a batch is unwritten. So the writer tries again, and finds out when there is space. |
/// | Q4 | `writing_bytes` is 0 between two writes, so only one write runs at a time. |
/// | Q5 | `waiting_bytes` equals [`Backend::waiting_bytes`], if the backend counts them. |
pub struct BufferState<M> {
    pub memory: M,
    /// Sizes of what is being written and of what came later, in bytes.
    writing_bytes: usize,
    pub waiting_bytes: usize,
    /// Maximum size of both. Further changes, and so commands, wait until there is space.
    ///
    /// This does not hold while the disk is full, or a node could neither start nor stop. The node limits the commands then.
    bytes_max: usize,
    /// Size of the rows that the waiting changes delete, in bytes, if the backend counts them.
    pub(crate) freed_bytes: u64,
    /// Number of batches that were added, that are in the files, and that were there when files were last merged.
    pub added: u64,
    pub written: u64,
    merged: u64,
    /// Number of batches that somebody waits for.
    wanted: u64,
    /// Number of writes that found no space, and whether the last one did.
    refused: u64,
    pub(crate) is_full: bool,
    /// Why the files could not be written. Nothing more is written after that.
    failure: Option<(io::ErrorKind, String)>,
    pub is_closed: bool,
}

/// The locked state.
pub type Locked<'a, B> = MutexGuard<'a, BufferState<<B as Backend>::Memory>>;

impl<B: Backend> Scheduler<B> {
    /// Begins to write changes, which may take `bytes_max` in memory.
    pub fn new(backend: B, memory: B::Memory, bytes_max: usize) -> io::Result<Self> {
        let state = BufferState {
            memory,
            writing_bytes: 0,
            waiting_bytes: 0,
            bytes_max,
            freed_bytes: 0,
            added: 0,
            written: 0,
            merged: 0,
            wanted: 0,
            refused: 0,
            is_full: false,
            failure: None,
            is_closed: false,
        };
        let has_threads = Host::default().has_threads();
        let shared = Shared {
            state: Mutex::new(state),
            changed: Condvar::new(),
            tombstone_bytes: AtomicU64::new(0),
            backend,
            has_threads,
        };
        let mut scheduler = Self { shared: Arc::new(shared), threads: Vec::new() };
        if has_threads {
            scheduler.spawn("state-writer", Shared::write_next)?;
            scheduler.spawn("state-merger", Shared::merge_next)?;
        }
        Ok(scheduler)
    }

    /// Calls `next` on a thread until it returns `false`.
    pub fn spawn(&mut self, name: &str, next: fn(&Shared<B>) -> bool) -> io::Result<()> {
        let shared = self.shared.clone();
        // After a panic, such as that of a broken invariant, callers must get an error instead of waiting for this thread.
        let run = move || while shared.without_panic(|| Ok(next(&shared))) == Some(true) {};
        let thread = thread::Builder::new().name(name.to_owned()).spawn(run)?;
        self.threads.push(thread);
        Ok(())
    }

    /// Writes what waits, and ends the threads.
    pub fn close(&mut self) {
        self.lock().is_closed = true;
        self.wake();
        // Their panics are errors of the files.
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

impl<B: Backend> Drop for Scheduler<B> {
    fn drop(&mut self) {
        self.backend.store().stop_merging();
        self.close();
    }
}

impl<B: Backend> Deref for Scheduler<B> {
    type Target = Shared<B>;

    fn deref(&self) -> &Shared<B> {
        &self.shared
    }
}

impl<B: Backend> Shared<B> {
    pub fn lock(&self) -> Locked<'_, B> {
        self.state.lock()
    }

    /// Waits until the memory has space for a batch of this size. The caller adds it, and calls [`count`](Self::count).
    ///
    /// # Errors
    ///
    /// The first error of the files.
    pub fn admit(&self, bytes: usize) -> io::Result<Locked<'_, B>> {
        self.wait_until(|state| {
            // The writer frees no space before its part is there.
            let is_little = state.bytes() < state.bytes_max / WRITTEN_PARTS;
            state.is_full || is_little || state.bytes().saturating_add(bytes) <= state.bytes_max
        })
    }

    /// Waits for the merges if further tombstones of this size would take the space that those need. Call it before [`admit`](Self::admit).
    ///
    /// A full node accepts only deletions, and does not limit them. Each one adds a tombstone, and frees nothing until a merge brings
    /// that to its row. If deletions outran the merges, the tombstones would fill the disk, and no merge could ever begin again.
    ///
    /// # Errors
    ///
    /// The first error of the files.
    pub fn admit_tombstones(&self, bytes: u64) -> io::Result<()> {
        let unmerged = self.tombstone_bytes.load(Relaxed).saturating_add(bytes);
        let is_much = bytes > 0 && unmerged > TOMBSTONE_BYTES_MIN;
        if is_much && unmerged > self.backend.store().free()? / TOMBSTONE_PARTS {
            match self.catch_up() {
                Err(error) if !is_lack_of_space(&error) => return Err(error),
                // Without space, the changes stay in memory.
                _ => self.tombstone_bytes.store(0, Relaxed),
            }
        }
        self.tombstone_bytes.fetch_add(bytes, Relaxed);
        Ok(())
    }

    /// Counts a batch of this size that was added to the memory.
    pub fn count(&self, mut state: Locked<'_, B>, bytes: usize) {
        state.waiting_bytes = state.waiting_bytes.saturating_add(bytes);
        state.added = state.added.saturating_add(1);
        if !self.has_threads {
            state.want_deletions();
        }
        state.check();
        let is_due = state.is_due();
        drop(state);
        if is_due {
            self.wake();
        }
    }

    /// Waits until the disk has all changes that were added before.
    ///
    /// # Errors
    ///
    /// `StorageFull` if there is no space for them yet, or the first error of the files.
    pub fn sync(&self) -> io::Result<()> {
        let state = self.lock();
        let BufferState { added, refused, .. } = *state;
        self.begin_write(state);
        let state = self.wait_until(|state| state.written >= added || state.refused > refused)?;
        if state.written >= added { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
    }

    /// As [`sync`](Self::sync), and then runs the merges that are due.
    pub(crate) fn catch_up(&self) -> io::Result<()> {
        self.sync()?;
        self.without_panic(|| self.merge_while_due());
        self.wait_until(|_| true).map(drop)
    }

    /// Lets the writer begin with all changes that were added before.
    pub fn begin_write(&self, mut state: Locked<'_, B>) {
        state.wanted = state.added;
        drop(state);
        self.wake();
    }

    /// Tells the threads that there is work.
    pub fn wake(&self) {
        if self.has_threads {
            return self.changed.notify_all();
        }
        if self.lock().is_due() && self.lock().failure.is_none() {
            self.write_next();
        }
        self.merge_next();
    }

    /// Waits for this long, or until the files are not needed any more, or until `is_reached`.
    pub fn pause(
        &self,
        pause: Duration,
        is_reached: impl Fn(&BufferState<B::Memory>) -> bool,
    ) -> Locked<'_, B> {
        let is_waiting =
            |state: &mut BufferState<B::Memory>| self.has_threads && !state.is_over() && !is_reached(state);
        let waited = self.changed.wait_timeout_while(self.lock(), pause, is_waiting);
        waited.unwrap_or_else(PoisonError::into_inner).0
    }

    /// Fails if the files could not be written.
    fn wait_until(&self, is_reached: impl Fn(&BufferState<B::Memory>) -> bool) -> io::Result<Locked<'_, B>> {
        let waited =
            self.changed.wait_while(self.lock(), |state| state.failure.is_none() && !is_reached(state));
        let state = waited.unwrap_or_else(PoisonError::into_inner);
        match &state.failure {
            Some((kind, cause)) => Err(io::Error::new(*kind, cause.clone())),
            None => Ok(state),
        }
    }

    /// Waits for changes, and writes them. Returns `false` at the end.
    pub fn write_next(&self) -> bool {
        let mut state = self.pause(DELETION_DELAY, BufferState::is_due);
        state.want_deletions();
        if state.failure.is_some() || !state.is_due() || state.added == state.written {
            return !state.is_over();
        }
        Self::check_between_writes(&state);
        let BufferState { added, is_closed: is_last, .. } = *state;
        let changes = B::take(&mut state.memory);
        state.writing_bytes = mem::take(&mut state.waiting_bytes);
        state.freed_bytes = 0;
        drop(state);

        let Some(is_written) = self.without_panic(|| fits(self.backend.write(&changes))) else {
            return false;
        };

        let mut state = self.lock();
        let bytes = mem::take(&mut state.writing_bytes);
        state.is_full = !is_written;
        if is_written {
            self.backend.move_readers(&mut state.memory);
            B::forget(&mut state.memory);
            state.written = added;
            Self::check_between_writes(&state);
            drop(state);
            self.changed.notify_all();
            // This takes milliseconds, so not under the lock.
            drop(changes);
            return true;
        }

        drop(changes);
        B::put_back(&mut state.memory);
        // The sum is too large if changes were replaced during the write, or their slot was destroyed. The node would keep spare space for
        // them until a write succeeds.
        let sum = state.waiting_bytes.saturating_add(bytes);
        state.waiting_bytes = B::waiting_bytes(&state.memory).unwrap_or(sum);
        state.refused = state.refused.saturating_add(1);
        Self::check_between_writes(&state);
        drop(state);
        self.changed.notify_all();
        !is_last && self.pause(WRITE_PAUSE, |_| false).failure.is_none()
    }

    /// Asserts all invariants in debug builds. That takes time in proportion to the changes in memory, as a write does.
    fn check_between_writes(state: &BufferState<B::Memory>) {
        // A scheduler that is dropped after a broken invariant writes once more, and a second panic would abort the process.
        if !cfg!(debug_assertions) || thread::panicking() {
            return;
        }
        state.check();
        assert_eq!(state.writing_bytes, 0, "Q4: one write runs at a time");
        if let Some(bytes) = B::waiting_bytes(&state.memory) {
            assert_eq!(state.waiting_bytes, bytes, "Q5: the waiting changes are counted exactly");
        }
        B::check(&state.memory);
    }

    /// Waits for new files, and merges them with others. Returns `false` at the end.
    fn merge_next(&self) -> bool {
        let mut state = self.pause(MERGE_INTERVAL, |state| state.merged < state.written);
        if state.is_over() {
            return false;
        }
        state.merged = state.written;
        drop(state);
        let Some(pause) = self.without_panic(|| self.merge_while_due()) else { return false };
        drop(self.pause(pause, |_| false));
        true
    }

    /// Returns the pause before the next attempt.
    fn merge_while_due(&self) -> io::Result<Duration> {
        loop {
            let begun = Instant::now();
            match self.merge() {
                Ok(true) => {}
                Ok(false) => return Ok(Duration::ZERO),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(Duration::ZERO),
                Err(error) if is_lack_of_space(&error) => {
                    tracing::debug!("there is no space to merge the files of the state");
                    let pause = begun.elapsed().saturating_mul(MERGE_PAUSE_TIMES);
                    return Ok(pause.clamp(MERGE_INTERVAL, MERGE_PAUSE_MAX));
                }
                Err(error) if B::survives(&error) => {
                    self.backend.note(&error);
                    return Ok(MERGE_PAUSE_MAX);
                }
                Err(error) => return Err(error),
            }
        }
    }

    pub(crate) fn merge(&self) -> io::Result<bool> {
        // Under the lock, or these files could replace those of a later write.
        self.backend.merge(&|| self.backend.move_readers(&mut self.lock().memory))
    }

    /// Calls `access`, which uses the files. Its error is the last thing that happens to them.
    fn without_panic<T>(&self, access: impl FnOnce() -> io::Result<T>) -> Option<T> {
        let panicked = |_| Err(io::Error::other("the files of the state cannot be written"));
        let result = catch_unwind(AssertUnwindSafe(access)).unwrap_or_else(panicked);
        let failed = |error: &io::Error| {
            self.backend.note(error);
            self.lock().failure.get_or_insert_with(|| (error.kind(), error.to_string()));
            self.changed.notify_all();
        };
        result.inspect_err(failed).ok()
    }
}

impl<M> BufferState<M> {
    /// Size of all changes in memory, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.writing_bytes.saturating_add(self.waiting_bytes)
    }

    /// Whether the files are not needed any more, or of no use.
    pub fn is_over(&self) -> bool {
        self.is_closed || self.failure.is_some()
    }

    /// Whether the writer has something to do.
    fn is_due(&self) -> bool {
        self.waiting_bytes >= self.bytes_max / WRITTEN_PARTS
            || self.wanted > self.written
            || self.is_full
            || self.is_closed
    }

    fn want_deletions(&mut self) {
        if self.freed_bytes >= FREED_MIN {
            self.wanted = self.added;
        }
    }

    fn check(&self) {
        debug_assert!(self.merged <= self.written, "Q1: only written batches are merged");
        debug_assert!(
            self.written.max(self.wanted) <= self.added,
            "Q1: only added batches are written or wanted"
        );

        let is_all_written = self.written == self.added;
        let is_empty = self.bytes() == 0 && self.freed_bytes == 0;
        debug_assert!(!is_all_written || is_empty, "Q2: written changes leave the memory");
        debug_assert!(!is_all_written || !self.is_full, "Q3: a full disk leaves a batch unwritten");
    }
}

impl<M> Deref for BufferState<M> {
    type Target = M;

    fn deref(&self) -> &M {
        &self.memory
    }
}

impl<M> DerefMut for BufferState<M> {
    fn deref_mut(&mut self) -> &mut M {
        &mut self.memory
    }
}
