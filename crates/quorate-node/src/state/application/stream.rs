//! Streams a snapshot from a view of a state on disk, such as a read transaction, if the disk has no space for a snapshot file.
//!
//! Receivers need the length and the checksum first, so the view is written once only to count. Then a thread writes it again, as fast
//! as it is read. The storage engine keeps the data of the view until the stream is dropped or closed.
//!
//! The adapters through which other snapshots are read and written are here too.

use std::collections::VecDeque;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::sync::mpsc::{Receiver, SendError, SyncSender, channel, sync_channel};
use std::time::Duration;
use std::{fmt, mem};

use crate::state::application::command::unpanicked;
use crate::state::application::erased::WriteSnapshot;
use quorate::rt::nonpoison::Mutex;
use quorate_host::Host;

/// Maximum size of the pieces that the thread passes on, in bytes.
const PIECE_BYTES: usize = 256 * 1024;

/// Maximum number of pieces that wait to be read.
const PIECES_AHEAD_MAX: usize = 4;

/// Maximum number of pieces that stay after they were read. A transfer that was interrupted continues a little before the place where
/// it stopped. To go back further, the view is written again from its beginning.
const PIECES_BEHIND_MAX: usize = 64;

type Piece = io::Result<Vec<u8>>;

/// Writes the view again, and returns its pieces. `None` if that is not possible any more.
type Request = Box<dyn FnMut() -> Option<Receiver<Piece>> + Send>;

/// The bytes of a view, for one reader at a time.
pub struct ViewStream {
    length: u64,
    checksum: u32,
    /// `None` once the stream is closed.
    requests: Mutex<Option<Request>>,
    pass: Mutex<Option<Pass>>,
    /// Time since the last read.
    idle: Mutex<Duration>,
}

/// One writing of the view. Dropping it ends that.
struct Pass {
    ahead: Receiver<Piece>,
    /// The last pieces, each with its offset.
    behind: VecDeque<(u64, Vec<u8>)>,
    /// The offset of the next piece.
    end: u64,
}

impl ViewStream {
    /// Writes a view once, to count it. `write` must give the same bytes each time. Blocks.
    pub(crate) fn new(mut write: WriteSnapshot) -> io::Result<Self> {
        let (mut length, mut checksum) = (0_u64, 0);
        write_pieces(&mut write, |piece| {
            length = length.saturating_add(piece.len() as u64);
            checksum = crc32c::crc32c_append(checksum, piece);
            Ok(())
        })?;
        let host = Host::default();
        let requests = if host.has_threads() { on_thread(&host, write)? } else { in_place(write) };
        let (pass, idle) = Default::default();
        Ok(Self { length, checksum, requests: Mutex::new(Some(requests)), pass, idle })
    }

    /// Length in bytes.
    pub(crate) fn length(&self) -> u64 {
        self.length
    }

    /// The crc32c of all bytes.
    pub(crate) fn checksum(&self) -> u32 {
        self.checksum
    }

    /// Reads some bytes at `offset`, and returns their number: 0 at the end. An error closes the stream. Blocks.
    pub(crate) fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        if offset >= self.length {
            return Ok(0);
        }
        let read = self.read_from(&mut self.pass.lock(), buffer, offset);
        if read.is_err() || self.is_closed() {
            self.close();
        }
        read
    }

    fn read_from(&self, pass: &mut Option<Pass>, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        drop(pass.take_if(|pass| pass.behind.front().is_some_and(|(first, _)| offset < *first)));
        let pass = match pass {
            Some(pass) => pass,
            None => pass.insert(self.begin_pass()?),
        };
        loop {
            *self.idle.lock() = Duration::ZERO;
            if self.is_closed() {
                return Err(closed());
            }
            if offset < pass.end {
                return Read::read(&mut pass.bytes_at(offset).unwrap_or_default(), buffer);
            }
            pass.advance()?;
        }
    }

    fn begin_pass(&self) -> io::Result<Pass> {
        let ahead = self.requests.lock().as_mut().and_then(|request| request()).ok_or_else(closed)?;
        Ok(Pass { ahead, behind: VecDeque::new(), end: 0 })
    }

    /// Records that time has passed, and returns the time since the last read.
    pub(crate) fn age(&self, passed: Duration) -> Duration {
        let mut idle = self.idle.lock();
        *idle = idle.saturating_add(passed);
        *idle
    }

    /// Lets the thread drop the view. Later reads fail.
    pub(crate) fn close(&self) {
        *self.requests.lock() = None;
        // Otherwise a read is running, which does this at its end.
        if let Ok(mut pass) = self.pass.try_lock() {
            *pass = None;
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.requests.lock().is_none()
    }
}

