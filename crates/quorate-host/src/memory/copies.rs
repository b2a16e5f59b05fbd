//! Threads for the temporary copies of a state, so that each copy reuses the memory of the one before it.
//!
//! The allocator of glibc has an arena for each thread, and rarely returns the memory of a dropped copy to the system. On the threads of a
//! pool, each snapshot finds another arena, and soon each arena has the size of the state. New threads do not help, because they get the
//! arenas of those that have ended. So these threads never end, and the first one that is free makes the next copy.

use std::io::{self, BufWriter, Write};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::thread;

use crate::Host;

/// Size from which a copy is worth a thread, in bytes.
const LARGE_COPY_BYTES: u64 = 1024 * 1024;

/// Maximum number of threads. Only a fleet has more than a few copies at one time.
const THREADS_MAX: usize = 16;

/// Maximum size of a piece that a thread passes to its caller, in bytes.
const PIECE_BYTES: usize = 64 * 1024;

/// They belong to the process, as the arenas do.
static THREADS: [Slot; THREADS_MAX] = [const { Slot::new() }; THREADS_MAX];

type Job = Box<dyn FnOnce() + Send>;

/// The thread that builds, writes and drops one copy of a state. Methods block.
///
/// A small copy stays on the calling thread. So does a large one if no thread is available, because a snapshot must not fail for that.
#[derive(Debug)]
pub struct CopyThread(Option<&'static Slot>);

#[derive(Debug)]
struct Slot {
    is_taken: AtomicBool,
    /// Set when the thread has started.
    jobs: OnceLock<Sender<Job>>,
}

impl CopyThread {
    /// Takes a thread for a copy of roughly this many bytes, until the result is dropped.
    pub fn for_copy(bytes: u64) -> Self {
        if bytes < LARGE_COPY_BYTES || !Host::default().has_threads() {
            return Self(None);
        }
        let free = THREADS.iter().find(|slot| !slot.is_taken.swap(true, Ordering::Acquire));
        Self(free.inspect(|slot| slot.start_thread()))
    }

    /// Calls `work` on the thread. Its panic reaches the caller.
    pub fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        match self.jobs() {
            Some(jobs) => finish(&start(jobs, work)),
            None => work(),
        }
    }

    /// As [`run`](Self::run), for work that writes to `out`. Only the calling thread uses `out`.
    ///
    /// # Errors
    ///
    /// Those of `out`, and of `work`.
    pub fn write(
        &self,
        out: &mut dyn Write,
        work: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        match self.jobs() {
            Some(jobs) => write_through_channel(jobs, out, Box::new(work)),
            None => work(out),
        }
    }

    fn jobs(&self) -> Option<&Sender<Job>> {
        self.0?.jobs.get()
    }
}

impl Drop for CopyThread {
    fn drop(&mut self) {
        if let Some(slot) = self.0 {
            slot.is_taken.store(false, Ordering::Release);
        }
    }
}

impl Slot {
    const fn new() -> Self {
        Self { is_taken: AtomicBool::new(false), jobs: OnceLock::new() }
    }

    fn start_thread(&self) {
        if self.jobs.get().is_some() {
            return;
        }
        let (jobs, received) = channel::<Job>();
        let work = move || received.iter().for_each(|job| job());
        if thread::Builder::new().name("copy".to_owned()).spawn(work).is_ok() {
            self.jobs.get_or_init(|| jobs);
        }
    }
}

fn start<T: Send + 'static>(
    jobs: &Sender<Job>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Receiver<thread::Result<T>> {
    let (sender, result) = sync_channel(1);
    let job = move || drop(sender.send(catch_unwind(AssertUnwindSafe(work))));
    // If this failed, `finish` would get no result.
    drop(jobs.send(Box::new(job)));
    result
}

fn finish<T>(result: &Receiver<thread::Result<T>>) -> T {
    let Ok(result) = result.recv() else { unreachable!("a thread for copies never ends") };
    result.unwrap_or_else(|panic| resume_unwind(panic))
}

fn write_through_channel(
    jobs: &Sender<Job>,
    out: &mut dyn Write,
    work: Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>,
) -> io::Result<()> {
    let (sender, pieces) = sync_channel(1);
    let result = start(jobs, move || {
        let mut buffered = BufWriter::with_capacity(PIECE_BYTES, PieceSender(sender));
        work(&mut buffered)?;
        buffered.into_inner().map(drop).map_err(io::IntoInnerError::into_error)
    });

    // After an error, the drop of the receiver ends the work.
    let forwarded = pieces.into_iter().try_for_each(|piece| match piece {
        Piece::Bytes(bytes) => out.write_all(&bytes),
        Piece::Flush => out.flush(),
    });
    forwarded.and(finish(&result))
}

enum Piece {
    Bytes(Vec<u8>),
    Flush,
}

struct PieceSender(SyncSender<Piece>);

impl PieceSender {
    fn send(&self, piece: Piece) -> io::Result<()> {
        self.0.send(piece).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for PieceSender {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = bytes.get(..PIECE_BYTES).unwrap_or(bytes);
        self.send(Piece::Bytes(piece.to_vec())).map(|()| piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.send(Piece::Flush)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::thread::ThreadId;

    use super::*;

    /// Held by the test that takes threads.
    static TURN: Mutex<()> = Mutex::new(());

    fn large() -> CopyThread {
        CopyThread::for_copy(LARGE_COPY_BYTES)
    }

    fn id_of(thread: &CopyThread) -> ThreadId {
        thread.run(|| thread::current().id())
    }

    #[test]
    fn a_large_copy_gets_the_first_thread_that_is_free() {
        let _turn = TURN.lock().unwrap();
        let own = thread::current().id();
        assert_eq!(id_of(&CopyThread::for_copy(1024)), own);

        let all = Vec::from_iter((0..THREADS_MAX).map(|_| large()));
        let first = id_of(&all[0]);
        assert!(first != own && first != id_of(&all[1]));
        assert_eq!(id_of(&large()), own, "none is free");
        drop(all);
        assert_eq!(id_of(&large()), first);
    }

    #[test]
    fn a_panic_reaches_the_caller_and_the_thread_goes_on() {
        let _turn = TURN.lock().unwrap();
        let thread = large();
        let panic = catch_unwind(|| thread.run::<()>(|| panic!("in `clone`")));
        assert_eq!(panic.unwrap_err().downcast_ref(), Some(&"in `clone`"));
        assert_eq!(thread.run(|| 7), 7);
    }

    #[test]
    fn all_bytes_and_flushes_arrive_in_their_order() {
        let _turn = TURN.lock().unwrap();
        let bytes = || Vec::from_iter((0..3 * PIECE_BYTES + 7).map(|index| index as u8));
        let mut out = BufWriter::with_capacity(10 * PIECE_BYTES, Vec::new());
        let write = move |out: &mut dyn Write| {
            out.write_all(&bytes())?;
            out.flush()?;
            out.write_all(b"end")
        };
        large().write(&mut out, write).unwrap();
        assert_eq!((out.get_ref(), out.buffer()), (&bytes(), &b"end"[..]));
    }

    #[test]
    fn an_error_of_the_output_ends_the_work_and_is_returned_even_after_the_last_piece() {
        let _turn = TURN.lock().unwrap();
        for pieces in [1, u64::MAX] {
            let write = move |out: &mut dyn Write| (0..pieces).try_for_each(|_| out.write_all(&[0; 1000]));
            let error = large().write(&mut &mut [0; 10][..], write).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::WriteZero);
        }
    }
}
