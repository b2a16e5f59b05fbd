//! The segment to which the writer appends, and the gathering of small writes.

use bytes::Bytes;

use crate::error::LogError;
use crate::files::StoredFile;
use crate::format::{FILE_HEADER, RECORD_HEADER, SegmentHeader};
use crate::sectors::{SectorLayout, SegmentFile};
use crate::segment::{seal, segment_name};

/// Maximum size of a write that combines adjacent small ones, in bytes.
const GATHER_MAX: usize = 1024 * 1024;
/// Size from which a write gets its own system call instead of a copy, in bytes. Stamps need a copy in any case.
const GATHER_BELOW: usize = 16 * 1024;

/// The newest segment on the disk. The buffer may be staging records for a later one.
pub(super) struct ActiveSegment<F> {
    file: SegmentFile<F>,
    pub(super) name: String,
    pub(super) header: SegmentHeader,
    /// Position at which the written records end.
    pub(super) position: u64,
    /// Log offset up to which the records are synced.
    pub(super) synced: u64,
    /// Records that wait for [`flush`](Self::flush).
    gathered: Vec<Bytes>,
    gathered_bytes: usize,
    /// The bytes of the last write. Kept to save an allocation.
    scratch: Vec<u8>,
}

impl<F: StoredFile> ActiveSegment<F> {
    /// Continues a segment that is durable up to `position`.
    pub(super) fn new(file: SegmentFile<F>, header: SegmentHeader, position: u64) -> Self {
        Self {
            file,
            name: segment_name(header.sequence),
            header,
            position,
            synced: header.offset_of(position),
            gathered: Vec::new(),
            gathered_bytes: 0,
            scratch: Vec::new(),
        }
    }

    /// Log offset at which the written records end.
    pub(super) fn end(&self) -> u64 {
        self.header.offset_of(self.position)
    }

    /// Appends records. They may stay in memory until [`flush`](Self::flush).
    pub(super) fn append(&mut self, records: Bytes) -> Result<(), LogError> {
        if self.gathered_bytes + records.len() > GATHER_MAX {
            self.flush()?;
        }

        let is_alone = self.gathered.is_empty() && records.len() >= GATHER_BELOW;
        self.gathered_bytes += records.len();
        self.gathered.push(records);
        if is_alone && self.file.layout == SectorLayout::Plain {
            self.flush()?;
        }
        Ok(())
    }

    /// Writes the gathered records with one system call.
    pub(super) fn flush(&mut self) -> Result<(), LogError> {
        if self.gathered.is_empty() {
            return Ok(());
        }
        let mut pieces = std::mem::take(&mut self.gathered);
        let bytes = std::mem::take(&mut self.gathered_bytes);
        self.write_at_end(&pieces)?;
        self.position += bytes as u64;

        // Keep the allocation.
        pieces.clear();
        self.gathered = pieces;
        Ok(())
    }

    /// Makes the written records durable.
    pub(super) fn sync(&mut self) -> Result<(), LogError> {
        self.file.sync_data().map_err(|error| LogError::io("syncing", &self.name, &error))?;
        self.synced = self.end();
        Ok(())
    }

    pub(super) fn has_space_for_mark(&self) -> bool {
        self.position + RECORD_HEADER as u64 <= self.header.capacity()
    }

    /// Writes after the last record, and leaves the position as it is.
    pub(super) fn write_at_end(&mut self, pieces: &[impl AsRef<[u8]>]) -> Result<(), LogError> {
        let written = self.file.append(pieces, self.position, self.header.file_len, &mut self.scratch);
        if self.scratch.len() > 2 * GATHER_MAX {
            self.scratch = Vec::new();
        }
        written.map_err(|error| LogError::io("writing", &self.name, &error))
    }

    /// Writes the record which says that the segment `next` exists.
    pub(super) fn seal(&mut self, next: &SegmentHeader, seed: u32) -> Result<(), LogError> {
        self.write_at_end(&[seal(next.start).encode(seed)])?;
        if self.file.layout != SectorLayout::Plain {
            // A later power failure could otherwise tear the stamp of the seal. When the file is reused, that sector
            // would look written.
            self.file.sync_data().map_err(|error| LogError::io("sealing", &self.name, &error))?;
        }
        Ok(())
    }

    /// Continues in the next segment, which is empty.
    pub(super) fn switch_to(&mut self, file: F, header: SegmentHeader) {
        self.file = SegmentFile::new(file, header.layout());
        self.name = segment_name(header.sequence);
        self.header = header;
        self.position = FILE_HEADER as u64;
    }
}