/// Fills `buffer` with the bytes at `offset`, by repeated calls of `read_at`.
pub(crate) fn read_exact_at(
    mut buffer: &mut [u8],
    mut offset: u64,
    read_at: impl Fn(&mut [u8], u64) -> io::Result<usize>,
) -> io::Result<()> {
    while !buffer.is_empty() {
        let read = read_at(buffer, offset)?;
        buffer = buffer.get_mut(read..).filter(|_| read > 0).ok_or(io::ErrorKind::UnexpectedEof)?;
        offset = offset.saturating_add(read as u64);
    }
    Ok(())
}

/// Writes a view as fast as it is read.
fn on_thread(host: &Host, mut write: WriteSnapshot) -> io::Result<Request> {
    let (requests, requested) = channel::<SyncSender<Piece>>();
    host.thread("quorate-view", move || {
        requested.into_iter().for_each(|pieces| send_pieces(&mut write, |piece| pieces.send(piece)));
    })?;
    Ok(Box::new(move || {
        let (pieces, ahead) = sync_channel(PIECES_AHEAD_MAX);
        requests.send(pieces).ok().map(|()| ahead)
    }))
}

/// Writes a whole view to memory, for a host without threads.
fn in_place(mut write: WriteSnapshot) -> Request {
    Box::new(move || {
        let (pieces, ahead) = channel();
        send_pieces(&mut write, |piece| pieces.send(piece));
        Some(ahead)
    })
}

fn send_pieces(write: &mut WriteSnapshot, send: impl Fn(Piece) -> Result<(), SendError<Piece>>) {
    let send = |piece| send(piece).map_err(|_| io::Error::other("the view has no reader"));
    if let Err(error) = write_pieces(write, |piece| send(Ok(piece.to_vec()))) {
        drop(send(Err(error)));
    }
}

impl Pass {
    fn advance(&mut self) -> io::Result<()> {
        let shorter =
            "`write_snapshot` wrote fewer bytes than before; it must write a view in the same way each time";
        let piece = self.ahead.recv().map_err(|_| io::Error::other(shorter))??;
        if self.behind.len() == PIECES_BEHIND_MAX {
            self.behind.pop_front();
        }
        let end = self.end.saturating_add(piece.len() as u64);
        self.behind.push_back((mem::replace(&mut self.end, end), piece));
        Ok(())
    }

    /// The rest of the piece that has this offset.
    fn bytes_at(&self, offset: u64) -> Option<&[u8]> {
        let (start, piece) = self.behind.iter().rfind(|(start, _)| *start <= offset)?;
        piece.get(usize::try_from(offset.saturating_sub(*start)).ok()?..)
    }
}

/// Writes a view, and passes it to `take` in pieces.
fn write_pieces(write: &mut WriteSnapshot, take: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
    let mut out = BufWriter::with_capacity(PIECE_BYTES, ChunkWriter(take));
    let panicked = |panic| io::Error::other(format!("the state machine panicked: {panic}"));
    unpanicked(|| write(&mut out)).map_err(panicked)??;
    out.flush()
}

/// Passes the written bytes to a function, in pieces of a limited size.
pub(crate) struct ChunkWriter<F>(pub(crate) F);

