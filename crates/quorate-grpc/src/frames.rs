//! Messages on a bare connection, without HTTP/2.
//!
//! A frame is its kind in one byte, the length of its data in three bytes (big endian), and the data. A message is sent in
//! pieces, so that a probe can pass between them.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWrite as _};
use tokio::time::Instant;

use crate::error::TransportError;
use crate::io::Guarded;

/// The last piece of a message.
const LAST: u8 = 0;
/// A piece that others follow.
const MORE: u8 = 1;
/// Has no data. The listener returns it as soon as it has read it.
const PROBE: u8 = 2;

const HEADER_LEN: usize = 4;
/// Maximum length of the data of a frame, in bytes.
const DATA_MAX: usize = (1 << 24) - 1;
/// Free space for one read, and the size from which output is written before more is added, in bytes.
const BUFFER_BYTES: usize = 32 * 1024;

/// What the other end has sent.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Frame {
    Message(Bytes),
    Probe,
}

/// A connection that carries frames. One task reads and writes it.
pub(crate) struct Frames {
    connection: Guarded,
    input: BytesMut,
    /// The beginning of a message.
    pieces: BytesMut,
    size_max: usize,
    output: BytesMut,
    /// Whether the connection may hold back written bytes, as TLS does.
    needs_flush: bool,
    moved: Instant,
}

impl Frames {
    /// Accepts messages of up to `size_max` bytes.
    pub(crate) fn new(connection: Guarded, size_max: usize) -> Self {
        let (input, pieces, output) = Default::default();
        Self { connection, input, pieces, size_max, output, needs_flush: false, moved: Instant::now() }
    }

    pub(crate) fn into_connection(self) -> Guarded {
        self.connection
    }

    /// When bytes were last read or written.
    pub(crate) fn moved(&self) -> Instant {
        self.moved
    }

    /// Whether the output must be written before more is added.
    pub(crate) fn is_full(&self) -> bool {
        self.output.len() >= BUFFER_BYTES
    }

    /// Adds a piece of a message to the output.
    pub(crate) fn put(&mut self, mut piece: &[u8], is_last: bool) {
        while let Some((head, rest)) = piece.split_at_checked(DATA_MAX) {
            self.put_frame(MORE, head);
            piece = rest;
        }
        self.put_frame(if is_last { LAST } else { MORE }, piece);
    }

    pub(crate) fn put_probe(&mut self) {
        self.put_frame(PROBE, &[]);
    }

    fn put_frame(&mut self, kind: u8, data: &[u8]) {
        self.output.put_u8(kind);
        self.output.put_uint(data.len() as u64, 3);
        self.output.put_slice(data);
    }

