//! Segment files: names, creation, and reading of records.

use std::io;

use crate::error::{LogError, READING};
use crate::files::{Directory, StoredFile};
use crate::format::{FILE_HEADER, RECORD_HEADER, RecordHeader, RecordKind, SegmentHeader};
use crate::sectors::{SectorLayout, SegmentFile};

/// Space reserved at the end of each segment for the seal record, in bytes.
pub(crate) const SEAL_BYTES: u64 = RECORD_HEADER as u64;
/// Suffix of a file until it is complete.
pub(crate) const TEMPORARY: &str = ".tmp";

const PREFIX: &str = "log-";
const SUFFIX: &str = ".seg";
/// Size of the window for reading records, in bytes; larger if a record is.
const WINDOW: usize = 256 * 1024;

pub(crate) fn segment_name(sequence: u64) -> String {
    format!("{PREFIX}{sequence:016}{SUFFIX}")
}

/// Name of the file that becomes the next segment.
pub(crate) fn spare_name() -> String {
    format!("spare{TEMPORARY}")
}

/// Parses the sequence number in the name of a segment file; `None` for other files.
pub(crate) fn parse_segment_name(name: &str) -> Option<u64> {
    let digits = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?;
    let sequence = digits.parse().ok()?;
    (segment_name(sequence) == name).then_some(sequence)
}

/// How a new segment gets its zeroes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fill {
    /// The disk writes each byte of the segment twice, and each sync is as fast as it can be.
    Write,
    /// The disk writes each byte once, and each sync also changes the file system's metadata.
    Allocate,
}

/// Creates the file of a future segment: all zeroes, durable, under a temporary name.
///
/// Reuses an existing file of that name, so that the log keeps the space of a purged segment. Its contents are always
/// overwritten: without stamps, only zeroes tell a sector that a crash left unwritten from a damaged one.
pub(crate) fn make_spare<D: Directory>(
    directory: &D,
    name: &str,
    bytes: u64,
    fill: Fill,
) -> Result<D::File, LogError> {
    let made = || {
        let used = match directory.open(name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            opened => Some(opened?),
        };
        let size = used.as_ref().map_or(Ok(0), StoredFile::size)?;
        if size < bytes && directory.free()? < bytes.saturating_sub(size) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = match used {
            Some(file) if size <= bytes => file,
            Some(_) => {
                directory.remove(name)?;
                directory.create(name)?
            }
            None => directory.create(name)?,
        };
        if fill == Fill::Allocate && size == 0 {
            file.allocate(bytes)?;
        } else {
            file.zero_fill(0, bytes)?;
        }
        Ok(file)
    };
    made().map_err(|error| {
        let error = LogError::io_or_full("making a segment", name, directory, &error);
        if matches!(error, LogError::NoSpace { .. }) {
            // A partial spare is useless, and others may need its space.
            let _ = directory.remove(name);
        }
        error
    })
}

/// Returns the file of a purged segment, if a stamped segment like `next` can overwrite it without zeroes.
///
/// Each of its sectors must read as unwritten. So it must have been an earlier stamped segment of this log. In a segment without stamps,
/// records lie in their place.
pub(crate) fn if_reusable<F: StoredFile>(file: F, next: &SegmentHeader) -> Option<F> {
    if !next.is_stamped {
        return None;
    }
    let mut block = [0; FILE_HEADER];
    file.read_at(&mut block, 0).ok()?;
    let (old, _) = SegmentHeader::decode("", &block).ok()?;
    let is_earlier = old.log_id == next.log_id && old.sequence < next.sequence;
    let has_size = old.file_len == next.file_len && file.size().ok()? == next.file_len;
    (old.is_stamped && is_earlier && has_size).then_some(file)
}

/// Turns a spare into a segment durably: writes its header, then renames it.
pub(crate) fn publish<D: Directory>(
    directory: &D,
    file: &D::File,
    spare: &str,
    name: &str,
    header: &[u8],
) -> Result<(), LogError> {
    let published = || {
        file.write_at(header, 0)?;
        file.sync_data()?;
        directory.rename(spare, name)?;
        directory.sync()
    };
    published().map_err(|error| LogError::io_or_full("publishing", name, directory, &error))
}

/// The seal record, which ends a segment once the next one exists. The next segment begins at offset `end`.
pub(crate) fn seal(end: u64) -> RecordHeader {
    RecordHeader::bare(RecordKind::Seal, 0, end, end)
}

/// Reads the records of one segment through a window of bounded size.
pub(crate) struct SegmentReader<'a, F> {
    file: &'a SegmentFile<F>,
    name: &'a str,
    seed: u32,
    /// The log offset of the segment's first record.
    start: u64,
    window: Vec<u8>,
    window_at: u64,
}