impl<F: FnMut(&[u8]) -> io::Result<()>> Write for ChunkWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = bytes.get(..PIECE_BYTES).unwrap_or(bytes);
        self.0(piece).map(|()| piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Lends a buffered `input` to the application, and then reads the rest, because only the last read verifies the checksum. Blocks.
///
/// An error of `input` takes precedence over the result. Otherwise a damaged file would look like a fault of the state machine.
pub(crate) fn read_checked<T>(input: impl Read, read: impl FnOnce(&mut dyn Read) -> T) -> io::Result<T> {
    let mut input = BufReader::new(ErrorLatch { stream: input, error: None });
    let result = read(&mut input);
    let rest = io::copy(&mut input, &mut io::sink());
    input.into_inner().error.map_or(rest, Err).map(|_| result)
}

/// Lends `out` to the application, and fails if a write has failed. A `BufWriter` that is dropped hides that, and truncates the snapshot.
pub(crate) fn write_checked(
    out: impl Write,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    let mut out = ErrorLatch { stream: out, error: None };
    let written = write(&mut out);
    out.error.map_or(written, Err)
}

/// Keeps the first error of a stream, and repeats it.
struct ErrorLatch<S> {
    stream: S,
    error: Option<io::Error>,
}

impl<S> ErrorLatch<S> {
    fn call<T>(&mut self, call: impl FnOnce(&mut S) -> io::Result<T>) -> io::Result<T> {
        let result = self.error.take().map_or_else(|| call(&mut self.stream), Err);
        result.map_err(|error| match error.kind() {
            io::ErrorKind::Interrupted => error,
            _ => io::Error::other(self.error.insert(error).to_string()),
        })
    }
}

impl<S: Read> Read for ErrorLatch<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.call(|stream| stream.read(buffer))
    }
}

impl<S: Write> Write for ErrorLatch<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.call(|stream| stream.write_all(bytes).map(|()| bytes.len()))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.call(Write::flush)
    }
}

fn closed() -> io::Error {
    io::Error::other(
        "the view of the state is closed: the node has stopped, or its disk was full while the view was not read; try again",
    )
}

impl fmt::Debug for ViewStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stream").field("length", &self.length).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::World;

    const LENGTH: usize = (PIECES_BEHIND_MAX + 9) * PIECE_BYTES + 5;

    /// A stream of these bytes, and a channel with a message for each time that they are written. It ends with the view.
    fn stream(bytes: Vec<u8>) -> (ViewStream, Receiver<()>) {
        let (begun, passes) = channel();
        let write = Box::new(move |out: &mut dyn Write| {
            begun.send(()).unwrap();
            out.write_all(&bytes)
        });
        (ViewStream::new(write).unwrap(), passes)
    }

    #[test]
    fn a_view_is_read_at_any_place_and_written_again_only_to_go_far_back() {
        read_at_any_place();
        World::new(1).machine([10, 0, 0, 1]).with(read_at_any_place);
    }

    fn read_at_any_place() {
        let bytes = (0..251).collect::<Vec<u8>>().repeat(LENGTH / 251);
        let (stream, passes) = stream(bytes.clone());
        assert_eq!((stream.length(), stream.checksum()), (bytes.len() as u64, crc32c::crc32c(&bytes)));
        assert_eq!(passes.try_iter().count(), 1);
        let end = bytes.len();
        for (offset, again) in [(7, 1), (PIECE_BYTES - 1, 0), (end - 3, 0), (end / 2, 0), (9, 1)] {
            let mut buffer = [0; 100];
            let read = stream.read_at(&mut buffer, offset as u64).unwrap();
            assert!(read > 0 && buffer[..read] == bytes[offset..offset + read], "at {offset}");
            assert_eq!(passes.try_iter().count(), again, "at {offset}");
        }
        assert_eq!(stream.read_at(&mut [0], end as u64).unwrap(), 0);
    }

    #[test]
    fn closing_drops_the_view_while_a_reader_has_the_stream() {
        let (stream, passes) = stream(vec![1; LENGTH]);
        stream.read_at(&mut [0], 0).unwrap();
        stream.close();
        assert_eq!(passes.iter().count(), 2);
        assert!(stream.read_at(&mut [0], 1).unwrap_err().to_string().contains("closed"));
    }
}