    /// Writes the output.
    pub(crate) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), TransportError>> {
        while !self.output.is_empty() {
            match ready!(Pin::new(&mut self.connection).poll_write(cx, &self.output)).map_err(lost)? {
                0 => return Poll::Ready(Err(lost(io::ErrorKind::WriteZero.into()))),
                written => self.output.advance(written.min(self.output.len())),
            }
            (self.needs_flush, self.moved) = (true, Instant::now());
        }
        if self.needs_flush {
            ready!(Pin::new(&mut self.connection).poll_flush(cx)).map_err(lost)?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Reads the next message or probe. The end of the connection is an error.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Frame, TransportError>> {
        loop {
            if let Some(frame) = self.take()? {
                return Poll::Ready(Ok(frame));
            }
            self.input.reserve(BUFFER_BYTES);
            if ready!(pin!(self.connection.read_buf(&mut self.input)).poll(cx)).map_err(lost)? == 0 {
                return Poll::Ready(Err(lost(io::ErrorKind::UnexpectedEof.into())));
            }
            self.moved = Instant::now();
        }
    }

    /// Takes whole frames from the input, up to the end of a message or a probe.
    fn take(&mut self) -> Result<Option<Frame>, TransportError> {
        while let Some(&[kind, high, middle, low]) = self.input.first_chunk::<HEADER_LEN>() {
            let length = u32::from_be_bytes([0, high, middle, low]) as usize;
            if !matches!((kind, length), (LAST | MORE, _) | (PROBE, 0)) {
                let what = format!("a frame of kind {kind} with {length} bytes");
                return Err(TransportError::Malformed { what });
            }
            let (size, max) = (self.pieces.len().saturating_add(length), self.size_max);
            if size > max {
                return Err(TransportError::TooLarge { what: "a message".into(), size, max });
            }
            if self.input.len() < length.saturating_add(HEADER_LEN) {
                break;
            }
            self.input.advance(HEADER_LEN);
            let data = self.input.split_to(length);
            match kind {
                PROBE => return Ok(Some(Frame::Probe)),
                LAST if self.pieces.is_empty() => return Ok(Some(Frame::Message(data.freeze()))),
                _ => self.pieces.extend_from_slice(&data),
            }
            if kind == LAST {
                return Ok(Some(Frame::Message(std::mem::take(&mut self.pieces).freeze())));
            }
        }
        Ok(None)
    }
}

fn lost(error: io::Error) -> TransportError {
    TransportError::Lost { message: error.to_string() }
}

/// Decodes a message of the protocol.
pub(crate) fn decode<M: prost::Message + Default>(bytes: Bytes) -> Result<M, TransportError> {
    M::decode(bytes).map_err(|error| TransportError::Malformed { what: error.to_string() })
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::{AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;
    use crate::io::Connection;

    /// Three pieces of one message with a probe between them, and an empty message.
    const SAMPLE: &[u8] = b"\x01\0\0\x02ab\x02\0\0\0\x01\0\0\x01c\0\0\0\x02de\0\0\0\0";

    fn frames(buffer: usize, size_max: usize) -> (Frames, DuplexStream) {
        let (near, far) = duplex(buffer);
        (Frames::new(Guarded::new(Connection::unsecured(near), || {}), size_max), far)
    }

    /// All that is read from these bytes, if they arrive one by one.
    async fn read(bytes: &[u8], size_max: usize) -> (Vec<Frame>, TransportError) {
        let (mut frames, mut far) = frames(1, size_max);
        let reading = async move {
            let mut read = Vec::new();
            loop {
                match poll_fn(|cx| frames.poll_next(cx)).await {
                    Ok(frame) => read.push(frame),
                    Err(error) => return (read, error),
                }
            }
        };
        tokio::join!(reading, async move { far.write_all(bytes).await }).0
    }

    #[tokio::test]
    async fn frames_are_written_and_read_as_released() {
        let (mut frames, mut far) = frames(100, 5);
        frames.put(b"ab", false);
        frames.put_probe();
        frames.put(b"c", false);
        frames.put(b"de", true);
        frames.put(b"", true);
        poll_fn(|cx| frames.poll_flush(cx)).await.unwrap();
        drop(frames);
        let mut written = Vec::new();
        far.read_to_end(&mut written).await.unwrap();
        assert_eq!(written, SAMPLE);
        let whole = [Frame::Probe, Frame::Message("abcde".into()), Frame::Message(Bytes::new())];
        assert_eq!(read(SAMPLE, 5).await.0, whole);
    }

    #[tokio::test]
    async fn a_message_is_refused_by_the_announced_size_of_its_pieces() {
        let (read, error) = read(&SAMPLE[..19], 4).await;
        assert_eq!(read, [Frame::Probe]);
        assert!(matches!(error, TransportError::TooLarge { size: 5, max: 4, .. }), "{error}");
    }

    #[tokio::test]
    async fn a_message_that_is_cut_off_is_not_delivered() {
        for end in 0..21 {
            let (read, error) = read(&SAMPLE[..end], 5).await;
            assert!(read.iter().all(|frame| *frame == Frame::Probe), "{end}: {read:?}");
            assert!(matches!(error, TransportError::Lost { .. }), "{error}");
        }
    }

    #[tokio::test]
    async fn unknown_frames_are_errors() {
        for bytes in [b"\x03\0\0\0", b"\x02\0\0\x01", b"PRI "] {
            assert!(matches!(read(bytes, usize::MAX).await.1, TransportError::Malformed { .. }));
        }
    }
}
