//! Runs the work with a temporary copy of a state on new threads, so that the memory of the copy returns to the system.
//!
//! The allocator of glibc has an arena for each thread, and shrinks an arena only from its end. One small allocation behind a copy
//! keeps all of its memory in the process. A thread of a pool always leaves one: it applies further commands, and caches the blocks that it
//! has freed. The next snapshot finds another thread, and soon each arena has the size of the state.
//!
//! A new thread gets an arena that no other thread uses. At its end, it empties its cache, and leaves the arena to the next new thread.

use std::io::{self, BufWriter, Write};
use std::panic::resume_unwind;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;

use crate::Host;

/// Size from which a copy is worth a thread, in bytes.
const LARGE_COPY_BYTES: u64 = 1024 * 1024;

/// Maximum size of a piece that such a thread passes to its caller, in bytes.
const PIECE_BYTES: usize = 64 * 1024;

/// Calls `work`, which builds or drops a temporary copy of roughly `bytes`. Blocks.
pub fn with_copy<T: Send>(bytes: u64, work: impl FnOnce() -> T + Send) -> T {
    let mut result = None;
    let keep_result = |_: &mut dyn Write| {
        result = Some(work());
        Ok(())
    };
    let written = write_copy(bytes, &mut io::sink(), keep_result);
    let Some(result) = written.ok().and(result) else {
        unreachable!("the work has run, and has written nothing")
    };
    result
}

/// As [`with_copy`], for work that writes to `out`. Only the calling thread uses `out`.
///
/// # Errors
///
/// Those of `work`, and of `out`.
pub fn write_copy(
    bytes: u64,
    out: &mut dyn Write,
    work: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send,
) -> io::Result<()> {
    if bytes < LARGE_COPY_BYTES || !Host::default().has_threads() {
        return work(out);
    }
    let mut work = Some(work);
    write_on_new_thread(out, &mut |out| work.take().map_or(Ok(()), |work| work(out)))
}

/// The part of [`write_copy`] that is not compiled for each caller.
fn write_on_new_thread(
    out: &mut dyn Write,
    work: &mut (dyn FnMut(&mut dyn Write) -> io::Result<()> + Send),
) -> io::Result<()> {
    let pipe = Pipe::new();
    let spawned = thread::scope(|scope| {
        let writer = thread::Builder::new().name("copy".to_owned()).spawn_scoped(scope, || {
            let mut buffered = BufWriter::with_capacity(PIECE_BYTES, PipeEnd(&pipe));
            work(&mut buffered)?;
            buffered.into_inner().map(drop).map_err(io::IntoInnerError::into_error)
        });
        let writer = writer.ok()?;
        let forwarded = pipe.forward(out);
        let written = writer.join().unwrap_or_else(|panic| resume_unwind(panic));
        Some(forwarded.and(written))
    });
    // A snapshot must not fail for a lack of threads.
    spawned.unwrap_or_else(|| work(out))
}

/// Passes one piece at a time to the calling thread. A channel would not do: it allocates on one thread, and frees on the other.
struct Pipe {
    slot: Mutex<Slot>,
    changed: Condvar,
}

struct Slot {
    /// An empty piece requests a flush.
    piece: Vec<u8>,
    is_full: bool,
    /// Whether one side has ended.
    is_closed: bool,
}

/// An end of a pipe. Its drop closes the pipe, also in a panic.
struct PipeEnd<'a>(&'a Pipe);

impl Pipe {
    fn new() -> Self {
        let slot = Slot { piece: Vec::with_capacity(PIECE_BYTES), is_full: false, is_closed: false };
        Self { slot: Mutex::new(slot), changed: Condvar::new() }
    }

    /// Writes all pieces to `out`, until the writer ends or `out` fails.
    fn forward(&self, out: &mut dyn Write) -> io::Result<()> {
        let _closes = PipeEnd(self);
        loop {
            let mut slot = self.wait_until(|slot| slot.is_full);
            match slot.piece.as_slice() {
                _ if !slot.is_full => return Ok(()),
                [] => out.flush()?,
                piece => out.write_all(piece)?,
            }
            slot.is_full = false;
            self.changed.notify_all();
        }
    }

    fn send(&self, piece: &[u8]) -> io::Result<()> {
        let mut slot = self.wait_until(|slot| !slot.is_full);
        if slot.is_closed {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        slot.piece.clear();
        slot.piece.extend_from_slice(piece);
        slot.is_full = true;
        self.changed.notify_all();
        Ok(())
    }

    /// Also returns when the pipe is closed.
    fn wait_until(&self, holds: impl Fn(&Slot) -> bool) -> MutexGuard<'_, Slot> {
        let slot = self.slot.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = self.changed.wait_while(slot, |slot| !holds(slot) && !slot.is_closed);
        waited.unwrap_or_else(PoisonError::into_inner)
    }
}

impl Write for PipeEnd<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = bytes.get(..PIECE_BYTES).unwrap_or(bytes);
        if !piece.is_empty() {
            self.0.send(piece)?;
        }
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.send(&[])
    }
}

impl Drop for PipeEnd<'_> {
    fn drop(&mut self) {
        self.0.wait_until(|_| true).is_closed = true;
        self.0.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_copy_gets_a_thread_and_its_panic_reaches_the_caller() {
        let own = thread::current().id();
        assert_eq!(with_copy(1024, || thread::current().id()), own);
        assert_ne!(with_copy(LARGE_COPY_BYTES, || thread::current().id()), own);

        let panic = std::panic::catch_unwind(|| with_copy(LARGE_COPY_BYTES, || panic!("in `clone`")));
        assert_eq!(panic.unwrap_err().downcast_ref(), Some(&"in `clone`"));
    }

    #[test]
    fn all_bytes_and_flushes_arrive_in_their_order() {
        let bytes = Vec::from_iter((0..3 * PIECE_BYTES + 7).map(|index| index as u8));
        let mut out = BufWriter::with_capacity(10 * PIECE_BYTES, Vec::new());
        let write = |out: &mut dyn Write| {
            out.write_all(&bytes)?;
            out.flush()?;
            out.write_all(b"end")
        };
        write_copy(LARGE_COPY_BYTES, &mut out, write).unwrap();
        assert_eq!((out.get_ref(), out.buffer()), (&bytes, &b"end"[..]));
    }

    #[test]
    fn an_error_of_the_output_ends_the_work_and_is_returned_even_after_the_last_piece() {
        for pieces in [1, u64::MAX] {
            let write = |out: &mut dyn Write| (0..pieces).try_for_each(|_| out.write_all(&[0; 1000]));
            let error = write_copy(LARGE_COPY_BYTES, &mut &mut [0; 10][..], write).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::WriteZero);
        }
    }
}
