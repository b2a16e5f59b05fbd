//! Batches of entries to append, encoded and checksummed outside the log's lock.

use std::io;

use crate::error::LogError;

/// Encoded entries for one [`Log::append`](crate::Log::append); reuse a batch to save allocations.
#[derive(Debug, Default, Clone)]
pub struct EntryBatch {
    bytes: Vec<u8>,
    entries: Vec<Encoded>,
}

#[derive(Debug, Clone, Copy)]
struct Encoded {
    index: u64,
    term: u64,
    start: usize,
    end: usize,
    crc: u32,
}

/// An entry of a batch.
pub(crate) struct BatchEntry<'a> {
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) payload: &'a [u8],
    pub(crate) payload_crc: u32,
}

impl EntryBatch {
    /// An empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Empties the batch and keeps its memory.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.entries.clear();
    }

    /// Adds an entry with this payload.
    pub fn push(&mut self, index: u64, term: u64, payload: &[u8]) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(payload);
        self.finish(index, term, start);
    }

    /// Adds an entry; `encode` appends its payload to the given buffer, and must not change what is there.
    ///
    /// # Errors
    /// The error of `encode`; the entry is not added.
    pub fn push_with<E>(
        &mut self,
        index: u64,
        term: u64,
        encode: impl FnOnce(&mut Vec<u8>) -> Result<(), E>,
    ) -> Result<(), E> {
        let start = self.bytes.len();
        if let Err(error) = encode(&mut self.bytes) {
            self.bytes.truncate(start);
            return Err(error);
        }
        self.finish(index, term, start);
        Ok(())
    }

    /// Number of entries.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether the batch has no entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Total size of all payloads, in bytes.
    pub fn payload_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// The entries; `None` for one whose payload is lost, because an encoder has shortened the buffer.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Option<BatchEntry<'_>>> {
        self.entries.iter().map(|entry| {
            let payload = self.bytes.get(entry.start..entry.end)?;
            Some(BatchEntry { index: entry.index, term: entry.term, payload, payload_crc: entry.crc })
        })
    }

    /// The error for a batch with a lost payload. Such an entry must not become a valid empty record.
    #[cold]
    pub(crate) fn shortened() -> LogError {
        let cause = "the encoder of an entry has removed bytes from its buffer; it must only append";
        LogError::io("appending to", "the log", &io::Error::new(io::ErrorKind::InvalidInput, cause))
    }

    fn finish(&mut self, index: u64, term: u64, start: usize) {
        let end = self.bytes.len();
        // If the range is inverted, `iter` reports the payload as lost, and the checksum is never used.
        let crc = self.bytes.get(start..end).map_or(0, crc32c::crc32c);
        self.entries.push(Encoded { index, term, start, end, crc });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim_disk::SimDisk;

    #[test]
    fn a_batch_that_an_encoder_has_shortened_is_refused() {
        let mut batch = EntryBatch::new();
        batch.push(1, 1, b"first");
        let replace = |buffer: &mut Vec<u8>| {
            *buffer = vec![2];
            Ok::<(), ()>(())
        };
        batch.push_with(2, 1, replace).unwrap();

        let opened = crate::open(SimDisk::new(1), crate::Options::default()).unwrap();
        assert_eq!(opened.log.append(&batch, Box::new(drop)), Err(EntryBatch::shortened()));
        assert_eq!(opened.log.bounds().unwrap().entries, None);
    }
}