impl<'a, F: StoredFile> SegmentReader<'a, F> {
    pub(crate) fn new(file: &'a SegmentFile<F>, name: &'a str, seed: u32, start: u64) -> Self {
        Self { file, name, seed, start, window: Vec::new(), window_at: 0 }
    }

    pub(crate) fn layout(&self) -> SectorLayout {
        self.file.layout
    }

    pub(crate) fn seed(&self) -> u32 {
        self.seed
    }

    /// The log offset of a position in the file.
    pub(crate) fn offset_of(&self, position: u64) -> u64 {
        self.start.saturating_add(position.saturating_sub(FILE_HEADER as u64))
    }

    /// The header of the record at `position`, or `None` if there is no intact one.
    pub(crate) fn record(&mut self, position: u64) -> Result<Option<RecordHeader>, LogError> {
        let (seed, offset) = (self.seed, self.offset_of(position));
        let bytes = self.bytes(position, RECORD_HEADER)?;
        Ok(RecordHeader::decode(bytes, seed, offset))
    }

    /// The payload of the record at `position`, or `None` if it is damaged.
    pub(crate) fn payload(
        &mut self,
        position: u64,
        record: &RecordHeader,
    ) -> Result<Option<&[u8]>, LogError> {
        if record.payload_len == 0 {
            return Ok((record.payload_crc == 0).then_some(&[]));
        }
        let len = record.payload_len as usize;
        let bytes = self.bytes(position.saturating_add(RECORD_HEADER as u64), len)?;
        Ok((bytes.len() == len && crc32c::crc32c(bytes) == record.payload_crc).then_some(bytes))
    }

    /// Up to `len` bytes from `position`; fewer only at the end of the file.
    pub(crate) fn bytes(&mut self, position: u64, len: usize) -> Result<&[u8], LogError> {
        let held = position
            .checked_sub(self.window_at)
            .and_then(|skip| usize::try_from(skip).ok())
            .filter(|skip| skip.saturating_add(len) <= self.window.len());
        let skip = match held {
            Some(skip) => skip,
            None => {
                self.fill(position, len)?;
                0
            }
        };
        let end = skip.saturating_add(len).min(self.window.len());
        Ok(self.window.get(skip..end).unwrap_or_default())
    }

    fn fill(&mut self, position: u64, len: usize) -> Result<(), LogError> {
        let byte = self.layout().file_offset(position);
        let failed =
            |error: &io::Error| LogError::io(READING, format!("{} at byte {byte}", self.name), error);
        // Allocate no more than the rest of the file: a damaged record may claim a huge length.
        let size = self.file.size().map_err(|error| failed(&error))?;
        let left = usize::try_from(size.saturating_sub(position)).unwrap_or(usize::MAX);
        let len = len.max(WINDOW).min(left);
        if self.window.len() < len {
            // Much faster than `resize` in builds without optimization, and in the tests.
            self.window = vec![0; len];
        }
        self.window.truncate(len);
        self.window_at = position;
        let got = self.file.read_at(&mut self.window, position).map_err(|error| {
            self.window.clear();
            failed(&error)
        });
        self.window.truncate(got?);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_read_back_and_others_are_not_segments() {
        assert_eq!(parse_segment_name(&segment_name(17)), Some(17));
        for name in ["log-17.seg", "log-0000000000000017.seg.tmp", "vote.0", "log--000000000000017.seg"] {
            assert_eq!(parse_segment_name(name), None, "{name}");
        }
    }

    #[test]
    fn a_reused_file_keeps_none_of_its_contents() {
        for fill in [Fill::Write, Fill::Allocate] {
            let disk = crate::sim_disk::SimDisk::new(1);
            disk.create("spare").unwrap().write_at(b"old records", 0).unwrap();
            make_spare(&disk, "spare", 100, fill).unwrap();
            assert_eq!(disk.contents("spare").unwrap(), [0; 100], "{fill:?}");
        }
    }

    #[test]
    fn a_record_that_claims_more_than_there_is_takes_no_memory_for_it() {
        let disk = crate::sim_disk::SimDisk::new(1);
        let file = SegmentFile::new(disk.create("log").unwrap(), SectorLayout::Plain);
        file.write_at(b"all there is", 0).unwrap();
        let mut reader = SegmentReader::new(&file, "log", 0, 0);
        assert_eq!(reader.bytes(4, 1 << 28).unwrap(), b"there is");
        assert!(reader.window.capacity() <= 64, "{}", reader.window.capacity());
    }
}
