//! [`StateBytes`]: the encoded state of a group on its way to or from a backup. A small one is in memory, and a large one in a file.

use std::io::{self, Read};
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use quorate_host::{Host, HostDirectory};
use quorate_log::SnapshotReader;

use crate::state::application::command::invalid;
use crate::state::application::stream::ViewStream;

/// Size of the pieces in which a state is passed on, in bytes.
pub(crate) const PIECE_BYTES: usize = 256 * 1024;
/// Maximum size of a state that needs no file, in bytes.
pub(crate) const IN_MEMORY_BYTES_MAX: usize = 1 << 20;

/// Cheap to clone.
#[derive(Clone)]
pub(crate) enum StateBytes {
    Memory(Bytes),
    File(FileRange),
}

/// The unread part of a state in an open file, or in the view of a storage engine. If the file has changed, the last read fails.
#[derive(Clone)]
pub(crate) struct FileRange {
    pub(crate) read_at: Arc<dyn Fn(&mut [u8], u64) -> io::Result<usize> + Send + Sync>,
    pub(crate) offset: u64,
    pub(crate) len: u64,
    /// The running crc32c before these bytes, and after them.
    pub(crate) checksum: u32,
    pub(crate) expected: u32,
}

impl StateBytes {
    pub(crate) fn len(&self) -> u64 {
        match self {
            Self::Memory(bytes) => bytes.len() as u64,
            Self::File(range) => range.len,
        }
    }

    /// Reads all bytes into memory. Blocks.
    pub(crate) fn into_bytes(mut self) -> io::Result<Bytes> {
        self.split_to(usize::MAX)
    }

    /// Removes up to `count` bytes from the beginning, and returns them. Blocks.
    pub(crate) fn split_to(&mut self, count: usize) -> io::Result<Bytes> {
        let count = count.min(self.len().try_into().unwrap_or(usize::MAX));
        if let Self::Memory(bytes) = self {
            return Ok(bytes.split_to(count));
        }
        let mut piece = vec![0; count];
        self.read_exact(&mut piece).map(|()| piece.into())
    }

    /// Removes `count` bytes from the beginning, and returns them without loading them. Blocks, because it computes their checksum.
    pub(crate) fn split_range(&mut self, count: u64) -> io::Result<Self> {
        if count > self.len() {
            return Err(invalid("a state is cut short; try again"));
        }
        let Self::File(mut range) = self.clone() else {
            return self.split_to(count as usize).map(Self::Memory);
        };
        io::copy(&mut self.by_ref().take(count), &mut io::sink())?;
        if let Self::File(rest) = self {
            (range.len, range.expected) = (count, rest.checksum);
        }
        Ok(Self::File(range))
    }

    /// Puts bytes before these, without reading a file.
    pub(crate) fn with_prefix(self, prefix: Bytes) -> Self {
        let FileRange { read_at, offset, len, checksum, expected } = match self {
            Self::Memory(bytes) => return Self::Memory([prefix, bytes].concat().into()),
            Self::File(range) if range.len == 0 => return Self::Memory(prefix),
            Self::File(range) => range,
        };
        // A crc is linear, so the share of the bytes before the range can be exchanged for that of the prefix.
        let expected = crc32c::crc32c_combine(checksum ^ crc32c::crc32c(&prefix), expected, len as usize);
        let len = len.saturating_add(prefix.len() as u64);
        let read_at = Arc::new(move |buffer: &mut [u8], at: u64| match at.checked_sub(prefix.len() as u64) {
            Some(at) => read_at(buffer, offset.saturating_add(at)),
            None => prefix.get(at as usize..).unwrap_or_default().read(buffer),
        });
        Self::File(FileRange { read_at, offset: 0, len, checksum: 0, expected })
    }

    /// Runs `read` on a thread that may block, if the bytes are in a file.
    pub(crate) async fn unblocked<T: Send + 'static>(
        self,
        read: impl FnOnce(Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        match self {
            Self::Memory(_) => read(self),
            Self::File(_) => Host::default().blocking(move || read(self)).await?,
        }
    }

    pub(crate) fn pieces(self) -> BoxStream<'static, io::Result<Bytes>> {
        let next = |mut rest: Self| {
            let piece = rest.split_to(PIECE_BYTES)?;
            Ok((!piece.is_empty()).then_some((piece, rest)))
        };
        stream::try_unfold(self, move |rest| rest.unblocked(next)).boxed()
    }
}

/// The state of a group as a backup holds it; a large one is in a file. Cheap to clone. Not a stable API.
#[derive(Clone)]
pub struct EncodedState(pub(crate) StateBytes);

impl EncodedState {
    /// Its size in bytes.
    pub fn size(&self) -> u64 {
        self.0.len()
    }

    /// Removes up to `count` bytes from the beginning. Returns them and the rest.
    pub async fn split(self, count: usize) -> io::Result<(Bytes, Self)> {
        self.0.unblocked(move |mut rest| Ok((rest.split_to(count)?, Self(rest)))).await
    }
}

impl From<Bytes> for EncodedState {
    fn from(bytes: Bytes) -> Self {
        Self(bytes.into())
    }
}

impl Read for StateBytes {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let range = match self {
            Self::Memory(bytes) => return bytes.reader().read(buffer),
            Self::File(range) => range,
        };
        let wanted = buffer.len().min(range.len.try_into().unwrap_or(usize::MAX));
        let buffer = buffer.get_mut(..wanted).unwrap_or_default();
        let read = (range.read_at)(buffer, range.offset)?;
        range.checksum = crc32c::crc32c_append(range.checksum, buffer.get(..read).unwrap_or_default());
        (range.offset, range.len) =
            (range.offset.saturating_add(read as u64), range.len.saturating_sub(read as u64));
        if read == 0 && wanted > 0 || range.len == 0 && range.checksum != range.expected {
            return Err(invalid(
                "the file of a state has changed while it was read; check the disk, and try again",
            ));
        }
        Ok(read)
    }
}

impl From<Bytes> for StateBytes {
    fn from(bytes: Bytes) -> Self {
        Self::Memory(bytes)
    }
}

impl From<ViewStream> for StateBytes {
    fn from(stream: ViewStream) -> Self {
        let (len, expected) = (stream.length(), stream.checksum());
        let read_at = Arc::new(move |buffer: &mut [u8], offset| stream.read_at(buffer, offset));
        Self::File(FileRange { read_at, offset: 0, len, checksum: 0, expected })
    }
}

impl From<SnapshotReader<HostDirectory>> for StateBytes {
    fn from(file: SnapshotReader<HostDirectory>) -> Self {
        let (len, expected) = (file.data_len(), file.data_crc());
        let read_at = Arc::new(move |buffer: &mut [u8], offset| file.read_at(buffer, offset));
        Self::File(FileRange { read_at, offset: 0, len, checksum: 0, expected })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_with_a_prefix_is_read_and_checked() {
        let read_at = Arc::new(|buffer: &mut [u8], at: u64| (&b"abcde"[at as usize..]).read(buffer));
        let whole = FileRange { read_at, offset: 0, len: 5, checksum: 0, expected: crc32c::crc32c(b"abcde") };
        let mut rest = StateBytes::File(whole.clone());
        for (count, expected) in [(2, "12ab"), (0, "12"), (3, "12cde")] {
            assert_eq!(
                rest.split_range(count).unwrap().with_prefix("12".into()).into_bytes().unwrap(),
                expected
            );
        }
        let changed = StateBytes::File(FileRange { expected: crc32c::crc32c(b"abcdf"), ..whole });
        changed.with_prefix("12".into()).into_bytes().unwrap_err();
    }
}
